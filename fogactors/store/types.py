"""The protocol of the store. `memory.py` and `redis.py` implement it.

The store holds small things: results, idempotency keys, leases, memberships, heartbeats. A notice may be lost; it only
makes its listener look sooner. Every method raises `StoreUnavailable` while the store cannot be reached.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Final, Literal, Protocol, runtime_checkable

from fogactors.messages import Heartbeat, TaskResult
from fogactors.store.clock import Clock
from fogactors.store.dlq import LetterIndex
from fogactors.store.flows import FlowStore
from fogactors.store.history import History
from fogactors.store.limits import Limits
from fogactors.store.schedules import ScheduleStore
from fogactors.store.steps import Steps

RESULT_TTL_S = 900.0
"""Seconds that a result is kept by default. Within this time a task is recorded only once."""

CANCEL_KEEP_S = 7 * 24 * 3600.0
"""Seconds that a cancellation is kept by default. Longer than a result, because a task may be delayed for days."""

UNCOUNTED: Final = -1
"""The answer of `Store.begin` from a store that does not count: the attempt may run."""

# The keys of the RabbitMQ cluster. Those under `rabbitmq:` are the names and types of the shell-script scheduler that
# fogactors replaces, so that existing scripts still find them.
CLUSTER_MASTER: Final = "rabbitmq:cluster:master"
"""The lease of the node that bootstraps the cluster and removes dead members."""
CLUSTER_MEMBERS: Final = "rabbitmq:cluster:members"
"""The group of all members, by their RabbitMQ names, such as `rabbit@rabbitmq1`."""
CLUSTER_STOPPING: Final = "fog:cluster:stopping"
"""The lease of the node that may stop its broker."""
CLUSTER_RECOVERING: Final = "fog:cluster:recovering"
"""The lease of a node that becomes a cluster of its own. Nobody joins it before it has finished."""
CLUSTER_WATCH: Final = "fog:cluster:watch"
"""The time since which the holder of the master lease has watched the heartbeats."""

PAUSED_QUEUES: Final = "fog:paused"
"""The group of the queues from which no executor takes tasks."""

Recorded = Literal["recorded", "duplicate"]


def done_channel(task_id: str) -> str:
    """Return the channel on which the task's submitter listens: the part of the id before its last dash."""
    return f"fog:done:{task_id.rpartition('-')[0] or task_id}"


@dataclass(slots=True, frozen=True)
class Lease:
    """An exclusive right that ends `ttl_s` after its last renewal.

    `token` grows with each new holder. It is a fencing token (after Kleppmann): a write with an older one is refused.
    """

    name: str
    owner: str
    token: int
    ttl_s: float


@dataclass(slots=True, frozen=True)
class Claim:
    """The task that holds an idempotency key.

    `confirmed`: the broker has confirmed its publish. Otherwise the task may or may not have arrived, and must be
    published again under the same id.
    """

    task_id: str
    confirmed: bool


@dataclass(slots=True, frozen=True)
class AttemptStart:
    """The start of one copy of a task's attempt.

    A crash between the publish of a retry and the ack of the original leaves two copies in the broker. Only one may
    run, or each would use up all remaining attempts.

    Args:
        task_id: the task.
        generation: the task's generation.
        attempt: the number of the attempt.
        mark: differs between two publishes of the same retry.
        hops: the republish count of this copy.
        start: identifies this delivery of the copy; `<worker>:<random>`.
    """

    task_id: str
    generation: int
    attempt: int
    mark: str
    hops: int
    start: str = ""


class Notices(Protocol):
    """A subscription: `async for payload in notices`. It ends only when it is closed.

    After a short break of the connection it continues, without the notices sent meanwhile. After a long one it raises
    `StoreUnavailable`; then subscribe again.
    """

    def __aiter__(self) -> Notices: ...
    async def __anext__(self) -> str: ...


class BeatWriter(Protocol):
    """A blocking client that writes heartbeats, for a thread of its own. All methods raise `StoreUnavailable`."""

    def read_clock(self) -> None:
        """Do the same as `Store.read_clock`."""
        ...

    def write(self, beat: Heartbeat, ttl_s: float) -> None:
        """Write the heartbeat of a node's role."""
        ...

    def broker_beat(self, node: str, ttl_s: float) -> None:
        """Write the heartbeat of a RabbitMQ node. Its value is the Unix time in whole seconds."""
        ...

    def withdraw(self, beat: Heartbeat) -> None:
        """Delete this heartbeat, unless another process of the same node and role has written a newer one."""
        ...

    def close(self) -> None: ...


@runtime_checkable
class Store(Protocol):
    """A client of the store."""

    async def open(self, timeout: float = 10.0) -> None: ...
    async def close(self) -> None: ...

    @property
    def clock(self) -> Clock:
        """The store's clock. It decides whenever two machines must agree on a time."""
        ...

    async def read_clock(self) -> None:
        """Read the store's time and adjust `clock`."""
        ...

    async def check_writable(self) -> None:
        """Raise `StoreUnavailable` with the reason if the store takes no writes: it is full, a replica, or its disk
        fails. Writes nothing, but needs the permission to write heartbeats."""
        ...

    # -- results and cancellations

    async def record(self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S) -> Recorded:
        """Write a result unless there is one of the same or a newer generation. Then notify `done_channel(task_id)`.

        Returns:
            `duplicate` if there is another result. The very same result is `recorded` again, so that a client whose
            answer was lost can repeat the call.
        """
        ...

    async def record_new(self, results: Sequence[TaskResult], *, ttl_s: float = RESULT_TTL_S) -> list[int]:
        """Write several results in one request, of tasks whose attempts were never registered by `begin`.

        A notice names all tasks of one channel, separated by spaces.

        Returns:
            The positions of the results that were not written, because there is another or for an error of this one:
            `record` them.
        """
        ...

    async def result(self, task_id: str) -> TaskResult | None: ...

    async def cancel(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, keep_s: float = CANCEL_KEEP_S
    ) -> TaskResult:
        """Record a result with the state `cancelled`, and keep the cancellation for `keep_s`. Idempotent.

        Returns:
            The result that is stored now. If the task had ended before, that is its earlier result, and no
            cancellation is kept.
        """
        ...

    async def cancelled(self) -> dict[str, int]:
        """Return the cancelled tasks: by id, the newest cancelled generation."""
        ...

    @property
    def flows(self) -> FlowStore:
        """The flows. The methods above end their steps."""
        ...

    # -- idempotency keys

    async def claim(self, key: str, task_id: str, *, ttl_s: float) -> Claim:
        """Claim a key for a task. If another task holds it, return that task's claim. Idempotent."""
        ...

    async def confirm(self, key: str, task_id: str, *, ttl_s: float) -> None:
        """Mark the claim's task as published. Does nothing if another task holds the key by now."""
        ...

    # -- attempts

    async def begin(self, start: AttemptStart, *, ttl_s: float) -> int:
        """Register the start of an attempt, for `ttl_s` or until the task's result expires. Idempotent.

        Returns:
            0 if it must not run: a later attempt has begun, or another copy of this one. Otherwise the number of
            unfinished starts of this copy, this one included. Each other one belongs to a process that crashed, or that
            has not yet released its start.
        """
        ...

    async def release_start(self, start: AttemptStart) -> None:
        """Remove a start whose process has survived it. Idempotent."""
        ...

    @property
    def letters(self) -> LetterIndex:
        """The index of the dead letters."""
        ...

    @property
    def schedules(self) -> ScheduleStore:
        """The schedules of all services."""
        ...

    @property
    def limits(self) -> Limits:
        """The permits and waiting lists of tasks that have a limit."""
        ...

    @property
    def steps(self) -> Steps:
        """The results of `ctx.step`."""
        ...

    @property
    def history(self) -> History:
        """The history of the tasks."""
        ...

    # -- notices: published at most once, and never repeated

    async def notify(self, channel: str, payload: str) -> None: ...

    def listen(self, channel: str) -> AbstractAsyncContextManager[Notices]:
        """Subscribe to a channel. The subscription is active once the context is entered."""
        ...

    # -- leases

    async def acquire(self, name: str, owner: str, ttl_s: float) -> Lease | None:
        """Take a free lease, or extend one that `owner` holds. Return `None` if another holds it."""
        ...

    async def renew(self, lease: Lease) -> None:
        """Extend a lease by its `ttl_s`. Raises `LeaseLost`."""
        ...

    async def release(self, lease: Lease) -> None:
        """Free a lease, if it is still held. Idempotent."""
        ...

    async def holder(self, name: str) -> str | None: ...

    # -- groups and heartbeats

    async def join(self, group: str, member: str) -> None: ...
    async def leave(self, group: str, member: str) -> None: ...
    async def members(self, group: str) -> frozenset[str]: ...

    async def beats(self) -> list[Heartbeat]:
        """Return the last heartbeat of each node and role that has not expired, sorted by node and role."""
        ...

    def beat_writer(self) -> BeatWriter:
        """Return a writer for another thread, which must close it."""
        ...

    async def expire_members(self, lease: Lease, watched_s: float) -> list[str]:
        """Remove the members of the RabbitMQ cluster that have no heartbeat. Return them, sorted.

        Nothing is removed before this lease has called for `watched_s` seconds: after an outage of the store all
        heartbeats have expired, though the nodes are well.

        Raises:
            LeaseLost: the lease no longer holds. This is checked in the same step.
        """
        ...
