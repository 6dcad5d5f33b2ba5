"""Let a task in a worker's child process use a service through the worker's connection.

`ProcessLink` runs in the child and turns each call into an operation. `perform` runs that operation in the worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NoReturn

from msgspec import Raw

from fogactors.errors import PartiallySubmitted, ResultExpired, ResultTimeout, UsageError, WireError
from fogactors.features.actors.turn import ActorSnapshot
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.interception import Sending, relayed, sending
from fogactors.tasks.middleware import Outgoing, installed
from fogactors.tasks.payloads.references import find_references
from fogactors.tasks.payloads.values import LARGE_BYTES, shrink
from fogactors.tasks.process.channel import channel
from fogactors.tasks.process.frames import (
    CancelTask,
    FetchPayloads,
    GetTaskStatus,
    PublishEvent,
    ReadActor,
    RelayedCall,
    RelayedError,
    ReserveTasks,
    SendToActor,
    ServiceOperation,
    SubmitTasks,
    WaitForTask,
)
from fogactors.tasks.task import TaskCall, TaskDef, call_of
from fogactors.util.clock import loop_time, utc_now
from fogactors.util.durations import Duration, to_seconds
from fogactors.util.entropy import random_hex
from fogactors.util.tracing import correlation_id, traceparent
from fogactors.wire.calls import BAD_VALUE, from_json, reason, to_json
from fogactors.wire.messages import ActorMessage, ActorReply, EventMessage, TaskMessage, TaskResult, initial_hops

if TYPE_CHECKING:
    from fogactors.features.flows.relayed import RelayedFlows
    from fogactors.features.messaging.event import Event
    from fogactors.service.link import Link
    from fogactors.tasks.client.tracker import Cancellation, TaskStatus

BATCH: Final = 100
"""The maximum number of calls in one request. The worker submits them concurrently."""
WAIT_S: Final = 2.0
"""The longest single request for a result, in seconds. A request delays the task's other requests and its exit."""


class ProcessLink:
    """The replacement for a service's `Link`, `Submitter` and `ResultReader` in a child process."""

    drain = None

    def __init__(self, service: str) -> None:
        self._service = service
        self.submitter = self
        self.results = self

    def __getattr__(self, name: str) -> NoReturn:
        raise UsageError(
            f"service {self._service}: a task with process=True cannot call remote functions, list nodes or actors, "
            "read the uplink or manage schedules; move this operation to a task without process=True"
        )

    @cached_property
    def flows(self) -> RelayedFlows:
        from fogactors.features.flows.relayed import RelayedFlows

        return RelayedFlows(self._service, _request)

    def check(self) -> None:
        """Do nothing, because the parent worker calls `check` on its own `Link`."""

    async def submit(self, task: TaskDef[..., Any] | TaskCall[Any], /, *args: Any, **kwargs: Any) -> Handle[Any]:
        (result,) = await self._submit([call_of(task, args, kwargs)])
        if isinstance(result, Exception):
            raise result
        return result

    async def submit_raw(self, name: str, args: Raw, **options: Any) -> None:
        relay = self._relay_with_hooks if installed else self._relay
        (result,) = await relay([RelayedCall(name, bytes(args), options)])
        if isinstance(result, Exception):
            raise result

    async def submit_many(self, calls: Iterable[TaskCall[Any]]) -> list[Handle[Any]]:
        handles: list[Handle[Any]] = []
        remaining = iter(calls)
        try:
            while batch := list(islice(remaining, BATCH)):
                results = await self._submit(batch)
                handles += (result for result in results if isinstance(result, Handle))
                for result in results:
                    if isinstance(result, Exception):
                        raise result
        except Exception as error:
            text = f"{len(handles)} tasks were submitted before an error occurred: {error}"
            raise PartiallySubmitted(text, handles) from error
        return handles

    async def reserve(self, call: TaskCall[Any]) -> str:
        ((task_id, _),) = await _request(ReserveTasks(self._service, [_relayed(call).options]), list[tuple[str, str]])
        return task_id

    async def read_many(self, _task_ids: list[str]) -> list[TaskResult]:
        return []

    async def wait(self, task_id: str, timeout: Duration) -> TaskResult:
        timeout = to_seconds(timeout)
        deadline = loop_time() + timeout
        while True:
            wait_s = max(0.0, min(deadline - loop_time(), WAIT_S))
            try:
                return await _request(WaitForTask(self._service, str.__str__(task_id), wait_s), TaskResult)
            except ResultTimeout as error:
                if isinstance(error, ResultExpired):
                    raise
                if wait_s < WAIT_S:
                    raise ResultTimeout(str(error).replace(f" {wait_s:g} s", f" {timeout:g} s", 1)) from None

    async def cancel(self, task_id: str, *, name: str = "") -> Cancellation:
        from fogactors.tasks.client.tracker import Cancellation

        return await _request(CancelTask(self._service, str.__str__(task_id), name), Cancellation)

    async def where(self, task_id: str) -> TaskStatus:
        from fogactors.tasks.client.tracker import TaskStatus

        return await _request(GetTaskStatus(self._service, str.__str__(task_id)), TaskStatus)

    async def fetch(self, value: Raw) -> None:
        references = b"".join(reference.encode() for reference in find_references(value))
        await _request(FetchPayloads(self._service, references), None)

    async def publish(self, source: str, event_type: str, data: Any) -> Event[Any]:
        from fogactors.features.messaging.event import Event
        from fogactors.wire.topology import EVENTS

        try:
            encoded = shrink(to_json(data), LARGE_BYTES)
        except BAD_VALUE as error:
            raise WireError(f"event {event_type}: {reason(error)}") from error
        message = EventMessage(
            event_id=random_hex(16),
            event_type=event_type,
            timestamp=utc_now(),
            source=source,
            data=Raw(b"{}" if data is None else encoded),
            correlation_id=correlation_id(),
        )
        async with sending(message, EVENTS) as outgoing:
            stamp = (message.headers, message.traceparent) if outgoing else None
            sent = await _request(PublishEvent(source, event_type, encoded, message.event_id, stamp), Event)
        return replace(sent, data=data)

    async def send_to_actor(self, message: ActorMessage) -> ActorReply | None:
        return await _request(SendToActor(self._service, to_json(message)), ActorReply | None)

    async def read_actor(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        if known is not None:
            timeout_s = min(timeout_s, WAIT_S)
        return await _request(ReadActor(self._service, address, known, timeout_s), ActorSnapshot)

    async def _submit(self, calls: list[TaskCall[Any]]) -> list[Handle[Any] | Exception]:
        """Submit a batch, and return the handle or the error of each call.

        If middleware rejects a call, the later calls are not submitted, and are omitted from the list.
        """
        relay = self._relay_with_hooks if installed else self._relay
        results = await relay([_relayed(call) for call in calls])
        outcomes: list[Handle[Any] | Exception] = []
        for call, result in zip(calls, results, strict=False):
            if isinstance(result, str):
                outcomes.append(Handle(result, call.task, self, name=call.task.name))
            else:
                outcomes.append(result)
        return outcomes

    async def _relay(self, calls: list[RelayedCall]) -> list[str | Exception]:
        results = await _request(SubmitTasks(self._service, calls), list[str | RelayedError])
        return [result if isinstance(result, str) else result.exception() for result in results]

    async def _relay_with_hooks(self, calls: list[RelayedCall]) -> list[str | Exception]:
        """Enter the submit hooks of each call, relay the calls together, and pass each result to its hooks."""
        reserved = await _request(ReserveTasks(self._service, [call.options for call in calls]), list[tuple[str, str]])
        entered: list[tuple[Sending, Outgoing, RelayedCall]] = []
        rejected: list[Exception] = []
        try:
            for call, (id_, queue) in zip(calls, reserved, strict=True):
                message = TaskMessage(id=id_, name=call.name, args=Raw(call.args), created=utc_now())
                message.correlation_id = correlation_id()
                message.traceparent = traceparent()
                hooks = Sending(message, queue)
                try:
                    outgoing = await hooks.__aenter__()
                except Exception as error:
                    rejected.append(error)
                    break
                options = call.options | {"task_id": id_}
                stamp = (message.headers, message.traceparent)
                entered.append((hooks, outgoing, RelayedCall(call.name, call.args, options, stamp)))
            results = await self._relay([call for _, _, call in entered])
        except BaseException as error:
            for hooks, _, _ in entered:
                await hooks.__aexit__(type(error), error, error.__traceback__)
            raise

        for (hooks, outgoing, _), result in zip(entered, results, strict=True):
            if isinstance(result, str):
                outgoing.id = result
                await hooks.__aexit__(None, None, None)
            else:
                await hooks.__aexit__(type(result), result, None)
        return [*results, *rejected]


async def _request(operation: ServiceOperation, returns: Any) -> Any:
    return from_json(await asyncio.to_thread(channel.request, operation), returns)


def _relayed(call: TaskCall[Any]) -> RelayedCall:
    settings = call.task.settings
    options = {
        "task_id": call.reserved_id or settings.id,
        "hops": initial_hops(may_be_duplicate=settings.id is not None),
        "idempotency_key": call.task.key_for(call.args),
        "unique_s": settings.unique_s,
        "unique_until": settings.held_until,
        "not_before": settings.not_before,
        "delay_s": settings.delay_s,
        "deadline_s": settings.deadline_s,
        **settings.message_fields(),
    }
    return RelayedCall(call.task.name, bytes(call.args), options)


async def perform(operation: ServiceOperation, link: Link) -> object:
    """Perform an operation for a child process, and return a result that can be encoded as JSON."""

    async def submit(call: RelayedCall) -> str | RelayedError:
        try:
            with relayed(call.stamp):
                return await link.submitter.submit_raw(call.name, Raw(call.args), **call.options)
        except Exception as error:
            return RelayedError.of(error)

    def reserve(options: dict[str, Any]) -> tuple[str, str]:
        queue = link.submitter.queue_for(options["priority"], options["tier"], options["cpu"], options["memory_mb"])
        return options["task_id"] or link.submitter.new_id(), queue

    match operation:
        case ReserveTasks():
            return list(map(reserve, operation.options))
        case SubmitTasks():
            return await asyncio.gather(*map(submit, operation.calls))
        case PublishEvent():
            with relayed(operation.stamp):
                data = None if operation.data == b"null" else Raw(operation.data)
                return await link.publish(operation.service, operation.event_type, data, operation.event_id)
        case FetchPayloads():
            return await link.submitter.results.fetch(Raw(operation.references))
        case SendToActor():
            return await link.send_to_actor(from_json(operation.message, ActorMessage))
        case ReadActor():
            return await link.read_actor(operation.address, operation.known, operation.timeout_s)
        case CancelTask():
            return await link.submitter.results.cancel(operation.task_id, name=operation.name)
        case GetTaskStatus():
            return await link.submitter.results.where(operation.task_id)
        case WaitForTask():
            return await link.submitter.results.wait(operation.task_id, operation.timeout_s)
        case _:
            from fogactors.features.flows import relayed as flows

            return await flows.perform(operation, link.flows)
