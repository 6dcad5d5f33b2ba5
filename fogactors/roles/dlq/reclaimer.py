"""Delete the data of tasks that can no longer arrive. See `fogactors.store.pending`.

`EmptyTimes` proves that old messages are no longer pending.

A *place* is anything in which a message can wait without a worker receiving it: a queue, a fair queue, the mailboxes of
an actor type, an outbox, or the backlog of an edge site. Delay queues are not places, because a worker renews a task's
data for the length of each delay. If a place is empty at two checks, then every message that it had before the first
check has been handled or renewed. The second check finds the messages that were moving between places during the first.

A busy queue always has deliveries that are not settled, so it counts as empty when no message is ready. Those
deliveries may still return to the queue, so the two checks must then be separated by the consumer timeout.

The *horizon* is the earliest of these times over all places. It stands still while any message is stuck, which is safe.
"""

from collections.abc import Mapping
from typing import Final, Literal

from msgspec import Struct

from fogactors.bus.backlogs import QueueBacklog
from fogactors.core import Actor
from fogactors.core.scopes import move_on_when
from fogactors.errors import BusError, ConfigError, StoreError
from fogactors.features.actors.inspection import ActorInspection
from fogactors.features.actors.store import HOLDER
from fogactors.features.flows.store import FlowStore
from fogactors.features.limits.backlogs import has_overdue_tasks, limit_backlogs
from fogactors.features.limits.unique_store import UniqueStore
from fogactors.features.steps.store import StepStore
from fogactors.payloads.index import PayloadIndex
from fogactors.roles.base import RoleContext
from fogactors.store.pending import Horizon, PendingStore
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.wire.topology import (
    DLQ,
    DLQ_COPY,
    EVENTS_PREFIX,
    RESULTS_PENDING,
    delayed_s,
    fog_topology,
    is_delay_queue,
)
from fogactors.wire.work import work_delay_queue

REVIEW_EVERY_MS: Final = 6 * 3600 * 1000
"""The interval between reviews. Each of them scans the store's keys."""
BLOCKED_MS: Final = 24 * 3600 * 1000
NEARLY_FULL: Final = 0.9
LATE_S: Final = 3600.0
"""The age at which a timer or a site's backlog counts as waiting, in seconds.

It is much shorter than the time until any review.
"""
Occupancy = Literal["empty", "busy", "waiting"]
"""The state of a place: it has no messages, has only delivered ones, or has some that may be waiting."""


class ReclaimFailed(Struct, frozen=True, kw_only=True):
    """The reaper cannot list the queues or the keys, so it keeps the files of events and the data of purged tasks."""

    error: str

    level = "warning"


class ReclaimBlocked(Struct, frozen=True, kw_only=True):
    """Messages may have been waiting in `place` for a day, so the reaper keeps all the data that they might need."""

    place: str

    level = "warning"


class Reclaimer(Actor[None]):
    """The actor that advances the horizon and reviews the data behind it. Several can safely run at the same time."""

    def __init__(self, context: RoleContext, config: ExecutorConfig, horizon: Horizon) -> None:
        self._store = context.store
        self._pending = PendingStore(context.store.transport)
        self._read_backlogs = context.read_backlogs
        self._interval_s = context.timings.horizon_s
        self._config = config
        self._horizon = horizon
        self._tasks = EmptyTimes(config.consumer_timeout_s * 1000)
        self._events = EmptyTimes(config.consumer_timeout_s * 1000)
        self._reviewed_at_ms = 0
        self._reviewed_to_ms = 0
        self._has_warned = False
        self._declared = {queue.name for queue in context.topology.queues if queue.type != "stream"}
        self._declared -= {queue.name for queue in fog_topology().queues}
        self._waiting_since: dict[str, int] = {}

    async def on_start(self) -> None:
        self.ctx.send_after(self._interval_s, None)

    async def handle(self, message: None) -> None:
        async with move_on_when(self.ctx.wait_stop):
            try:
                await self._check()
                self._has_warned = False
            except (BusError, ConfigError, StoreError) as error:
                if not self._has_warned:
                    self.ctx.emit(ReclaimFailed(error=str(error)))
                self._has_warned = True
        self.ctx.send_after(self._interval_s, None)

    async def _check(self) -> None:
        now_ms = await self._pending.now_ms()
        await self._advance(now_ms)
        horizon_ms = self._horizon.tasks_ms
        if max(now_ms - self._reviewed_at_ms, horizon_ms - self._reviewed_to_ms) >= REVIEW_EVERY_MS:
            await self._review(horizon_ms)
            self._reviewed_at_ms = now_ms
            self._reviewed_to_ms = horizon_ms

    async def _advance(self, now_ms: int) -> None:
        queues = await self._read_backlogs()
        memory = await self._store.budget.usage()
        # A full index omits new dead letters, which still need their data.
        is_index_full = memory.kinds["dead_letters"] >= NEARLY_FULL * memory.limits["dead_letters"]
        events: dict[str, Occupancy] = {"dead-letter index": "waiting" if is_index_full else "empty"}
        tasks = events | await self._places_in_store(now_ms)
        for name, backlog in queues.items():
            occupancy = _occupancy(name, backlog)
            is_shared = name in (DLQ, DLQ_COPY) or bool(delayed_s(name))
            has_tasks = _has_tasks(name, queues)
            has_events = name.startswith(EVENTS_PREFIX) or (name in self._declared and not has_tasks)
            if is_shared or has_events:
                events[name] = occupancy
            if is_shared or has_tasks:
                tasks[name] = occupancy

        self._horizon.tasks_ms = self._tasks.check(tasks, now_ms)
        self._horizon.events_ms = self._events.check(events, now_ms)
        self._report_blocked(tasks | events, now_ms)

    def _report_blocked(self, places: Mapping[str, Occupancy], now_ms: int) -> None:
        waiting = [name for name, occupancy in places.items() if occupancy == "waiting"]
        self._waiting_since = {name: self._waiting_since.get(name, now_ms) for name in waiting}
        for name, since_ms in self._waiting_since.items():
            if now_ms - since_ms >= BLOCKED_MS:
                self._waiting_since[name] = now_ms
                self.ctx.emit(ReclaimBlocked(place=name))

    async def _places_in_store(self, now_ms: int) -> dict[str, Occupancy]:
        """Return the state of the fair queues, the actors' mailboxes and timers, the outboxes and the sites."""
        is_waiting = {"suspended tasks": await has_overdue_tasks(self._store, LATE_S)}
        for limit in await limit_backlogs(self._store):
            is_waiting[f"limit {limit.service} {limit.task}"] = limit.waiting > 0

        actors = ActorInspection(self._store)
        types, _ = await actors.summary()
        for name, counts in types.items():
            is_waiting[f"actor {name}"] = counts.ready + counts.blocked + counts.retrying > 0
        for service in {name.partition("/")[0] for name in types}:
            is_waiting[f"timers {service}"] = await actors.is_overdue(service, LATE_S)

        for service in await PayloadIndex(self._store).unswept_outboxes(now_ms / 1000):
            is_waiting[f"outbox {service}"] = True

        beats = await self._store.heartbeats(prune=False)
        uplinks = {beat.node: beat.uplink for beat in beats if beat.uplink}
        for site in await self._store.sites.names():
            is_waiting[f"site {site}"] = site not in uplinks or uplinks[site].age_s > LATE_S
        return {name: "waiting" if waits else "empty" for name, waits in is_waiting.items()}

    async def _review(self, horizon_ms: int) -> None:
        await self._pending.reclaim_cancellations(horizon_ms)
        await UniqueStore(self._store).reclaim(horizon_ms)
        await FlowStore(self._store).reclaim(horizon_ms)
        await self._store.holds.reclaim(HOLDER, horizon_ms, self._config.result_ttl_s)
        if not self._config.step_ttl_s:
            await StepStore(self._store).reclaim(horizon_ms, self._config.result_ttl_s)


def _has_tasks(queue: str, queues: Mapping[str, QueueBacklog]) -> bool:
    """Return whether a queue can hold tasks, their outcomes, or messages for actors."""
    return queue == RESULTS_PENDING or is_delay_queue(queue) or work_delay_queue(queue) in queues


def _occupancy(queue: str, backlog: QueueBacklog) -> Occupancy:
    if backlog.stalled or (backlog.ready and not delayed_s(queue)):
        return "waiting"
    return "busy" if backlog.unsettled else "empty"


class EmptyTimes:
    """The times at which places were empty, in milliseconds.

    Args:
        delivery_ms: The longest time for which a delivery can stay unsettled.
    """

    def __init__(self, delivery_ms: float) -> None:
        self._delivery_ms = delivery_ms
        self._unconfirmed: dict[str, int] = {}
        self._confirmed: dict[str, int] = {}
        self._checked_ms = 0
        self._horizon_ms = 0

    def check(self, places: Mapping[str, Occupancy], now_ms: int) -> int:
        """Record the state of all places, and return the horizon. It is 0 if it is not known yet."""
        self._unconfirmed = {name: at for name, at in self._unconfirmed.items() if name in places}
        self._confirmed = {name: self._confirmed.get(name, 0) for name in places}
        for name, occupancy in places.items():
            if occupancy == "waiting":
                continue
            first_ms = self._unconfirmed.setdefault(name, now_ms)
            is_settled = occupancy == "empty" or now_ms - first_ms >= self._delivery_ms
            if is_settled and first_ms < now_ms:
                self._confirmed[name] = first_ms
                self._unconfirmed[name] = now_ms

        proven_ms = min(self._confirmed.values(), default=self._checked_ms)
        self._checked_ms = now_ms
        self._horizon_ms = max(self._horizon_ms, proven_ms)
        return self._horizon_ms
