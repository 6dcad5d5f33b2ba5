"""The broker's queues behind an application's task queue, as data.

The task queue `research.tasks` has three: `work.research.tasks.high`, `work.research.tasks` and
`work.research.tasks.low`. Its first user creates them, and the policies of the families `work.` and `due.work.` apply.
The queues of a declared task queue have its plain name and policies of their own; like those of the tiers, they are
part of the topology.

Each has a delay queue, `due.<queue>`; `topology.py` says why. A family's policy cannot name the target of one queue, so
messages leave that delay queue through `taskqueues.topic`, to which the target is bound with the delay queue's name.
"""

from __future__ import annotations

from typing import Final

from fogactors.errors import ConfigError
from fogactors.messages import PRIORITIES, Priority
from fogactors.wire.topology import (
    CONSUMER_TIMEOUT_S,
    TASK_QUEUES,
    WORK_MAX_LENGTH,
    WORK_PREFIX,
    Binding,
    Queue,
    Topology,
    task_topology,
    work_policy,
)

_SUFFIX: Final[dict[Priority, str]] = {"high": ".high", "normal": "", "low": ".low"}


def priority_of(number: int) -> Priority:
    """Return the priority for a number from 0 to 10. Raises `ConfigError` for others."""
    if number not in range(11):
        raise ConfigError(f"a priority is a whole number from 0 to 10, not {number!r}")
    return "high" if number >= 7 else "normal" if number >= 4 else "low"


def work_queue(name: str, priority: Priority = "normal", *, declared: bool = False) -> str:
    """Return the broker's queue of a task queue for this priority. It is also the routing key."""
    return f"{'' if declared else WORK_PREFIX}{name}{_SUFFIX[priority]}"


def work_delay_queue(queue: str) -> str:
    """Return the delay queue of one of these queues."""
    return f"due.{queue}"


def work_topology(name: str, exchange: str = TASK_QUEUES, *, levels: bool = False) -> Topology:
    """Return the part of the topology that the first user of a task queue creates.

    Args:
        name: the task queue.
        exchange: publishes its tasks.
        levels: one queue for all priorities.
    """
    queues = [work_queue(name, priority) for priority in _priorities(levels)]
    return Topology(
        queues=tuple(Queue(each) for queue in queues for each in (queue, work_delay_queue(queue))),
        bindings=tuple(
            binding
            for queue in queues
            for binding in (Binding(exchange, queue, queue), Binding(TASK_QUEUES, work_delay_queue(queue), queue))
        ),
    )


def declared_work(
    name: str,
    exchange: str = TASK_QUEUES,
    *,
    max_length: int | None = WORK_MAX_LENGTH,
    levels: bool = False,
    consumer_timeout_s: float = CONSUMER_TIMEOUT_S,
) -> Topology:
    """Return the part of the topology for a declared task queue.

    Args:
        name: the task queue.
        exchange: publishes its tasks.
        max_length: tasks in each of its queues; further ones are refused.
        levels: one queue for all priorities.
        consumer_timeout_s: seconds that a worker may hold a task.
    """
    policy = work_policy(max_length, consumer_timeout_s)
    queues = [work_queue(name, priority, declared=True) for priority in _priorities(levels)]
    return task_topology(exchange, {queue: queue for queue in queues}, policy)


def _priorities(levels: bool) -> tuple[Priority, ...]:
    return ("normal",) if levels else PRIORITIES
