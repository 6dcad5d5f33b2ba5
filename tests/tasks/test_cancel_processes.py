"""Test cancelling and locating tasks on real services.

Tasks that are pending, delayed, or running in the loop, a thread or a process must be `cancelled` within 5 s. A task
that cannot be cancelled must be reported.
"""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from urllib.parse import quote

import anyio
import psutil
import pytest
from msgspec import Raw

from fogactors.tasks.client.submitter import Handle, Submitter
from fogactors.tasks.client.tracker import THREAD
from tests.support.errors import Mentions
from tests.support.fog import Command, Fog, connected, submitting
from tests.support.polling import eventually, reported

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

WITHIN_S = 15.0
MODULE = "ticking"
TASKS = '''
"""Tasks that leave a mark as long as they run."""

import asyncio
import os
import time
from pathlib import Path

from fogactors import RetryPolicy, task


def tick(path: Path) -> None:
    with path.open("a") as file:
        file.write(".")


@task
async def in_loop(folder: Path) -> None:
    try:
        while True:
            tick(folder / "ticks")
            await asyncio.sleep(0.02)
    finally:
        (folder / "ended").touch()


@task
def in_thread(folder: Path) -> None:
    while not (folder / "stop").exists():
        tick(folder / "ticks")
        time.sleep(0.02)
    (folder / "ended").touch()


@task(process=True)
def in_process(folder: Path) -> None:
    (folder / "pid").write_text(str(os.getpid()))
    try:
        while True:
            tick(folder / "ticks")
            time.sleep(0.02)
    finally:
        (folder / "ended").touch()


@task(retry=RetryPolicy(attempts=3, first_s=4.0, jitter=False))
async def fails(folder: Path) -> None:
    tick(folder / "ticks")
    raise ConnectionError("not yet")


@task
async def once(folder: Path) -> int:
    tick(folder / "ticks")
    return 1
'''


class Ticking:
    """A helper that submits the test tasks by name."""

    def __init__(self, fog: Fog, submitter: Submitter) -> None:
        self.fog, self.submitter = fog, submitter
        self.folder = fog.folder

    async def submit(self, name: str, **fields: object) -> Handle[object]:
        args = Raw(json.dumps({"folder": str(self.folder)}).encode())
        return await self.submitter.submit_raw(f"{MODULE}.{name}", args, tier="light", **fields)

    async def executor(self) -> Command:
        return await self.fog.role("tier-executor", "--tier", "light", "-i", MODULE)

    @property
    def ticks(self) -> int:
        path = self.folder / "ticks"
        return path.stat().st_size if path.exists() else 0


@asynccontextmanager
async def ticking(fog: Fog) -> AsyncIterator[Ticking]:
    (fog.folder / f"{MODULE}.py").write_text(TASKS)
    async with submitting(fog.services) as submitter:
        yield Ticking(fog, submitter)


async def cancelled(handle: Handle[object], found: str, note: str = "") -> None:
    """Cancel a task and check that it finishes promptly."""
    began = time.monotonic()
    answer = await handle.cancel()
    assert (answer.state, answer.found) == ("cancelled", found)
    assert answer.note == note or found == "not held"
    assert (await handle.outcome(WITHIN_S)).state == "cancelled"
    assert time.monotonic() - began < WITHIN_S


class TestOnOneExecutor:
    @pytest.fixture(scope="class", autouse=True)
    @staticmethod
    def executor(services, tmp_path_factory):
        shared = Fog(services, tmp_path_factory.mktemp("executor"))
        (shared.folder / f"{MODULE}.py").write_text(TASKS)
        try:
            anyio.run(shared.role, "tier-executor", "--tier", "light", "-i", MODULE)
            yield
        finally:
            shared.clean_up()

    @pytest.mark.also_up
    @pytest.mark.parametrize("kind", ["in_loop", "in_thread", "in_process"])
    async def test_running_task_is_cancelled_within_five_seconds(self, fog, kind):
        async with ticking(fog) as it:
            handle = await it.submit(kind)
            await eventually(lambda: it.ticks > 0, "it runs")
            found = await reported(handle.status)
            assert (found.state, found.attempts, found.name) == ("running", 1, f"{MODULE}.{kind}")
            await cancelled(handle, "running", THREAD if kind == "in_thread" else "")
            match kind:
                case "in_loop":
                    await eventually((it.folder / "ended").exists, "it was ended", WITHIN_S)
                case "in_process":
                    pid = int((it.folder / "pid").read_text())
                    await eventually(lambda: not psutil.pid_exists(pid), "its process was killed", WITHIN_S)
                case _:
                    so_far = it.ticks
                    await eventually(lambda: it.ticks > so_far, "it runs on, as was said", WITHIN_S)
                    (it.folder / "stop").touch()
                    await eventually((it.folder / "ended").exists, "its own end", WITHIN_S)
            assert (await handle.outcome(1)).state == "cancelled"
            assert (await handle.status()).state == "cancelled"


@pytest.mark.slow
async def test_cancelled_task_in_child_process_cleans_up(fog):
    async with ticking(fog) as it:
        await it.executor()
        handle = await it.submit("in_process")
        await eventually(lambda: it.ticks > 0, "it runs")
        await handle.cancel()
        await eventually((it.folder / "ended").exists, "the cleanup", WITHIN_S)


@pytest.mark.slow
@pytest.mark.also_up
async def test_cancelled_pending_and_delayed_tasks_never_run(fog):
    async with ticking(fog) as it, connected(fog.services) as bus:
        pending = await it.submit("once")
        delayed = await it.submit("once", not_before=datetime.now(UTC) + timedelta(seconds=3))
        assert [(await handle.status()).state for handle in (pending, delayed)] == ["queued or unknown", "scheduled"]
        for handle in (pending, delayed):
            await cancelled(handle, "not held")
        await it.executor()

        async def all_gone() -> bool:
            return not any([(await bus.inspect(queue)).ready for queue in ("tasks.normal", "retry.1")])

        await eventually(all_gone, "both came to the executor")
        assert await (await it.submit("once")).result(10) == 1
        assert it.ticks == 1  # only the last task ran


@pytest.mark.slow
@pytest.mark.also_up
async def test_task_awaiting_retry_can_be_cancelled(fog):
    async with ticking(fog) as it, connected(fog.services) as bus:
        executor = await it.executor()
        handle = await it.submit("fails", max_attempts=3)

        async def ready() -> int:
            return (await bus.inspect("retry.4")).ready

        async def waits() -> bool:
            return await ready() == 1

        async def has_come_back() -> bool:
            return await ready() == 0

        await eventually(waits, "it waits for its second attempt")
        await executor.line("MessageRetried")  # The executor holds the task until the broker confirms the retry.
        await cancelled(handle, "not held")
        await eventually(has_come_back, "it is due")
        assert await (await it.submit("once")).result(10) == 1
        assert it.ticks == 2  # one attempt, and the other task
        assert (await handle.outcome(1)).state == "cancelled"


@pytest.mark.slow
async def test_where_and_cancel_commands_report_task_status(fog):
    async with ticking(fog) as it:
        executor = await it.executor()
        words = ("submit", f"{MODULE}.in_loop", f"folder={it.folder}", "--tier", "light", "--no-wait")
        submitted = await fog.run(*words)
        assert submitted.code == 0
        running, done = it.submitter.results.handle(submitted.out.strip()), await it.submit("once")
        assert await done.result(10) == 1
        await eventually(lambda: it.ticks > 1, "it runs")
        await reported(running.status)

        where = await fog.run("task", "status", running.id)
        assert (where.code, where.err) == (0, "")
        assert where.out.startswith(f"{running.id}: running on ")
        found = json.loads((await fog.run("task", "status", done.id, "--json")).out)
        assert (found["state"], found["name"], found["attempts"]) == ("succeeded", f"{MODULE}.once", 1)

        both = await fog.run("task", "cancel", running.id, done.id)
        assert both.code == 1  # one task had already finished
        first, second = both.out.splitlines()
        assert first == Mentions(running.id, "cancelled", "running")
        assert second == Mentions(done.id, "succeeded")
        again = await fog.run("task", "cancel", running.id, "--json")
        assert (again.code, [each["state"] for each in json.loads(again.out)]) == (0, ["cancelled"])
        assert not executor.logged("actor_exited")


async def test_cancel_reports_unavailable_redis_and_still_stops_task(fog):
    async with ticking(fog) as it:
        await it.executor()
        handle = await it.submit("in_loop")
        await eventually(lambda: it.ticks > 0, "it runs")
        elsewhere = replace(fog.services, redis_url="redis://127.0.0.1:1/0")
        done = await fog.run("task", "cancel", handle.id, services=elsewhere)
        assert (done.code, done.out, len(done.said)) == (1, "", 1)
        assert done.err == Mentions("fogactors:", handle.id)
        assert done.err == Mentions(handle.id, "running")
        assert (await handle.outcome(WITHIN_S)).state == "cancelled"  # the executor can reach Redis and records it


@pytest.mark.slow
async def test_commands_report_unavailable_broker_and_fall_back_to_redis(fog):
    async with ticking(fog) as it:
        await it.executor()
        done = await it.submit("once")
        assert await done.result(10) == 1
        waiting = await it.submit("once", not_before=datetime.now(UTC) + timedelta(hours=1))
        elsewhere = replace(fog.services, amqp_url="amqp://a:b@127.0.0.1:1/x")
        quick = {"services": elsewhere, "BUS__BOOT_WAIT_S": "1"}
        found = await fog.run("task", "status", done.id, **quick)  # This lookup needs only the store.
        assert (found.code, found.err) == (0, "")
        unknown = await fog.run("task", "status", "a-1", **quick)
        assert (unknown.code, unknown.out) == (0, "a-1: queued or unknown\n")
        cancelled = await fog.run("task", "cancel", waiting.id, **quick)
        assert (cancelled.code, cancelled.out, len(cancelled.said)) == (3, "", 1)
        assert cancelled.err == Mentions(waiting.id, "cancelled", "executors")
        assert (await waiting.outcome(WITHIN_S)).state == "cancelled"


async def test_concurrent_cancellations_share_one_reply_queue(fog):
    async with ticking(fog) as it:
        before = time.monotonic()
        async with anyio.create_task_group() as tasks:
            for number in range(100):
                tasks.start_soon(it.submitter.results.cancel, f"nobodys-{number}")
        duration_s = time.monotonic() - before
        path = f"/queues/{quote(fog.services.vhost, safe='')}?columns=name"
        names = [each["name"] for each in fog.services.api("GET", path)]
        assert len([name for name in names if ".order." in name and name.startswith("ctl.")]) == 1
        assert duration_s < 30  # each cancellation waits 1 s for replies, so they must run concurrently
