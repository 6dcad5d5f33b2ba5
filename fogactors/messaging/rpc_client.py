"""Remote calls, the caller's side.

    async with RPCClient("amqp://shop@rabbitmq1/%2Ffog") as client:
        total = await client.call("math.rpc", {"a": 5, "b": 3}, returns=int, timeout=2.0)

All calls of a client share one queue for their answers, which belongs to its connection. When the queue or the
connection is lost, all waiting calls end at once with `CallLost`.
"""

from __future__ import annotations

import math
from contextlib import AsyncExitStack, suppress
from dataclasses import KW_ONLY, dataclass
from datetime import UTC, datetime
from typing import Any, Final, TypeVar, cast, overload

import anyio
from msgspec import Raw

from fogactors.bus.base import CONNECT_TIMEOUT_S, Delivery, Message
from fogactors.bus.replies import ReplyQueue
from fogactors.calls import BAD_VALUE, from_json, reason, to_json
from fogactors.core.owner import OwnedTaskGroup
from fogactors.core.timers import TIMED_OUT, Waiter
from fogactors.errors import (
    AccessRefused,
    BusError,
    BusUnavailable,
    CallLost,
    CallTimeout,
    ErrorCode,
    FogError,
    NoSuchService,
    QueueMissing,
    RemoteError,
    Unroutable,
    WireError,
)
from fogactors.messages import RpcReply, RpcRequest
from fogactors.messaging.rpc_server import check_service, service_queue
from fogactors.messaging.session import Connected, Session
from fogactors.tasks.tracing import causation_id, correlation_id, sending
from fogactors.wire.codec import decode, encode
from fogactors.wire.topology import REPLIES, RPC

FIRST_CHECK_S: Final = 1.0
"""After so long without an answer the client checks whether anybody serves the call."""
CHECK_INTERVAL_S: Final = 5.0
TICK_S: Final = 0.25

T = TypeVar("T")


@dataclass(slots=True)
class Call:
    """A call that waits for its answer. `check_at`: when to check that somebody serves it."""

    service: str
    waiter: Waiter
    check_at: float

    def resolve(self, outcome: Delivery | FogError) -> None:
        if not self.waiter.done():
            self.waiter.set_result(outcome)

    on_reply = resolve

    def on_lost(self, reason: str) -> None:
        self.resolve(CallLost(f"call of {self.service}: the reply queue was lost: {reason}; it may have been executed"))


@dataclass(eq=False, repr=False)
class RPCClient(Connected):
    """Calls services, any number at the same time. `async with` connects.

    Args:
        broker: a URL (see `Session.open`), or a session that others use as well.
        name: the name of the connection.
        exchange: a direct or topic exchange for requests, which must exist. The servers name the same.
        connect_timeout_s: seconds to wait for the broker.
    """

    broker: str | Session
    _: KW_ONLY
    name: str = "rpc-client"
    exchange: str = RPC
    connect_timeout_s: float = CONNECT_TIMEOUT_S

    def __repr__(self) -> str:
        return f"<RPCClient {self.name}>"

    async def _open(self, stack: AsyncExitStack) -> Session:
        opened = Session.open(self.broker, self.name, timeout=self.connect_timeout_s)
        session = await stack.enter_async_context(opened)
        with anyio.move_on_after(self.connect_timeout_s):  # A shared session may be reconnecting.
            await session.bus.wait_open()
        await session.require_exchanges(self.exchange, REPLIES)
        self._served: dict[str, str] = {}
        """The reply key at the time when each service last had a server. A reconnect changes the key."""
        self._lock = anyio.Lock()
        self.replies = ReplyQueue[Call](session.bus, "reply")
        await self.replies.open()
        tasks = await stack.enter_async_context(OwnedTaskGroup("RPC client"))
        tasks.start_soon(self._watch_servers, session)
        return session

    async def _close(self) -> None:
        self._session = None  # Reject new calls. Pending ones raise `CallLost`.
        await self.replies.close()

    @overload
    async def call(self, service: str, request: Any, *, timeout: float = 30.0) -> Any: ...
    @overload
    async def call(self, service: str, request: Any, *, timeout: float = 30.0, returns: type[T]) -> T: ...
    async def call(
        self, service: str, request: Any, *, timeout: float = 30.0, returns: type[T] | None = None
    ) -> T | Any:
        """Call a service and return its answer.

        Args:
            service: its name.
            request: anything with a JSON form: dicts, dataclasses, msgspec structs.
            timeout: seconds in all, the wait for a connection included. A request that has not started by then is not
                run.
            returns: the type of the answer, which is checked; by default it is what JSON makes of it.

        Raises:
            RemoteError: the service raised. Its type is `BadRequest` when the request does not fit.
            NoSuchService: nobody serves it: at its first call, or a second after any call.
            CallTimeout: there was no answer in time.
            CallLost: the connection was lost during the call.
            BusUnavailable: there was no connection, or the broker takes no messages.
            QueueFull, MessageTooLarge: the broker does not take the request.
            WireError: the request has no JSON form, or the answer is of another type.
        """
        if not 0 < timeout < math.inf:
            raise ValueError(f"timeout must be a finite number of seconds above 0, not {timeout!r}")
        check_service(service)
        try:
            args = Raw(to_json(request))
        except BAD_VALUE as error:
            raise WireError(f"call of {service}: the request has no JSON form: {reason(error)}") from error
        wire = RpcRequest(
            id="",
            service=service,
            args=args,
            created=datetime.now(UTC),
            timeout_s=timeout,
            reply_to="",
            correlation_id=correlation_id(),
            causation_id=causation_id(),
        )
        with sending(wire, service):
            return _value(service, await self._ask(wire), returns)

    async def _ask(self, request: RpcRequest) -> Delivery:
        """Give a request its id, its reply key and the time that is left, publish it, and wait for the answer."""
        session, service, timeout = self.session, request.service, request.timeout_s
        clock, timers = session.actors.clock, session.actors.timers
        deadline = clock() + timeout
        replies = self.replies
        if not self._is_ready(service):
            await self._prepare(service, deadline)
        id = replies.new_id()  # noqa: A001
        left = max(deadline - clock(), 0.001)
        request.id, request.reply_to, request.created, request.timeout_s = id, replies.key, datetime.now(UTC), left
        message = Message(encode(request), type="rpc_request", correlation_id=id, reply_to=replies.key, expiration=left)
        waiter = session.actors.new_waiter()
        bucket = timers.expire_at(deadline, waiter)
        call = replies.pending[id] = Call(service, waiter, clock() + FIRST_CHECK_S)
        try:
            try:
                await session.publish(self.exchange, service, message, timeout=left)
            except Unroutable as error:
                raise _no_server_error(service, "no_queue") from error
            except BusUnavailable as error:
                if not error.sent:
                    raise
                # The request left, but its confirm did not come. An answer that is here already still counts.
                text = f"call of {service}: the broker did not confirm the request; it may have been carried out"
                call.resolve(CallLost(text))
            outcome = await call.waiter
        finally:
            timers.forget(bucket, waiter)
            del replies.pending[id]
        if outcome is TIMED_OUT:
            raise CallTimeout(f"call of {service}: no answer within {timeout:g} s; it may still have been carried out")
        if isinstance(outcome, FogError):
            raise outcome
        return cast("Delivery", outcome)

    def _is_ready(self, service: str) -> bool:
        return self.replies.is_open and self._served.get(service) == self.replies.key

    async def _prepare(self, service: str, deadline: float) -> None:
        """Wait until the reply queue is open, and check once per connection that the service has a server."""
        session = self.session
        with anyio.CancelScope(deadline=deadline):
            async with self._lock:  # Concurrent callers query the broker once.
                while not self._is_ready(service):
                    await self.session.bus.wait_open()
                    try:
                        await self.replies.open()
                    except BusUnavailable:  # The broker may still be failing over.
                        await anyio.sleep(TICK_S)
                        continue
                    if missing := await _missing(self.session, service):
                        raise _no_server_error(service, missing)
                    self._served[service] = self.replies.key
                return
        if not session.bus.is_open:
            raise BusUnavailable(f"call of {service}: there is no connection to the broker")
        raise CallTimeout(f"call of {service}: not sent in time: the broker did not say who serves it")

    async def _watch_servers(self, session: Session) -> None:
        """Ask the broker whether somebody serves the calls that have waited for long."""
        while True:
            await anyio.sleep(TICK_S)
            now = session.actors.clock()
            late = [call for call in self.replies.pending.values() if call.check_at <= now]
            for service in {call.service for call in late}:
                missing = None
                with suppress(BusError):
                    missing = await _missing(session, service)
                for call in late:
                    if call.service == service:
                        call.check_at = now + CHECK_INTERVAL_S
                        if missing:
                            call.resolve(_no_server_error(service, missing))


async def _missing(session: Session, service: str) -> ErrorCode | None:
    """Return why a service is not served; `None` if it is, or if this user may not check. Raises `BusError`."""
    try:
        info = await session.bus.inspect(service_queue(service))
    except QueueMissing:
        return "no_queue"
    except AccessRefused:
        return None
    return None if info.consumers else "no_consumer"


def _no_server_error(service: str, code: ErrorCode) -> NoSuchService:
    reason = "it has no queue" if code == "no_queue" else "its queue has no consumer"
    return NoSuchService(f"call of {service}: nobody serves it: {reason}; start a server for it", code=code)


def _value(service: str, delivery: Delivery, returns: type[T] | None) -> T | Any:
    reply = decode(delivery.body, RpcReply, delivery.content_type)
    if reply.error is not None:
        raise RemoteError(reply.error.type, reply.error.message, traceback=reply.error.traceback)
    if reply.value is None:
        raise WireError(f"call of {service}: the answer has neither a value nor an error")
    try:
        return from_json(reply.value, Any if returns is None else returns)
    except BAD_VALUE as error:
        raise WireError(f"call of {service}: the answer is not what `returns` says: {reason(error)}") from error
