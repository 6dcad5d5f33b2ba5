"""Task status lookup and cancellation.

The store holds the results of finished tasks, the statuses that executors report for unfinished ones, and the due times
of delayed ones. Any other task is queued or nonexistent, unless the store remembers that it has finished. The client
asks the executors for a status in only two cases: the store cannot be read, or the store has no status for the task and
is rejecting writes.

A cancellation is sent to all executors, because any of them may receive the task later. The broker also keeps it for
executors that start during a store outage.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, get_args

import anyio
import msgspec

from fogactors.bus.base import Bus
from fogactors.bus.commands import COMMAND_WAIT_S, CommandClient, broadcast
from fogactors.errors import (
    BusError,
    ConfigError,
    ResultExpired,
    StoreError,
    StoreUnavailable,
    TaskResultError,
    WireError,
)
from fogactors.store import RESULT_TTL_S, Store
from fogactors.store.breaker import within
from fogactors.store.results import RESULT_PREFIX, holder_of
from fogactors.tasks.client.check import OPTIONAL_REQUEST_S
from fogactors.tasks.client.hooks import ClientHooks, ResultHooks
from fogactors.tasks.history import records_of_task
from fogactors.tasks.requests import CENTER, HeldTaskStatus
from fogactors.util.clock import utc_now
from fogactors.wire.codec import decode
from fogactors.wire.exceptions import brief
from fogactors.wire.ids import FLOW, REVOCATION
from fogactors.wire.messages import Command, ControlReply, TaskResult, TaskState
from fogactors.wire.operations import Cancellation, TaskStatus
from fogactors.wire.topology import RETRY_STEPS_S

HISTORY_S: Final = 5.0
"""The timeout for searching the history, in seconds."""
EXPIRED: Final = "its result has expired"
THREAD: Final = "it runs in a thread, which cannot be stopped, so it may still run (process=True allows killing it)"
OVER_UPLINK: Final = "the cancellation is sent over the uplink, so it is delayed by any outage"
NOT_HELD: Final = (
    "no executor has it: it is queued, delayed, suspended or waiting for a limit, and will not run, "
    "or it is unknown because it never existed or finished long ago"
)


class Tracker:
    """A client that looks up and cancels tasks, regardless of which submitter created them.

    Args:
        bus: The broker connection.
        store: The store client.
        hooks: The hooks of the features.
        result_ttl_s: How long the result of a cancelled task is kept, in seconds.
        now: A function that returns the current time.
        open_bus: A function that is awaited before each command, for a bus that connects on demand.
    """

    def __init__(
        self,
        bus: Bus,
        store: Store,
        hooks: ClientHooks,
        *,
        result_ttl_s: float = RESULT_TTL_S,
        now: Callable[[], datetime] = utc_now,
        open_bus: Callable[[], Awaitable[object]] | None = None,
    ) -> None:
        self._bus = bus
        self._open_bus = open_bus
        self._store = store
        self._commands = CommandClient(bus)
        self._result_ttl_s = result_ttl_s
        self._now = now
        self._hooks = [hooks_class(store, now, result_ttl_s) for hooks_class in hooks.results]

    async def close(self) -> None:
        await self._commands.close()

    async def result(self, task_id: str) -> TaskResult | None:
        """Return a task's result, or `None` if there is none."""
        return await self._with_hooks(task_id, await self._store.result(task_id))

    async def peek(self, task_id: str) -> TaskResult | None:
        """Return a task's result, or `None` if it has not finished. Raises `ResultExpired` and `StoreError`."""
        result = await self.result(task_id)
        if result is None and await self.has_expired(task_id):
            raise expiry_error(task_id)
        return result

    async def _with_hooks(self, task_id: str, result: TaskResult | None) -> TaskResult | None:
        for hooks in self._hooks:
            result = await hooks.read(task_id, result)
        return result

    async def cancel(
        self, task_id: str, *, name: str = "", result_ttl: float | None = None, wait_s: float = COMMAND_WAIT_S
    ) -> Cancellation:
        """Cancel a task, as `Handle.cancel` does.

        Args:
            task_id: The ID of the task.
            name: The task name to record in the result.
            result_ttl: The task's `result_ttl`, if the caller knows it.
            wait_s: How long to wait for a reply from the executor that holds the task, in seconds.

        Raises:
            StoreError: The cancellation could not be stored. The executors were still notified, if possible.
            TaskResultError: The ID belongs to a flow that the store has no record of.
            BusError: The cancellation is stored, but the executors could not be notified.
        """
        is_flow = task_id.endswith(FLOW)
        if task_id.endswith((FLOW, REVOCATION)):  # No executor holds a task with such an ID.
            wait_s = 0.0

        try:
            record = await self._record(task_id, name, result_ttl)
            if holder := holder_of(record):
                task_id = holder
                record = await self._record(holder, name, result_ttl)
        except StoreError as error:
            notified = await self._cancel_unrecorded(task_id, wait_s)
            # Keep the exception type, so that callers can distinguish an outage from a rejected request.
            text = f"{task_id} could not be marked as cancelled: {error}; {notified}; cancel it again"
            raise type(error)(text) from error
        if record is None or record.state != "cancelled":
            return _already_finished(task_id, record)

        try:
            held = await self.ask_workers("cancel", task_id, wait_s, record.generation)
        except BusError as error:
            raise type(error)(
                f"{task_id} is recorded as cancelled, but the executors could not be notified: {error}; "
                "the task may keep running until its executor reconnects, so cancel it again",
                unsent=error.unsent,
            ) from error
        await self._cancel_children(task_id)

        if is_flow:
            return _cancelled(task_id, None, "its running steps are cancelled, and the others will not run")
        if held is not None:
            runs_in_thread = held.state == "running" and held.mode == "thread"
            return _cancelled(task_id, held, THREAD if runs_in_thread else "")
        remote = await self._remote_status(task_id)
        if remote is not None:
            return _cancelled(task_id, remote, OVER_UPLINK)
        return _cancelled(task_id, None, NOT_HELD)

    async def cancel_without_reply(self, task_id: str) -> bool:
        """Cancel one of many tasks or flows, without asking where it is. Return false if it had already finished."""
        is_cancelled = await self._cancel_alone(task_id)
        if is_cancelled:
            await self._cancel_children(task_id)
        return is_cancelled

    async def _cancel_alone(self, task_id: str) -> bool:
        record = await self._record(task_id, "", None)
        if record is None or record.state != "cancelled":
            return False
        if self._open_bus is not None:
            await self._open_bus()
        await broadcast(self._bus, "cancel", task_id=task_id, generation=record.generation)
        return True

    async def _cancel_children(self, task_id: str) -> None:
        """Cancel the unfinished work of a cancelled task, which may stay queued or delayed for a long time.

        Errors are ignored, because the worker that settles the task also cancels its work.
        """

        async def cancel(child: str) -> None:
            with suppress(StoreError, BusError, TaskResultError):
                await self._cancel_alone(child)

        family = [task_id]
        with suppress(StoreError):
            for parent in family:  # The loop also visits the children that it appends.
                for hooks in self._hooks:
                    children = [child for child in await hooks.children(parent) if child not in family]
                    await asyncio.gather(*map(cancel, children))
                    family += children

    async def _cancel_unrecorded(self, task_id: str, wait_s: float) -> str:
        """Notify the executors of a cancellation that could not be stored, and describe the outcome."""
        try:
            held = await self.ask_workers("cancel", task_id, wait_s)
        except BusError as error:
            return f"the executors could not be notified either ({error})"
        if held is None:
            return "the executors were notified, and none has it"
        return f"it was {held.state} on {held.worker}, which was notified"

    async def _remote_status(self, task_id: str) -> HeldTaskStatus | None:
        """Return a task's status if it is at the other end of an uplink, where commands are not forwarded."""
        with suppress(StoreError, WireError, ConfigError):
            body = await self._store.statuses.get(task_id)
            held = decode(body or b"", HeldTaskStatus)
            if held.worker.endswith(("/site", CENTER)):
                return held
        return None

    async def where(self, task_id: str, *, wait_s: float = COMMAND_WAIT_S) -> TaskStatus:
        """Return the status of a task.

        Args:
            task_id: The ID of the task.
            wait_s: How long to wait for the executors' replies if the store is unavailable or full, in seconds.

        Raises:
            StoreError: The store cannot be read, and no executor holds the task.
            BusError: The store cannot be read, and the executors cannot be reached.
        """
        try:
            status = await self._read_status(task_id, wait_s)
            for hooks in self._hooks:
                status = await hooks.complete(status)
        except (StoreError, WireError, ConfigError) as error:
            held = await self.ask_workers("where", task_id, wait_s)
            if held is not None:
                return _unfinished(task_id, held)
            # The task queue has no store, so the executors' replies are conclusive.
            if not isinstance(error, StoreError | WireError):
                return TaskStatus(task_id=task_id, state="queued or unknown")
            kind = type(error) if isinstance(error, StoreError) else StoreUnavailable
            raise kind(
                f"no executor reported task {task_id}, and its status cannot be read from the store: {error}"
            ) from error
        return status

    async def _read_status(self, task_id: str, wait_s: float) -> TaskStatus:
        record = await self.result(task_id)
        if holder := holder_of(record):
            task_id = holder
            record = await self.result(holder)
        status = await self._stored_status(task_id, record)
        if status is not None:
            return status

        held = await self._unwritten_status(task_id, wait_s)
        if held is not None:
            return _unfinished(task_id, held)
        name = record.name if record else ""
        return TaskStatus(task_id=task_id, state="queued or unknown", name=name)

    async def _stored_status(self, task_id: str, record: TaskResult | None) -> TaskStatus | None:
        """Return the status of a task according to the store, given its result. Return `None` if it is unknown."""
        # If the task was replayed after its result was recorded, it may be queued or running.
        if record is not None and await _latest_generation(self._hooks, task_id) <= record.generation:
            return _finished(task_id, record)
        body = await self._store.statuses.get(task_id)
        if body is not None:
            return _unfinished(task_id, decode(body, HeldTaskStatus))
        for hooks in self._hooks:
            status = await hooks.status(task_id)
            if status is not None:
                return status
        if record is not None:
            return None
        if await self.has_expired(task_id):
            return await self._status_in_history(task_id)
        return await self._delayed_status(task_id)

    async def _delayed_status(self, task_id: str) -> TaskStatus | None:
        if await self._store.has_cancelled([(task_id, 0)]):  # A cancellation outlives its result.
            return TaskStatus(task_id=task_id, state="cancelled", note=EXPIRED)
        due = await self._store.statuses.due(task_id)
        if due is None or due <= self._now():
            return None
        return TaskStatus(task_id=task_id, state="scheduled", due=due)

    async def _status_in_history(self, task_id: str) -> TaskStatus:
        """Return the status of a task whose result has expired. A submitter's store user may not read the history."""
        with anyio.move_on_after(HISTORY_S), suppress(StoreError):
            records = await records_of_task(self._store, task_id)
            for record in reversed(records):
                state: Any = record.state
                if state not in get_args(TaskState):
                    continue
                attempts = record.attempt
                if record.started is None:  # The last attempt never started.
                    attempts -= 1
                return TaskStatus(
                    task_id=task_id,
                    state=state,
                    name=record.name,
                    worker=record.worker or None,
                    attempts=attempts,
                    since=record.at,
                    note=EXPIRED,
                    error=brief(record.error),
                )
        return TaskStatus(task_id=task_id, state="result_expired")

    async def _unwritten_status(self, task_id: str, wait_s: float) -> HeldTaskStatus | None:
        """Ask the executors for a task's status if the store rejects writes, for example because the store is full."""
        try:
            await self._store.check_writable(RESULT_PREFIX)
        except StoreError:
            with suppress(BusError):
                return await self.ask_workers("where", task_id, wait_s)
        return None

    async def _record(self, task_id: str, name: str, result_ttl: float | None) -> TaskResult | None:
        """Record a task as cancelled unless it has already finished. Return its result, or `None` if that has expired.

        The result's generation number is taken from the task's dead letter, if there is one. The previous result cannot
        be used for this, because it may expire while a replay is pending.
        """
        for hooks in self._hooks:
            result_ttl = await hooks.cancelling(task_id) or result_ttl
        generation = await _latest_generation(self._hooks, task_id)
        result = TaskResult(task_id=task_id, name=name, state="cancelled", generation=generation, finished=self._now())
        result.result_ttl = result_ttl
        record = await self._store.cancel(result, ttl_s=self._result_ttl_s)
        if record is None:
            return None
        return await self._with_hooks(task_id, record)

    async def has_expired(self, task_id: str) -> bool:
        return await has_expired(self._store, self._hooks, task_id)

    async def ask_workers(
        self, command: Command, task_id: str, wait_s: float, generation: int = 0
    ) -> HeldTaskStatus | None:
        """Send a command to all executors, and return the status from the one that holds the task, if any."""

        def enough(replies: list[ControlReply]) -> bool:
            return any(_held(reply) is not None for reply in replies)

        if self._open_bus is not None:
            await self._open_bus()
        replies = await self._commands.ask(
            command, task_id=task_id, generation=generation, wait_s=wait_s, enough=enough
        )
        for reply in replies:
            held = _held(reply)
            if held is not None:
                return held
        return None


async def record_due_time(store: Store, task_id: str, now: datetime, delay_s: float) -> None:
    """Mark a delayed task as `scheduled`. Store errors are ignored, because the task is already published."""
    if delay_s >= RETRY_STEPS_S[0] and store.is_shared:
        with suppress(StoreError):
            await within(store.round_trip.extend(OPTIONAL_REQUEST_S), store.statuses.schedule(task_id, now, delay_s))


async def has_expired(store: Store, hooks: Sequence[ResultHooks], task_id: str) -> bool:
    """Return whether a task is known to have finished, no longer has a result, and has no replay pending."""
    if not await store.expired([task_id]):
        return False
    generation = await _latest_generation(hooks, task_id)
    return generation == 0 or bool(await store.expired([task_id], generation))


def expiry_error(task_id: str) -> ResultExpired:
    """Return the error for a task that has finished, but has no result."""
    return ResultExpired(
        f"{task_id} has finished, but its result has expired or was evicted; read it sooner, increase the task's "
        "result_ttl, or check `fogactors status` for low memory or damage"
    )


async def _latest_generation(hooks: Sequence[ResultHooks], task_id: str) -> int:
    return max([await feature.generation(task_id) for feature in hooks], default=0)


def _cancelled(task_id: str, held: HeldTaskStatus | None, note: str) -> Cancellation:
    if held is None:
        return Cancellation(task_id=task_id, state="cancelled", found="not held", note=note)
    return Cancellation(task_id=task_id, state="cancelled", found=held.state, worker=held.worker, note=note)


def _already_finished(task_id: str, record: TaskResult | None) -> Cancellation:
    """Return the outcome of cancelling a finished task. `record` is `None` if its result has expired."""
    if record is None:
        note = "it had already finished, and its result has expired"
        return Cancellation(task_id=task_id, state="result_expired", found="not held", note=note)
    outcome = "failed permanently" if record.state == "worker_lost" else record.state
    note = f"it had already {outcome}"
    return Cancellation(task_id=task_id, state=record.state, found="not held", worker=record.worker, note=note)


def _finished(task_id: str, record: TaskResult) -> TaskStatus:
    return TaskStatus(
        task_id=task_id,
        state=record.state,
        name=record.name,
        worker=record.worker,
        attempts=record.attempts,
        since=record.finished,
        note=(record.note or "") if record.state == "cancelled" else "",
        error=brief(record.error),
    )


def _unfinished(task_id: str, held: HeldTaskStatus) -> TaskStatus:
    return TaskStatus(
        task_id=task_id,
        state=held.state,
        name=held.name,
        worker=held.worker,
        attempts=held.attempt,
        since=held.since,
        progress=held.progress,
        note=held.note,
    )


def _held(reply: ControlReply) -> HeldTaskStatus | None:
    """Return the task status in an executor's reply, or `None` if the status is missing or cannot be decoded."""
    try:
        held: Any = msgspec.json.decode(bytes(reply.data or b"null"), type=HeldTaskStatus | None)
    except msgspec.DecodeError, ValueError, RecursionError:
        return None
    return held
