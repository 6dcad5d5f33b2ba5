"""Cancel the tasks that are waiting in queues. This module prints nothing.

AMQP's `queue.purge` would leave handles, flows, unique keys and files waiting for outcomes that never arrive. Instead,
each ready message is consumed, recorded as cancelled, and only then acknowledged, so an interrupted purge is safe.

Tasks in fair queues are claimed from the store in the same way, and then removed from their backups. Suspended tasks
have started, so they are kept by default. They are cancelled by ID, so that a worker also cancels the work they run.

Delayed tasks share their queues with other services, and a queue cannot be filtered by task name. Such tasks are found
in the history and cancelled by ID. A worker discards their messages when it receives them. If their queue is about to
be deleted, no worker will, so the purge removes their messages from the shared queues instead.
"""

import asyncio
import sys
from collections.abc import Collection, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from fnmatch import fnmatchcase
from itertools import batched
from typing import Final

import anyio

from fogactors.bus.base import Bus, Delivery
from fogactors.errors import BusUnavailable, ConfigError, QueueMissing, StoreFull, TaskResultError, WireError
from fogactors.features.client import CLIENT_HOOKS
from fogactors.features.history.index import TaskFilter
from fogactors.features.history.search import TaskSearch, TaskSummary
from fogactors.features.limits.backups import Backups
from fogactors.features.limits.claims import claim_waiting
from fogactors.features.limits.store import Entry, LimitStore
from fogactors.logs.events import log_event
from fogactors.ops.delayed import delayed_messages, destination_of
from fogactors.ops.queue_stats import read_queues
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.connect import Clients
from fogactors.store import Store
from fogactors.tasks.client.tracker import Tracker
from fogactors.tasks.define.routes import has_site_messages
from fogactors.tasks.history import HistoryWriter
from fogactors.wire.codec import decode
from fogactors.wire.ids import flow_of
from fogactors.wire.messages import TaskMessage, TaskResult
from fogactors.wire.work import work_delay_queue

BATCH: Final = 100
"""The number of tasks to cancel concurrently."""
IDLE_S: Final = 5.0
"""The idle timeout in seconds, after which workers are assumed to have consumed a queue's remaining tasks."""
MAX_PRESSURE: Final = 0.85
"""The `StoreMemory.pressure` at which a purge stops. Eviction starts at a lower value."""
CLOSE_S: Final = 3.0
_PENDING: Final = ("queued", "scheduled", "retrying", "crashed", "handed_back")


@dataclass(frozen=True)
class PurgePlan:
    """The tasks that a purge will cancel.

    Attributes:
        at: The time at which the plan was created. Tasks that are submitted later are kept.
        ready: The number of messages to consume from each queue.
        limited: The tasks in fair queues, by ID. Those that are running when the plan is carried out are kept.
        listed: The pending tasks in the history, by ID. They may include the ready ones.
        suspended: The tasks that have been suspended, by ID.
        cancels_suspended: Whether to cancel the suspended tasks.
        is_final: Whether the queues are about to be deleted. If so, later tasks are cancelled too, and the messages of
            delayed tasks are removed. Flows are cancelled before their steps, because no error handler could run.
    """

    at: datetime
    ready: dict[str, int]
    limited: dict[str, Entry]
    listed: dict[str, TaskSummary]
    suspended: dict[str, Entry] = field(default_factory=dict[str, Entry])
    cancels_suspended: bool = False
    is_final: bool = False

    @property
    def count(self) -> int:
        """The estimated number of tasks."""
        scheduled = sum(task.state == "scheduled" for task in self.listed.values())
        suspended = len(self.suspended) if self.cancels_suspended else 0
        return suspended + scheduled + max(sum(self.ready.values()) + len(self.limited), len(self.listed) - scheduled)


async def plan_purge(
    clients: Clients, patterns: Sequence[str], name: str = "", *, suspended: bool = False
) -> PurgePlan:
    """Find the pending tasks of the queues that match `patterns`. If `name` is given, their names must match it.

    Raises:
        ConfigError: A pattern matches no task queue.
    """
    report = await read_queues(clients, patterns)
    # The messages for a site are the effects of tasks that have already run, and include events and actor messages.
    queues = [queue.name for queue in report.queues if queue.has_tasks and not has_site_messages(queue.name)]
    for pattern in patterns:
        if not any(fnmatchcase(queue, pattern) for queue in queues):
            raise ConfigError(f"no task queue matches {pattern!r}; run `fogactors queues --all` to list the queues")

    store = await clients.open_store()
    plan = await plan_queued(await clients.open_bus(), store, queues, name, suspended=suspended)
    pending = await find_pending(store, queues, plan.at, name)
    return replace(plan, listed={id_: task for id_, task in pending.items() if id_ not in plan.suspended})


async def find_pending(store: Store, queues: Sequence[str], at: datetime, name: str = "") -> dict[str, TaskSummary]:
    """Return the tasks of the given queues that were pending at the time `at` according to the history, by ID."""
    listed: dict[str, TaskSummary] = {}
    async with aclosing(TaskSearch(store, hidden=())) as search:
        for state in _PENDING:
            wanted = TaskFilter(name=name, state=state, until=at.isoformat())
            for task in await search.find(wanted, at, sys.maxsize, queues):
                listed[task.id] = task
    return listed


async def plan_queued(
    bus: Bus, store: Store, queues: Sequence[str], name: str = "", *, suspended: bool = False
) -> PurgePlan:
    """Find the tasks in the given queues and their fair queues. Delayed and prefetched tasks are not included."""
    now = store.clock.now()
    ready = dict.fromkeys(queues, 0)
    if not name:
        for queue in queues:
            ready[queue] = (await bus.inspect(queue)).ready

    plan = PurgePlan(now, ready, limited={}, listed={}, cancels_suspended=suspended)
    async for entry in LimitStore(store).entries():
        if entry.queue in ready and fnmatchcase(entry.name, name or "*"):
            entries = plan.suspended if entry.suspension or entry.has_waited else plan.limited
            entries[entry.id] = entry
    return plan


class Purge:
    """The execution of a `PurgePlan`.

    Attributes:
        cancelled: The number of tasks that have been cancelled so far.
        discarded: The number of messages that have been removed so far. Several of them may have the same task ID.
    """

    def __init__(self, bus: Bus, store: Store, plan: PurgePlan, settings: Settings) -> None:
        result_ttl_s = settings.store.result_ttl_s
        self.cancelled = 0
        self.discarded = 0
        self._bus = bus
        self._store = store
        self._plan = plan
        self._max_body = settings.bus.max_body_bytes
        self._result_ttl_s = result_ttl_s
        self._remaining = dict(plan.listed)
        self._cancelled_flows: set[str] = set()
        self._has_history = settings.history.retention_s > 0
        self._history = HistoryWriter(store)
        self._tracker = Tracker(bus, store, CLIENT_HOOKS, result_ttl_s=result_ttl_s, now=store.clock.now)

    async def run(self) -> None:
        """Cancel the planned tasks. Raises `BusError` and `StoreError`, possibly in an exception group."""
        try:
            if self._plan.is_final:
                await self._drain_delayed(self._plan.ready)
            for queue, count in self._plan.ready.items():
                if count:
                    await self._drain(queue, count)
            await self._drain_fair_queues()
            tasks: list[TaskSummary | Entry] = list(self._remaining.values())
            if self._plan.cancels_suspended and not self._plan.is_final:
                tasks += self._plan.suspended.values()
            for batch in batched(tasks, BATCH, strict=False):
                async with anyio.create_task_group() as group:
                    for task in batch:
                        group.start_soon(self._cancel, task)
        finally:
            with anyio.move_on_after(CLOSE_S, shield=True):
                await self._history.close()
                await self._tracker.close()

    async def _drain(self, queue: str, count: int) -> None:
        """Examine the first `count` messages of a queue."""
        inbox: asyncio.Queue[Delivery] = asyncio.Queue()
        consumer = await self._bus.consume(queue, inbox.put_nowait, prefetch=min(count, BATCH))
        try:
            while count and (batch := await _next_batch(inbox, count)):
                count -= len(batch)
                await self._discard_all(batch)
            if not self._bus.is_open:
                raise BusUnavailable(f"the connection was lost while purging {queue}; run the command again")
        finally:
            with anyio.move_on_after(CLOSE_S, shield=True):
                await consumer.close()  # This requeues the messages that were kept.

    async def _drain_delayed(self, queues: Collection[str]) -> None:
        keys = {work_delay_queue(queue) for queue in queues}
        async with aclosing(delayed_messages(self._bus, keys)) as batches:
            async for batch in batches:
                await self._discard_all(batch)

    async def _drain_fair_queues(self) -> None:
        entries = list(self._plan.limited.values())
        if self._plan.is_final:  # No worker remains to settle a cancellation.
            entries += self._plan.suspended.values()
        for batch in batched(entries, BATCH, strict=False):
            async with claim_waiting(self._store, batch) as claims:
                await self._discard_all(claims)
        for service in {entry.service for entry in entries}:
            with suppress(QueueMissing):
                await Backups(self._bus, self._store, service, log_event, self._max_body).sweep()

    async def _discard_all(self, deliveries: Sequence[Delivery]) -> None:
        await self._check_memory()
        if self._plan.is_final:
            await self._cancel_flows(deliveries)
        async with anyio.create_task_group() as group:
            for delivery in deliveries:
                group.start_soon(self._discard, delivery)
        await self._history.write()

    async def _cancel_flows(self, deliveries: Sequence[Delivery]) -> None:
        for delivery in deliveries:
            with suppress(WireError, TaskResultError):  # The message is invalid, or the store has no such flow.
                flow_id = flow_of(decode(delivery.body, TaskMessage, delivery.content_type))
                if flow_id is not None and flow_id not in self._cancelled_flows:
                    self._cancelled_flows.add(flow_id)
                    await self._tracker.cancel(flow_id, wait_s=0)

    async def _check_memory(self) -> None:
        """Stop the purge before its results fill the store, because the `operator` role cannot evict results."""
        memory = await self._store.budget.usage()
        if memory.has_backpressure or memory.pressure > MAX_PRESSURE:
            raise StoreFull("the store is low on memory; run the command again when older results have been evicted")

    async def _discard(self, delivery: Delivery) -> None:
        try:
            task = decode(delivery.body, TaskMessage, delivery.content_type)
        except WireError:
            await delivery.reject()  # The message becomes a dead letter, as it would on a worker.
            return
        if task.created > self._plan.at and not self._plan.is_final:
            return

        result = TaskResult(
            task_id=task.id,
            name=task.name,
            state="cancelled",
            generation=task.generation,
            attempts=task.attempt - 1,
            created=task.created,
            finished=self._store.clock.now(),
            submission=task.submission,
            result_ttl=task.result_ttl,
        )
        self._remaining.pop(task.id, None)
        if await self._store.record(result, ttl_s=self._result_ttl_s) == "recorded":
            self.cancelled += 1
            if self._has_history:
                self._history.add(task, destination_of(delivery), "cancelled", result.finished)
        await delivery.ack()
        self.discarded += 1

    async def _cancel(self, task: TaskSummary | Entry) -> None:
        status = await self._tracker.where(task.id, wait_s=0)
        if status.is_finished or status.state == "running":
            return
        cancellation = await self._tracker.cancel(task.id, name=task.name, wait_s=0)
        if cancellation.state == "cancelled":
            self.cancelled += 1


async def _next_batch(inbox: asyncio.Queue[Delivery], limit: int) -> list[Delivery]:
    """Return up to `limit` deliveries, or an empty list if none arrives within `IDLE_S`."""
    batch: list[Delivery] = []
    with anyio.move_on_after(IDLE_S):
        batch.append(await inbox.get())
    while len(batch) < limit and not inbox.empty():
        batch.append(inbox.get_nowait())
    return batch
