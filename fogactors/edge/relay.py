"""Perform operations at the center for the site's clients. Operations fail immediately while the uplink is down."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

import anyio
import msgspec

from fogactors.bus.base import Bus, Delivery, Message
from fogactors.bus.replies import ReplyQueue
from fogactors.edge.center import Center
from fogactors.errors import BusError, BusUnavailable, CallLost, FogError, NoSuchService, StoreRejected, WireError
from fogactors.features.client import CLIENT_HOOKS
from fogactors.messaging.rpc_server import service_queue
from fogactors.store.embedded.uplink import (
    AskWorkers,
    IsForwarded,
    PrepareQueue,
    PublishUpstream,
    RelayCalls,
    Reply,
    Request,
    RunCommand,
)
from fogactors.store.scripts import find_script
from fogactors.tasks.client.tracker import Tracker
from fogactors.wire.calls import error_info
from fogactors.wire.codec import amend, decode, encode
from fogactors.wire.messages import ErrorInfo, RpcReply, RpcRequest
from fogactors.wire.topology import REPLIES, RPC, Binding, Queue, Topology

TIMEOUT_S: Final = 4.0
"""The timeout for one request, in seconds. It is shorter than the time after which a store client reconnects."""
STORE_REQUESTS: Final = 8
"""The maximum number of concurrent store requests. The forwarder and the executors need connections too."""
CALLS: Final = 1000
"""The maximum number of concurrent calls to one remote function."""


class Relay:
    """The server for the requests in `fogactors.store.embedded.uplink`.

    Args:
        center: The connection to the center.
        bus: An open connection to the site's broker.
        is_forwarded: A function that returns whether a queue is part of the backlog.
    """

    def __init__(self, center: Center, bus: Bus, is_forwarded: Callable[[str], bool]) -> None:
        self._center = center
        self._bus = bus
        self._is_forwarded = is_forwarded
        self._jobs = asyncio.Queue[Callable[[], Coroutine[Any, Any, None]]]()
        self._tracker = Tracker(center.bus, center.store, CLIENT_HOOKS)
        self._store_slots = anyio.Semaphore(STORE_REQUESTS)
        self._functions: set[str] = set()
        self._replies = ReplyQueue[_Call](center.bus, "reply")

    def submit(self, body: bytes, respond: Callable[[bytes], None]) -> None:
        """Start handling an encoded request. `respond` receives the encoded reply."""
        self._jobs.put_nowait(partial(self._handle, body, respond))

    async def run(self) -> None:
        """Handle requests until cancelled. They arrive in protocol callbacks, where anyio cannot start a task."""
        async with anyio.create_task_group() as tasks:
            while True:
                tasks.start_soon(await self._jobs.get())

    async def _handle(self, body: bytes, respond: Callable[[bytes], None]) -> None:
        reply = Reply(f"the center did not reply within {TIMEOUT_S:g} s", BusUnavailable.__name__)
        try:
            with anyio.move_on_after(TIMEOUT_S):
                reply = Reply(await self._perform(msgspec.msgpack.decode(body, type=Request)))
        except Exception as error:  # The client raises the error. An invalid request must not stop the site.
            reply = Reply(str(error), type(error).__name__)
        finally:
            respond(msgspec.msgpack.encode(reply, enc_hook=str))

    async def _perform(self, request: Request) -> Any:
        if isinstance(request, IsForwarded):
            return self._is_forwarded(request.queue)
        center = self._center
        center.require_connection()
        match request:
            case RunCommand():
                async with self._store_slots:
                    return await self._run_command(request)
            case PublishUpstream():
                return await center.publish(request.exchange, request.key, request.message, mandatory=request.mandatory)
            case PrepareQueue():
                return await center.prepare(request.queue)
            case AskWorkers():
                return await self._tracker.ask_workers(
                    request.command, request.task_id, request.wait_s, request.generation
                )
            case RelayCalls():
                return await self._relay_calls(request.function)

    async def _run_command(self, request: RunCommand) -> Any:
        transport, (name, *args) = self._center.store.transport, request.command
        if name != b"EVALSHA":
            return await transport.command(request.operation, name.decode(), *args, durable=request.durable)
        sha, count, *args = args
        if (script := find_script(sha.decode())) is None:
            raise StoreRejected("`fogactors up` and its clients must run the same fogactors version")
        keys, args = [key.decode() for key in args[: int(count)]], args[int(count) :]
        return await transport.run(request.operation, script, keys, args, durable=request.durable)

    async def _relay_calls(self, function: str) -> None:
        """Act as the local server of a remote function that runs at the center."""
        if function in self._functions:
            return
        queue = service_queue(function)
        if await self._center.bus.check(Topology(queues=(Queue(queue),))):
            raise NoSuchService(f"call to {function}: the service is not running at the center; start a worker for it")
        if function not in self._functions:
            self._functions.add(function)
            await self._bus.declare(Topology(queues=(Queue(queue),), bindings=(Binding(RPC, function, queue),)))
            await self._bus.consume(queue, self._on_call, prefetch=CALLS)

    def _on_call(self, delivery: Delivery) -> None:
        self._jobs.put_nowait(partial(self._relay_call, delivery))

    async def _relay_call(self, delivery: Delivery) -> None:
        with suppress(WireError, BusError):  # The caller times out if it receives no reply.
            request = decode(delivery.body, RpcRequest)
            with anyio.move_on_after(request.timeout_s):
                try:
                    body = await self._call(request, delivery.body)
                except FogError as error:
                    info = error_info(error)
                    body = encode(RpcReply(id=request.id, error=ErrorInfo(type=info.type, message=info.message)))
                reply = Message(body, type="rpc_reply", correlation_id=request.id, persistent=False)
                await self._bus.publish(REPLIES, request.reply_to, reply, mandatory=False)
        await delivery.ack()

    async def _call(self, request: RpcRequest, body: bytes) -> bytes:
        """Send a request to the center with the relay's reply address, and return the body of the reply."""
        replies = self._replies
        await replies.open()
        body = amend(body, {"reply_to": replies.key, "created": self._center.store.clock.now()})
        message = Message(
            body, type="rpc_request", correlation_id=request.id, reply_to=replies.key, expiration=request.timeout_s
        )
        call = replies.pending[request.id] = _Call()
        try:
            await self._center.publish(RPC, request.service, message)
            await call.done.wait()
        finally:
            replies.pending.pop(request.id, None)
        if call.reply is None:
            raise CallLost(f"call to {request.service}: the uplink was lost; the handler may have run")
        return call.reply


class _Call:
    """A relayed call that is waiting for its reply."""

    def __init__(self) -> None:
        self.reply: bytes | None = None
        self.done = anyio.Event()

    def on_reply(self, delivery: Delivery) -> None:
        self.reply = delivery.body
        self.done.set()

    def on_lost(self, _: str) -> None:
        self.done.set()
