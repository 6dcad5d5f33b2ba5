"""Quarantine, with one of the test kit's workers broken."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import patch

import anyio
import pytest

from fogactors import Context, Service
from fogactors.errors import StartFailed
from fogactors.tasks.events import MessageDeadLettered, QuarantineEnded, TaskRequeued, TaskStarted, WorkerQuarantined
from fogactors.tasks.executor.track_record import TrackRecord
from fogactors.tasks.requests import Pause
from fogactors.testing import eventually
from tests.support.timings import fast

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


@pytest.fixture(autouse=True)
def lasting_vouches(monkeypatch):
    """Make the store records that vouch for tasks expire after ten ticks instead of three.

    Otherwise, they could expire during a stall, which would end the quarantine.
    """
    monkeypatch.setattr("fogactors.tasks.executor.quarantine.FIRST_PAUSE", 10)  # Pauses keep their usual length.


@asynccontextmanager
async def fleet(*broken: str, serve: tuple[str, ...] = ("light", "heavy")) -> AsyncGenerator[SimpleNamespace]:
    """Start workers. `save` fails immediately on the broken ones, and waits for `finish` on the others."""
    shop, scene = Service("shop"), SimpleNamespace(broken=set(broken), error=OSError, finish=anyio.Event())

    @shop.task
    async def save(ctx: Context = Context()) -> None:
        *_, start = [each for each in scene.fog.recorder.of(TaskStarted) if each.task_id == ctx.id]
        if start.worker.rpartition("/")[2] in scene.broken:
            raise scene.error("read-only file system")
        await scene.finish.wait()

    async with shop.testing(serve=serve, timings=fast(store_timeout_s=1.0), skip_delays=False) as fog:
        scene.fog, scene.save = fog, save
        scene.submit = lambda count: shop.submit_many(save.call() for _ in range(count))
        yield scene
        scene.finish.set()


@pytest.mark.expensive
async def test_broken_worker_is_quarantined_before_any_task_succeeds():
    async with fleet("light") as scene:
        handles = await scene.submit(200)
        event = await scene.fog.recorder.wait_for(WorkerQuarantined)
        assert (event.names, (await scene.fog.load()).quarantined) == (scene.save.name, (event.queue,))
        scene.finish.set()
        assert [(await handle.outcome(10)).state for handle in handles].count("failed") < 60


async def test_repaired_worker_recovers_after_one_probe():
    async with fleet("light") as scene:
        await scene.submit(200)
        recorder = scene.fog.recorder
        event = await recorder.wait_for(WorkerQuarantined)
        scene.broken.clear()

        def starts() -> int:
            return sum(each.worker == event.worker for each in recorder.of(TaskStarted))

        before = starts()
        await eventually(lambda: starts() > before, "the probe")
        await anyio.sleep(0.05)
        assert starts() == before + 1
        scene.finish.set()
        await recorder.wait_for(QuarantineEnded)
        await eventually(lambda: starts() > before + 5, "more tasks")


async def test_worker_that_cannot_start_tasks_is_quarantined():
    async with fleet("light") as scene:
        scene.error = StartFailed
        await scene.submit(200)
        await scene.fog.recorder.wait_for(WorkerQuarantined)


@pytest.mark.expensive
async def test_quarantine_continues_during_store_outage_unless_worker_is_last():
    async with fleet("light") as scene:
        await scene.submit(200)
        fog = scene.fog
        await fog.recorder.wait_for(WorkerQuarantined)
        fog.store.unavailable = True
        with patch.object(TrackRecord, "review", autospec=True, side_effect=TrackRecord.review) as review:
            await eventually(lambda: review.call_count >= 3, "three reviews during the outage")
        assert not fog.recorder.of(QuarantineEnded)

        await fog.executor("heavy").ask(Pause())
        scene.finish.set()
        await fog.recorder.wait_for(QuarantineEnded)
        fog.store.unavailable = False


@pytest.mark.expensive
async def test_quarantine_never_stops_last_worker_of_a_queue():
    async with fleet("heavy") as scene:
        handles = await scene.submit(200)
        recorder = scene.fog.recorder
        await recorder.wait_for(WorkerQuarantined)
        large = [await scene.save.options(tier="heavy").submit() for _ in range(20)]
        assert {(await handle.outcome(5)).state for handle in large} == {"failed"}
        assert len(recorder.of(WorkerQuarantined)) == 1

        await scene.fog.executor("light").ask(Pause())
        await recorder.wait_for(QuarantineEnded)
        assert (await handles[-1].outcome(10)).state == "failed"


@pytest.mark.parametrize("serve", [("light",), ("light", "heavy")])
async def test_bad_input_causes_no_quarantine(serve):
    async with fleet(*serve, serve=serve) as scene:
        await scene.submit(100)
        recorder = scene.fog.recorder
        await eventually(lambda: len(recorder.of(MessageDeadLettered)) == 100, "the failures")
        assert not recorder.of(WorkerQuarantined)
        assert len(serve) > 1 or not recorder.of(TaskRequeued)
