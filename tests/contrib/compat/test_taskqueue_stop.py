"""Starting and stopping a `TaskQueue` worker, including interrupted starts and stops."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

import anyio
import pytest

from fogactors import QueueTask, TaskQueue
from fogactors.core import ChildSpec
from fogactors.errors import BusUnavailable
from tests.features.messaging.support import DEADLINE_S, Got, word
from tests.support.backend import Backend, OpenBackend
from tests.support.polling import eventually, reported

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]


@asynccontextmanager
async def queue_at(backend: Backend, name: str) -> AsyncGenerator[TaskQueue]:
    async with TaskQueue(backend.url, name, store=backend.store) as queue:
        yield queue


def _is_stopping(queue: TaskQueue) -> bool:
    leaves = [leaf for root in queue.session.actors.tree() for leaf in root.children]
    return any(leaf.id == "executor" and leaf.state == "stopping" for leaf in leaves)


async def test_tasks_can_be_found_and_cancelled_while_their_worker_drains(open_backend: OpenBackend):
    async with open_backend() as backend:
        name, began, log = word(), Got(), list[str]()
        async with queue_at(backend, name) as worker, queue_at(backend, name) as asker:

            @worker.handler("t")
            async def slow(task: QueueTask[Any]) -> None:
                began.add(task.task_id)
                try:
                    await anyio.sleep(DEADLINE_S)
                    log.append("effect")
                finally:
                    log.append("ended")

            handles = [await asker.submit("t") for _ in range(2)]
            await worker.start(concurrency=2, drain_s=DEADLINE_S)
            await began.wait(2)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(worker.stop)
                await eventually(lambda: _is_stopping(worker), "it takes no more")
                assert (await reported(handles[0].status)).state == "running"
                for each in handles:
                    told = await each.cancel()
                    assert (told.state, told.found) == ("cancelled", "running")
            assert log == ["ended", "ended"]
            await worker.start()  # Both parts of the worker have stopped.


@pytest.mark.parametrize("method", ["start", "start_independent"], ids=["control", "executor"])
@pytest.mark.parametrize("cancelled", [False, True])
async def test_partially_failed_start_is_rolled_back(method: str, cancelled: bool, monkeypatch: pytest.MonkeyPatch):
    async with TaskQueue(f"memory://{word()}", "t") as queue:
        got, real = Got(), getattr(queue.session, method)
        queue.register_handler("t", got.hear)

        async def start(spec: ChildSpec, **options: Any) -> None:
            if not cancelled:
                raise BusUnavailable("as asked")
            await real(spec, **options)
            scope.cancel()  # The child has started, but the caller never learns of it.
            await anyio.sleep_forever()

        monkeypatch.setattr(queue.session, method, start)
        with anyio.CancelScope() as scope:
            if cancelled:
                await queue.start()
            else:
                with pytest.raises(BusUnavailable):
                    await queue.start()
        assert scope.cancelled_caught == cancelled
        handle = await queue.submit("t", 1)
        assert (await handle.status()).state == "queued or unknown"
        assert not got.all
        monkeypatch.undo()
        await queue.start()
        await handle.result(timeout=DEADLINE_S)


async def test_cancelled_stop_can_be_retried():
    async with TaskQueue(f"memory://{word()}", "t") as queue:
        began, go, got = Got(), anyio.Event(), Got()

        @queue.handler("t")
        async def slow(task: QueueTask[Any]) -> None:
            began.add(task)
            await go.wait()
            got.add(task.data)

        await queue.submit("t", 1)
        await queue.start()
        await began.wait(1)
        with anyio.move_on_after(0.05):
            await queue.stop()
        go.set()
        await queue.stop()
        await queue.start()
        assert got.all == [1]
