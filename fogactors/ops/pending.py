"""Read the work that is waiting to run, without receiving any message.

AMQP cannot browse a queue. Receiving a message and returning it would hide it from the workers, change its position,
and use up a delivery attempt before RabbitMQ 4.3. The tasks in the broker are therefore read from the history, and the
lengths of the queues show how many the history lacks. All other work is read from the store.
"""

import sys
from collections import Counter
from collections.abc import AsyncGenerator, Collection, Sequence
from contextlib import suppress
from datetime import datetime
from itertools import batched
from typing import Final, NamedTuple

from fogactors.errors import WireError
from fogactors.features.actors.inspection import ActorInspection
from fogactors.features.flows.store import FlowStore
from fogactors.features.history.unfinished import UnfinishedTasks
from fogactors.features.limits.store import LimitStore
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.ops import actors
from fogactors.ops.queue_stats import read_queues
from fogactors.runtime.connect import Clients, routes_of
from fogactors.tasks.define.routes import has_site_messages, placement_of
from fogactors.tasks.history import Record
from fogactors.wire.codec import decode
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import TaskMessage

BATCH: Final = 200
MAILBOX_MESSAGES: Final = 1000
"""The maximum number of messages to read from one mailbox."""


class PendingCall(NamedTuple):
    """A call of a task or of an actor's method that has not finished.

    Attributes:
        name: The name of the task or the method.
        args: The arguments as JSON. Those from the history may be truncated, and may have placeholders.
        place: Where the call is waiting, such as `in a flow`.
        actor: The name of the actor class, or an empty string for a task.
        parameter: The parameter that will receive the result of other work, if any.
    """

    service: str
    name: str
    args: bytes
    place: str
    actor: str = ""
    parameter: str | None = None


class PendingWork:
    """A reader of the pending work of some services. Its methods raise `StoreError` and `WireError`.

    Args:
        clients: The clients, whose user must have the role `operator`.
        services: The names of the services. The default service has an empty name.
        sites: The names of the edge sites. Their tasks are skipped, because they run a separate release.

    Attributes:
        unread: The descriptions of the work that is known to exist, but could not be read.
    """

    def __init__(self, clients: Clients, services: Collection[str], sites: Collection[str]) -> None:
        self.unread: list[str] = []
        self._clients = clients
        self._store = clients.store
        self._services = services
        self._sites = sites
        self._tiers = tuple(tier.name for tier in clients.settings.tiers)
        self._owners = {queue: name for name in services for queue in routes_of(clients.settings, name).queues}
        self._limited: set[str] = set()

    def _service_of(self, queue: str | None) -> str | None:
        """Return the service that runs a queue's tasks, or `None` if it is not one of the selected services."""
        if not queue or has_site_messages(queue):
            return None
        if queue in self._owners:
            return self._owners[queue]
        placed = placement_of(queue, self._tiers)
        if placed is None:
            return None
        service, placement = placed
        return service if service in self._services and placement.label not in self._sites else None

    async def in_schedules(self) -> AsyncGenerator[PendingCall]:
        """Yield the schedules that were added at run time. A release replaces the others."""
        client = ScheduleClient(self._store)
        for service in filter(None, self._services):
            for batch in batched(await client.ids(service), BATCH, strict=False):
                for schedule in await client.get(batch):
                    if not schedule.task:
                        self.unread.append(f"schedule {schedule.id}: {schedule.error}")
                    elif not schedule.is_declared:
                        yield PendingCall(service, schedule.task, bytes(schedule.args), "in a schedule")

    async def in_flows(self) -> AsyncGenerator[PendingCall]:
        """Yield the unfinished members of the running flows, wherever they are waiting."""
        flows = FlowStore(self._store)
        for flow_id in await flows.largest(sys.maxsize):
            async for body in flows.messages(flow_id):
                task = decode(body, TaskMessage)
                service = self._service_of(task.origin)
                if service is not None:
                    yield PendingCall(service, task.name, bytes(task.args), "in a flow", parameter=task.parameter)

    async def in_fair_queues(self) -> AsyncGenerator[PendingCall]:
        """Yield the tasks that are suspended or wait for a limit. Call this before `in_broker`, which omits them."""
        limits = LimitStore(self._store)
        entries = {entry.id: entry async for entry in limits.entries() if entry.service in self._services}
        for batch in batched(entries, BATCH, strict=False):
            for task_id, body in zip(batch, await limits.bodies(batch), strict=True):
                entry = entries[task_id]
                if body is not None and FLOW not in task_id:
                    self._limited.add(task_id)
                    task = decode(body, TaskMessage, entry.content_type)
                    place = "suspended" if entry.suspension or entry.has_waited else "waiting for a limit"
                    yield PendingCall(entry.service, task.name, bytes(task.args), place)

    async def in_actors(self) -> AsyncGenerator[PendingCall]:
        """Yield the messages and the timers of durable actors."""
        types, _ = await ActorInspection(self._store).summary()
        for actor_type in types:
            service, _, actor = actor_type.partition("/")
            if service not in self._services:
                continue
            for address in await actors.addresses_of(self._store, actor_type):
                report = await actors.report(self._store, address, MAILBOX_MESSAGES)
                if report is None:
                    continue
                if rest := report.mailbox - len(report.messages):
                    self.unread.append(f"the last {rest} messages of actor {address} were not read")
                for message in report.messages:
                    if message.method and not message.name:  # A due timer is also among the timers.
                        yield PendingCall(service, message.method, message.args.encode(), "in a mailbox", actor)
                for timer in report.timers:
                    args = "" if timer.awaits else timer.args  # The outcome is not among the arguments yet.
                    yield PendingCall(service, timer.method, args.encode(), "in a timer", actor)

    async def in_broker(self) -> AsyncGenerator[PendingCall]:
        """Yield the queued, delayed and running tasks. Also raises `BusError` if the queues cannot be counted."""
        now = self._store.clock.now()
        records = await UnfinishedTasks().read(self._store)
        cancelled = await self._store.cancelled()
        own = [record for record in records if self._service_of(record.queue) is not None]
        selected = [record for record in own if FLOW not in record.id and record.id not in self._limited]
        for batch in batched(selected, BATCH, strict=False):
            finished = await self._finished(batch)
            for record in batch:
                service = self._service_of(record.queue)
                if service is not None and record.id not in finished and not record.is_cancelled(cancelled):
                    yield PendingCall(service, record.name, record.args, _place(record, now))
        await self._count_unrecorded([record for record in records if record.reported_state != "waiting"], now)

    async def _finished(self, records: Sequence[Record]) -> set[str]:
        """Return the IDs of the tasks that have finished, although their final records were lost or are late."""
        generations = {record.id: record.generation for record in records}
        finished = set(await self._store.expired([record.id for record in records if not record.generation]))
        with suppress(WireError):
            results = await self._store.results(list(generations))
            finished.update(result.task_id for result in results if result.generation >= generations[result.task_id])
        return finished

    async def _count_unrecorded(self, records: list[Record], now: datetime) -> None:
        """Describe the tasks that the broker has, but the history lacks."""
        report = await read_queues(self._clients)
        recorded = Counter(record.queue for record in records if _place(record, now) != "delayed")
        own = [queue for queue in report.queues if self._service_of(queue.name) is not None]
        queued = sum(max(0, queue.queued + queue.delayed - recorded[queue.name]) for queue in own)
        delayed = report.delayed - (len(records) - recorded.total())

        reason = "the history does not have them (see [history] retention_s and max_mb)"
        if queued:
            self.unread.append(f"about {queued} queued tasks were not read, because {reason}")
        if delayed > 0:
            self.unread.append(f"about {delayed} delayed messages of any service were not read, because {reason}")


def _place(record: Record, now: datetime) -> str:
    if record.state == "running":
        return "running"
    if record.reported_state == "waiting":
        return "suspended"
    is_delayed = record.state == "retrying" or (record.due is not None and record.due > now)
    return "delayed" if is_delayed else "queued"
