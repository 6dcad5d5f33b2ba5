"""An old and a new process never share a broker, a store or a data directory."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fog import Services
from tests.upgrade.machines import WAIT_S, Machine, embedded_services, empty_center

pytestmark = [pytest.mark.slow, pytest.mark.services, pytest.mark.asyncio]

WORKER = ("worker", "app:shop", "--processes", "1")


@pytest.fixture
def center(old_python: Path, shared_services: Services, tmp_path: Path) -> Iterator[Machine]:
    with empty_center(tmp_path / "center", old_python, shared_services) as center:
        center.settings["BUS__SETUP_WAIT_S"] = "1"
        yield center


@pytest.mark.also_up
async def test_old_worker_is_rejected_and_leaves_the_tasks(center: Machine, old_python: Path):
    center.install_new_release()
    if center.services.is_up:
        await center.up()
    else:
        await center.run("topology", "apply")
    await center.serve(*WORKER)
    await center.processes.pop().stop(WAIT_S)
    task_id = await center.submit("echo", "queued")

    center.python = old_python
    done = await center.start("fogactors", *WORKER).wait(WAIT_S)
    assert done.code != 0
    assert "same fogactors version" in done.err or "has data format '2'" in done.err

    center.install_new_release()
    await center.serve(*WORKER)
    assert await center.result(task_id) == "queued on new"


@pytest.mark.parametrize("program", [("fogactors", *WORKER), ("client", "submit", '["echo", ["new"], {}]')])
async def test_new_process_is_rejected_while_an_old_worker_runs(center: Machine, program: tuple[str, ...]):
    await center.run("topology", "apply")
    await center.serve(*WORKER)
    await center.result(await center.submit("echo", "old"))

    center.install_new_release()
    await center.run("topology", "apply")
    done = await center.start(*program).wait(WAIT_S)
    assert done.code != 0
    assert "processes of an older version" in done.err


async def test_old_release_rejects_an_upgraded_data_directory(old_python: Path, tmp_path: Path):
    with Machine(tmp_path / "machine", old_python, embedded_services()) as machine:
        await machine.up("app:shop")
        task_id = await machine.submit("echo", "kept")
        await machine.result(task_id)
        await machine.stop()
        machine.install_new_release()
        await machine.up()
        await machine.stop()

        machine.python = old_python
        assert "has data format 7" in (await machine.start_up().wait(WAIT_S)).err

        machine.install_new_release()
        await machine.up()
        assert await machine.result(task_id) == "kept on old"
