"""Tests for the statuses that executors write to the store, and for the cost of looking up and awaiting tasks."""

from functools import partial

import anyio
import pytest
from msgspec.structs import replace

from fogactors import Context, task
from fogactors.embedded.store.registry import local_store
from fogactors.errors import StoreUnavailable
from fogactors.features.client import CLIENT_HOOKS
from fogactors.store.statuses import StatusStore, StatusUpdate
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.client.tracker import Tracker
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.events import TaskStarted
from fogactors.tasks.executor.statuses import StatusWriter
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.testing import eventually
from fogactors.testing.assembly import fog as any_fog
from fogactors.testing.store import KitKeyspace
from fogactors.util.clock import utc_now
from fogactors.wire.codec import encode
from tests.support.polling import reported
from tests.support.timings import fast
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import Hanging, Refusing, fog, virtual

EXECUTOR = ("tier-executor",)
QUICK = fast(status_s=0.02)


def stored(system):
    return system.store.keys("fog:status:*")


@pytest.mark.parametrize("tiers", [("light",), ("light", "medium", "heavy")], ids=["one worker", "three workers"])
@virtual
async def test_status_sends_no_broker_messages(tiers):
    buses = []

    def remember(_role, bus):
        buses.append(bus)
        return bus

    def messages():
        return sum(bus.stats.published + bus.stats.delivered for bus in (*buses, system.bus))

    async with fog(QUICK, roles=EXECUTOR, serve=tiers, wrap_bus=remember) as system:
        handle = await system.submit(tasks.hold, "a")
        await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        before = messages()
        assert (await reported(handle.status)).state == "running"
        assert (await system.submitter.results._tracker.where("a-1", wait_s=0.05)).state == "queued or unknown"
        assert (len(buses), messages()) == (len(tiers), before)
        tasks.gate("a").set()


@virtual
async def test_short_tasks_write_no_status(monkeypatch):
    written = set()

    async def update(_self, updates, _ttl_s):
        written.update(each.task_id for each in updates)

    monkeypatch.setattr(StatusStore, "update", update)
    async with fog(fast(status_s=0.5), roles=EXECUTOR) as system:
        long = await system.submit(tasks.hold, "a")
        with anyio.fail_after(5):
            while not written:  # A short task is nearly always running when the executor looks for changes.
                await (await system.submit(tasks.nap, 0.02)).result(5)
        assert written == {long.id}
        tasks.gate("a").set()


@virtual
async def test_status_is_removed_when_task_finishes_or_worker_stops():
    async with fog(fast(status_s=0.02, status_ttl_s=60), roles=EXECUTOR, drain_s=0) as system:
        await system.submit(tasks.hold, "a")
        second = await system.submit(tasks.hold, "b")
        await eventually(lambda: len(stored(system)) == 2, "both statuses")
        tasks.gate("a").set()
        await eventually(lambda: stored(system) == [f"fog:status:{second}"], "only the unfinished task's status")
        await system.stop()
        assert not stored(system)


@virtual
async def test_status_expires_unless_its_worker_renews_it(monkeypatch):
    keyspace = KitKeyspace(anyio.current_time)  # Its keys expire in virtual time.
    store = local_store(keyspace)
    async with fog(fast(status_s=0.02, status_ttl_s=0.3), roles=EXECUTOR, wrap_store=lambda _: store) as system:
        tracker = Tracker(system.bus, store, CLIENT_HOOKS)
        handle = await system.submit(tasks.hold, "a")
        await eventually(lambda: keyspace.keys("fog:status:*"), "the status")
        for _ in range(20):
            await anyio.sleep(0.05)
            assert (await tracker.where(handle.id, wait_s=0)).state == "running"
        monkeypatch.setattr(StatusStore, "update", lambda *_: anyio.sleep_forever())  # The worker is frozen.
        await anyio.sleep(0.31)
        assert not keyspace.keys("fog:status:*")
        assert (await tracker.where(handle.id, wait_s=0)).state == "queued or unknown"
        tasks.gate("a").set()


@virtual
async def test_status_is_written_after_store_recovers(monkeypatch):
    failed, update = [], StatusStore.update

    async def record_failures(self, updates, ttl_s):
        try:
            await update(self, updates, ttl_s)
        except StoreUnavailable:
            failed.extend(updates)
            raise

    monkeypatch.setattr(StatusStore, "update", record_failures)
    async with fog(fast(status_s=0.02, status_ttl_s=60), roles=EXECUTOR) as system:
        system.store.unavailable = True
        await system.submit(tasks.hold, "a")
        await eventually(lambda: failed, "a failed write")
        system.store.unavailable = False
        await eventually(lambda: stored(system), "the status")
        tasks.gate("a").set()


@virtual
async def test_workers_provide_status_while_store_is_full():
    async with fog(QUICK, roles=EXECUTOR) as system:
        system.store.full = True
        handle = await system.submit(tasks.hold, "a")
        await system.recorder.wait_for(TaskStarted, task_id=handle.id)
        assert (await handle.status()).state == "running"
        assert (await system.submitter.results._tracker.where("a-1", wait_s=0.01)).state == "queued or unknown"
        system.store.full = False
        tasks.gate("a").set()


@virtual
async def test_previous_worker_does_not_overwrite_or_remove_newer_status():
    async with fog(roles=()) as system:
        statuses = local_store(system.store).statuses
        for version, body in [(9, b"old"), (10, b"new"), (9, b"old"), (9, b"")]:
            await statuses.update([StatusUpdate("a-1", version, body)], 60)
        assert await statuses.get("a-1") == b"new"


class Worker:
    """A status writer that reports one running task, `a-1`."""

    has_tasks = True

    def __init__(self, system, name):
        self.status = HeldTaskStatus(state="running", name="a", attempt=1, since=utc_now(), mode="async", worker=name)
        self.writer = StatusWriter(self, local_store(system.store), fast(status_s=0.01, status_ttl_s=60))
        self.writer.wake()

    def statuses(self, *_args, **_kwargs):
        return {"a-1": self.status}


async def is_reported(system, worker):
    return await local_store(system.store).statuses.get("a-1") == encode(worker.status)


@pytest.mark.parametrize("is_overtaken_by", ["another worker", "the same worker"])
@virtual
async def test_failed_write_does_not_overwrite_newer_status(monkeypatch, is_overtaken_by):
    update, failed = StatusStore.update, []

    async def time_out(_self, updates, _ttl_s):
        failed.extend(updates)
        raise StoreUnavailable("no reply")

    async with fog(roles=()) as system, anyio.create_task_group() as writers:
        first = latest = Worker(system, "first")
        monkeypatch.setattr(StatusStore, "update", time_out)
        writers.start_soon(first.writer.run)
        await eventually(lambda: failed, "a failed write")
        if is_overtaken_by == "another worker":
            latest = Worker(system, "second")
            latest.writer._store.update = partial(update, latest.writer._store)  # Only this worker reaches the store.
            writers.start_soon(latest.writer.run)
        else:
            first.status = replace(first.status, progress=0.5)
            monkeypatch.undo()
        await eventually(partial(is_reported, system, latest), "the newer status")
        # Deliver the requests that timed out, including one that was retried after the newer status was stored.
        count = len(failed)
        await eventually(lambda: latest is first or len(failed) > count, "a retry")
        await update(local_store(system.store).statuses, failed, 60)
        assert await is_reported(system, latest)
        writers.cancel_scope.cancel()


@virtual
async def test_closing_repeats_interrupted_removal(monkeypatch):
    async with fog(roles=()) as system:
        worker = Worker(system, "first")
        async with anyio.create_task_group() as writers:

            async def interrupt(*_args):
                writers.cancel_scope.cancel()
                await anyio.sleep_forever()

            writers.start_soon(worker.writer.run)
            await eventually(lambda: stored(system), "the status")
            monkeypatch.setattr(worker, "statuses", lambda *_args, **_kwargs: {})
            monkeypatch.setattr(StatusStore, "update", interrupt)
        monkeypatch.undo()
        await worker.writer.close()
        assert not stored(system)


@virtual
async def test_status_shows_latest_progress_of_task_waiting_for_subtask():
    registry, contexts = Registry(), []

    @task(name="parent", registry=registry)
    async def parent(ctx: Context = Context()) -> None:
        contexts.append(ctx)
        await system.submitter.results.wait("child-1", 30)

    async def has_progress():
        status = await handle.status()
        return (status.progress, status.note) == (0.5, "caf?")

    async with any_fog(registry=registry, timings=QUICK, roles=EXECUTOR, drain_s=0) as system:
        handle = await system.submit(parent)
        assert (await reported(handle.status)).progress is None
        contexts[0].progress(0.5, "caf\udce9")  # A file name may contain surrogates.
        await eventually(has_progress, "the new progress")


@virtual
async def test_waiting_callers_share_one_poll():
    async with fog(roles=()) as system:
        store = Hanging(Hanging(local_store(system.store), "result"), "finished")
        polls, reads = store, store._store
        polls.hangs = reads.hangs = False
        async with (
            Submitter(system.bus, store, system.tiers, CLIENT_HOOKS, timings=fast(result_poll_s=0.01)) as submitter,
            anyio.create_task_group() as waits,
        ):
            for number in range(50):
                waits.start_soon(submitter.results.wait, f"a-{number}", 30)
            await eventually(lambda: polls.asked >= 10, "ten polls")
            assert reads.asked == 50
            waits.cancel_scope.cancel()


@virtual
async def test_result_is_found_if_acl_rejects_shared_poll():
    async with fog() as system:
        store = Refusing(local_store(system.store), "finished")
        async with Submitter(system.bus, store, system.tiers, CLIENT_HOOKS, timings=QUICK) as submitter:
            system.store.drop_notifications = True
            handle = await system.submit(tasks.nap, 0.05)
            assert (await submitter.results.wait(handle.id, 5)).state == "succeeded"
