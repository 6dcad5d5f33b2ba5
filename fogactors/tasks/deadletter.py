"""Creating, publishing, indexing and replaying dead letters.

A dead letter records its original queue, so a replay does not need to specify a destination. Tasks are republished to
their exchange. Other messages are sent to the delay queues, which forward them through the default exchange. This way,
replaying them requires no additional permissions.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Annotated, Any, Final, get_args

from msgspec import Meta, Struct
from msgspec.structs import replace

from fogactors.bus.base import Bus, Delivery, Message
from fogactors.errors import BusUnavailable, FogError, MessageTooLarge, WireError
from fogactors.store import Store
from fogactors.store.dlq import DeadLetterEntry
from fogactors.tasks.retry import step_for
from fogactors.util.ranges import YEAR_S, Delay
from fogactors.wire.calls import brief, error_info
from fogactors.wire.codec import amend, decode, encode
from fogactors.wire.messages import DeadLetter, DeadLetterUpdate, ErrorInfo, Reason, TaskMessage, TaskResult, TaskState
from fogactors.wire.topology import (
    DLQ,
    DLQ_RETENTION_S,
    DLQ_STREAM,
    RETRY_STEPS_S,
    TASK_DELIVERY_LIMIT,
    TASKS,
    due_queue,
    retry_exchange,
)
from fogactors.wire.work import work_delay_queue

DEAD_LETTER_TYPE: Final = "dead_letter"
"""The AMQP `type` of a `DeadLetter` message. Messages dead-lettered by the broker keep their original type."""

UPDATE_TYPE: Final = "dead_letter_fate"
"""The AMQP `type` of a `DeadLetterUpdate` message. In the stream, an update follows the dead letter it refers to."""

DEAD_LETTER_KEY: Final = "task.failed"

DIED: Final = "its worker died every time it was delivered"

OVERDUE: Final = "the deadline passed before a worker received the task"

_FINAL_STATE: Final[dict[Reason, TaskState]] = {"expired": "expired", "worker_lost": "worker_lost"}


_TASK: Final = "task"
_TASK_QUEUES: Final = "tasks."
ERROR_LIMIT: Final = 300
"""The maximum length of an error message in the dead-letter index, in characters.

The dead letter itself keeps the full text.
"""


async def publish_dead_letter(bus: Bus, exchange: str, dead_letter: DeadLetter, *, timeout: float) -> None:
    """Publish a dead letter to the `dlx` exchange or to the dead-letter stream. Raises `BusError`.

    A message from another client may be too large to republish. Retrying would never succeed, so in that case the
    dead letter is published without the message body.
    """
    try:
        await bus.publish(exchange, DEAD_LETTER_KEY, _as_message(dead_letter), timeout=timeout)
    except MessageTooLarge:
        error = dead_letter.error or ErrorInfo(type=MessageTooLarge.__name__)
        text = f"{error.message} (the body of {len(dead_letter.body)} bytes was too large to keep)".lstrip()
        bare = replace(dead_letter, body=b"", error=ErrorInfo(type=error.type, message=text))
        await bus.publish(exchange, DEAD_LETTER_KEY, _as_message(bare), timeout=timeout)


async def publish_update(bus: Bus, update: DeadLetterUpdate, *, timeout: float) -> None:
    """Publish a state change for a dead letter to the dead-letter stream. Raises `BusError`."""
    await bus.publish(DLQ_STREAM, DEAD_LETTER_KEY, Message(encode(update), type=UPDATE_TYPE), timeout=timeout)


async def mark_purged(store: Store, update: DeadLetterUpdate, result_ttl_s: float) -> None:
    """Remove a dead letter from the index, and expire the steps that were kept for its replay. Raises `StoreError`."""
    entry = await store.dlq.get(update.id)
    await store.dlq.mark(update)
    # A task that has been replayed may be running, in which case it still needs its steps.
    if entry is not None and entry.task_id and (entry.state, entry.generation) == ("parked", update.generation):
        await store.steps.expire(entry.task_id, result_ttl_s)


def _as_message(dead_letter: DeadLetter) -> Message:
    return Message(encode(dead_letter), type=DEAD_LETTER_TYPE, correlation_id=dead_letter.correlation_id)


def from_task(
    task: TaskMessage, delivery: Delivery, reason: Reason, error: ErrorInfo, *, attempts: int, at: datetime
) -> DeadLetter:
    """Return the dead letter for a task that has failed permanently after running `attempts` times."""
    return DeadLetter(
        id=task.id,
        reason=reason,
        body=delivery.body,
        content_type=delivery.content_type,
        error=error,
        task_id=task.id,
        name=task.name,
        generation=task.generation,
        attempts=attempts,
        origin=delivery.queue,
        first=task.created,
        last=at,
        correlation_id=task.correlation_id,
        traceparent=task.traceparent,
    )


def try_decode_task(message: Delivery | DeadLetter) -> TaskMessage | None:
    """Return the task in a message's body, or `None` if the body is not a task."""
    try:
        return decode(message.body, TaskMessage, message.content_type)
    except WireError:
        return None


def from_delivery(delivery: Delivery, at: datetime, worker: str | None = None) -> DeadLetter:
    """Return the dead letter for a message in `dlq`.

    The message is either a published `DeadLetter` or a message that the broker dead-lettered. A redelivery produces the
    same dead letter ID, so a consumer crash does not create a duplicate.

    Args:
        delivery: The message from `dlq`.
        at: The current time, used if a new dead letter is created.
        worker: The name of the consumer, used if a new dead letter is created.
    """
    if delivery.type == DEAD_LETTER_TYPE:
        try:
            return decode(delivery.body, DeadLetter)
        except WireError:
            return unreadable(delivery, DeadLetter, at, worker)
    if (task := try_decode_task(delivery)) is None:
        return unreadable(delivery, TaskMessage, at, worker)
    death = delivery.death
    match death.reason if death is not None else "no reason given":
        case "delivery_limit":
            reason, error = "worker_lost", ErrorInfo(type="WorkerLost", message=DIED)
        case "expired":
            reason, error = (
                "expired",
                ErrorInfo(type="TaskExpired", message=OVERDUE),
            )
        case detail:
            reason, error = "rejected", ErrorInfo(type="Rejected", message=f"the broker dead-lettered it: {detail}")
    # Infer the number of attempts from the dead-letter reason, because the broker's delivery count is unreliable. Only
    # some broker versions include the count, and it keeps increasing in `dlq` each time a reaper crashes.
    runs = {"delivery_limit": TASK_DELIVERY_LIMIT + 1, "rejected": 1}.get(death.reason if death else "", 0)
    dead_letter = from_task(task, delivery, reason, error, attempts=task.attempt - 1 + task.crashes + runs, at=at)
    dead_letter.origin = death.queue if death else task.origin
    dead_letter.worker = worker
    return dead_letter


def result_of(dead_letter: DeadLetter, task: TaskMessage | None = None) -> TaskResult | None:
    """Return the task result that corresponds to a dead letter, or `None` if the message was not a task."""
    if dead_letter.task_id is None:
        return None
    return TaskResult(
        task_id=dead_letter.task_id,
        name=dead_letter.name or "",
        state=_FINAL_STATE.get(dead_letter.reason, "failed"),
        generation=dead_letter.generation,
        error=dead_letter.error,
        attempts=dead_letter.attempts,
        worker=dead_letter.worker,
        created=dead_letter.first,
        finished=dead_letter.last,
        result_ttl=task and task.result_ttl,
        correlation_id=dead_letter.correlation_id,
        traceparent=dead_letter.traceparent,
    )


def unreadable(delivery: Delivery, expected: type[Struct], at: datetime, worker: str | None = None) -> DeadLetter:
    """Return the dead letter for a message that cannot be decoded as the `expected` type."""
    detail = f"no {expected.__name__}"
    try:
        decode(delivery.body, expected, delivery.content_type)
    except WireError as error:
        detail = str(error)
    return _from_bytes(delivery, "malformed", ErrorInfo(type="WireError", message=detail), at, worker)


def unhandled(delivery: Delivery, error: Exception, at: datetime, worker: str | None = None) -> DeadLetter:
    """Return the dead letter for a message that caused an unexpected error in its consumer.

    If the message is a task with valid fields, the dead letter includes those fields.
    """
    info = error_info(error)
    try:
        task = decode(delivery.body, TaskMessage, delivery.content_type)
        dead_letter = from_task(task, delivery, "rejected", info, attempts=task.attempt, at=at)
        dead_letter.worker = worker
        encode(dead_letter)
        return dead_letter
    except Exception:  # The message is not a task, or its fields caused the error.
        return _from_bytes(delivery, "rejected", info, at, worker)


def _from_bytes(delivery: Delivery, reason: Reason, error: ErrorInfo, at: datetime, worker: str | None) -> DeadLetter:
    return DeadLetter(
        id=delivery.message_id or f"bytes-{hashlib.sha256(delivery.body).hexdigest()[:32]}",
        reason=reason,
        body=delivery.body,
        content_type=delivery.content_type,
        error=error,
        worker=worker,
        origin=_origin(delivery),
        first=at,
        last=at,
        correlation_id=delivery.correlation_id,
    )


def _origin(delivery: Delivery) -> str | None:
    """Return the queue that a message was published to.

    The broker's dead-lettering history identifies the original queue only for messages in `dlq`. For other messages,
    the history may refer to a delay queue.
    """
    if delivery.queue != DLQ:
        return delivery.queue
    return delivery.death.queue if delivery.death is not None else None


@dataclass(frozen=True, slots=True, kw_only=True)
class DlqPolicy:
    """The automatic replay and purge policy for dead letters with a particular failure reason.

    Attributes:
        replay_after_s: Seconds before a task is replayed, or 0 to disable automatic replays.
        max_replays: The maximum number of times that a task is replayed.
        retention_s: Seconds before a dead letter is purged, or 0 to keep it until it expires from the stream.
    """

    replay_after_s: Delay = 0.0
    max_replays: Annotated[int, Meta(ge=0, le=1000)] = 1
    retention_s: Delay = 0.0

    def replays(self, dead_letter: DeadLetter) -> bool:
        return self.replay_after_s > 0 and dead_letter.generation < self.max_replays

    def purges(self, entry: DeadLetterEntry, now: datetime) -> bool:
        return self.retention_s > 0 and now - entry.last >= timedelta(seconds=self.retention_s)


_KEEP: Final = DlqPolicy()


@dataclass(frozen=True, slots=True, kw_only=True)
class DlqConfig:
    """The settings in the `[dlq]` section.

    They specify how long dead letters are retained, in whole seconds, and the policy for each failure reason.
    """

    retention_s: Annotated[int, Meta(ge=1, le=int(YEAR_S))] = DLQ_RETENTION_S
    failed: DlqPolicy = _KEEP
    time_limit: DlqPolicy = _KEEP
    memory_limit: DlqPolicy = _KEEP
    expired: DlqPolicy = _KEEP
    worker_lost: DlqPolicy = _KEEP
    unknown_task: DlqPolicy = _KEEP
    bad_arguments: DlqPolicy = _KEEP
    malformed: DlqPolicy = _KEEP
    rejected: DlqPolicy = _KEEP
    unrecorded: DlqPolicy = _KEEP

    @property
    def policies(self) -> dict[Reason, DlqPolicy]:
        return {reason: self.policy(reason) for reason in get_args(Reason)}

    def policy(self, reason: Reason) -> DlqPolicy:
        return getattr(self, reason)


@dataclass(frozen=True, slots=True)
class Replay:
    """A message to republish, with its exchange and routing key."""

    exchange: str
    key: str
    message: Message

    @property
    def is_task(self) -> bool:
        """Whether the message is a task. Unlike other messages, tasks have a generation number that counts replays."""
        return self.message.type == _TASK


def replay_of(dead_letter: DeadLetter, *, not_before: datetime | None = None, now: datetime | None = None) -> Replay:
    """Build the message that replays a dead letter. For a task, the generation number is incremented.

    The task's attempt count is reset and its deadline is removed. All other fields are preserved, including any that a
    newer version added. A message that is not a task is published unchanged.

    Args:
        dead_letter: The dead letter to replay.
        not_before: The earliest start time. A message that is not a task cannot carry a start time, so it passes
            through only one delay queue.
        now: The current time, used to choose a delay queue. If omitted, the shortest delay is used and the executor
            delays the task again.

    Raises:
        FogError: The dead letter has no body, or its original queue is unknown.
    """
    if not dead_letter.body:
        raise FogError(f"dead letter {dead_letter.id!r} cannot be replayed: it has no body")
    task = try_decode_task(dead_letter)
    origin = dead_letter.origin or (task.origin if task is not None else None)
    if not origin:
        raise FogError(f"dead letter {dead_letter.id!r} cannot be replayed: its original queue is not known")
    body = dead_letter.body
    rest_s = (not_before - now).total_seconds() if not_before is not None and now is not None else 0.0
    if task is not None:
        changes: dict[str, Any] = {
            "generation": dead_letter.generation + 1,
            "attempt": 1,
            "crashes": 0,
            "unknown_s": 0,
            "hops": task.hops + 1,  # A nonzero hop count makes the executor check for an existing result.
            "deadline": None,
            "not_before": not_before,
            "clock_offset": None,
            "wait_s": rest_s or None,
        }
        body = amend(body, changes, dead_letter.content_type)
    message = Message(
        body,
        type=_TASK if task is not None else "",
        content_type=dead_letter.content_type,
        correlation_id=dead_letter.correlation_id,
    )
    if task is not None and not_before is None and origin.startswith(_TASK_QUEUES):
        return Replay(TASKS, origin.removeprefix(_TASK_QUEUES), message)
    # Only tasks in user-defined queues have a priority level, and each of those queues has a dedicated delay queue.
    key = work_delay_queue(origin) if task is not None and task.level is not None else due_queue(origin)
    return Replay(retry_exchange(step_for(rest_s, RETRY_STEPS_S)), key, message)


def entry_of(dead_letter: DeadLetter, offset: int) -> DeadLetterEntry:
    """Return the index entry for the dead letter at `offset` in the stream."""
    return DeadLetterEntry(
        id=dead_letter.id,
        offset=offset,
        reason=dead_letter.reason,
        name=dead_letter.name,
        task_id=dead_letter.task_id,
        generation=dead_letter.generation,
        revision=dead_letter.revision,
        queue=dead_letter.origin,
        error=" ".join(brief(dead_letter.error).split())[:ERROR_LIMIT],
        attempts=dead_letter.attempts,
        worker=dead_letter.worker,
        size=len(dead_letter.body),
        first=dead_letter.first,
        last=dead_letter.last,
        correlation_id=dead_letter.correlation_id,
        traceparent=dead_letter.traceparent,
    )


def stream_offset(delivery: Delivery) -> int:
    """Return the offset of a record in the dead-letter stream. Raises `BusUnavailable` if the queue is not a stream."""
    if delivery.offset is None:
        raise BusUnavailable(f"{DLQ_STREAM} is not a stream; run `fogactors topology diff`")
    return delivery.offset
