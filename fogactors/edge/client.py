"""The clients that a program at an edge site uses for a service that runs at the center.

Tasks are published to the site's broker, where they join the backlog. All other operations use the relay.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, cast

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fogactors.bus.base import Bus, Message
from fogactors.bus.commands import COMMAND_WAIT_S
from fogactors.deadletters.store import DeadLetterIndex
from fogactors.errors import (
    BusError,
    BusUnavailable,
    QueueFull,
    StoreError,
    StoreRejected,
    StoreUnavailable,
    StoreUnreachable,
)
from fogactors.features.client import CLIENT_HOOKS
from fogactors.payloads.client import Payloads
from fogactors.store import Store
from fogactors.store.clock import Clock
from fogactors.store.embedded.protocol import to_bytes
from fogactors.store.embedded.uplink import (
    AskWorkers,
    IsForwarded,
    PrepareQueue,
    PublishUpstream,
    RunCommand,
    ask_relay,
)
from fogactors.store.results import holder_of
from fogactors.store.transport import Argument, BlockingTransport, Notifications, Transport
from fogactors.tasks.client.hooks import ClientHooks
from fogactors.tasks.client.idempotency import check_key
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.client.tracker import Cancellation, TaskStatus, Tracker
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.tasks.routes import TaskRoutes
from fogactors.tasks.tiers import Tiers
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import Command, TaskMessage, TaskResult


async def is_forwarded(store: Store, routes: TaskRoutes) -> bool:
    """Return whether `store` belongs to an edge site that forwards these routes. Raises `StoreUnreachable`."""
    try:
        return store.transport.is_embedded and await ask_relay(store, IsForwarded(routes.queues[0]))
    except StoreUnreachable:
        raise
    except StoreError:  # A store without an uplink does not support the command.
        return False


class _RelayTransport(Transport):
    """The transport to the central store. Notifications come from the site's store, so central results are polled."""

    def __init__(self, local: Store) -> None:
        super().__init__(Clock())
        self._local = local

    async def command(self, operation: str, *command: Argument, durable: bool = True) -> Any:
        try:
            return await ask_relay(self._local, RunCommand(operation, to_bytes(command), durable))
        except BusUnavailable as error:
            raise StoreUnavailable(f"{operation}: {error}") from None

    def listen(self, channel: str) -> AbstractAsyncContextManager[Notifications]:
        return self._local.listen(channel)

    def blocking(self) -> BlockingTransport:
        return self._local.transport.blocking()

    async def disconnect(self) -> None:
        """Do nothing, because the site's store client owns the connection."""


class CentralStore(Store):
    """A client for the central store that also returns the local results of tasks that never left the site."""

    def __init__(self, local: Store) -> None:
        super().__init__(_RelayTransport(local))
        self.local = local

    async def local_result(self, task_id: str) -> TaskResult | None:
        """Return the result that the site has recorded for a task, unless the task has been replayed since."""
        if (result := await self.local.result(task_id)) is None:
            return None
        dead_letter = await DeadLetterIndex(self.local).get(task_id)
        return None if dead_letter is not None and dead_letter.latest_generation > result.generation else result

    async def result(self, task_id: str) -> TaskResult | None:
        if (local := await self.local_result(task_id)) is None:
            return await super().result(task_id)
        with suppress(StoreUnavailable):  # A task may have reached the center before it was dropped or cancelled.
            return local if holder_of(local) else await super().result(task_id) or local
        return local

    async def reuse_id(self, task_id: str) -> None:
        await self.local.reuse_id(task_id)
        await super().reuse_id(task_id)

    async def finished(self, task_ids: Sequence[str]) -> list[str]:
        found = await self.local.finished(task_ids)
        try:
            return found + await super().finished(task_ids)
        except StoreUnavailable:
            if not found:
                raise
            return found


class _RelayPublisher(Struct, frozen=True):
    """The publisher for flow steps, which bypass the backlog because the center expects them promptly."""

    local: Store

    async def publish(self, exchange: str, key: str, message: Message, *, mandatory: bool, timeout: float) -> None:
        del timeout  # The relay applies its own timeout.
        try:
            await ask_relay(self.local, PublishUpstream(exchange, key, message, mandatory))
        except StoreUnavailable as error:
            raise BusUnavailable(str(error), unsent=message, sent=True) from error


class _CentralTracker(Tracker):
    async def ask_workers(
        self, command: Command, task_id: str, wait_s: float, generation: int = 0
    ) -> HeldTaskStatus | None:
        request = AskWorkers(command, task_id, wait_s, generation)
        status = await ask_relay(cast("CentralStore", self._store).local, request)
        return msgspec.convert(status, HeldTaskStatus | None)


class SiteTracker(Tracker):
    """A tracker for callers that have only a task's ID, and cannot know whether an edge site has forwarded it."""

    async def cancel(self, task_id: str, *, name: str = "", wait_s: float = COMMAND_WAIT_S) -> Cancellation:
        local = await super().cancel(task_id, name=name, wait_s=wait_s)
        if (local.state, local.found) != ("cancelled", "not held") or FLOW in task_id:
            return local
        try:
            await ask_relay(self._store, IsForwarded(""))
        except StoreRejected:  # This `fogactors up` is not an edge site.
            return local
        central = CentralStore(self._store)
        try:
            await central.read_clock()
            return await _CentralTracker(self._bus, central, CLIENT_HOOKS, now=central.clock.now).cancel(
                local.task_id, wait_s=wait_s
            )
        except (StoreError, BusError) as error:
            text = f"{task_id} is cancelled if it is still at the site, but may run if it has been forwarded"
            raise type(error)(f"{text}: {error}") from error


class SiteSubmitter(Submitter):
    """A submitter that publishes tasks to the site's broker, and relays all other operations to the center.

    The arguments are the same as for `Submitter`. Pass the site's broker and store.
    """

    def __init__(self, bus: Bus, store: Store, tiers: Tiers, hooks: ClientHooks, **options: Any) -> None:
        options["history"] = False  # The site's history would list the task as queued forever.
        super().__init__(bus, store, tiers, hooks, **options)
        self._outcomes = self._central = central = CentralStore(store)
        self._tracker = _CentralTracker(
            bus, central, hooks, result_ttl_s=options["result_ttl_s"], now=central.clock.now
        )
        payloads = Payloads(central, self.direct.payloads.config, self._timings)
        relayed = replace(
            self.direct, payloads=payloads, bus=_RelayPublisher(store), store=central, now=central.clock.now
        )
        self.direct = replace(relayed, prepare=self._prepare_step_queues, is_relayed=True)

    async def cancel(self, task_id: str, *, name: str = "") -> Cancellation:
        await self._central.read_clock()
        return await super().cancel(await self._resolve(task_id), name=name)

    async def where(self, task_id: str) -> TaskStatus:
        return await super().where(await self._resolve(task_id))

    async def _resolve(self, task_id: str) -> str:
        return holder_of(await self._central.local_result(task_id)) or task_id

    async def _prepare_step_queues(self, placement: str) -> None:
        await ask_relay(self._store, PrepareQueue(self._route("normal", placement).queue))

    async def _publish_once(self, task: TaskMessage) -> str:
        check_key(task)  # The forwarder claims the key at the center.
        await self._publish(task)
        return task.id

    def _delay_s(self, task: TaskMessage) -> float:
        return 0.0  # The task waits at the center, so that it starts on time even if the uplink is down by then.

    async def _publish(self, task: TaskMessage, expires_s: float | None = None) -> None:
        try:
            await super()._publish(task, expires_s)
        except QueueFull as error:
            text = f"the site cannot store task {task.name} for the center: {error}"
            raise QueueFull(
                f"{text}; run `fogactors status` to check the disk and the backlog ([uplink] budget_mb)",
                unsent=error.unsent,
            ) from None
