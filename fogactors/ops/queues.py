"""The state of the queues as operators see it, and pausing them. `queue_stats` reads that state from the broker."""

import re
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec import Struct, field
from msgspec.structs import replace

from fogactors.bus.base import Bus
from fogactors.bus.commands import CommandClient
from fogactors.ops.fleet import Fleet
from fogactors.store import PAUSED_QUEUES, Store
from fogactors.wire.access import control_queue
from fogactors.wire.monitoring import LimitBacklog
from fogactors.wire.topology import (
    CANARY_QUEUE,
    CANCELLATIONS,
    DLQ,
    DLQ_COPY,
    DLQ_STREAM,
    REPLICAS,
    delayed_s,
    due_queue,
    is_delay_queue,
)
from fogactors.wire.work import actor_service, is_backup_queue, work_delay_queue

NO_STORE: Final = "the store did not respond, so paused queues and tasks that wait for a limit are not shown"
NO_HISTORY: Final = "the history could not be read, so cancelled tasks may count as queued, and limits may lack tasks"


class QueueState(Struct, frozen=True, kw_only=True):
    """The state of a queue. Optional fields are `None` if their value is unknown.

    Attributes:
        ready: The number of messages that are waiting for a consumer.
        held: The number of messages that were delivered to consumers but are not yet settled.
        limited: The number of this queue's tasks that are waiting in fair queues, and are therefore not `ready`.
        suspended: The number of this queue's tasks that wait for a time, a signal or a result. They are not queued.
        cancelled: The number of `ready` or `limited` tasks that have been cancelled, and that a worker will discard.
        delayed: The number of delayed messages that are due but are waiting for space in the queue.
        in_per_s: Messages received per second.
        out_per_s: Messages settled per second.
        oldest_s: Seconds that the next message has waited. For RabbitMQ, this is an estimate; see `oldest_s_of`.
        consumed_by: The connection names of the consumers.
        max_length: The maximum queue length.
        ready_bytes: The size of the messages that are waiting for a consumer.
        max_bytes: The maximum value of `ready_bytes`.
        drops_oldest: Whether the queue drops its oldest message when it is full, instead of rejecting the new one.
        consumer_timeout_s: The consumer timeout in the queue's RabbitMQ policy, in seconds.
        is_system: Whether the queue belongs to fogactors rather than to an application.
        has_tasks: Whether this is a task queue. Only task queues can be paused.
        has_full_workers: Whether the queue has no consumers only because its workers are full.
        members: The RabbitMQ nodes that have a replica, including those that are down. Empty if they are unknown, or if
            the queue is not replicated or belongs to another application.
        wanted_members: The number of replicas that the queue should have if the cluster has enough nodes.
    """

    name: str
    ready: int
    consumers: int
    held: int | None = None
    limited: int = 0
    suspended: int = 0
    cancelled: int = 0
    delayed: int = 0
    in_per_s: float | None = None
    out_per_s: float | None = None
    max_length: int | None = None
    ready_bytes: int = 0
    max_bytes: int | None = None
    drops_oldest: bool = False
    consumer_timeout_s: float | None = None
    is_system: bool = False
    oldest_s: float | None = None
    consumed_by: tuple[str, ...] = ()
    has_tasks: bool = False
    is_paused: bool = False
    has_full_workers: bool = False
    members: tuple[str, ...] = ()
    wanted_members: int = REPLICAS

    @property
    def queued(self) -> int:
        """The backlog: the messages that are waiting in the broker or in fair queues, except for cancelled tasks."""
        return self.ready + self.limited - self.cancelled

    @property
    def is_unserved(self) -> bool:
        """Whether the queue has messages and is not paused, but has no worker to consume them."""
        return bool(self.queued) and not (self.consumers or self.is_paused or self.has_full_workers)

    @property
    def is_stopped(self) -> bool:
        """Whether the queue is paused or unserved."""
        return self.is_paused or self.is_unserved

    @property
    def is_idle(self) -> bool:
        """Whether the queue is empty and has no traffic."""
        has_tasks = self.ready or self.limited or self.suspended or self.held or self.delayed
        return not (has_tasks or self.in_per_s or self.out_per_s)

    @property
    def is_feed(self) -> bool:
        """Whether this is a feed queue. A feed keeps messages for occasional readers, so it needs no consumer."""
        if is_backup_queue(self.name) or _CELERY_FEED.fullmatch(self.name):
            return True
        return self.name in (DLQ_STREAM, DLQ_COPY, CANCELLATIONS) or (self.name in _FEEDS and not self.consumers)

    @property
    def backlog_s(self) -> float | None:
        """The estimated time in seconds to process the backlog, or `None` if it is unknown."""
        if not self.queued:
            return 0.0
        if self.limited or not self.out_per_s:  # The broker's rate includes the moves to fair queues.
            return None
        return self.queued / self.out_per_s


_OWN: Final = control_queue("")
"""The name prefix of the per-process queues that carry commands and replies."""
_FEEDS: Final = ("results.success", "results.failed", "metrics.node", CANARY_QUEUE)
_CELERY_FEED: Final = re.compile(r"celery_delayed_\d+|[0-9a-f]{8}-[0-9a-f]{4}-3[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}")
"""The names of Celery's delay queues, and of the result queues of its `rpc://` backend, which are version 3 UUIDs."""


class Queues(Struct, frozen=True, kw_only=True):
    """The broker's queues, sorted by name.

    Attributes:
        delayed: The number of messages whose delay has not expired. They are in shared delay queues, so their
            destination queues are unknown.
        limits: The backlog of each limit that has waiting tasks in these queues.
        note: The reason why some fields are unknown, or an empty string.
        lacks_dlq: Whether the broker reported that the `dlq` queue does not exist. If true, `note` is also set.
        journal_error: The reason why `fogactors up` rejects messages, such as a full disk, or an empty string.
    """

    queues: tuple[QueueState, ...]
    delayed: int = 0
    limits: tuple[LimitBacklog, ...] = ()
    note: str = ""
    lacks_dlq: bool = False
    journal_error: str = field(default="", name="trouble")

    @property
    def is_complete(self) -> bool:
        """Whether the broker has listed all of its queues."""
        return self.note in ("", NO_STORE, NO_HISTORY)


def backlogs(queues: Iterable[QueueState]) -> list[QueueState]:
    """Return the queues that make up the total backlog, longest first. Feeds and command queues are not part of it."""
    waiting = [queue for queue in queues if queue.queued and not (queue.is_feed or queue.name.startswith(_OWN))]
    return sorted(waiting, key=lambda queue: -queue.queued)


def merged(states: Iterable[QueueState], system: set[str]) -> tuple[tuple[QueueState, ...], int]:
    """Merge each dedicated delay queue into the state of its destination queue.

    Returns:
        The merged queues, and the total number of messages in the shared delay queues.
    """
    by_name = {queue.name: queue for queue in states}
    waiting = {
        name: queue.ready + queue.delayed for name, queue in by_name.items() if delayed_s(name) or is_delay_queue(name)
    }
    delayed = sum(count for name, count in waiting.items() if delayed_s(name))
    queues = [
        replace(
            queue,
            delayed=waiting.get(due_queue(name), 0),
            is_system=name in system or name.startswith(_OWN) or is_backup_queue(name),
            has_tasks=work_delay_queue(name) in by_name and not actor_service(name),
        )
        for name, queue in sorted(by_name.items())
        if name not in waiting
    ]
    return tuple(queues), delayed


def with_full_workers(queues: Sequence[QueueState], fleet: Fleet) -> tuple[QueueState, ...]:
    """Return all the queues, setting `has_full_workers` on those whose workers are at capacity."""
    consumed = [queue.name for queue in queues if queue.consumers]
    updated = list(queues)
    for index, queue in enumerate(queues):
        # If a queue has unacknowledged messages, its worker is alive. This check also works for a `TaskQueue`, which
        # has no heartbeat.
        has_held_tasks = queue.has_tasks and queue.held
        if queue.is_unserved and (has_held_tasks or fleet.has_full_worker(queue.name, consumed)):
            updated[index] = replace(queue, has_full_workers=True)
    return tuple(updated)


async def with_current_reaper(report: Queues, bus: Bus) -> Queues:
    """Query the broker directly for the state of the dead letter queue. Raises `BusError`.

    The management API's statistics are several seconds old, so they omit a reaper that has just started, and would
    count dead letters that are already in the index.
    """
    queues = list(report.queues)
    for index, queue in enumerate(report.queues):
        if queue.name == DLQ:
            info = await bus.inspect(DLQ)
            queues[index] = replace(queue, consumers=info.consumers, ready=info.ready)
    return replace(report, queues=tuple(queues))


def unfolded(queues: Sequence[QueueState]) -> list[QueueState]:
    """Return the queues to display by default.

    Idle system queues are omitted, as are the idle priority and tier variants of application queues.

    A feed queue (see `QueueState.is_feed`) without consumers counts as idle, regardless of its length.
    """
    names = [queue.name for queue in queues]

    def is_folded(queue: QueueState) -> bool:
        is_idle = (queue.is_idle or queue.is_feed or queue.name.startswith(_OWN)) and not queue.is_paused
        return is_idle and (queue.is_system or any(queue.name.startswith(f"{name}.") for name in names))

    return [queue for queue in queues if not is_folded(queue)]


async def set_paused(store: Store, commands: CommandClient, queues: Iterable[str], *, paused: bool) -> None:
    """Pause or resume task queues for all executors, including those that start later.

    Raises:
        StoreError: The change could not be stored.
        BusError: The change was stored, but running executors were not notified. Repeat the call.
    """
    for queue in queues:
        if paused:
            await store.join(PAUSED_QUEUES, queue)
        else:
            await store.leave(PAUSED_QUEUES, queue)
    await commands.ask("refresh", wait_s=0)
