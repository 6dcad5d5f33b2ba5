"""The status and the cancellation of tasks.

The store knows the result of a task that has ended. Otherwise only the executor that holds the task knows its state, so
all executors are asked. A task that none of them holds is in a queue, in a delay queue, or does not exist.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import datetime
from typing import Any, Final, Literal, get_args

import msgspec
from msgspec import Struct

from fogactors.bus.base import Bus
from fogactors.errors import BusError, StoreError, StoreUnavailable, WireError
from fogactors.messages import UTC, Command, ControlReply, TaskResult, TaskState
from fogactors.store import CANCEL_KEEP_S, RESULT_TTL_S, Store
from fogactors.store.flows import FLOW
from fogactors.tasks.commands import COMMAND_WAIT_S, CommandClient
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.tasks.times import utc_now

THREAD: Final = "it runs in a thread, which cannot be stopped: it may still run (with process=True it could be killed)"


class Cancellation(Struct, kw_only=True, frozen=True, omit_defaults=True):
    """The effect of a cancellation.

    Attributes:
        state: the state of the task now. It is not `cancelled` if the task had ended before.
        found: whether a worker had the task. `not held` means queued, delayed or unknown.
        worker: the worker that had it, as `node/tier`.
        note: a remark, such as that a thread runs on.
    """

    task_id: str
    state: TaskState
    found: Literal["running", "waiting", "not held"]
    worker: str | None = None
    note: str = ""


class TaskStatus(Struct, kw_only=True, frozen=True, omit_defaults=True):
    """The status of a task.

    Attributes:
        state: its state; `waiting` means that a worker has it and has not started it.
        worker: the worker that has it or had it last, as `node/tier`.
        attempts: how often it was started.
        since: when it came into this state.
        progress: the last progress that it reported, from 0 to 1.
        note: the same in words.
    """

    task_id: str
    state: TaskState | Literal["running", "waiting", "queued or unknown"]
    name: str = ""
    worker: str | None = None
    attempts: int = 0
    since: UTC | None = None
    progress: float | None = None
    note: str = ""

    @property
    def is_finished(self) -> bool:
        """Whether the task has a final state."""
        return self.state in get_args(TaskState)

    has_ended = is_finished  # The former name.


class Tracker:
    """A client that finds and cancels tasks of any submitter.

    Args:
        bus: the connection.
        store: the store.
        result_ttl_s: how long the result of a cancelled task is kept, in seconds.
        now: returns the time of day.
        open_bus: awaited before each command, for a bus that is connected on demand.
    """

    def __init__(
        self,
        bus: Bus,
        store: Store,
        *,
        result_ttl_s: float = RESULT_TTL_S,
        now: Callable[[], datetime] = utc_now,
        open_bus: Callable[[], Awaitable[object]] | None = None,
    ) -> None:
        self._open_bus = open_bus
        self._store = store
        self._commands = CommandClient(bus)
        self._result_ttl_s = result_ttl_s
        self._now = now

    async def close(self) -> None:
        await self._commands.close()

    async def cancel(self, task_id: str, *, name: str = "", wait_s: float = COMMAND_WAIT_S) -> Cancellation:
        """Cancel a task, as `Handle.cancel` does.

        Args:
            task_id: the task.
            name: its name, for its result.
            wait_s: how long to wait for the executor that has it, in seconds.

        Raises:
            StoreError: the cancellation could not be stored. The executors were told if possible.
            BusError: the cancellation is stored, but the executors could not be told.
        """
        is_flow = task_id.endswith(FLOW)
        wait_s = 0.0 if is_flow else wait_s  # no executor holds a flow
        try:
            record = await self._record(task_id, name)
        except StoreError as unavailable:
            try:
                notified = _status_of(await self._ask("cancel", task_id, wait_s))
            except BusError as error:
                notified = f"the executors could not be told either ({error})"
            # The same type, so that callers can still tell unavailable from refused.
            text = f"{task_id} is not recorded as cancelled: {unavailable}; {notified}; cancel it again"
            raise type(unavailable)(text) from unavailable
        if record.state != "cancelled":
            outcome = "been given up" if record.state == "worker_lost" else record.state
            return Cancellation(
                task_id=task_id,
                state=record.state,
                found="not held",
                worker=record.worker,
                note=f"it had already {outcome}",
            )
        try:
            held = await self._ask("cancel", task_id, wait_s)
        except BusError as error:
            raise type(error)(
                f"{task_id} is recorded as cancelled, but the executors could not be told: {error}; "
                "one that runs it goes on until it connects again, so cancel it again",
                unsent=error.unsent,
            ) from error
        if is_flow:
            note = "its running steps are cancelled, and the others will not run"
            return Cancellation(task_id=task_id, state="cancelled", found="not held", note=note)
        if held is None:
            note = "no executor has it: it is queued or delayed and will not run, or there is no task with this id"
            return Cancellation(task_id=task_id, state="cancelled", found="not held", note=note)
        note = THREAD if (held.state, held.mode) == ("running", "thread") else ""
        return Cancellation(task_id=task_id, state="cancelled", found=held.state, worker=held.worker, note=note)

    async def where(self, task_id: str, *, wait_s: float = COMMAND_WAIT_S) -> TaskStatus:
        """Return the status of a task.

        Args:
            task_id: the task.
            wait_s: how long to wait for an executor that has it, in seconds.

        Raises:
            StoreError: no executor has the task, and its result cannot be read.
            BusError: there is no result, and the executors cannot be asked.
        """
        record, unreadable = None, None
        try:
            record = await self._store.result(task_id)
            if record is not None and not await self._is_replayed(record):
                return TaskStatus(
                    task_id=task_id,
                    state=record.state,
                    name=record.name,
                    worker=record.worker,
                    attempts=record.attempts,
                    since=record.finished,
                )
            if task_id.endswith(FLOW) and (flow := await self._store.flows.state(task_id)) is not None:
                return TaskStatus(
                    task_id=task_id,
                    state="running",
                    name=flow.head.name,
                    since=flow.head.created,
                    progress=flow.finished / flow.steps,
                    note=f"{flow.finished} of {flow.steps} steps have ended",
                )
        except (StoreError, WireError) as error:
            unreadable = error
        held = await self._ask("where", task_id, wait_s)
        if held is not None:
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
        if unreadable is not None:
            kind = type(unreadable) if isinstance(unreadable, StoreError) else StoreUnavailable
            raise kind(f"no executor has {task_id}, and its record cannot be read: {unreadable}") from unreadable
        return TaskStatus(task_id=task_id, state="queued or unknown", name=record.name if record else "")

    async def _record(self, task_id: str, name: str) -> TaskResult:
        """Store a task as cancelled, and return the result that it has now.

        The generation comes from the dead letter, because the earlier result may have expired while a replay waits.
        """
        dead_letter = await self._store.dlq.get(task_id)
        generation = dead_letter.latest_generation if dead_letter is not None else 0
        result = TaskResult(task_id=task_id, name=name, state="cancelled", generation=generation, finished=self._now())
        return await self._store.cancel(result, ttl_s=self._result_ttl_s, keep_s=max(CANCEL_KEEP_S, self._result_ttl_s))

    async def _is_replayed(self, record: TaskResult) -> bool:
        """Return whether the task was replayed since this result, so that it may be queued or running again."""
        dead_letter = await self._store.dlq.get(record.task_id)
        return dead_letter is not None and dead_letter.latest_generation > record.generation

    async def _ask(self, command: Command, task_id: str, wait_s: float) -> HeldTaskStatus | None:
        def enough(replies: list[ControlReply]) -> bool:
            return any(_held(reply) is not None for reply in replies)

        if self._open_bus is not None:
            await self._open_bus()
        replies = await self._commands.ask(command, task_id=task_id, wait_s=wait_s, enough=enough)
        return next((held for held in map(_held, replies) if held is not None), None)


def _held(reply: ControlReply) -> HeldTaskStatus | None:
    """Return the task in an executor's answer; `None` if it has none, or answers in the format of another version."""
    try:
        found: Any = msgspec.json.decode(bytes(reply.data or b"null"), type=HeldTaskStatus | None)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return None
    return found


def _status_of(held: HeldTaskStatus | None) -> str:
    if held is None:
        return "the executors were told, and none has it"
    return f"{held.worker} had it {held.state} and was told"
