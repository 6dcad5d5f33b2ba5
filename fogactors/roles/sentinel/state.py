"""The state that the actors of a sentinel share, how they wait for its changes, and the events that they emit.

All of it is used on one event loop. In events `broker` is our own node's name at RabbitMQ, such as `rabbit@rabbitmq1`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import anyio
from msgspec import Struct

from fogactors.cluster.config import ClusterConfig
from fogactors.cluster.ctl import Ctl, Status
from fogactors.cluster.data import DataDir
from fogactors.cluster.plan import majority
from fogactors.cluster.server import ServerProcess
from fogactors.core import Actor, StopRequested
from fogactors.messages import ClusterChange, ClusterCondition
from fogactors.store import Lease, Store
from fogactors.timings import Timings


class _NodeEvent(Struct, frozen=True, kw_only=True):
    at: datetime
    broker: str


class ClusterPlanned(_NodeEvent, frozen=True, kw_only=True):
    """The next action and its reason. `action` is the name of a class in `fogactors.cluster.plan`."""

    action: str
    reason: str
    peer: str = ""


class ClusterBlocked(_NodeEvent, frozen=True, kw_only=True):
    """The node cannot go on until a person changes something."""

    reason: str

    level = "error"


class ClusterSettled(_NodeEvent, frozen=True, kw_only=True):
    """The node runs as a member of its cluster, and a peer confirms it. `missing`: the nodes that are not running."""

    members: tuple[str, ...]
    missing: tuple[str, ...]


class StaleData(_NodeEvent, frozen=True, kw_only=True):
    """The node has settled with data that is older than its latest, because Redis was unavailable when it started.

    It may have forgotten messages that it confirmed with the later data, so confirmed messages may be lost. `own` and
    `known` are the incarnations of both. From now on the node's data counts as the latest.
    """

    own: int
    known: int

    level = "error"


class BrokerStarted(_NodeEvent, frozen=True, kw_only=True):
    """The server process was started, for the `start`-th time."""

    pid: int
    start: int


class BrokerExited(_NodeEvent, frozen=True, kw_only=True):
    """The server ended without a request to stop. `code` is negative for a signal."""

    code: int | None

    level = "error"


class SetupDone(_NodeEvent, frozen=True, kw_only=True):
    """A part of the cluster's configuration was applied: `step`."""

    step: str


class ShutdownStep(_NodeEvent, frozen=True, kw_only=True):
    """The outcome of one step of an orderly stop."""

    step: str
    outcome: str = ""


class ClusterChanged(_NodeEvent, frozen=True, kw_only=True):
    """A `ClusterChange` that this sentinel has seen. `member` is the node that it concerns."""

    condition: ClusterCondition
    active: bool
    member: str
    detail: str = ""

    level = "warning"


class StoreLost(_NodeEvent, frozen=True, kw_only=True):
    """Redis is unavailable for cluster coordination. The broker keeps running."""

    error: str

    level = "warning"


class StoreRecovered(_NodeEvent, frozen=True, kw_only=True):
    """Redis is available for cluster coordination again."""


@dataclass(slots=True)
class SentinelState:
    """The state of one node's sentinel. It is made once for the process and outlives every actor.

    Attributes:
        definitions: Returns what RabbitMQ is to import, without queues or with them.
        settled: The node runs in its cluster.
        has_started: The node has settled since the last start of its server.
        fresh: The node has just begun a cluster, in which there are no users yet.
        status: What our own node reported last.
        reason: What the node waits for, for probes.
        unsent: Changes that are still to be published. Above a thousand the oldest are dropped.
        changed: Set when `settled`, `status`, `fresh` or `master` may have changed.
        poll_requested: Set to ask for a look at the cluster before the next is due.
    """

    config: ClusterConfig
    timings: Timings
    ctl: Ctl
    server: ServerProcess
    data: DataDir
    store: Store
    definitions: Callable[[bool], Mapping[str, Any]]
    now: Callable[[], datetime]
    settled: bool = False
    has_started: bool = False
    fresh: bool = False
    status: Status | None = None
    reason: str | None = "it has not looked yet"
    master: Lease | None = None
    stop_lease: Lease | None = None
    unsent: deque[ClusterChange] = field(default_factory=lambda: deque[ClusterChange](maxlen=1000))
    changed: anyio.Event = field(default_factory=anyio.Event)
    poll_requested: anyio.Event = field(default_factory=anyio.Event)

    @property
    def node(self) -> str:
        return self.config.node

    @property
    def is_complete(self) -> bool:
        """Return whether every configured node runs in our cluster."""
        return self.settled and self.status is not None and set(self.config.nodes) <= self.status.running

    @property
    def has_majority(self) -> bool:
        """Return whether our node runs together with a majority of its cluster, as it reports itself."""
        status = self.status if self.settled else None
        return status is not None and len(status.running) >= majority(len(status.members))

    def notify_changed(self) -> None:
        self.changed.set()
        self.changed = anyio.Event()

    def request_poll(self) -> None:
        self.poll_requested.set()
        self.poll_requested = anyio.Event()

    def is_known(self, status: Status) -> bool:
        return self.settled and self.status == status

    def settle(self, status: Status, reason: str | None = None) -> None:
        """Record that the node runs in its cluster. If the status was not known, call `notify_changed` afterwards."""
        self.settled, self.has_started, self.status, self.reason = True, True, status, reason

    def unsettle(self, reason: str) -> None:
        self.reason = reason
        if self.settled:
            self.settled = False
            self.status = None
            self.notify_changed()


async def first_of(*waits: Callable[[], Awaitable[object]], timeout_s: float = float("inf")) -> None:
    """Return as soon as one of `waits` has returned, or after `timeout_s` seconds."""
    with anyio.move_on_after(timeout_s):
        async with anyio.create_task_group() as tasks:

            async def run(wait: Callable[[], Awaitable[object]]) -> None:
                await wait()
                tasks.cancel_scope.cancel()

            for wait in waits:
                tasks.start_soon(run, wait)


class SentinelActor(Actor[Any]):
    """An actor that works on the shared state. It may crash at any point, because every step may be repeated.

    It takes a turn whenever the state changes, and also after the time that its last turn named. Actors that wait for
    something else override `run`.
    """

    def __init__(self, state: SentinelState) -> None:
        self._state = state

    async def run(self) -> None:
        while not self.ctx.stop_requested:
            changed = self._state.changed  # taken before the turn, so that a change during it is not missed
            rest_s = await self._tick()
            await first_of(self.ctx.wait_stop, changed.wait, timeout_s=rest_s)
        raise StopRequested

    async def _tick(self) -> float:
        """Do what is due. Return the seconds after which the next turn is due, if nothing changes before."""
        raise NotImplementedError
