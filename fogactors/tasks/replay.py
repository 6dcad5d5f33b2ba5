"""The replay of dead letters: when, to which exchange, and with which body. Also their entries in the index.

A replay needs no target, because the letter names its queue. A task is published to its exchange, any other message to
the delay queues. These forward it through the default exchange, so no further permission is needed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Annotated, Any, Final

from msgspec import Meta

from fogactors.bus.base import Message
from fogactors.calls import brief
from fogactors.errors import FogError, WireError
from fogactors.messages import DeadLetter, Reason, Task
from fogactors.ranges import Delay
from fogactors.store.dlq import ParkedLetter
from fogactors.tasks.retry import step_for
from fogactors.wire.codec import amend, decode
from fogactors.wire.topology import RETRY_STEPS_S, TASKS, due_queue, retry_exchange
from fogactors.wire.work import work_delay_queue

RETENTION_S: Final = 7 * 24 * 3600.0

_TASK: Final = "task"
_TASK_QUEUES: Final = "tasks."
ERROR_LIMIT: Final = 300
"""Characters of an error in the index. The letter has the full text."""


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

    def replays(self, letter: DeadLetter) -> bool:
        return self.replay_after_s > 0 and letter.generation < self.max_replays

    def purges(self, entry: ParkedLetter, now: datetime) -> bool:
        return self.retention_s > 0 and now - entry.last >= timedelta(seconds=self.retention_s)


_KEEP: Final = DlqPolicy()


@dataclass(frozen=True, slots=True, kw_only=True)
class DlqConfig:
    """The configuration of dead letters: how long the stream keeps them, in seconds, and the policy of each reason."""

    retention_s: float = RETENTION_S
    policies: Mapping[Reason, DlqPolicy] = field(default_factory=dict["Reason", DlqPolicy])

    def policy(self, reason: Reason) -> DlqPolicy:
        return self.policies.get(reason, _KEEP)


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


def replay_of(letter: DeadLetter, *, not_before: datetime | None = None, now: datetime | None = None) -> Replay:
    """Return the message that replays a dead letter, as the next generation of its task.

    The task gets all its attempts again, and no deadline. Its other fields stay, also those of a newer version. A
    message that is no task is published unchanged.

    Args:
        letter: the dead letter.
        not_before: the earliest start. A message that is no task waits for one delay only, because it cannot carry its
            start time.
        now: the time of day, to choose the delay. Without it the shortest delay is used, and the executor delays the
            task again.

    Raises:
        FogError: the letter has no body, or its queue is not known.
    """
    if not letter.body:
        raise FogError(f"dead letter {letter.id!r} cannot be replayed: it holds no body")
    task = _task(letter)
    origin = letter.origin or (task.origin if task is not None else None)
    if not origin:
        raise FogError(f"dead letter {letter.id!r} cannot be replayed: the queue that it came from is not known")
    body = letter.body
    rest_s = (not_before - now).total_seconds() if not_before is not None and now is not None else 0.0
    if task is not None:
        changes: dict[str, Any] = {
            "generation": letter.generation + 1,
            "attempt": 1,
            "crashes": 0,
            "unknown_s": 0,
            "hops": task.hops + 1,  # so that the executor checks for a result
            "deadline": None,
            "not_before": not_before,
            "wait_s": rest_s or None,
        }
        body = amend(body, changes, letter.content_type)
    message = Message(
        body,
        type=_TASK if task is not None else "",
        content_type=letter.content_type,
        correlation_id=letter.correlation_id,
    )
    if task is not None and not_before is None and origin.startswith(_TASK_QUEUES):
        return Replay(TASKS, origin.removeprefix(_TASK_QUEUES), message)
    # Only tasks of a user's own queue have a level. Such a queue has its own delay queue.
    key = work_delay_queue(origin) if task is not None and task.level is not None else due_queue(origin)
    return Replay(retry_exchange(step_for(rest_s, RETRY_STEPS_S)), key, message)


def _task(letter: DeadLetter) -> Task | None:
    try:
        return decode(letter.body, Task, letter.content_type)
    except WireError:
        return None


def entry_of(letter: DeadLetter, offset: int) -> ParkedLetter:
    """Return the index entry of the letter at `offset` in the stream."""
    return ParkedLetter(
        id=letter.id,
        offset=offset,
        reason=letter.reason,
        name=letter.name,
        task_id=letter.task_id,
        generation=letter.generation,
        revision=letter.revision,
        queue=letter.origin,
        error=" ".join(brief(letter.error).split())[:ERROR_LIMIT],
        attempts=letter.attempts,
        worker=letter.worker,
        size=len(letter.body),
        first=letter.first,
        last=letter.last,
        correlation_id=letter.correlation_id,
        traceparent=letter.traceparent,
    )
