"""The requests that a site's clients send to its relay, as the argument of the store command `UPLINK`.

Only `fogactors up` has the site's credentials, and a client on the site's LAN may have no route to the center.
"""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import Struct

from fogactors import errors
from fogactors.bus.base import Message
from fogactors.store import Store
from fogactors.store.embedded.protocol import UPLINK
from fogactors.wire.messages import Command


class IsForwarded(Struct, tag=True):
    """A request to report whether a queue is forwarded. It is the only request that works offline."""

    queue: str


class RunCommand(Struct, tag=True):
    """A request to run a command on the central store."""

    operation: str
    command: list[bytes]
    durable: bool


class PublishUpstream(Struct, tag=True):
    """A request to publish a message to the central broker, bypassing the backlog."""

    exchange: str
    key: str
    message: Message
    mandatory: bool


class PrepareQueue(Struct, tag=True):
    """A request to create the central queue for a size class or label."""

    queue: str


class AskWorkers(Struct, tag=True):
    """A request to send a command about one task to the central workers."""

    command: Command
    task_id: str
    wait_s: float
    generation: int


class RelayCalls(Struct, tag=True):
    """A request to relay the calls of a remote function from the site's broker to the center."""

    function: str


Request = IsForwarded | RunCommand | PublishUpstream | PrepareQueue | AskWorkers | RelayCalls


class Reply(Struct):
    """The result of a request. If `error` names a class in `fogactors.errors`, `value` is the error message."""

    value: Any = None
    error: str = ""


async def ask_relay(store: Store, request: Request) -> Any:
    """Send a request to the relay through the site's store, and return its result or raise its error."""
    body = await store.transport.command("reach the center", UPLINK, msgspec.msgpack.encode(request), durable=False)
    reply = msgspec.msgpack.decode(body, type=Reply)
    if reply.error:
        raise getattr(errors, reply.error, errors.FogError)(reply.value)
    return reply.value
