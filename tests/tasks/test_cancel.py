"""Tests for cancelling a task and querying its status at every stage."""

from contextlib import asynccontextmanager
from datetime import UTC, datetime

import anyio
import msgspec
import psutil
import pytest

from fogactors.core import ActorStarted
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.store.registry import local_store
from fogactors.errors import BusUnavailable, StoreRejected, StoreUnavailable, TaskCancelled
from fogactors.features.client import CLIENT_HOOKS
from fogactors.features.deadletters.store import DeadLetterEntry, DeadLetterIndex
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.client.tracker import THREAD, Tracker
from fogactors.tasks.events import TaskFinished, TaskStarted
from fogactors.testing import eventually
from fogactors.testing.store import KitKeyspace
from fogactors.wire import fog_topology
from fogactors.wire.messages import DeadLetterUpdate, TaskResult
from fogactors.wire.operations import Cancellation, TaskStatus
from tests.support.errors import Mentions, raises
from tests.support.polling import reported
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import Refusing, fog, settled

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

NOW = datetime(2030, 1, 1, tzinfo=UTC)
WORKER = "node/light"


@asynccontextmanager
async def listening(**config):
    """Start a system whose executor receives commands."""
    async with fog(roles=("tier-executor",), **config) as system:
        await system.recorder.wait_for(ActorStarted, path="fogactors/tier-executor-light/connection/control")
        await eventually(
            lambda: any(name.startswith("ctl.guest.node.") for name in system.broker.depths()), "it listens"
        )
        yield system


class alone:  # noqa: N801
    """Start a tracker, a broker and a store, without any executor."""

    async def __aenter__(self):
        self._running = MemoryBroker().running()
        self.broker = await self._running.__aenter__()
        self.broker.declare(fog_topology())
        self.bus, self.store = MemoryBus(self.broker), KitKeyspace()
        await self.bus.open()
        self.store_client = local_store(self.store)
        self.tracker = Tracker(self.bus, self.store_client, CLIENT_HOOKS, now=lambda: NOW)
        return self

    async def __aexit__(self, *error):
        await self._running.__aexit__(*error)

    async def record(self, state, generation=0):
        result = TaskResult(
            task_id="a-1", name="t", state=state, generation=generation, worker=WORKER, attempts=2, finished=NOW
        )
        await self.store_client.record(result)

    async def replay(self, **fields):
        """Replay the dead letter of the first generation."""
        if await DeadLetterIndex(self.store_client).get("a-1") is None:
            letter = DeadLetterEntry(id="a-1", task_id="a-1", offset=0, reason="failed", first=NOW, last=NOW)
            assert await DeadLetterIndex(self.store_client).apply(None, [letter], 0) == 0
        await DeadLetterIndex(self.store_client).mark(DeadLetterUpdate(id="a-1", state="replayed", at=NOW, **fields))


# -- cancel


@pytest.mark.real_time
@pytest.mark.parametrize(("kind", "note"), [(tasks.hold, ""), (tasks.block, THREAD)], ids=["loop", "thread"])
async def test_cancel_stops_task_or_reports_that_its_thread_is_still_running(kind, note):
    async with listening() as system:
        handle = await system.submit(kind, "a")
        await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        with anyio.fail_after(30):  # Cancel returns on the executor's reply, before its own timeout.
            answer = await system.submitter.results._tracker.cancel(handle.id, name=handle.name, wait_s=60)
        assert answer == Cancellation(task_id=handle.id, state="cancelled", found="running", worker=WORKER, note=note)
        with raises(TaskCancelled, kind.name, handle.id):
            await handle.result(5)
        tasks.lock("a").set()
        await settled(system)
        assert await (await system.submit(tasks.note, "next")).result(5) == "next"


@pytest.mark.system
async def test_cancel_kills_worker_process(tmp_path):
    async with listening() as system:
        handle = await system.submit(tasks.stay, tmp_path)
        await eventually((tmp_path / "pid").exists, "it runs", timeout=15)
        pid = int((tmp_path / "pid").read_text())
        assert (await handle.cancel()).note == ""
        await eventually(lambda: not psutil.pid_exists(pid), "the process is gone")
        with pytest.raises(TaskCancelled):
            await handle.result(5)


async def test_task_cancelled_during_delay_never_runs():
    async with listening() as system:
        handle = await system.submit(tasks.note.options(delay_s=1), "a")  # The test delay queue takes only 0.1 s.
        assert (await handle.cancel()).state == "cancelled"
        await system.recorder.wait_for(TaskFinished, task_id=handle.id, state="cancelled")
        await settled(system)
        assert tasks.runs["a"] == 0


async def test_closed_submitter_stops_listening():
    async with listening() as system:
        async with Submitter(system.bus, local_store(system.store), system.tiers, CLIENT_HOOKS) as submitter:
            await submitter.results._tracker.cancel("a-1", wait_s=0.01)
        assert [d.consumers for name, d in system.broker.depths().items() if name.startswith("ctl.guest.order.")] == [0]


async def test_second_cancel_returns_same_response():
    async with alone() as it:
        answers = [await it.tracker.cancel("a-1", wait_s=0.01) for _ in range(2)]
        assert answers[0] == answers[1]
        assert answers[0].state == "cancelled"
        assert await it.store_client.cancelled() == {"a-1": 0}


async def test_cancellation_error_shows_task_id_when_task_name_is_unknown():
    async with listening() as system:
        await system.submitter.results._tracker.cancel("a-1", wait_s=0.01)
        with raises(TaskCancelled, "a-1"):
            await system.submitter.results.handle("a-1").result(1)


async def test_cancelling_replayed_task_applies_to_its_new_generation():
    async with alone() as it:
        await it.record("failed")
        assert (await it.tracker.cancel("a-1", wait_s=0.01)).note == Mentions("failed")
        await it.replay()
        assert (await it.tracker.cancel("a-1", wait_s=0.01)).state == "cancelled"
        assert await it.store_client.cancelled() == {"a-1": 1}
        assert (await it.store_client.result("a-1")).generation == 1


@pytest.mark.parametrize("ended", ["failed", "cancelled"])
async def test_replayed_task_can_be_cancelled_after_earlier_result_expires(ended):
    async with alone() as it:
        await it.record(ended)
        await it.replay()
        it.store.expire_now("results")
        assert (await it.tracker.cancel("a-1", wait_s=0.01)).state == "cancelled"
        assert await it.store_client.cancelled() == {"a-1": 1}


@pytest.mark.parametrize("kept", [True, False], ids=["with its record", "without"])
async def test_task_replayed_twice_can_be_found_and_cancelled(kept):
    async with alone() as it:
        await it.replay()
        await it.record("succeeded", generation=1)
        await it.replay(replayed_as=2)
        if not kept:
            it.store.expire_now("results")
        assert (await it.tracker.where("a-1", wait_s=0.01)).state == "queued or unknown"
        assert (await it.tracker.cancel("a-1", wait_s=0.01)).state == "cancelled"
        assert await it.store_client.cancelled() == {"a-1": 2}


async def test_cancelling_finished_replay_does_not_change_its_result():
    async with alone() as it:
        await it.replay()
        await it.record("succeeded", generation=1)
        assert (await it.tracker.cancel("a-1", wait_s=0.01)).note == Mentions("succeeded")
        assert await it.store_client.cancelled() == {}


async def test_executors_are_notified_even_if_store_rejects_cancel():
    async with listening() as system:
        handle = await system.submit(tasks.hold, "a")
        started = await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        tracker = Tracker(system.bus, Refusing(local_store(system.store), "cancel", "result"), CLIENT_HOOKS)
        found = await tracker.where(handle.id)
        assert (found.state, found.since) == ("running", started.at)
        with raises(StoreRejected, handle.id, "no permission", WORKER):
            await tracker.cancel(handle.id)
        await system.wait_idle()
        with raises(StoreRejected, handle.id, "no permission"):
            await tracker.where(handle.id, wait_s=0.01)
        await tracker.close()


async def test_cancel_during_store_outage_notifies_executors_and_raises():
    async with listening() as system:
        handle = await system.submit(tasks.hold, "a")
        await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        system.store.unavailable = True
        with pytest.raises(StoreUnavailable) as away:
            await handle.cancel()
        assert str(away.value) == (Mentions(handle.id, WORKER, "running"))
        await system.wait_idle()


async def test_cancel_during_broker_outage_is_stored_and_raises():
    async with alone() as it:
        await it.bus.close()
        with anyio.fail_after(4), raises(BusUnavailable, "a-1"):
            await it.tracker.cancel("a-1")
        assert (await it.store_client.result("a-1")).state == "cancelled"


async def test_cancel_raises_when_both_store_and_broker_are_unavailable():
    async with alone() as it:
        await it.bus.close()
        it.store.unavailable = True
        with raises(StoreUnavailable, "a-1", "executors"):
            await it.tracker.cancel("a-1")


# -- status


async def test_status_includes_worker_start_time_and_attempt():
    async with listening() as system:
        handle = await system.submit(tasks.hold, "a")
        started = await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        await anyio.sleep(0.3)
        found = await handle.status()
        assert found == TaskStatus(
            task_id=handle.id, state="running", name=tasks.hold.name, worker=WORKER, attempts=1, since=started.at
        )
        tasks.gate("a").set()
        await handle.result(5)
        ended = await handle.status()
        assert (ended.state, ended.worker, ended.attempts, ended.name) == ("succeeded", WORKER, 1, tasks.hold.name)
        assert ended.since >= started.at
        assert msgspec.json.decode(msgspec.json.encode(ended))["since"] == ended.since.isoformat().replace(
            "+00:00", "Z"
        )


async def test_status_finds_task_in_run_queue():
    async with listening(lookahead=1) as system:
        for name in "abcd":
            await system.submit(tasks.hold, name, "gate")
        handle = await system.submit(tasks.note, "waits")
        await eventually(lambda: sum(d.unsettled for d in system.broker.depths().values()) >= 5, "it is in hand")
        found = await reported(handle.status)
        assert (found.state, found.worker, found.attempts) == ("waiting", WORKER, 1)
        tasks.gate("gate").set()
        await settled(system)


async def test_task_not_on_any_worker_is_reported_as_queued_or_unknown():
    async with alone() as it:
        assert await it.tracker.where("a-1", wait_s=0.01) == TaskStatus(task_id="a-1", state="queued or unknown")


async def test_queued_replay_is_not_reported_as_failed():
    async with alone() as it:
        await it.record("failed")
        assert (await it.tracker.where("a-1", wait_s=0.01)).state == "failed"
        await it.replay()
        assert (await it.tracker.where("a-1", wait_s=0.01)).state == "queued or unknown"
        await it.record("succeeded", generation=1)
        assert (await it.tracker.where("a-1", wait_s=0.01)).state == "succeeded"


async def test_expired_result_is_not_reported_while_a_replay_is_queued():
    async with alone() as it:
        await it.record("failed")
        await it.replay()
        it.store.expire_now("results")
        assert (await it.tracker.where("a-1", wait_s=0.01)).state == "queued or unknown"
        await it.record("succeeded", generation=1)
        it.store.expire_now("results")
        assert (await it.tracker.where("a-1", wait_s=0.01)).state == "result_expired"


async def test_executors_provide_task_status_during_store_outage():
    async with listening() as system:
        handle = await system.submit(tasks.hold, "a")
        await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        system.store.unavailable = True
        assert (await handle.status()).state == "running"
        with raises(StoreUnavailable, "a-1"):
            await system.submitter.results._tracker.where("a-1", wait_s=0.01)
        system.store.unavailable = False
        tasks.gate("a").set()
        await handle.result(5)


async def test_store_provides_task_status_during_broker_outage():
    async with alone() as it:
        await it.record("expired")
        await it.bus.close()
        assert (await it.tracker.where("a-1")).state == "expired"
        assert (await it.tracker.where("a-2", wait_s=0.01)).state == "queued or unknown"
        it.store.unavailable = True
        with anyio.fail_after(4), pytest.raises(BusUnavailable):
            await it.tracker.where("a-2")


async def test_cancel_reports_task_that_stopped_before_the_command_arrived():
    async with listening() as system:
        handle = await system.submit(tasks.hold, "a")

        async def open_slowly():
            await system.recorder.wait_for(TaskFinished, timeout=120)

        tracker = Tracker(system.bus, local_store(system.store), CLIENT_HOOKS, open_bus=open_slowly)
        assert (await reported(lambda: tracker.where(handle.id))).state == "running"
        cancellation = await tracker.cancel(handle.id)
        assert (cancellation.found, cancellation.worker) == ("running", WORKER)
        assert (await tracker.cancel(handle.id)).found == "not held"
