"""The actor that consumes a service's calls, and replies to them."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal

import anyio
from msgspec import Raw, Struct
from msgspec.structs import replace

from fogactors.bus.base import Delivery, Message
from fogactors.core.scopes import background
from fogactors.errors import (
    BusError,
    MessageTooLarge,
    StoreError,
    TimeLimitExceeded,
    WireError,
)
from fogactors.features.messaging.consumer import ConcurrentConsumer
from fogactors.features.messaging.log_events import RequestDropped
from fogactors.features.messaging.session import Session
from fogactors.payloads.index import Holder
from fogactors.payloads.local import private_directory
from fogactors.payloads.references import has_references
from fogactors.payloads.retries import PERMANENT
from fogactors.payloads.values import decode_arguments, decode_with
from fogactors.tasks.declaration import Declaration
from fogactors.tasks.define.resources import Use
from fogactors.tasks.events import RequestFailed
from fogactors.tasks.run.interception import Interceptor, intercept
from fogactors.tasks.run.threads import ThreadLimiter, ThreadSlot
from fogactors.util.clock import utc_now
from fogactors.util.tracing import join
from fogactors.wire.calls import BAD_VALUE, reason
from fogactors.wire.codec import decode, encode
from fogactors.wire.exceptions import brief, error_info, traceback_of
from fogactors.wire.messages import ErrorInfo, RpcReply, RpcRequest
from fogactors.wire.secrets import Secrets, handling
from fogactors.wire.signatures import Arguments, Decoder, Function
from fogactors.wire.topology import REPLIES, RPC_PREFIX
lazy from fogactors.features.messaging.rpc_server import RPCServer

BAD_REQUEST: Final = "BadRequest"
"""The `RemoteError` type for a request that does not match the handler's signature."""
BAD_REPLY: Final = "BadAnswer"
"""The `RemoteError` type for a request that was handled but whose reply cannot be sent."""
TICK_S: Final = 0.25
"""The interval, in seconds, between checks that the event loop is responsive."""
STALL_S: Final = 1.5 * TICK_S
"""The stall threshold in seconds. A longer gap between responsiveness checks means that the event loop stalled."""
UNREAD_S: Final = 1.0
"""Requests that arrive within this many seconds after an event loop stall are treated as delayed.

These requests may have been waiting in the socket buffer during the stall.
"""
MIN_REPLY_S: Final = 1.0
"""The minimum timeout for publishing a reply."""
MAX_PREFETCH: Final = 65_535
"""The largest prefetch count that AMQP allows."""
DEADLINE_TOLERANCE_S: Final = 0.001
"""The time in seconds by which a handler's time limit may expire before the caller's deadline."""

_LATE: Final = ErrorInfo(type="TimeLimitExceeded", message="the caller's timeout expired")


class RequestHandler:
    """A wrapper that decodes requests for an RPC handler and encodes the replies.

    A single parameter receives the whole request, decoded as its annotated type: `def area(shape: Rectangle) -> float`.
    Several parameters, or keyword-only parameters, receive the request's fields: `def add(a: int, b: int) -> int`.

    Raises:
        ConfigError: The function is not a valid handler.
    """

    def __init__(self, fn: Callable[..., Any], *, by_name: bool) -> None:
        function = Function(fn)
        function.subject = f"{function.name} is not a valid RPC handler"
        self.name = function.name
        self.is_async = function.is_async
        self.uses = function.pop_injected(Use)
        self._fn = fn

        self._decoder: Arguments | Decoder
        first = next(iter(function.parameters.values()), None)
        is_keyword_only = first is not None and first.kind is first.KEYWORD_ONLY
        if by_name or is_keyword_only or len(function.parameters) > 1:
            self._decoder = Arguments(function)
        elif first is None or first.kind in (first.VAR_POSITIONAL, first.VAR_KEYWORD):
            raise function.definition_error("the handler must take one request parameter, or one parameter per field")
        else:
            self._decoder = Decoder(function, lambda: function.typed("request", function.hint(first.annotation)))

        def return_type() -> Any:
            return function.typed("return value", function.hint(function.returns))

        # The server never decodes replies, so the return type need not be defined at run time.
        with suppress(NameError):
            return_type()
        # `RemoteFunction.call` decodes the reply as the annotated return type. Other callers specify their own reply
        # type.
        if by_name:
            self.result_codec = Decoder(function, return_type)
        else:
            self.result_codec = Decoder(function, lambda: Any)

    def validate(self) -> None:
        """Resolve the handler's parameter annotations. Raises `ConfigError` if they are invalid."""
        self._decoder.validate()

    def decode(self, args: Raw) -> Callable[[], Any]:
        """Bind the handler to a request's arguments. Raises `WireError` if they do not match its signature."""
        try:
            if isinstance(self._decoder, Decoder):
                return partial(self._fn, decode_with(self._decoder, args, allows_subset=False))
            positional, named = decode_arguments(self._decoder, args)
            return partial(self._fn, *positional, **named)
        except BAD_VALUE as error:
            text = Secrets(self.name, args).hide_values(reason(error))
            raise WireError(f"the request does not match {self.name}: {text}") from error


class _Received(Struct, frozen=True):
    """A request that the server has received.

    Attributes:
        at: The arrival time, on the event loop's clock.
        unread_s: How long the request may have been buffered in the socket before it was read.
    """

    delivery: Delivery
    at: float
    unread_s: float


class ServerActor(ConcurrentConsumer):
    """The actor that consumes requests, calls the handler and publishes the replies."""

    def __init__(
        self,
        session: Session,
        server: RPCServer,
        declaration: Declaration,
        handler: RequestHandler,
        threads: ThreadLimiter,
        prefetch: int,
    ) -> None:
        super().__init__(session.bus, server.drain_s)
        self._session = session
        self._server = server
        self._declaration = declaration
        self._handler = handler
        self._threads = threads
        self._prefetch = prefetch
        self._slots = anyio.Semaphore(server.concurrency, fast_acquire=True)
        self._last_tick = 0.0
        self._stall_s = 0.0
        """The duration of the last stall, which applies to the requests that arrive before `_delayed_until`."""
        self._delayed_until = 0.0

    async def on_start(self) -> None:
        self._last_tick = self.ctx.now()
        await self._session.require_exchanges(self._server.exchange, REPLIES)
        await self._declaration.declare()
        await self.consume(service_queue(self._server.service), self._take, self._prefetch)

    async def on_message(self, message: _Received) -> None:
        self.start_job(self._serve, message)

    def _take(self, delivery: Delivery) -> None:
        now = self.ctx.now()
        self.put(_Received(delivery, now, self._unread_s(now)))

    async def monitor(self) -> None:
        async with background(self._watch_stalls):
            await self._declaration.keep(self._session.timings)

    async def _watch_stalls(self) -> None:
        """Detect when the event loop is blocked or the whole process is suspended."""
        while True:
            self._last_tick = self.ctx.now()
            await anyio.sleep(TICK_S)
            stall_s = self.ctx.now() - self._last_tick
            if stall_s > STALL_S:
                self._stall_s = stall_s
                self._delayed_until = self.ctx.now() + UNREAD_S

    def _unread_s(self, now: float) -> float:
        stall_s = now - self._last_tick
        if stall_s > STALL_S:
            return stall_s
        if now < self._delayed_until:
            return self._stall_s
        return 0.0

    # -- one request

    async def _serve(self, received: _Received) -> None:
        delivery = received.delivery
        if not await self._take_slot():
            await delivery.requeue()
            return
        try:
            async with private_directory():
                has_started = await self._execute(received)
            if not has_started:
                await delivery.requeue()
                return
        except Exception as error:  # An internal error fails this request but must not stop the server.
            with suppress(Exception):  # The request must be acknowledged even if rejecting it also fails.
                await self._reject(delivery, error)
        finally:
            self._slots.release()
        await delivery.ack()

    async def _take_slot(self) -> bool:
        """Wait for a free slot. Return `False` if the server stops first."""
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
        """Run a request and send the reply. Return `False` if the request did not start and should be requeued.

        The broker expires a request that waits in the queue for longer than its timeout. After delivery, the timeout is
        measured on this event loop's clock. The request's creation time is ignored, because it comes from another
        machine's clock.
        """
        delivery = received.delivery
        handler = self._handler
        try:
            request = decode(delivery.body, RpcRequest, delivery.content_type)
        except WireError as error:
            await self._reject(delivery, error)
            return True
        if received.unread_s >= request.timeout_s and not delivery.redelivered:
            return False  # Requeue the request. The broker will drop it if it has expired.

        deadline = received.at + request.timeout_s
        left = deadline - self.ctx.now()
        if left <= 0:
            self._report_drop(request, "expired")
            return True

        try:
            if has_references(request.args):
                with anyio.fail_after(left):
                    _pins = await self._session.fetch(request.args)  # This keeps the payloads until the method returns.
            call = handler.decode(request.args)
        except TimeoutError:
            self._report_drop(request, "expired")
            return True
        except (StoreError, *PERMANENT) as error:
            await self._reply(request, error_info(error), left)
            return True
        except WireError as error:
            await self._reply(request, ErrorInfo(type=BAD_REQUEST, message=str(error), code="mismatch"), left)
            return True

        slot: ThreadSlot | None = None
        if not handler.is_async:
            with self.waiting(left) as waiting:  # A timed-out handler may still be occupying the thread.
                slot = await self._threads.acquire(self.pool)
            if waiting.cancelled_caught:
                if self.is_stopping:
                    return False
                self._report_drop(request, "expired")
                return True

        join(request.correlation_id or request.id, request.id, request.traceparent)
        handling(request.service, request.args)
        mode = "async" if handler.is_async else "thread"
        interceptor = intercept(request, delivery.queue, mode=mode)
        called = self.call_handler(call, handler.name, deadline - self.ctx.now(), interceptor, slot, handler.uses)
        outcome = await self._run(request, called, deadline)
        await self._finish(request, outcome, interceptor, deadline)
        return True

    async def _finish(
        self, request: RpcRequest, outcome: Raw | ErrorInfo | None, interceptor: Interceptor | None, deadline: float
    ) -> None:
        """Send the outcome of `_run` to the caller, and report any failure to the middleware."""
        if outcome is None:
            if interceptor is not None:
                await interceptor.report(_LATE, "time_limit", is_final=True)
            self._report_drop(request, "late")
            return

        if isinstance(outcome, ErrorInfo) and interceptor is not None:
            await interceptor.report(outcome, "failed", is_final=True)
        rejected = await self._reply(request, outcome, deadline - self.ctx.now())
        if rejected is not None and interceptor is not None:
            await interceptor.report(rejected, "failed", is_final=True)

    async def _run(self, request: RpcRequest, call: Awaitable[Any], deadline: float) -> Raw | ErrorInfo | None:
        """Return the handler's encoded result or its error, or `None` if it timed out."""
        try:
            value = await call
        except BaseException as error:
            if isinstance(error, TimeLimitExceeded) and self.ctx.now() > deadline - DEADLINE_TOLERANCE_S:
                return None  # The caller has timed out.
            failure = self.failure_of(error)
            if failure is None:
                raise
            info = error_info(failure)
            del failure  # Break the reference cycle between the exception and this frame.
            self._report_failure(request, brief(info), traceback_of(info))
            return info
        try:
            return Raw(self._handler.result_codec.encode_result(value))
        except (*BAD_VALUE, StoreError) as error:
            text = f"{self._handler.name} ran, but its reply cannot be encoded: {reason(error)}"
            self._report_failure(request, text)
            return ErrorInfo(type=BAD_REPLY, message=text)

    async def _reject(self, delivery: Delivery, error: Exception) -> None:
        """Send an error reply for a request that cannot be decoded.

        The reply address is taken from the request's AMQP properties. If there is none, no reply is sent.
        """
        request = RpcRequest(
            id=delivery.correlation_id or "",
            service=self._server.service,
            created=utc_now(),
            timeout_s=MIN_REPLY_S,
            reply_to=delivery.reply_to or "",
        )
        await self._reply(request, ErrorInfo(type=BAD_REQUEST, message=error_info(error).message), MIN_REPLY_S)

    async def _reply(self, request: RpcRequest, outcome: Raw | ErrorInfo, left: float) -> ErrorInfo | None:
        """Send a reply. If it is too large, send an error instead, and return that error."""
        if not request.reply_to:
            return self._report_drop(request, "malformed")
        try:
            await self._send(request, outcome, left)
        except (StoreError, *PERMANENT) as error:
            self._report_failure(request, f"{type(error).__name__}: {error}")
            problem = "is too large" if isinstance(error, MessageTooLarge) else "cannot be stored"
            text = f"{self._handler.name} ran, but its reply {problem}: {error}"
            rejected = ErrorInfo(type=BAD_REPLY, message=text)
            with suppress(BusError):
                await self._send(request, rejected, left)
            return rejected
        except BusError:
            self._report_drop(request, "unsent")
        return None

    async def _send(self, request: RpcRequest, outcome: Raw | ErrorInfo, left: float) -> None:
        reply = RpcReply(
            id=request.id,
            server=self._session.name,
            correlation_id=request.correlation_id,
            traceparent=request.traceparent,
        )
        if isinstance(outcome, ErrorInfo):
            reply.error = replace(outcome, traceback=None)  # Hide tracebacks from untrusted callers.
        else:
            reply.value = outcome
            await self._session.attach(reply, "value", Holder(f"call {request.id}", "result", ttl_s=request.timeout_s))

        message = Message(encode(reply), type="rpc_reply", correlation_id=request.id, persistent=False)
        timeout = max(left, MIN_REPLY_S)
        # Publish without the `mandatory` flag, because the caller may already have disconnected.
        await self._session.publish(REPLIES, request.reply_to, message, mandatory=False, timeout=timeout)

    def _report_failure(self, request: RpcRequest, error: str, traceback: str | None = None) -> None:
        self.ctx.emit(RequestFailed(**self._event_fields(request), error=error, traceback=traceback))

    def _report_drop(self, request: RpcRequest, reason: Literal["expired", "late", "malformed", "unsent"]) -> None:
        self.ctx.emit(RequestDropped(**self._event_fields(request), reason=reason))

    def _event_fields(self, request: RpcRequest) -> dict[str, Any]:
        return {
            "at": utc_now(),
            "kind": "call",
            "message_id": request.id,
            "name": self._server.service,
            "worker": self.ctx.path,
            "traceparent": request.traceparent,
        }


def service_queue(service: str) -> str:
    """Return the name of a service's request queue."""
    return f"{RPC_PREFIX}{service}"
