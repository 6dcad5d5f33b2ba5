"""Build the message that replays a dead letter.

A dead letter records its original queue, so a replay does not need to specify a destination. Tasks are republished to
their exchange. Other messages are sent to the delay queues, which forward them through the default exchange. This way,
replaying them requires no additional permissions.
"""

from datetime import datetime
from typing import Any, Final

from msgspec import Struct

from fogactors.bus import Message
from fogactors.errors import FogError, WireError
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.tasks.client.hooks import ResultHooks
from fogactors.tasks.deadletter import try_decode_task
from fogactors.tasks.define.retry import step_for
from fogactors.wire.codec import amend, decode
from fogactors.wire.messages import DeadLetter, EventMessage, TaskMessage
from fogactors.wire.topology import RETRY_STEPS_S, TASKS, due_queue, retry_exchange
from fogactors.wire.work import work_delay_queue

_TASK: Final = "task"
_TASK_QUEUES: Final = "tasks."


class Replay(Struct, frozen=True):
    """A message to republish, with its exchange and routing key."""

    exchange: str
    key: str
    message: Message

    @property
    def is_task(self) -> bool:
        """Return whether the message is a task."""
        return self.message.type == _TASK


def replay_of(dead_letter: DeadLetter, *, not_before: datetime | None = None, now: datetime | None = None) -> Replay:
    """Build the message that replays a dead letter. For a task or an event, the generation number is incremented.

    The task's attempt count is reset and its deadline is removed. All other fields are preserved, including any that a
    newer version added. Any other message is published unchanged.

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
    origin = dead_letter.origin
    if not origin and task is not None:
        origin = task.origin
    if not origin:
        raise FogError(f"dead letter {dead_letter.id!r} cannot be replayed: its original queue is not known")

    rest_s = 0.0
    if not_before is not None and now is not None:
        rest_s = (not_before - now).total_seconds()

    body = dead_letter.body
    message_type = ""
    if task is not None:
        message_type = _TASK
        changes: dict[str, Any] = {
            "generation": dead_letter.generation + 1,
            "attempt": 1,
            "crashes": 0,
            "unknown_s": 0,
            "hops": task.hops + 1,  # This also sets `may_be_duplicate`.
            "deadline": None,
            "not_before": not_before,
            "clock_offset": None,
            "wait_s": rest_s or None,
        }
        if task.first_step is not None:  # The operator accepts that any lost steps run again.
            changes["first_step"] = None
        body = amend(body, changes, dead_letter.content_type)
    elif _is_event(dead_letter):
        body = amend(body, {"generation": dead_letter.generation + 1}, dead_letter.content_type)

    message = Message(
        body,
        type=message_type,
        content_type=dead_letter.content_type,
        correlation_id=dead_letter.correlation_id,
    )
    if task is not None and not_before is None and origin.startswith(_TASK_QUEUES):
        return Replay(TASKS, origin.removeprefix(_TASK_QUEUES), message)
    return delayed(message, task, origin, rest_s)


def _is_event(dead_letter: DeadLetter) -> bool:
    try:
        decode(dead_letter.body, EventMessage, dead_letter.content_type)
    except WireError:
        return False
    return True


def delayed(message: Message, task: TaskMessage | None, queue: str, delay_s: float) -> Replay:
    """Address a message to the delay queue that forwards it to `queue` after at most about `delay_s` seconds."""
    # Only tasks in user-defined queues have a priority level, and each of those queues has a dedicated delay queue.
    has_level = task is not None and task.level is not None
    key = work_delay_queue(queue) if has_level else due_queue(queue)
    return Replay(retry_exchange(step_for(delay_s, RETRY_STEPS_S)), key, message)


class Replays(ResultHooks):
    """The hooks that let clients recognize a task that has been replayed since its result was recorded."""

    async def generation(self, task_id: str) -> int:
        entry = await DeadLetterIndex(self.store).get(task_id)
        return 0 if entry is None else entry.latest_generation
