"""Test `--reload` for `fogactors up` and `fogactors worker`."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from fogactors import Service
from fogactors.runtime.reload import is_source
from tests.support.fog import Command, Fog, Services
from tests.support.polling import eventually, have_exited

SHOP = """
import subprocess, time
from pathlib import Path
from fogactors import Service

shop, VERSION = Service("shop"), {version}

@shop.task(name="version", retry=0)
def version() -> int:
    if VERSION == 1:
        subprocess.Popen(["sleep", "600"])
        Path("started").touch()
        time.sleep(600)
    return VERSION
"""
UP = "worker-shop is up"


@pytest.fixture
def fog(tmp_path: Path) -> Iterator[Fog]:
    fog = Fog(Services("", ""), tmp_path)
    (tmp_path / "actors.toml").write_text(
        "[console]\nport = 0\n[executor]\ndrain_s = 500\n[shutdown]\ntimeout_s = 600\n"
    )
    save(fog, 1)
    yield fog
    fog.clean_up()


def save(fog: Fog, version: object) -> None:
    (fog.folder / "shop.py").write_text(SHOP.format(version=version))


def start(fog: Fog, *words: str) -> Command:
    return fog.start(*words, RUNTIME_DIR=os.environ["FOGACTORS_RUNTIME_DIR"])


def client():
    shop = Service("shop")

    @shop.task(name="version", retry=0)
    def version() -> int: ...

    return shop, version


async def printed(command: Command, text: str, times: int) -> None:
    await eventually(lambda: command.err.count(text) >= times, f"{times} times {text!r} from {command}")


@pytest.mark.system
@pytest.mark.asyncio
async def test_running_task_reruns_with_new_code(fog: Fog):
    up, (shop, version) = start(fog, "up", "--reload", "--memory", "shop:shop"), client()
    await up.line(UP)
    async with shop:
        handle = await version.submit()
        await eventually((fog.folder / "started").exists)
        save(fog, 2)
        assert await handle.result(timeout=60) == 2


@pytest.mark.system
@pytest.mark.asyncio
async def test_tasks_are_accepted_while_code_has_syntax_error(fog: Fog):
    save(fog, "(")
    up, (shop, version) = start(fog, "up", "--reload", "--data", "data", "shop:shop"), client()
    assert str(fog.folder / "shop.py") in await up.line("SyntaxError")
    await up.line("the server is up")
    assert "fogactors worker" not in up.err
    async with shop:
        handle = await version.submit()
        save(fog, 2)
        assert await handle.result(timeout=60) == 2
    assert up.err.count("restarting") == 1  # Neither the journal nor the bytecode caused a restart.


@pytest.mark.system
@pytest.mark.asyncio
async def test_worker_waits_for_invalid_code_and_configuration_to_be_fixed(fog: Fog):
    await start(fog, "up", "--memory").line("the server is up")
    save(fog, "(")
    (fog.folder / "actors.toml").write_text("[typo]\n")
    worker = start(fog, "worker", "--reload", "shop:shop")
    await worker.line("waiting for a change")
    assert "SyntaxError" in worker.err
    save(fog, 2)
    await printed(worker, "waiting for a change", 2)
    assert "typo" in worker.err
    (fog.folder / "actors.toml").write_text("")
    await worker.line(UP)


@pytest.mark.system
@pytest.mark.asyncio
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_signal_leaves_no_process_running(fog: Fog, number: signal.Signals):
    up, (shop, version) = start(fog, "up", "--reload", "--memory", "shop:shop"), client()
    await up.line(UP)
    async with shop:
        await version.submit()
    await eventually((fog.folder / "started").exists)
    processes = up.children()
    os.killpg(up.process.pid, number)
    assert (await up.wait()).code == 0
    await eventually(lambda: have_exited(processes))


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("shop.py", True),
        ("shop/data/models.py", True),
        ("shop/report.csv", False),
        ("shop/__pycache__/jobs.cpython-311.pyc", False),
        ("shop/.#jobs.py", False),
        (".git/hooks/check.py", False),
        ("data/saved.py", False),
        ("myenv/bin/activate_this.py", False),
        ("deleted/lib/site-packages/six.py", False),
    ],
)
def test_only_application_sources_cause_restart(tmp_path: Path, name: str, expected: bool):
    root = tmp_path / ".projects/shop"
    (root / "myenv").mkdir(parents=True)
    (root / "myenv/pyvenv.cfg").touch()
    assert is_source(root / name, root, root / "data") is expected
