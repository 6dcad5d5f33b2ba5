"""Creating, publishing, indexing and replaying dead letters.

A dead letter names its queue, so a replay needs no target. A task is published to its exchange. Any other message goes
to the delay queues, which forward it through the default exchange, so that no further permission is needed.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Annotated, Any, Final, get_args

from msgspec import Meta, Struct
from msgspec.structs import replace

from fogactors.bus.base import Bus, Delivery, Message
from fogactors.calls import brief, error_info
from fogactors.errors import BusUnavailable, FogError, MessageTooLarge, WireError
from fogactors.messages import DeadLetter, DeadLetterUpdate, ErrorInfo, Reason, TaskMessage, TaskResult, TaskState
from fogactors.ranges import YEAR_S, Delay
from fogactors.store.dlq import DeadLetterEntry
from fogactors.tasks.retry import step_for
from fogactors.wire.codec import amend, decode, encode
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
"""The AMQP `type` of a `DeadLetter`. Messages that the broker dead-letters keep their own type."""

UPDATE_TYPE: Final = "dead_letter_fate"
"""The AMQP `type` of a `DeadLetterUpdate`, which follows its letter in the stream."""

DEAD_LETTER_KEY: Final = "task.failed"

DIED: Final = "its worker died every time it was delivered"

OVERDUE: Final = "its time was over before a worker took it"

_FINAL_STATE: Final[dict[Reason, TaskState]] = {"expired": "expired", "worker_lost": "worker_lost"}


_TASK: Final = "task"
_TASK_QUEUES: Final = "tasks."
ERROR_LIMIT: Final = 300
"""Characters of an error in the index. The letter has the full text."""


async def publish_dead_letter(bus: Bus, exchange: str, dead_letter: DeadLetter, *, timeout: float) -> None:
    """Publish a dead letter to `dlx`, or to the stream. Raises `BusError`.

    A message of another client may be too large to be published again. Then the letter is published without its body,
    because every further try would fail, too.
    """
    try:
        await bus.publish(exchange, DEAD_LETTER_KEY, _as_message(dead_letter), timeout=timeout)
    except MessageTooLarge:
        error = dead_letter.error or ErrorInfo(type=MessageTooLarge.__name__)
        text = f"{error.message} (its body of {len(dead_letter.body)} bytes was too large to be kept)".lstrip()
        bare = replace(dead_letter, body=b"", error=ErrorInfo(type=error.type, message=text))
        await bus.publish(exchange, DEAD_LETTER_KEY, _as_message(bare), timeout=timeout)


async def publish_update(bus: Bus, update: DeadLetterUpdate, *, timeout: float) -> None:
    """Publish the fate of a dead letter to the stream. Raises `BusError`."""
    await bus.publish(DLQ_STREAM, DEAD_LETTER_KEY, Message(encode(update), type=UPDATE_TYPE), timeout=timeout)


def _as_message(dead_letter: DeadLetter) -> Message:
    return Message(encode(dead_letter), type=DEAD_LETTER_TYPE, correlation_id=dead_letter.correlation_id)


def from_task(
    task: TaskMessage, delivery: Delivery, reason: Reason, error: ErrorInfo, *, attempts: int, at: datetime
) -> DeadLetter:
    """Return the dead letter of a task that an executor gives up. `attempts`: how often it ran."""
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
    """Return the dead letter of a message in `dlq`: a published letter, or a message that the broker dead-lettered.

    A message that is delivered again gives a letter with the same id, so a crash of the reader leaves no second one.

    Args:
        delivery: the message.
        at: the time of day, for a new letter.
        worker: the name of the reader, for a new letter.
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
    # From the reason, not from the broker's count: whether a dead letter carries that depends on the version, and in
    # `dlq` it goes on with each crash of a reaper.
    runs = {"delivery_limit": TASK_DELIVERY_LIMIT + 1, "rejected": 1}.get(death.reason if death else "", 0)
    dead_letter = from_task(task, delivery, reason, error, attempts=task.attempt - 1 + task.crashes + runs, at=at)
    dead_letter.origin = death.queue if death else task.origin
    dead_letter.worker = worker
    return dead_letter


def result_of(dead_letter: DeadLetter) -> TaskResult | None:
    """Return the result that a dead letter means for its task; `None` if the message was no task."""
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
        correlation_id=dead_letter.correlation_id,
        traceparent=dead_letter.traceparent,
    )


def unreadable(delivery: Delivery, expected: type[Struct], at: datetime, worker: str | None = None) -> DeadLetter:
    """Return the dead letter of a message that cannot be decoded as the `expected` type."""
    detail = f"no {expected.__name__}"
    try:
        decode(delivery.body, expected, delivery.content_type)
    except WireError as error:
        detail = str(error)
    return _from_bytes(delivery, "malformed", ErrorInfo(type="WireError", message=detail), at, worker)


def unhandled(delivery: Delivery, error: Exception, at: datetime, worker: str | None = None) -> DeadLetter:
    """Return the dead letter of a message that made its consumer raise an unexpected error.

    The letter has the fields of the task, if the message is one and the fields are valid.
    """
    info = error_info(error)
    try:
        task = decode(delivery.body, TaskMessage, delivery.content_type)
        dead_letter = from_task(task, delivery, "rejected", info, attempts=task.attempt, at=at)
        dead_letter.worker = worker
        encode(dead_letter)
        return dead_letter
    except Exception:  # it is no task, or its fields caused the error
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

    Only in `dlq` its history names that queue. Elsewhere the history may come from a delay queue.
    """
    if delivery.queue != DLQ:
        return delivery.queue
    return delivery.death.queue if delivery.death is not None else None


@dataclass(frozen=True, slots=True, kw_only=True)
class DlqPolicy:
    """The automatic treatment of dead letters with one reason.

    Attributes:
        replay_after_s: seconds after which a task is replayed; 0: never.
        max_replays: how often a task is replayed at most.
        retention_s: seconds after which a letter is purged; 0: it stays as long as the stream keeps it.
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
    """The keys of `[dlq]`: the stream's retention in whole seconds, and a policy for each reason."""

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
    """A message to publish, and where."""

    exchange: str
    key: str
    message: Message

    @property
    def is_task(self) -> bool:
        """Return whether it is a task, whose generation shows that it is a replay."""
        return self.message.type == _TASK


def replay_of(dead_letter: DeadLetter, *, not_before: datetime | None = None, now: datetime | None = None) -> Replay:
    """Return the message that replays a dead letter, as the next generation of its task.

    The task gets all its attempts again, and no deadline. Its other fields stay, also those of a newer version. A
    message that is no task is published unchanged.

    Args:
        dead_letter: the dead letter.
        not_before: the earliest start. A message that is no task waits for one delay only, because it cannot carry its
            start time.
        now: the time of day, to choose the delay. Without it the shortest delay is used, and the executor delays the
            task again.

    Raises:
        FogError: the letter has no body, or its queue is not known.
    """
    if not dead_letter.body:
        raise FogError(f"dead letter {dead_letter.id!r} cannot be replayed: it holds no body")
    task = try_decode_task(dead_letter)
    origin = dead_letter.origin or (task.origin if task is not None else None)
    if not origin:
        raise FogError(f"dead letter {dead_letter.id!r} cannot be replayed: the queue that it came from is not known")
    body = dead_letter.body
    rest_s = (not_before - now).total_seconds() if not_before is not None and now is not None else 0.0
    if task is not None:
        changes: dict[str, Any] = {
            "generation": dead_letter.generation + 1,
            "attempt": 1,
            "crashes": 0,
            "unknown_s": 0,
            "hops": task.hops + 1,  # so that the executor checks for a result
            "deadline": None,
            "not_before": not_before,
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
    # Only tasks of a user's own queue have a level. Such a queue has its own delay queue.
    key = work_delay_queue(origin) if task is not None and task.level is not None else due_queue(origin)
    return Replay(retry_exchange(step_for(rest_s, RETRY_STEPS_S)), key, message)


def entry_of(dead_letter: DeadLetter, offset: int) -> DeadLetterEntry:
    """Return the index entry of the letter at `offset` in the stream."""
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
