"""Remote calls, the caller's side.

    async with RPCClient("amqp://shop@rabbitmq1/%2Ffog") as client:
        total = await client.call("math.rpc", {"a": 5, "b": 3}, returns=int, timeout=2.0)

All calls of a client share one queue for their answers, which belongs to its connection. When the queue or the
connection is lost, all waiting calls end at once with `CallLost`.
"""

from __future__ import annotations

import math
import secrets
from contextlib import AsyncExitStack, suppress
from dataclasses import KW_ONLY, dataclass, field
from datetime import UTC, datetime
from itertools import count
from typing import Any, Final, TypeVar, cast, overload

import anyio
from msgspec import Raw

from fogactors.bus.base import CONNECT_TIMEOUT_S, Delivery, Message
from fogactors.calls import BAD_VALUE, from_json, reason, to_json
from fogactors.core import ChildSpec, Exit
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
from fogactors.messaging.consumer import ConcurrentConsumer
from fogactors.messaging.rpc_server import check_service, service_queue
from fogactors.messaging.session import Connected, Session
from fogactors.tasks.tracing import causation_id, correlation_id, sending
from fogactors.wire.access import control_queue, reply_key
from fogactors.wire.codec import decode, encode
from fogactors.wire.topology import REPLIES, RPC

PREFETCH: Final = 1000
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


@dataclass(slots=True)
class ReplyQueue:
    """The queue for answers of one connection. `known`: the services that were there at their first call."""

    key: str
    known: set[str] = field(default_factory=set[str])
    gate: anyio.Lock = field(default_factory=anyio.Lock)


@dataclass(eq=False, repr=False)
class RPCClient(Connected):
    """Calls services, any number at the same time. `async with` connects.

    Args:
        broker: a URL (see `Session.open`), or a session that others use as well.
        name: the name of the connection.
        exchange: a direct or topic exchange for requests, which must exist. The servers name the same.
        connect_timeout_s: seconds to wait for the broker.

    Attributes:
        calls: those that wait for an answer, by the ids of their requests.
        replies: where answers arrive, while there is a connection.
        late_replies: how many answers came after their caller had given up.
    """

    broker: str | Session
    _: KW_ONLY
    name: str = "rpc-client"
    exchange: str = RPC
    connect_timeout_s: float = CONNECT_TIMEOUT_S

    def __repr__(self) -> str:
        return f"<RPCClient {self.name}>"

    async def _open(self, stack: AsyncExitStack) -> Session:
        self.calls: dict[str, Call] = {}
        self.replies: ReplyQueue | None = None
        self.late_replies = 0
        self._opened = anyio.Event()
        self._token = secrets.token_hex(6)
        self._numbers = count(1)
        opened = Session.open(self.broker, self.name, timeout=self.connect_timeout_s)
        session = await stack.enter_async_context(opened)
        factory = lambda: _Replies(session, self)  # noqa: E731
        await session.start(ChildSpec(id=self._id, factory=factory, mailbox=PREFETCH + 1))
        return session

    async def _close(self) -> None:
        session, self._session = self.session, None  # no call begins any more, and those that wait raise `CallLost`
        await session.stop(self._id)

    @property
    def _id(self) -> str:
        return f"rpc-client-{self._token}"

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
        if replies is None or not session.bus.is_open or service not in replies.known:
            replies = await self._find(service, deadline)
        id = f"{self._token}-{next(self._numbers):x}"  # noqa: A001
        left = max(deadline - clock(), 0.001)
        request.id, request.reply_to, request.created, request.timeout_s = id, replies.key, datetime.now(UTC), left
        message = Message(encode(request), type="rpc_request", correlation_id=id, reply_to=replies.key, expiration=left)
        waiter = session.actors.new_waiter()
        bucket = timers.expire_at(deadline, waiter)
        call = self.calls[id] = Call(service, waiter, clock() + FIRST_CHECK_S)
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
            del self.calls[id]
        if outcome is TIMED_OUT:
            raise CallTimeout(f"call of {service}: no answer within {timeout:g} s; it may still have been carried out")
        if isinstance(outcome, FogError):
            raise outcome
        return cast("Delivery", outcome)

    async def _find(self, service: str, deadline: float) -> ReplyQueue:
        """Return the queue for answers, once there is a connection on which somebody serves the service."""
        session = self.session
        with anyio.CancelScope(deadline=deadline):
            while True:
                replies = self.replies
                if replies is None:
                    await self._opened.wait()
                elif not session.bus.is_open:  # the actor has not learned of it yet
                    await session.bus.wait_open()
                elif service in replies.known:
                    return replies
                else:
                    async with replies.gate:  # callers that come together ask the broker once
                        if service not in replies.known:
                            if missing := await _missing(session, service):
                                raise _no_server_error(service, missing)
                            replies.known.add(service)
        if not session.bus.is_open:
            raise BusUnavailable(f"call of {service}: there is no connection to the broker")
        raise CallTimeout(f"call of {service}: not sent in time: the broker did not say who serves it")

    # -- for the actor that reads the answers

    def open(self, replies: ReplyQueue) -> None:
        """Let calls use this queue for their answers."""
        self.replies = replies
        opened, self._opened = self._opened, anyio.Event()
        opened.set()

    def fail_pending(self, reason: str) -> None:
        """End all calls: their answers cannot arrive any more."""
        self.replies = None
        for call in self.calls.values():
            text = f"call of {call.service}: the way for its answer was lost: {reason}; it may have been carried out"
            call.resolve(CallLost(text))


_ACK: Final = object()
"""Message to self: ack the answers."""


class _Replies(ConcurrentConsumer):
    """Reads the queue of answers, and checks on calls that have none."""

    def __init__(self, session: Session, client: RPCClient) -> None:
        super().__init__(session.bus)
        self._session = session
        self._client = client
        self._unacked: list[Delivery] = []

    async def on_start(self) -> None:
        await self._session.require_exchanges(self._client.exchange, REPLIES)
        key = reply_key(self.bus.user, secrets.token_hex(8))
        # The only queues that a user with the least rights may make are those that begin with its own name.
        queue = await self.bus.open_exclusive(control_queue(self.bus.user, key), ((REPLIES, key),))
        await self.consume(queue, self._take, PREFETCH)
        self._client.open(ReplyQueue(key))

    def on_lost(self, reason: str) -> None:
        super().on_lost(reason)
        self._client.fail_pending(reason)

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        self._client.fail_pending("the reader of its answers has ended")
        await super().on_stop(exit)

    async def on_message(self, message: object) -> None:
        """Ack all answers that have come until now."""
        replies, self._unacked = self._unacked, []
        for delivery in replies:
            await delivery.ack()

    def _take(self, delivery: Delivery) -> None:
        call = self._client.calls.get(delivery.correlation_id or "")
        if call is None:
            self._client.late_replies += 1
        else:
            call.resolve(delivery)  # at once; only the ack waits for the mailbox
        self._unacked.append(delivery)
        if len(self._unacked) == 1:
            self.put(_ACK)

    async def background(self) -> None:
        """Ask the broker whether somebody serves the calls that have waited for long."""
        while True:
            await anyio.sleep(TICK_S)
            now = self.ctx.now()
            late = [call for call in self._client.calls.values() if call.check_at <= now]
            for service in {call.service for call in late}:
                missing = None
                with suppress(BusError):
                    missing = await _missing(self._session, service)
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
