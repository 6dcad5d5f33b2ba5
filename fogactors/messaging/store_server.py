"""Serve the store of this process to others, as calls over its broker; `store_client` is their side."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Any, Final

from msgspec import Raw, Struct

from fogactors.bus.base import Message
from fogactors.calls import Arguments, Function, to_json
from fogactors.errors import StoreError
from fogactors.messages import DeadLetterUpdate, Heartbeat
from fogactors.messaging.rpc_server import RPCServer
from fogactors.messaging.session import Session
from fogactors.store.dlq import ParkedLetter
from fogactors.store.memory import Keyspace, MemoryStore
from fogactors.wire.topology import REPLIES

STORE: Final = "fogactors.store"
"""The service that carries out the calls."""
AT_ONCE: Final = 1000

_METHODS: Final = (
    "check_writable",
    "record",
    "record_new",
    "result",
    "cancel",
    "cancelled",
    "claim",
    "confirm",
    "begin",
    "release_start",
    "notify",
    "acquire",
    "renew",
    "release",
    "holder",
    "join",
    "leave",
    "members",
    "beats",
    "expire_members",
)
_PARTS: Final = {
    "flows": ("add", "take", "confirm", "close", "due", "state", "results", "steps"),
    "history": ("append", "limit", "read"),
    "letters": ("position", "mark", "get", "sweep"),
    "schedules": ("get", "swap", "upcoming", "ids"),
    "limits": ("acquire", "renew", "release"),
    "steps": ("get", "put", "expire"),
}
"""The attributes of `Store` that have methods of their own."""


class StoreCall(Struct, frozen=True):
    """A call of one method of the store. `arguments` are by name."""

    method: str
    arguments: Raw


class LetterRecord(Struct, frozen=True, omit_defaults=True):
    """A record of the stream of dead letters, which is one of two."""

    letter: ParkedLetter | None = None
    fate: DeadLetterUpdate | None = None


class StoreAnswer(Struct, frozen=True, omit_defaults=True):
    """What the method returned, or the class and the text of the `StoreError` that it raised."""

    value: Raw = Raw(b"null")
    error: str = ""
    text: str = ""
    now: float | None = None
    """The store's Unix time, in the reply to `check_writable`."""


def notice_key(channel: str) -> str:
    """Return the routing key of the notices of a channel, on the exchange of answers."""
    return f"notice.{channel}"


@asynccontextmanager
async def serving_store(session: Session, keyspace: Keyspace) -> AsyncGenerator[None]:
    """Carry out the calls of other processes, and pass notices on to them. Raises what `RPCServer.start` raises."""
    store = MemoryStore(keyspace)
    methods = {name: getattr(store, name) for name in _METHODS}
    for part, names in _PARTS.items():
        methods |= {f"{part}.{name}": getattr(getattr(store, part), name) for name in names}
    writer = store.beat_writer()

    async def write_beat(beat: Heartbeat, ttl_s: float) -> None:
        writer.write(beat, ttl_s)

    async def broker_beat(node: str, ttl_s: float) -> None:
        writer.broker_beat(node, ttl_s)

    async def withdraw_beat(beat: Heartbeat) -> None:
        writer.withdraw(beat)

    async def apply_letters(after: int | None, records: list[LetterRecord], upto: int) -> int | None:
        return await store.letters.apply(after, [each for it in records if (each := it.letter or it.fate)], upto)

    async def letters_behind(offset: int, id: str, batch: int) -> list[ParkedLetter]:  # noqa: A002
        await store.letters.position()  # raises while the store is away
        return keyspace.letters.behind(offset, id, batch)

    methods |= {each.__name__: each for each in (write_beat, broker_beat, withdraw_beat, apply_letters, letters_behind)}
    arguments = {name: Arguments(Function(method)) for name, method in methods.items()}

    async def carry_out(call: StoreCall) -> StoreAnswer:
        given, named = arguments[call.method].decode(call.arguments)
        try:
            value: Any = await methods[call.method](*given, **named)
        except StoreError as error:
            return StoreAnswer(error=type(error).__name__, text=str(error))
        if not call.method.startswith("limits."):  # they wait for the disk themselves, where a crash could matter
            with suppress(StoreError):  # a full disk stops only those that write
                await keyspace.saved()  # or somebody could learn what a crash takes back
        return StoreAnswer(Raw(to_json(value)), now=time.time() if call.method == "check_writable" else None)

    def relay(channel: str, payload: str) -> None:
        session.bus.send(REPLIES, notice_key(channel), Message(payload.encode(), type="notice", persistent=False))

    async with RPCServer(session, STORE, concurrency=AT_ONCE) as server:
        server.register_handler(carry_out)
        await server.start()
        keyspace.relay = relay
        try:
            yield
        finally:
            keyspace.relay = None
            await server.stop()
