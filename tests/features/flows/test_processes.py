"""Test flows on real services while processes are killed."""

from __future__ import annotations

from pathlib import Path

import pytest

from fogactors import FlowHandle, chain, gather
from tests.embedded.test_up_killed import begin, kill
from tests.features.flows.shop import (
    fan_out_in_process,
    read_total,
    shop,
    slowly,
    submit_with_finish_handler,
    write_error,
    write_total,
)
from tests.support.fog import Fog
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

WORKER = ("worker", "tests.features.flows.shop:shop")
MEMBERS = 2500
"""More members than fit in one window."""


@pytest.fixture
def fog(fog: Fog, monkeypatch: pytest.MonkeyPatch) -> Fog:
    for name, value in fog.services.environment().items():
        monkeypatch.setenv(name, value)
    (fog.folder / "tests").symlink_to(Path(__file__).parents[2])
    return fog


async def submit_many(path: Path) -> FlowHandle[int]:
    return await gather(map(slowly.call, range(MEMBERS)), into=write_total.partial(path=path)).submit()


async def wait_progress(handle: FlowHandle[int], share: float) -> None:
    async def is_reached() -> bool:
        status = await handle.status()
        return status.is_finished or status.progress >= share

    await eventually(is_reached, f"{share:.0%} of the steps", timeout=60)


@pytest.mark.also_up
async def test_replay_resumes_a_flow_that_fanned_out_and_ran_its_handler(fog: Fog):
    fog.start("run", "dlq-reaper")
    fog.start(*WORKER)
    needed, error = fog.folder / "needed", fog.folder / "error"
    flow = chain(fan_out_in_process.call(3), read_total.partial(path=needed)).on_error(write_error.partial(path=error))
    async with shop:
        handle = await flow.submit()
        assert (await handle.outcome(60)).state == "failed"
        await eventually(lambda: error.exists() and error.read_text() == "FileNotFoundError", "the handler", timeout=60)
        needed.write_text("10")

        async def is_replayed() -> bool:
            return (await fog.run("dlq", "replay", f"{handle}.2")).code == 0

        await eventually(is_replayed, "the dead letter", timeout=60)
        assert await handle.result(60) == 16


async def test_child_process_submits_a_flow_with_a_finish_handler(fog: Fog):
    fog.start(*WORKER)
    async with shop:
        flow_id = await (await submit_with_finish_handler.submit()).result(60)
        await shop.handle(f"{flow_id}.finish1.0").result(60)


async def test_step_after_gather_runs_once_even_if_workers_are_killed(fog: Fog):
    fog.start("run", "dlq-reaper")
    async with shop:
        handle = await submit_many(fog.folder / "joins")
        for share in (0.05, 0.15):
            worker = fog.start(*WORKER)
            await wait_progress(handle, share)
            worker.kill9()
        fog.start(*WORKER, "--concurrency", "50")
        assert await handle.result(120) == sum(range(MEMBERS))
    assert (fog.folder / "joins").read_text() == "joined\n"


async def test_flow_continues_after_fogactors_up_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FOGACTORS_LOG__LEVEL", "error")  # the output pipe is never read
    words = ("up", "--data", str(tmp_path / "data"), "--sync", "normal")
    up = await begin("the server is up", *words)
    worker = await begin("is up", *WORKER)
    try:
        async with shop:
            handle = await submit_many(tmp_path / "joins")
            await wait_progress(handle, 0.1)
            await kill(up)
            up = await begin("the server is up", *words)
            assert await handle.result(120) == sum(range(MEMBERS))
    finally:
        await kill(worker)
        await kill(up)
    assert (tmp_path / "joins").read_text() == "joined\n"
