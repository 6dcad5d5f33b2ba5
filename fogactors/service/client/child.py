"""Let a task in a worker's child process use a service through the worker's client.

`ChildClient` runs in the child and turns each call into an operation. `perform` runs that operation in the worker.
The flow and tracker modules are imported on first use, so that child processes start faster.
"""

import asyncio
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from msgspec import Raw
from msgspec.structs import replace

from fogactors.errors import PartiallySubmitted, RemoteError, ResultExpired, ResultTimeout, UsageError, WireError
from fogactors.features.actors.turn import ActorSnapshot
from fogactors.features.messaging.rpc_reply import value_of
from fogactors.payloads.references import find_references
from fogactors.payloads.values import shrink_and_pin
from fogactors.service.client.base import Client, RelayClient, checked_id
from fogactors.tasks.define.handle import Handle
from fogactors.tasks.define.middleware import Outgoing, installed
from fogactors.tasks.define.stream import StreamPage
from fogactors.tasks.define.task import TaskCall
from fogactors.tasks.run.interception import Sending, relayed, sending, submit_in_worker
from fogactors.tasks.run.process.channel import channel
from fogactors.tasks.run.process.frames import (
    FetchPayloads,
    PeekResult,
    ReadActor,
    ReadFlowResults,
    ReadStream,
    RelayedCall,
    RelayedError,
    ReserveFlow,
    ReserveRow,
    SendMessage,
    SendSignal,
    ServiceOperation,
    SubmitTasks,
    UploadPayloads,
    ValidateTasks,
    WaitForTask,
)
from fogactors.util.clock import loop_time, utc_now
from fogactors.util.entropy import random_hex
from fogactors.util.tracing import correlation_id, traceparent
from fogactors.wire.calls import from_json
from fogactors.wire.codec import decode, encode
from fogactors.wire.exceptions import error_info
from fogactors.wire.messages import (
    ActorMessage,
    ActorReply,
    ErrorInfo,
    EventMessage,
    RpcReply,
    RpcRequest,
    TaskMessage,
    TaskResult,
    initial_hops,
)
from fogactors.wire.operations import CallRequest, CancelRequest, FlowRequest, Where
lazy from fogactors.features.flows.define import Flow
lazy from fogactors.features.flows.model import ResultPage
lazy from fogactors.features.flows.relayed import FlowOutline, RelayedSubmission, query_flow
lazy from fogactors.service.client.direct import DirectClient
lazy from fogactors.service.outbox.table import new_row_id
lazy from fogactors.wire.operations import Cancellation, TaskStatus

BATCH: Final = 100
"""The maximum number of calls in one request. The worker submits them concurrently."""
WAIT_S: Final = 2.0
"""The maximum duration of one result request, in seconds. A request delays the task's other requests and its exit."""


class ChildClient(RelayClient):
    """A client that sends the operations on the named service to the worker."""

    def __init__(self, service: str) -> None:
        self.service = service

    def rejection(self, action: str) -> UsageError:
        return UsageError(
            f"service {self.service}: a task with process=True cannot {action}; "
            "move this operation to a task without process=True"
        )

    async def _request(self, operation: ServiceOperation, returns: Any = None) -> Any:
        reply = await asyncio.to_thread(channel.request, operation, self.service)
        return from_json(reply, returns)

    # -- submitting tasks

    async def submit[R](self, call: TaskCall[R]) -> Handle[R]:
        (result,) = await self._submit([call])
        if isinstance(result, Exception):
            raise result
        return result

    async def submit_many[R](self, calls: Iterable[TaskCall[R]]) -> list[Handle[R]]:
        handles: list[Handle[R]] = []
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

    async def submit_raw(self, name: str, args: Raw, **options: Any) -> str:
        relay = self._relay_with_hooks if installed else self._relay
        (result,) = await relay([RelayedCall(name, bytes(args), options)])
        if isinstance(result, Exception):
            raise result
        return result

    async def validate(self, name: str, **options: Any) -> TaskMessage:
        (task,) = await self._request(ValidateTasks([(name, options)]), list[TaskMessage])
        return task

    async def upload(self, task_id: str, args: Raw) -> None:
        references = b"".join(reference.encode() for reference in find_references(args))
        await self._request(UploadPayloads(task_id, references))

    async def _submit(self, calls: list[TaskCall[Any]]) -> list[Handle[Any] | Exception]:
        """Submit a batch, and return the handle or the error of each call.

        If middleware rejects a call, the later calls are not submitted, and are omitted from the list.
        """
        relay = self._relay_with_hooks if installed else self._relay
        results = await relay([RelayedCall(call.task.name, bytes(call.args), options_of(call)) for call in calls])
        outcomes: list[Handle[Any] | Exception] = []
        for call, result in zip(calls, results, strict=False):
            if isinstance(result, str):
                outcomes.append(Handle(result, call.task, self, name=call.task.name))
            else:
                outcomes.append(result)
        return outcomes

    async def _relay(self, calls: list[RelayedCall]) -> list[str | Exception]:
        results = await self._request(SubmitTasks(calls), list[str | RelayedError])
        return [result if isinstance(result, str) else result.exception() for result in results]

    async def _relay_with_hooks(self, calls: list[RelayedCall]) -> list[str | Exception]:
        """Enter the submit hooks of each call, relay the calls together, and pass each result to its hooks."""
        validation = ValidateTasks([(call.name, call.options) for call in calls])
        messages: list[TaskMessage] = await self._request(validation, list[TaskMessage])
        entered: list[tuple[Sending, Outgoing, RelayedCall]] = []
        rejected: list[Exception] = []
        try:
            for call, message in zip(calls, messages, strict=True):
                message.args = Raw(call.args)
                message.traceparent = traceparent()
                hooks = Sending(message, message.origin or "")
                try:
                    outgoing = await hooks.__aenter__()
                except Exception as error:
                    rejected.append(error)
                    break
                options = call.options | {"task_id": message.id}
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

    # -- the operations of handles

    async def wait(self, task_id: str, timeout: float) -> TaskResult:
        deadline = loop_time() + timeout
        while True:
            wait_s = max(0.0, min(deadline - loop_time(), WAIT_S))
            try:
                return await self._request(WaitForTask(checked_id(task_id), wait_s), TaskResult)
            except ResultTimeout as error:
                if isinstance(error, ResultExpired):
                    raise
                if wait_s < WAIT_S:
                    raise ResultTimeout(str(error).replace(f" {wait_s:g} s", f" {timeout:g} s", 1)) from None

    async def peek(self, task_id: str) -> TaskResult | None:
        return await self._request(PeekResult(checked_id(task_id)), TaskResult | None)

    async def signal(self, task_id: str, name: str, value: bytes) -> None:
        await self._request(SendSignal(checked_id(task_id), name, value))

    async def read_stream(self, task_id: str, run: str, number: int, timeout: float) -> StreamPage:
        deadline = loop_time() + timeout
        while True:
            wait_s = max(0.0, min(deadline - loop_time(), WAIT_S))
            page = await self._request(ReadStream(checked_id(task_id), run, number, wait_s), StreamPage)
            if page.run or page.result is not None or wait_s < WAIT_S:
                return page

    async def fetch(self, value: Raw) -> None:
        references = b"".join(reference.encode() for reference in find_references(value))
        await self._request(FetchPayloads(references))

    async def cancel(self, task_id: str, *, name: str = "", result_ttl: float | None = None) -> Cancellation:
        return await self._request(CancelRequest(checked_id(task_id), name, result_ttl=result_ttl), Cancellation)

    async def where(self, task_id: str) -> TaskStatus:
        return await self._request(Where(checked_id(task_id)), TaskStatus)

    # -- flows

    async def new_flow_id(self) -> str:
        return await self._request(ReserveFlow(), str)

    def flow_submission[R](self, flow: Flow[R], flow_id: str) -> RelayedSubmission[R]:
        return RelayedSubmission(flow, flow_id, self._send_flow)

    async def _send_flow(self, outline: FlowOutline) -> None:
        await self._request(SendMessage("flow", encode(outline)))

    async def flow_results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        return await self._request(ReadFlowResults(flow_id, node, start), ResultPage | None)

    # -- events, remote functions and durable actors

    async def publish(self, event: EventMessage) -> None:
        event.data = shrink_and_pin(event.data)
        await self._request(SendMessage("event", encode(event)))

    async def call(self, function: str, args: Raw, timeout_s: float) -> Raw:
        request = RpcRequest(
            id=random_hex(12),
            service=function,
            args=shrink_and_pin(args),
            created=utc_now(),
            timeout_s=timeout_s,
            reply_to="",
            correlation_id=correlation_id(),
        )
        async with sending(request, function):
            reply = await self._request(CallRequest("rpc", encode(request), timeout_s), RpcReply)
            return value_of(function, reply)

    async def tell(self, message: ActorMessage) -> None:
        await self._request(SendMessage("tell", encode(message)))

    async def ask(self, message: ActorMessage) -> ActorReply:
        return await self._request(CallRequest("ask", encode(message), message.timeout_s), ActorReply)

    async def read_actor(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        if known is not None:
            timeout_s = min(timeout_s, WAIT_S)
        return await self._request(ReadActor(address, known, timeout_s), ActorSnapshot)


def route_in_worker(service: str, task: TaskMessage) -> TaskMessage:
    """Block while the worker checks a task's requirements, and return a message with the task's tier and queue."""
    options = {field: getattr(task, field) for field in ("priority", "tier", "cpu", "memory_mb", "time_limit")}
    reply = channel.request(ValidateTasks([(task.name, options)]), service)
    return from_json(reply, list[TaskMessage])[0]


def options_of(call: TaskCall[Any]) -> dict[str, Any]:
    """Return the options with which `submit_raw` has the same effect as submitting `call`."""
    settings = call.task.settings
    return {
        "task_id": settings.id,
        "hops": initial_hops(may_be_duplicate=settings.id is not None),
        "binary": call.task.binary,
        "idempotency_key": call.task.key_for(call.args),
        "unique_s": settings.unique_s,
        "unique_until": settings.held_until,
        "not_before": settings.not_before,
        "delay_s": settings.delay_s,
        "deadline_s": settings.deadline_s,
        **settings.message_fields(),
    }


# -- the worker side


async def perform(operation: ServiceOperation, client: Client) -> object:
    """Perform an operation for a child process, and return a result that can be encoded as JSON."""
    match operation:
        case ValidateTasks():
            return [await client.validate(name, **options) for name, options in operation.calls]
        case SubmitTasks():
            return await asyncio.gather(*(_submit(call, client) for call in operation.calls))
        case UploadPayloads():
            return await client.upload(operation.task_id, Raw(operation.references))
        case ReserveRow():
            await client.upload("", Raw(b""))  # This raises an error if the task may not use an outbox.
            return new_row_id(is_central=isinstance(client, DirectClient) and not client.is_forwarded)
        case WaitForTask() | PeekResult() | SendSignal() | ReadStream() | FetchPayloads() | CancelRequest() | Where():
            return await _use_handle(operation, client)
        case ReserveFlow():
            return await client.new_flow_id()
        case ReadFlowResults():
            return await client.flow_results(operation.flow_id, operation.node, operation.start)
        case FlowRequest():
            return await query_flow(operation, client)
        case SendMessage():
            return await _send(operation, client)
        case CallRequest():
            return await _call(operation, client)
        case ReadActor():
            return await client.read_actor(operation.address, operation.known, operation.timeout_s)


async def _use_handle(
    operation: WaitForTask | PeekResult | SendSignal | ReadStream | FetchPayloads | CancelRequest | Where,
    client: Client,
) -> object:
    match operation:
        case WaitForTask():
            return await client.wait(operation.task_id, operation.timeout_s)
        case PeekResult():
            return await client.peek(operation.task_id)
        case SendSignal():
            return await client.signal(operation.task_id, operation.name, operation.value)
        case ReadStream():
            return await client.read_stream(operation.task_id, operation.run, operation.number, operation.timeout_s)
        case FetchPayloads():
            return await client.fetch(Raw(operation.references))
        case CancelRequest():
            return await client.cancel(operation.task_id, name=operation.name, result_ttl=operation.result_ttl)
        case Where():
            return await client.where(operation.task_id)


async def _submit(call: RelayedCall, client: Client) -> str | RelayedError:
    try:
        with relayed(call.stamp):
            return await client.submit_raw(call.name, Raw(call.args), **call.options)
    except Exception as error:
        return RelayedError.of(error)


async def _send(operation: SendMessage, client: Client) -> None:
    match operation.kind:
        case "flow":
            outline = decode(operation.message, FlowOutline)
            submission = outline.prepare(client.flow_submission)
            await submit_in_worker(lambda: submission.run(is_repeatable=outline.is_repeatable))
        case "event":
            await client.publish(decode(operation.message, EventMessage))
        case "tell":
            await client.tell(decode(operation.message, ActorMessage))


async def _call(operation: CallRequest, client: Client) -> ActorReply | RpcReply:
    if not isinstance(operation.message, bytes):
        raise WireError("only an edge site can send a message in parts")
    if operation.kind == "ask":
        return await client.ask(decode(operation.message, ActorMessage))

    request = decode(operation.message, RpcRequest)
    try:
        with relayed((request.headers, request.traceparent)):
            value = await client.call(request.service, request.args, operation.timeout_s)
    except RemoteError as error:  # A `RelayedError` would lose the function's traceback.
        info = ErrorInfo(type=error.type, message=error.detail, traceback=error.traceback, code=error.code)
        return RpcReply(id=request.id, error=replace(info, secrets=error_info(error).secrets))
    return RpcReply(id=request.id, value=value)
