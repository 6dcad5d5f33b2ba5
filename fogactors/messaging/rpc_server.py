"""Remote calls, the server's side.

    async with RPCServer("amqp://shop@rabbitmq1/%2Ffog", "math.rpc") as server:

        @server.handler
        async def add(a: int, b: int) -> int:
            return a + b

        await server.run()

Requests wait in a quorum queue, `rpc.<service>`, which the broker deletes a minute after its last server has gone. A
request is acked after its answer was sent: when its server crashes the next one runs it, as long as the caller waits.
The answer goes to the caller's own queue on `replies.topic`. Direct reply-to would need the permission to write to the
default exchange, and so to every queue.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Literal, TypeVar

import anyio
from msgspec import Raw, Struct
from msgspec.structs import replace

from fogactors.bus.base import CONNECT_TIMEOUT_S, Delivery, Message
from fogactors.bus.consuming import CLOSE_S
from fogactors.calls import BAD_VALUE, Arguments, Decoder, Function, brief, error_info, reason
from fogactors.core import ChildSpec
from fogactors.core.signals import stop_signal
from fogactors.core.timers import TIMED_OUT
from fogactors.errors import BusError, ConfigError, MessageTooLarge, NoSuchChild, WireError
from fogactors.messages import ErrorInfo, RpcReply, RpcRequest
from fogactors.messaging.consumer import ConcurrentConsumer
from fogactors.messaging.log_events import RequestDropped, RequestFailed
from fogactors.messaging.session import Connected, Session
from fogactors.tasks.threads import ThreadLimiter, ThreadSlot
from fogactors.tasks.tracing import handling, join
from fogactors.wire.codec import decode, encode
from fogactors.wire.topology import REPLIES, RPC, RPC_PREFIX, Binding, Queue, Topology

BAD_REQUEST: Final = "BadRequest"
"""The type of `RemoteError` for a request that does not fit its handler."""
MISMATCH: Final = "the request does not fit"
"""The message prefix that distinguishes a `BAD_REQUEST` error from a handler's exception with the same name."""
BAD_REPLY: Final = "BadAnswer"
"""The type of `RemoteError` for a request that was carried out, and whose answer cannot be sent."""
TICK_S: Final = 0.25
"""How often the event loop shows that it runs."""
STALL_S: Final = 1.5 * TICK_S
"""After so long without a sign the event loop has stood still."""
UNREAD_S: Final = 1.0
"""How long after a standstill requests may arrive that lay unread in the socket meanwhile."""
MIN_REPLY_S: Final = 1.0
"""The least time to hand an answer to the broker."""

F = TypeVar("F", bound=Callable[..., Any])

_SERVICE: Final = re.compile(r"[A-Za-z0-9][\w.:-]{0,199}", re.ASCII)


def check_service(name: str) -> str:
    """Return the name. Raises `ConfigError` when it cannot be a service's."""
    if not isinstance(name, str) or not _SERVICE.fullmatch(name):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise ConfigError(
            f"{name!r} cannot be a service: use letters, digits and . _ : - (at most 200), a letter or digit first",
            code="invalid_name",
        )
    return name


def service_queue(service: str) -> str:
    """Return the name of the queue in which the requests of a service wait."""
    return f"{RPC_PREFIX}{service}"


@dataclass(kw_only=True, eq=False, repr=False)
class RPCServerOptions:
    """The options of an `RPCServer`, with and without `await`.

    Args:
        concurrency: requests that are carried out at the same time, in the event loop or, for a plain function, in
            threads. A thread that outlasts its caller keeps its slot until it ends.
        prefetch: requests that the broker hands over before they are answered; by default `concurrency`. More of them
            save a round trip, but no other server can take them.
        drain_s: seconds that running requests may take after a stop.
        name: the name of the connection, and of the server in its answers; by default the service's.
        exchange: a direct or topic exchange for requests, which must exist. Its clients name the same.
        connect_timeout_s: seconds to wait for the broker.
    """

    concurrency: int = 100
    prefetch: int | None = None
    drain_s: float = 10.0
    name: str = ""
    exchange: str = RPC
    connect_timeout_s: float = CONNECT_TIMEOUT_S


@dataclass(eq=False, repr=False)
class RPCServer(Connected, RPCServerOptions):
    """A service: one function that other programs can call. `async with` connects, `run` or `start` serves.

    Args:
        broker: a URL (see `Session.open`), or a session that others use as well.
        service: the name that callers use, such as `math.rpc`.

    Raises:
        ConfigError: an option is invalid.
    """

    broker: str | Session
    service: str

    def __post_init__(self) -> None:
        check_service(self.service)
        self._prefetch = self.concurrency if self.prefetch is None else self.prefetch
        if not 1 <= self.concurrency <= self._prefetch <= 65_535:
            text = f"1 <= concurrency <= prefetch <= 65535, not {self.concurrency} and {self._prefetch}"
            raise ConfigError(f"{self.service}: {text}")
        if not 0 <= self.drain_s < math.inf:
            raise ConfigError(f"{self.service}: drain_s must be 0 or more and finite, not {self.drain_s}")
        self._threads = ThreadLimiter(self.concurrency)
        self._handler: RequestHandler | None = None

    def __repr__(self) -> str:
        return f"<RPCServer of {self.service}>"

    def with_concurrency(self, concurrency: int) -> RPCServer:
        """Return an unconnected copy with the same handler and a different concurrency. Raises `ConfigError`."""
        server = dataclasses.replace(self, concurrency=concurrency, prefetch=None)
        server._handler = self._handler
        return server

    def register_handler(self, fn: F, *, by_name: bool = False) -> F:
        """Let a function answer, plain or `async`; docs/messaging.md says which types it can have.

        Args:
            by_name: give it the fields of a request by their names, also when it has one parameter or none.
                Its reply must then be unchanged when decoded by the return annotation.

        Raises:
            ConfigError: the function cannot be a service, or the service has a handler.
        """
        if self._handler is not None:
            raise ConfigError(
                f"{self.service} has a handler, {self._handler.name}; a service has one", code="duplicate"
            )
        self._handler = RequestHandler(fn, by_name=by_name)
        return fn

    handler = register_handler
    """The same as a decorator: `@server.handler`."""

    async def _open(self, stack: AsyncExitStack) -> Session:
        opened = Session.open(self.broker, self.name or self.service, timeout=self.connect_timeout_s)
        return await stack.enter_async_context(opened)

    async def _close(self) -> None:
        await self.stop()

    async def start(self) -> None:
        """Begin to serve; return when the broker knows of it.

        Raises:
            ConfigError: there is no handler.
            TopologyMismatch: the exchange does not exist.
            BusUnavailable, AccessRefused: as `Session.start`.
        """
        handler, session = self._handler, self.session
        if handler is None:
            raise ConfigError(f"{self.service} has no handler; give it one with @server.handler")
        handler.ready()
        await session.start(
            ChildSpec(
                id=self._id,
                factory=lambda: _ServerActor(session, self, handler, self._threads, self._prefetch),
                shutdown_s=self.drain_s + CLOSE_S,
                mailbox=self._prefetch + 1,
            )
        )

    async def stop(self) -> None:
        """Stop serving: running requests may finish, waiting ones go back to the queue. Raises `ActorError` when it
        does not serve."""
        await self.session.stop(self._id, drain_s=self.drain_s)

    async def run(self) -> None:
        """Serve until SIGTERM or Ctrl-C, then let running requests finish within `drain_s`, and return.

        For signals see `EventBus.run_forever`. Raises what `start` raises.
        """
        with stop_signal() as stopped:
            await self.start()
            await stopped.wait()
            with suppress(NoSuchChild):  # another task has called `stop` meanwhile
                await self.stop()

    @property
    def _id(self) -> str:
        return f"rpc-server-{self.service}"


class RequestHandler:
    """The function behind a service.

    One parameter takes the whole request, decoded as its annotation says: `def area(shape: Rectangle) -> float`.
    Several, or keyword-only ones, take the fields of the request: `def add(a: int, b: int) -> int`.

    Raises:
        ConfigError: the function cannot be a service.
    """

    def __init__(self, fn: Callable[..., Any], *, by_name: bool) -> None:
        function = Function(fn)
        function.subject = f"{function.name} cannot be a service"
        self.name = function.name
        self.is_async = function.is_async
        self._fn = fn
        self._takes: Arguments | Decoder
        first = next(iter(function.parameters.values()), None)
        if by_name or len(function.parameters) > 1 or (first and first.kind is first.KEYWORD_ONLY):
            self._takes = Arguments(function)
        elif first is None or first.kind in (first.VAR_POSITIONAL, first.VAR_KEYWORD):
            raise function.definition_error("it takes no request; give it one parameter, or one for each field")
        else:
            self._takes = Decoder(function, lambda: function.typed("its request", function.hint(first.annotation)))
        with suppress(NameError):  # the answer is only encoded, so its type may be missing at run time
            function.typed("its answer", function.hint(function.returns))
        # Typed calls decode the reply by the return annotation. Other callers choose a type themselves.
        self.result_codec = Decoder(
            function, lambda: function.typed("its answer", function.hint(function.returns)) if by_name else Any
        )

    def ready(self) -> None:
        """Look up the types that the annotations name. Raises `ConfigError`."""
        self._takes.ready()

    def decode(self, args: Raw) -> Callable[[], Any]:
        """Return the call to make for a request. Raises `WireError` when the request does not fit."""
        try:
            if isinstance(self._takes, Decoder):
                return partial(self._fn, self._takes.decode(args))
            given, named = self._takes.decode(args)
            return partial(self._fn, *given, **named)
        except BAD_VALUE as error:
            raise WireError(f"{MISMATCH} {self.name}: {reason(error)}") from error


class _Received(Struct, frozen=True):
    """A request. `at`: by the loop's clock. `unread_s`: how long it may have lain unread in the socket before."""

    delivery: Delivery
    at: float
    unread_s: float


class _ServerActor(ConcurrentConsumer):
    """Takes requests, carries them out, and answers."""

    def __init__(
        self, session: Session, server: RPCServer, handler: RequestHandler, threads: ThreadLimiter, prefetch: int
    ) -> None:
        super().__init__(session.bus, server.drain_s)
        self._session = session
        self._server = server
        self._handler = handler
        self._threads = threads
        self._prefetch = prefetch
        self._slots = anyio.Semaphore(server.concurrency, fast_acquire=True)
        self._last_tick = 0.0
        self._stall = (0.0, 0.0)

    async def on_start(self) -> None:
        self._last_tick = self.ctx.now()
        service, exchange = self._server.service, self._server.exchange
        queue = service_queue(service)
        await self._session.require_exchanges(exchange, REPLIES)
        await self.bus.declare(Topology(queues=(Queue(queue),), bindings=(Binding(exchange, service, queue),)))
        await self.consume(queue, self._take, self._prefetch)

    async def on_message(self, message: _Received) -> None:
        self.start_job(self._serve, message)

    def _take(self, delivery: Delivery) -> None:
        now = self.ctx.now()
        self.put(_Received(delivery, now, self._unread_s(now)))

    async def monitor(self) -> None:
        """Notice when the event loop, or the whole process, has stood still."""
        while True:
            self._last_tick = self.ctx.now()
            await anyio.sleep(TICK_S)
            if (stall_s := self.ctx.now() - self._last_tick) > STALL_S:
                self._stall = (stall_s, self.ctx.now() + UNREAD_S)

    def _unread_s(self, now: float) -> float:
        if (stall_s := now - self._last_tick) > STALL_S:
            return stall_s
        stall_s, until = self._stall
        return stall_s if now < until else 0.0

    # -- one request

    async def _serve(self, received: _Received) -> None:
        delivery = received.delivery
        if not await self._take_slot():
            return await delivery.requeue()
        try:
            if not await self._execute(received):
                return await delivery.requeue()
        except Exception as error:  # a fault of ours: it ends this request, and not the server
            with suppress(Exception):
                await self._reject(delivery, error)
        finally:
            self._slots.release()
        return await delivery.ack()

    async def _take_slot(self) -> bool:
        """Wait for a slot. Return false if the server is stopped before there is one."""
        if self.is_stopping:
            return False
        try:
            self._slots.acquire_nowait()
        except anyio.WouldBlock:
            with self.waiting() as waiting:
                await self._slots.acquire()
            return not waiting.cancelled_caught
        return True

    async def _execute(self, received: _Received) -> bool:
        """Run a request and answer it; return false when it has not begun and the broker should deliver it again.

        The broker counts how long a request waits, and drops it after its time; from its arrival on our loop counts.
        The time at which it was made is of no use: it is by the clock of another machine.
        """
        delivery, handler = received.delivery, self._handler
        try:
            request = decode(delivery.body, RpcRequest, delivery.content_type)
        except WireError as error:
            await self._reject(delivery, error)
            return True
        if received.unread_s >= request.timeout_s and not delivery.redelivered:
            return False  # its time may be over: the broker knows, and delivers it again if not
        deadline = received.at + request.timeout_s
        left = deadline - self.ctx.now()
        if left <= 0:
            self._dropped(request, "expired")
            return True
        try:
            call = handler.decode(request.args)
        except WireError as error:
            await self._reply(request, ErrorInfo(type=BAD_REQUEST, message=str(error)), left)
            return True
        slot: ThreadSlot | None = None
        if not handler.is_async:
            with self.waiting(left) as waiting:  # a thread that outlasted its caller may still have the slot
                slot = await self._threads.acquire(self.pool)
            if waiting.cancelled_caught:
                if not self.is_stopping:
                    self._dropped(request, "expired")
                return not self.is_stopping
        join(request.correlation_id or request.id, request.id)
        with handling(request, request.service) as record_error:
            outcome = await self._run(request, self.call_handler(call, slot, deadline - self.ctx.now()))
            if not isinstance(outcome, Raw):
                record_error(outcome or ErrorInfo(type="CallTimeout", message="the caller's time is over"))
        if outcome is None:
            self._dropped(request, "late")
        else:
            await self._reply(request, outcome, deadline - self.ctx.now())
        return True

    async def _run(self, request: RpcRequest, call: Awaitable[Any]) -> Raw | ErrorInfo | None:
        """Return the handler's encoded result or its error, or `None` if it timed out."""
        try:
            value = await call
        except BaseException as error:
            failure = self.failure_of(error)
            if failure is None:
                raise
            info = error_info(failure)
            del failure  # It forms a reference cycle with this frame.
            self._failed(request, brief(info), info.traceback)
            return info
        try:
            return None if value is TIMED_OUT else Raw(self._handler.result_codec.encode_result(value))
        except BAD_VALUE as error:
            text = f"{self._handler.name} was carried out, but its answer cannot be sent: {reason(error)}"
            self._failed(request, text)
            return ErrorInfo(type=BAD_REPLY, message=text)

    async def _reject(self, delivery: Delivery, error: Exception) -> None:
        """Answer a request that cannot be read; its properties may still name the caller's queue."""
        request = RpcRequest(
            id=delivery.correlation_id or "",
            service=self._server.service,
            created=datetime.now(UTC),
            timeout_s=MIN_REPLY_S,
            reply_to=delivery.reply_to or "",
        )
        await self._reply(request, ErrorInfo(type=BAD_REQUEST, message=error_info(error).message), MIN_REPLY_S)

    async def _reply(self, request: RpcRequest, outcome: Raw | ErrorInfo, left: float) -> None:
        if not request.reply_to:
            return self._dropped(request, "malformed")
        try:
            await self._send(request, outcome, left)
        except MessageTooLarge as error:
            self._failed(request, f"MessageTooLarge: {error}")
            text = f"{self._handler.name} was carried out, but its answer is too large"
            with suppress(BusError):
                await self._send(request, ErrorInfo(type=BAD_REPLY, message=text), left)
        except BusError:
            self._dropped(request, "unsent")
        return None

    async def _send(self, request: RpcRequest, outcome: Raw | ErrorInfo, left: float) -> None:
        is_error = isinstance(outcome, ErrorInfo)
        reply = RpcReply(
            id=request.id,
            value=None if is_error else outcome,
            error=replace(outcome, traceback=None) if is_error else None,  # the caller may be a stranger
            server=self._session.name,
            correlation_id=request.correlation_id,
            traceparent=request.traceparent,
        )
        message = Message(encode(reply), type="rpc_reply", correlation_id=request.id, persistent=False)
        timeout = max(left, MIN_REPLY_S)
        # Not mandatory: a caller that has gone is no error.
        await self._session.publish(REPLIES, request.reply_to, message, mandatory=False, timeout=timeout)

    def _failed(self, request: RpcRequest, error: str, traceback: str | None = None) -> None:
        self.ctx.emit(RequestFailed(**self._event_fields(request), error=error, traceback=traceback))

    def _dropped(self, request: RpcRequest, reason: Literal["expired", "late", "malformed", "unsent"]) -> None:
        self.ctx.emit(RequestDropped(**self._event_fields(request), reason=reason))

    def _event_fields(self, request: RpcRequest) -> dict[str, Any]:
        return {
            "at": datetime.now(UTC),
            "path": self.ctx.path,
            "service": self._server.service,
            "request_id": request.id,
            "traceparent": request.traceparent,
        }
