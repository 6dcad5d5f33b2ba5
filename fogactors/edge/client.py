"""Submit and track tasks from a program at an edge site. `services` adds the other operations on a central service.

Tasks and flows are published to the site's broker, where they join the backlog. Their results are read from the site's
store, to which the `inbox` copies them on demand. All other operations go through the `relay`.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import anyio
from msgspec import Struct, convert, json, msgpack

from fogactors.bus.base import Bus
from fogactors.bus.commands import COMMAND_WAIT_S
from fogactors.edge.protocol import error_of
from fogactors.embedded.store.protocol import UPLINK
from fogactors.errors import (
    BusUnavailable,
    FogError,
    MessageTooLarge,
    QueueFull,
    StoreError,
    StoreRejected,
    StoreUnavailable,
    StoreUnreachable,
)
from fogactors.payloads.references import total_size
from fogactors.service.client.direct import DirectClient
from fogactors.store import Store
from fogactors.tasks.client.hooks import ClientHooks
from fogactors.tasks.client.idempotency import check_key
from fogactors.tasks.client.reader import ResultReader
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.client.tracker import Tracker
from fogactors.tasks.client.waiters import Waiter
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.tiers import Tiers
from fogactors.tasks.requests import CENTER
from fogactors.util.entropy import random_hex
from fogactors.util.units import format_size
from fogactors.wire.codec import encode
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import TaskMessage, TaskResult
from fogactors.wire.operations import Cancellation, CancelRequest, Operation, TaskStatus, Where
from fogactors.wire.sites import UplinkStatus

WHERE_S: Final = 5.0
"""The timeout in seconds for reading an offloaded task's status from the center. The fallback is the site's record."""


class IsForwarded(Struct, array_like=True, tag=True):
    """A request to report whether a queue is forwarded."""

    queue: str


class Await(Struct, array_like=True, tag=True):
    """A request to fetch results from the center. It fails while the uplink is down, but still takes effect."""

    task_ids: Sequence[str]


class GetUplink(Struct, array_like=True, tag=True):
    """A request for the `UplinkStatus`."""


RelayRequest = IsForwarded | Await | GetUplink | Operation


class Relayed(Struct, array_like=True):
    """The argument of the store command `UPLINK`. Without a `request`, it polls for a pending reply."""

    id: str
    request: RelayRequest | None


class RelayReply(Struct, array_like=True):
    """The result of a request. If `error` names a class in `fogactors.errors`, `value` is the error message."""

    value: Any = None
    error: str = ""
    is_pending: bool = False


async def ask_relay(store: Store, request: RelayRequest) -> Any:
    """Send a request to the relay through the site's store, and return its result or raise its error."""
    relayed = Relayed(random_hex(8), request)
    while True:
        body = await store.transport.command("reach the center", UPLINK, msgpack.encode(relayed), durable=False)
        reply = msgpack.decode(body, type=RelayReply)
        if reply.error:
            raise error_of(reply.error, reply.value)
        if not reply.is_pending:
            return reply.value
        relayed.request = None


async def is_forwarded(store: Store, routes: TaskRoutes) -> bool:
    """Return whether an embedded store's edge site forwards these routes. Raises `StoreUnreachable`."""
    try:
        return await ask_relay(store, IsForwarded(routes.queues[0]))
    except StoreUnreachable:
        raise
    except StoreError:  # A store without an uplink does not support the command.
        return False


async def read_uplink(store: Store) -> UplinkStatus | None:
    """Return the state of the uplink if `store` belongs to an edge site. Raises `StoreUnavailable`."""
    with suppress(StoreRejected):  # A store without an uplink does not support the command.
        status = await ask_relay(store, GetUplink())
        return convert(status, UplinkStatus)
    return None


async def _central_status(store: Store, task_id: str) -> TaskStatus:
    reply = await ask_relay(store, Where(task_id))
    return json.decode(reply, type=TaskStatus)


class OffloadTracker(Tracker):
    """A tracker that reads the status of an offloaded task from the center."""

    async def where(self, task_id: str, *, wait_s: float = COMMAND_WAIT_S) -> TaskStatus:
        status = await super().where(task_id, wait_s=wait_s)
        with suppress(FogError), anyio.move_on_after(WHERE_S):
            if status.worker == CENTER and not status.is_finished:
                central = await _central_status(self._store, status.task_id)
                if central.name:
                    return central
                return replace(status, state="waiting")
        return status


class LocalClient(DirectClient):
    """The client of a service whose `fogactors up` may be an edge site."""

    create_submitter = partial(Submitter, tracker=OffloadTracker)

    async def uplink(self) -> UplinkStatus | None:
        return await read_uplink(self.store)


class _CentralTracker(Tracker):
    """A tracker for the tasks that a site has submitted to the center."""

    async def result(self, task_id: str) -> TaskResult | None:
        result = await super().result(task_id)
        if result is None:
            with suppress(BusUnavailable):
                await ask_relay(self._store, Await([task_id]))
        return result

    async def cancel(
        self, task_id: str, *, name: str = "", result_ttl: float | None = None, wait_s: float = COMMAND_WAIT_S
    ) -> Cancellation:
        result = await super().result(task_id)
        if result is not None and result.see is not None:
            task_id = result.see
        elif result is not None and result.state != "cancelled":  # The center may not know of a local cancellation.
            return await super().cancel(task_id, name=name, result_ttl=result_ttl, wait_s=0)
        reply = await ask_relay(self._store, CancelRequest(task_id, name, wait_s, result_ttl))
        return json.decode(reply, type=Cancellation)

    async def where(self, task_id: str, *, wait_s: float = COMMAND_WAIT_S) -> TaskStatus:
        status = await super().where(task_id, wait_s=0)
        if status.is_finished:
            return status
        return await _central_status(self._store, status.task_id)


class SiteTracker(OffloadTracker):
    """A tracker for callers that have only a task's ID, and cannot know whether an edge site has forwarded it."""

    async def cancel(
        self, task_id: str, *, name: str = "", result_ttl: float | None = None, wait_s: float = COMMAND_WAIT_S
    ) -> Cancellation:
        local = await super().cancel(task_id, name=name, result_ttl=result_ttl, wait_s=wait_s)
        if (local.state, local.found) != ("cancelled", "not held"):
            return local
        try:
            reply = await ask_relay(self._store, CancelRequest(local.task_id, name, wait_s))
        except StoreRejected:  # This `fogactors up` is not an edge site.
            return local
        central = json.decode(reply, type=Cancellation)
        if central.state != "cancelled":
            await self._store.delete_result(local.task_id)
        elif task_id.endswith(FLOW):
            return local
        return central


class _CentralResultReader(ResultReader):
    """A reader whose polls also ask the inbox to fetch the missing results from the center."""

    async def _wake_finished(self, waiters: list[Waiter]) -> list[Waiter]:
        found = await super()._wake_finished(waiters)
        task_ids = [waiter.task_id for waiter in waiters if not waiter.finds]
        if task_ids:
            try:
                await ask_relay(self._store, Await(task_ids))
            except BusUnavailable as error:
                raise StoreUnavailable(str(error)) from None  # The waiters' timeouts then mention the uplink.
        return found


class SiteSubmitter(Submitter):
    """A submitter that publishes tasks to the site's broker. Its arguments are the same as for `Submitter`."""

    def __init__(self, bus: Bus, store: Store, tiers: Tiers, hooks: ClientHooks, **options: Any) -> None:
        options["history"] = False  # The site's history would list the task as queued forever.
        super().__init__(bus, store, tiers, hooks, tracker=_CentralTracker, reader=_CentralResultReader, **options)

    async def _publish_once(self, task: TaskMessage) -> str:
        if task.unique_until in (None, "window"):
            return await super()._publish_once(task)
        check_key(task)  # The gateway claims the key, because only the center knows when the task releases it.
        await self._publish(task)
        return task.id

    def _may_share_holder(self, task: TaskMessage) -> bool:
        return False  # A task in the backlog has a separate holder; see `fogactors.edge.files`.

    def _delay_s(self, task: TaskMessage) -> float:
        return 0.0  # The task waits at the center, so that it starts on time even if the uplink is down by then.

    async def _publish(self, task: TaskMessage, expires_s: float | None = None) -> None:
        try:
            await super()._publish(task, expires_s)
        except QueueFull as error:
            size = total_size(encode(task))
            text = f"the site cannot store task {task.name} ({format_size(size)}) for the center"
            limit = await self._backlog_limit(task.priority)
            if limit is not None and size > limit:
                raise MessageTooLarge(
                    f"{text}, because a task of {task.priority} priority may use at most {format_size(limit)} of the "
                    "backlog; increase [uplink] budget_mb"
                ) from None
            raise QueueFull(
                f"{text}, because its backlog ([uplink] budget_mb) or its disk is full", unsent=error.unsent
            ) from error

    async def _backlog_limit(self, priority: str) -> int | None:
        with suppress(FogError):
            status = await read_uplink(self._store)
            if status is not None:
                return status.backlog_limits.get(priority)
        return None
