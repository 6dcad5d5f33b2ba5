"""Remove the queues, schedules and state of a service that is no longer used. This module prints nothing.

Every step is safe to repeat, and each item is removed before the data through which it is found. An interrupted
retirement therefore needs no record of its progress.

The queues of remote calls are left to expire, which takes a minute. Their names do not identify their owner, because
`rpc.shop.eu` may belong to the function `eu` of the service `shop`, or to an `RPCServer` named `shop.eu`.
"""

import shlex
from collections.abc import Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, replace
from typing import Final

from fogactors.errors import AccessRefused, FogError, QueueMissing, StoreRejected
from fogactors.features.actors.inspection import ActorInspection
from fogactors.features.limits.store import LimitStore
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.ops import actors
from fogactors.ops.delayed import delayed_messages
from fogactors.ops.fleet import WORKER
from fogactors.ops.purge import Purge, PurgePlan, find_pending, plan_queued
from fogactors.ops.queue_stats import read_queues
from fogactors.runtime.connect import Clients, routes_of
from fogactors.store import PAUSED_QUEUES, placements_key
from fogactors.store.loss import EMPTIED
from fogactors.store.sites import SUBSCRIPTIONS
from fogactors.tasks.continuity import ContinuityGuard
from fogactors.tasks.define.routes import placement_of
from fogactors.util.entropy import random_hex
from fogactors.util.text import listed
from fogactors.wire.topology import EVENTS_PREFIX, WORK_PREFIX, due_queue, is_delay_queue
from fogactors.wire.work import actor_queue, backup_queue, work_delay_queue
lazy from fogactors.bus.admin import BrokerAdmin

ROUNDS: Final = 5
"""The maximum number of purges. Another one is needed if tasks have arrived during the previous one."""


@dataclass(frozen=True)
class RetirementPlan:
    """The data that a service has in the broker and the store.

    Attributes:
        queues: The number of ready messages in each queue, including the queues of the service's event group.
        tasks: The pending tasks.
        schedules: The IDs of the schedules.
        actors: The data of each actor type.
        limits: The names of the limits.
        placements: The size classes and labels that the service's tasks have used.
    """

    queues: dict[str, int]
    tasks: PurgePlan
    schedules: list[str]
    actors: list[actors.Removal]
    limits: list[str]
    placements: list[str]

    @property
    def is_empty(self) -> bool:
        return not any((self.queues, self.tasks.count, self.schedules, self.actors, self.limits, self.placements))


class Retirement:
    """The removal of one service. Its methods raise `BusError` and `StoreError`, possibly in an exception group."""

    def __init__(self, clients: Clients, service: str) -> None:
        self._clients = clients
        self._service = service
        self._routes = routes_of(clients.settings, service)

    async def plan(self) -> RetirementPlan:
        """Find the service's data, without removing any of it.

        Raises:
            AccessRefused: The user does not have the role `admin`.
            FogError: The store was emptied, the service has a running worker, or one of its queues has a consumer.
        """
        bus = await self._clients.open_bus()
        store = await self._clients.open_store()
        await self._check_permissions()
        await self._check_store()
        await self._check_workers()
        queues = await self._inspect(await self._find_queues())

        task_queues = [queue for queue in queues if self._has_tasks(queue)]
        tasks = await plan_queued(bus, store, task_queues, suspended=True)
        if task_queues:  # Without queues, the search would match the tasks of all services.
            tasks = replace(tasks, listed=await find_pending(store, task_queues, tasks.at))
        return RetirementPlan(
            queues=queues,
            tasks=tasks,
            schedules=await ScheduleClient(store).ids(self._service),
            actors=await self._plan_actors(),
            limits=await LimitStore(store).names(self._service),
            placements=sorted(await store.members(placements_key(self._service))),
        )

    async def run(self, plan: RetirementPlan) -> None:
        """Remove the items in a plan, including the messages that they have received since it was created.

        Raises:
            FogError: The store was emptied, a worker has started, or the service is still receiving work.
        """
        await self._clients.open_bus()
        store = await self._clients.open_store()
        await self._check_store()
        await self._check_workers()
        await self._inspect(list(plan.queues))
        if plan.is_empty:  # Nothing was confirmed, but an interrupted retirement may have left some records.
            await self._remove_records()
            return

        await ScheduleClient(store).remove_all(self._service)
        await self._discard_delayed([due_queue(queue) for queue in plan.queues if self._has_other_messages(queue)])
        await self._cancel_tasks(plan.tasks)
        await LimitStore(store).remove_service(self._service, list(plan.tasks.ready))
        await self._delete_queues(list(plan.queues))
        # Actors are deleted after the tasks, because a cancellation is reported to the actor that awaits the task.
        for removal in await self._plan_actors():
            await actors.remove(store, removal)
        await self._remove_records()

        if await self._find_queues() or await self._plan_actors():
            raise self._still_in_use()

    # -- ownership

    def _has_tasks(self, queue: str) -> bool:
        """Return whether a queue holds the service's tasks. `work.shop.eu` belongs to a `TaskQueue`, not to `shop`."""
        placed = placement_of(queue, self._routes.tiers)
        return queue in self._routes.queues or (placed is not None and placed[0] == self._service)

    def _has_other_messages(self, queue: str) -> bool:
        """Return whether a queue holds the service's events or actor messages. Group names cannot contain dots."""
        return queue == actor_queue(self._service) or queue.startswith(f"{EVENTS_PREFIX}{self._service}.")

    def _owns(self, queue: str) -> bool:
        queue = queue.removeprefix(work_delay_queue(""))
        return self._has_tasks(queue) or self._has_other_messages(queue) or queue == backup_queue(self._service)

    # -- finding

    async def _check_permissions(self) -> None:
        """Remove two items that do not exist, so that a missing permission cannot leave the service half removed."""
        name = f"fogactors.retire.{random_hex(16)}"
        try:
            await self._clients.bus.delete(name)
            await self._clients.store.leave(placements_key(self._service), name)
        except (AccessRefused, StoreRejected) as error:
            raise AccessRefused(
                "retiring a service requires the role admin on the broker and in the store; on Docker Swarm, run "
                f"`fogactors deploy exec --user admin retire {shlex.quote(self._service)}`"
            ) from error

    async def _check_store(self) -> None:
        """Reject an emptied store, because a restore would bring back the service's data without its queues."""
        clients = self._clients
        if await ContinuityGuard(clients.store, clients.bus, clients.settings.timings).verify():
            return
        if await clients.store.loss.continuity() == EMPTIED:
            raise FogError(
                "the store was emptied, so the service's data is unknown; first restore a backup, or accept the loss "
                "with `fogactors damage acknowledge` (nothing was removed)"
            )
        raise FogError("cannot check whether the store was emptied; run `fogactors status` (nothing was removed)")

    async def _check_workers(self) -> None:
        beats = await self._clients.store.heartbeats()
        role = f"{WORKER}{self._service}"
        nodes = [beat.node for beat in beats if self._service in beat.services or beat.role == role]
        if nodes:
            raise FogError(
                f"the service {self._service} has a running worker on {listed(nodes)}; stop it first, or wait for its "
                "heartbeat to expire if it has crashed (nothing was removed)"
            )

    async def _find_queues(self) -> list[str]:
        """Return the names of the service's queues. Delay queues that do not exist may be included."""
        if self._clients.settings.uses_up:
            report = await read_queues(self._clients, ["*"])  # With a wildcard, an incomplete list is an error.
            names = {queue.name for queue in report.queues}
        else:
            names = set(await self._clients.read_backlogs())
        owned = set(filter(self._owns, names))
        # `read_queues` omits the delay queues.
        return sorted(owned | {due_queue(queue) for queue in owned if queue.startswith(WORK_PREFIX)})

    async def _inspect(self, queues: Sequence[str]) -> dict[str, int]:
        """Return the number of ready messages in each queue that exists. Raises `FogError` if one has a consumer."""
        lengths: dict[str, int] = {}
        for queue in queues:
            with suppress(QueueMissing):
                info = await self._clients.bus.inspect(queue)
                if info.consumers:
                    raise FogError(
                        f"{queue} has a consumer, such as a worker, a subscriber or the gateway of a connected edge "
                        "site; stop it first (nothing was removed)"
                    )
                lengths[queue] = info.ready
        return lengths

    async def _plan_actors(self) -> list[actors.Removal]:
        store = self._clients.store
        types, _ = await ActorInspection(store).summary()
        names = [name for name in types if name.startswith(f"{self._service}/")]
        return [await actors.plan_removal(store, name, deletes=True) for name in names]

    # -- removing

    async def _discard_delayed(self, keys: Sequence[str]) -> None:
        async with aclosing(delayed_messages(self._clients.bus, keys)) as batches:
            async for batch in batches:
                for delivery in batch:
                    await delivery.ack()

    async def _cancel_tasks(self, planned: PurgePlan) -> None:
        bus = self._clients.bus
        store = self._clients.store
        queues = list(planned.ready)
        plan = replace(await plan_queued(bus, store, queues, suspended=True), listed=planned.listed)
        for _ in range(ROUNDS):
            await Purge(bus, store, replace(plan, is_final=True), self._clients.settings).run()
            plan = await plan_queued(bus, store, queues, suspended=True)
            if not plan.count:
                return
        raise self._still_in_use()

    async def _delete_queues(self, queues: Sequence[str]) -> None:
        if not queues:
            return
        async with BrokerAdmin.open(self._clients.settings.bus.url, "retire") as admin:
            await admin.delete_exchange(backup_queue(self._service))  # The exchange has the name of its queue.
        # A delay queue is deleted first, because it is found through the queue that it belongs to.
        for queue in sorted(queues, key=is_delay_queue, reverse=True):
            await self._clients.bus.delete(queue)

    async def _remove_records(self) -> None:
        store = self._clients.store
        await ActorInspection(store).remove_service(self._service)
        # The IDs of the backups must outlive their queue, or a worker would restore the cancelled tasks from it.
        await LimitStore(store).end_sweep(self._service, age_s=0, interval_s=0)
        for group in (PAUSED_QUEUES, SUBSCRIPTIONS):
            for member in await store.members(group):
                if self._owns(member.rpartition(" ")[2]):
                    await store.leave(group, member)
        for placement in await store.members(placements_key(self._service)):
            await store.leave(placements_key(self._service), placement)

    def _still_in_use(self) -> FogError:
        return FogError(
            f"the service {self._service} is only partly removed, because it is still receiving work; stop its "
            "clients, and run the command again"
        )
