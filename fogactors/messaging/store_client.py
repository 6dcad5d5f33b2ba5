"""A client of the store that another process serves beside its broker: `store_server` is the other side."""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from functools import partial
from inspect import getmembers, iscoroutinefunction, signature
from typing import Any, Final, cast, get_type_hints

import anyio
from anyio.from_thread import BlockingPortal, start_blocking_portal
from anyio.streams.memory import MemoryObjectReceiveStream, MemoryObjectSendStream
from msgspec import Raw

from fogactors import errors
from fogactors.bus.base import Delivery
from fogactors.bus.hosts import parse_hosts
from fogactors.calls import from_json, to_json
from fogactors.errors import (
    FogError,
    MessageTooLarge,
    NoSuchService,
    StoreError,
    StoreRejected,
    StoreUnavailable,
    TopologyMismatch,
)
from fogactors.messages import DeadLetterUpdate, Heartbeat, TaskResult
from fogactors.messaging.rpc_client import RPCClient
from fogactors.messaging.store_server import STORE, LetterRecord, StoreAnswer, StoreCall, notice_key
from fogactors.store.clock import clock_of
from fogactors.store.dlq import BATCH, LetterIndex, ParkedLetter
from fogactors.store.flows import FlowStore
from fogactors.store.history import History
from fogactors.store.limits import Limits
from fogactors.store.schedules import ScheduleStore
from fogactors.store.steps import Steps
from fogactors.store.types import CANCEL_KEEP_S, RESULT_TTL_S, AttemptStart, BeatWriter, Claim, Lease, Notices, Recorded
from fogactors.wire.access import control_queue
from fogactors.wire.topology import REPLIES

ANSWER_S: Final = 5.0
"""Time for one call."""
NOTICES_BUFFERED: Final = 10_000
"""Unread notices per listener; later ones are dropped."""
LETTERS_AT_ONCE: Final = 500
"""Letters in one answer, which must not be larger than a message may be."""


class ServedStore:
    """Implements `Store`, which describes the methods. It connects at its first use.

    Args:
        url: the broker's.
        name: the name of the connection.
    """

    def __init__(self, url: str, *, name: str = "fogactors") -> None:
        self._url = url
        self._name = name
        self._client: RPCClient | None = None
        self._opening = anyio.Lock()
        self._is_closed = False
        self._listeners: set[MemoryObjectSendStream[str]] = set()
        self.flows = cast("FlowStore", _Part(self, "flows", FlowStore))
        self.history = cast("History", _Part(self, "history", History))
        self.letters = cast("LetterIndex", _Letters(self, "letters", LetterIndex))
        self.schedules = cast("ScheduleStore", _Part(self, "schedules", ScheduleStore))
        self.limits = cast("Limits", _Part(self, "limits", Limits))
        self.steps = cast("Steps", _Part(self, "steps", Steps))
        self.clock = clock_of(url)

    async def open(self, timeout: float = 10.0) -> None:
        self._is_closed = False
        with anyio.move_on_after(timeout):
            await self.check_writable()
            return
        raise StoreUnavailable(f"the store did not answer within {timeout:g} s")

    async def close(self) -> None:
        self._is_closed = True
        for sender in self._listeners:
            sender.close()
        async with self._opening:
            client, self._client = self._client, None
            if client is not None:
                await client.__aexit__(None, None, None)

    async def _connected(self) -> RPCClient:
        if self._client is not None:
            return self._client
        async with self._opening:
            if self._is_closed:
                raise StoreUnavailable("this client of the store is closed")
            if self._client is None:
                client = RPCClient(self._url, name=f"{self._name} (store)", connect_timeout_s=ANSWER_S)
                try:
                    await client.__aenter__()
                except TopologyMismatch as error:
                    raise self._no_store() from error
                except FogError as error:
                    raise StoreUnavailable(f"the store cannot be reached: {error}") from error
                self._client = client
            return self._client

    async def call(self, method: str, returns: Any = None, /, **arguments: Any) -> Any:
        """Call a method of the store. Raises `StoreError`, and `MessageTooLarge`."""
        with anyio.move_on_after(ANSWER_S):  # the wait for a connection included
            client = await self._connected()
            request, asked = StoreCall(method, Raw(to_json(arguments))), self.clock.steady()
            try:
                answer = await client.call(STORE, request, returns=StoreAnswer, timeout=ANSWER_S)
            except MessageTooLarge:
                raise
            except NoSuchService as error:
                raise self._no_store() from error
            except FogError as error:
                raise StoreUnavailable(f"{method}: {error}") from error
            if answer.error:
                kind = getattr(errors, answer.error, StoreError)
                raise kind(answer.text)
            if method == "check_writable":
                # Earlier versions send no time, but they listen only on loopback and so share this machine's clock.
                self.clock.measured(answer.now or time.time(), asked)
            return from_json(answer.value, returns)
        raise StoreUnavailable(f"{method}: the store did not answer within {ANSWER_S:g} s")

    def _no_store(self) -> StoreRejected:
        """Return the error for a broker that is no `fogactors up`: that one serves its store before it listens."""
        return StoreRejected(f"{parse_hosts(self._url)} has no store; name a Redis, e.g. by FOGACTORS_STORE__URL")

    async def read_clock(self) -> None:
        await self.check_writable()

    async def check_writable(self) -> None:
        await self.call("check_writable")

    # -- results and cancellations

    async def record(self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S) -> Recorded:
        return await self.call("record", Recorded, result=result, ttl_s=ttl_s)

    async def record_new(self, results: Sequence[TaskResult], *, ttl_s: float = RESULT_TTL_S) -> list[int]:
        try:
            return await self.call("record_new", list[int], results=results, ttl_s=ttl_s)
        except MessageTooLarge:
            if len(results) == 1:
                return [0]
            half = len(results) // 2
            first = await self.record_new(results[:half], ttl_s=ttl_s)
            return first + [half + at for at in await self.record_new(results[half:], ttl_s=ttl_s)]

    async def result(self, task_id: str) -> TaskResult | None:
        return await self.call("result", TaskResult | None, task_id=task_id)

    async def cancel(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, keep_s: float = CANCEL_KEEP_S
    ) -> TaskResult:
        return await self.call("cancel", TaskResult, result=result, ttl_s=ttl_s, keep_s=keep_s)

    async def cancelled(self) -> dict[str, int]:
        return await self.call("cancelled", dict[str, int])

    # -- idempotency keys and attempts

    async def claim(self, key: str, task_id: str, *, ttl_s: float) -> Claim:
        return await self.call("claim", Claim, key=key, task_id=task_id, ttl_s=ttl_s)

    async def confirm(self, key: str, task_id: str, *, ttl_s: float) -> None:
        await self.call("confirm", key=key, task_id=task_id, ttl_s=ttl_s)

    async def begin(self, start: AttemptStart, *, ttl_s: float) -> int:
        return await self.call("begin", int, start=start, ttl_s=ttl_s)

    async def release_start(self, start: AttemptStart) -> None:
        await self.call("release_start", start=start)

    # -- notices

    async def notify(self, channel: str, payload: str) -> None:
        await self.call("notify", channel=channel, payload=payload)

    @asynccontextmanager
    async def listen(self, channel: str) -> AsyncGenerator[Notices]:
        bus = (await self._connected()).session.bus
        sender, receiver = anyio.create_memory_object_stream[str](NOTICES_BUFFERED)
        notices = _Notices(receiver)

        def take(delivery: Delivery) -> None:
            with suppress(anyio.WouldBlock, anyio.BrokenResourceError, anyio.ClosedResourceError):
                sender.send_nowait(delivery.body.decode())
            notices.unacked.append(delivery)

        def on_lost(_: str) -> None:
            notices.is_lost = True
            sender.close()

        name, consumer = control_queue(bus.user, "notices", secrets.token_hex(8)), None
        self._listeners.add(sender)
        try:
            with sender, receiver:
                try:
                    keys = ((REPLIES, notice_key(channel)),)
                    queue = await bus.open_exclusive(name, keys, max_length=NOTICES_BUFFERED)
                    consumer = await bus.consume(queue, take, prefetch=NOTICES_BUFFERED, on_lost=on_lost)
                except FogError as error:
                    raise StoreUnavailable(f"listen: {error}") from error
                yield notices
        finally:  # also when it is cancelled while it begins: the queue would go on collecting
            self._listeners.discard(sender)
            with anyio.move_on_after(ANSWER_S, shield=True), suppress(FogError):
                if consumer is not None:
                    await consumer.close()
                await bus.delete(name)

    # -- leases

    async def acquire(self, name: str, owner: str, ttl_s: float) -> Lease | None:
        return await self.call("acquire", Lease | None, name=name, owner=owner, ttl_s=ttl_s)

    async def renew(self, lease: Lease) -> None:
        await self.call("renew", lease=lease)

    async def release(self, lease: Lease) -> None:
        await self.call("release", lease=lease)

    async def holder(self, name: str) -> str | None:
        return await self.call("holder", str | None, name=name)

    # -- groups and heartbeats

    async def join(self, group: str, member: str) -> None:
        await self.call("join", group=group, member=member)

    async def leave(self, group: str, member: str) -> None:
        await self.call("leave", group=group, member=member)

    async def members(self, group: str) -> frozenset[str]:
        return await self.call("members", frozenset[str], group=group)

    async def beats(self) -> list[Heartbeat]:
        return await self.call("beats", list[Heartbeat])

    def beat_writer(self) -> BeatWriter:
        return _BeatWriter(ServedStore(self._url, name=f"{self._name} beats"))

    async def expire_members(self, lease: Lease, watched_s: float) -> list[str]:
        return await self.call("expire_members", list[str], lease=lease, watched_s=watched_s)


class _Notices:
    """The notices of one subscription. `is_lost`: the broker has ended it."""

    def __init__(self, stream: MemoryObjectReceiveStream[str]) -> None:
        self.unacked: list[Delivery] = []
        self.is_lost = False
        self._stream = stream

    def __aiter__(self) -> _Notices:
        return self

    async def __anext__(self) -> str:
        while self.unacked:
            await self.unacked.pop().ack()
        try:
            return await self._stream.receive()
        except (anyio.EndOfStream, anyio.ClosedResourceError):
            if self.is_lost:
                raise StoreUnavailable("listen: the connection was lost") from None
            raise StopAsyncIteration from None


class _BeatWriter:
    """Implements `BeatWriter` with an event loop in a thread of its own: its caller has none."""

    def __init__(self, store: ServedStore) -> None:
        self._store = store
        self._host: AbstractContextManager[BlockingPortal] | None = None
        self._portal: BlockingPortal | None = None
        self._is_closed = False

    def read_clock(self) -> None:
        self._call("check_writable")

    def write(self, beat: Heartbeat, ttl_s: float) -> None:
        self._call("write_beat", beat=beat, ttl_s=ttl_s)

    def broker_beat(self, node: str, ttl_s: float) -> None:
        self._call("broker_beat", node=node, ttl_s=ttl_s)

    def withdraw(self, beat: Heartbeat) -> None:
        self._call("withdraw_beat", beat=beat)

    def close(self) -> None:
        self._is_closed = True
        host, portal = self._host, self._portal
        self._host = self._portal = None
        if host is not None and portal is not None:
            portal.call(self._store.close)
            host.__exit__(None, None, None)

    def _call(self, method: str, **arguments: Any) -> None:
        if self._is_closed:
            raise StoreUnavailable("this beat writer is closed")
        if self._portal is None:
            self._host = start_blocking_portal()
            self._portal = self._host.__enter__()
        self._portal.call(partial(self._store.call, method, **arguments))


class _Part:
    """A part of the store, such as `letters`. Its protocol says what each method takes and returns."""

    def __init__(self, store: ServedStore, part: str, protocol: type) -> None:
        self._call = store.call
        for name, declared in getmembers(protocol, iscoroutinefunction):
            if not hasattr(self, name):
                setattr(self, name, self._method(f"{part}.{name}", declared))

    def _method(self, name: str, declared: Callable[..., Any]) -> Callable[..., Any]:
        parameters, returns = list(signature(declared).parameters)[1:], get_type_hints(declared)["return"]

        async def method(*args: Any, **named: Any) -> Any:
            return await self._call(name, returns, **dict(zip(parameters, args, strict=False)), **named)

        return method


class _Letters(_Part):
    """Implements `LetterIndex`. These two methods do not fit into one call with their own types."""

    async def apply(
        self, after: int | None, records: Sequence[ParkedLetter | DeadLetterUpdate], upto: int
    ) -> int | None:
        wrapped = [
            LetterRecord(each) if isinstance(each, ParkedLetter) else LetterRecord(fate=each) for each in records
        ]
        return await self._call("apply_letters", int | None, after=after, records=wrapped, upto=upto)

    async def scan(self, batch: int = BATCH) -> AsyncGenerator[list[ParkedLetter]]:
        size = min(batch, LETTERS_AT_ONCE)
        offset, last, seen = -1, "", set[str]()
        while found := await self._letters_behind(offset, last, size):
            fresh = [each for each in found if each.id not in seen]  # one that comes again has another offset
            if fresh:
                yield fresh
            seen.update(each.id for each in fresh)
            offset, last = found[-1].offset, found[-1].id

    async def _letters_behind(self, offset: int, id: str, batch: int) -> list[ParkedLetter]:  # noqa: A002
        return await self._call("letters_behind", list[ParkedLetter], offset=offset, id=id, batch=batch)
