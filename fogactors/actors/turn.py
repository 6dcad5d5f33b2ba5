"""The effects of a turn, and the formats in which an actor is stored."""

from __future__ import annotations

import zlib
from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from msgspec import Raw, Struct, json

from fogactors.actors.store import OUTBOX
from fogactors.errors import ConfigError, MessageTooLarge
from fogactors.util.forks import at_fork
from fogactors.wire.codec import encode
from fogactors.wire.messages import ActorMessage, DeadLetter, EventMessage, TaskMessage, schema_of

MAX_STATE_BYTES: Final = 64 << 10
MAX_MESSAGE_BYTES: Final = 256 << 10
"""The size limit for a message or a reply."""
MAX_TURN_BYTES: Final = 4 << 20
"""The size limit for everything that one turn sends."""

OUTBOXES: Final = 64
"""The number of outboxes per actor class and destination. Each one publishes its messages in order, one at a time."""

Outgoing = TaskMessage | EventMessage | DeadLetter
OUTGOING: Final[dict[type[Outgoing], str]] = {
    kind: schema_of(kind).partition("/")[0] for kind in (TaskMessage, EventMessage, DeadLetter)
}


class ActorTimer(Struct, array_like=True, omit_defaults=True, frozen=True):
    """A timer in an actor's record. A due timer runs only if the record still has its `id`.

    Attributes:
        was_skipped: Whether the previous tick of this periodic timer became a dead letter without running.
    """

    id: str
    args: Raw
    period_ms: int = 0
    was_skipped: bool = False


class ActorRecord(Struct, array_like=True, omit_defaults=True):
    """The stored form of an actor. `timers` maps method names to their timers."""

    version: int
    state: Raw
    timers: dict[str, ActorTimer] = {}


class ActorProblem(Struct, omit_defaults=True):
    """The reason why an actor's first message has not been handled yet.

    Attributes:
        attempts: The number of failed attempts.
        waited_s: How long the message has waited for reasons that do not count as attempts.
        unknown_s: The part of `waited_s` during which no worker recognized the method or its arguments.
        is_unreadable: Whether the worker could not read the actor's state. If so, it cannot handle any message.
        skip: Whether an operator has asked to dead-letter the message.
    """

    error: str = ""
    attempts: int = 0
    waited_s: float = 0.0
    unknown_s: float = 0.0
    is_unreadable: bool = False
    skip: bool = False


class Turn(Struct):
    """The pending effects of a turn, which are discarded if the method raises an exception.

    Attributes:
        depth: The `ActorMessage.depth` of the message that the turn handles.
        timers: The timers to set with their delays in milliseconds, or `None` to cancel, by method name.
        tells: The address and the body of each message to send.
        size: The total size of `tells` in bytes.
        has_assigned: Whether the method has assigned to a field.
    """

    address: str
    depth: int = 0
    timers: dict[str, tuple[ActorTimer, int] | None] = {}
    tells: list[tuple[str, str]] = []
    size: int = 0
    forgets: bool = False
    has_assigned: bool = False
    is_over: bool = False

    def tell(self, address: str, body: bytes) -> None:
        """Add a message for an actor."""
        if (size := self.size + len(body)) > MAX_TURN_BYTES:
            raise MessageTooLarge(
                f"the turn sends {size} bytes, over the limit of {MAX_TURN_BYTES}; spread the work over several turns"
            )
        self.tells.append((address, body.decode()))
        self.size = size

    def publish(self, service: str, message_id: str, message: Outgoing) -> None:
        """Add a message for the broker. An actor uses one outbox per destination to preserve message order."""
        own_service, name, key = self.address.split("/", 2)
        outbox = f"{own_service}/{name}/{OUTBOX}{zlib.crc32(key.encode()) % OUTBOXES}"
        if isinstance(message, TaskMessage):  # A full task queue must not delay messages for other destinations.
            outbox += f".{message.origin}"
        method = f"{OUTGOING[type(message)]} {service}"
        self.tell(outbox, json.encode(ActorMessage(id=message_id, method=method, args=Raw(encode(message)))))


running: Final[ContextVar[Turn | None]] = ContextVar("fogactors turn", default=None)
at_fork(after_in_child=lambda: running.set(None))  # A forked process cannot add messages to the commit.


def current_turn() -> Turn | None:
    """Return the turn that the caller runs in, if any. Raises `ConfigError` if that turn has already finished."""
    turn = running.get()
    if turn is not None and turn.is_over:
        raise ConfigError(
            f"the turn of actor {turn.address} that started this code has finished, so nothing more can be added to "
            "its commit; await the work before the method returns, or submit a task"
        )
    return turn


@contextmanager
def outside_turn() -> Generator[None]:
    """Hide the current turn from the `with` block, and from the asyncio tasks that it starts."""
    token = running.set(None)
    try:
        yield
    finally:
        running.reset(token)


def reply_id(message: ActorMessage) -> str:
    """Return the ID under which a message's reply is stored. Messages with the same idempotency key share it."""
    return f"{message.address}\n{message.idempotency_key}" if message.idempotency_key else message.id


def check_size(what: str, size: int, limit: int) -> None:
    """Raise `MessageTooLarge` if a size in bytes exceeds its limit."""
    if size > limit:
        raise MessageTooLarge(
            f"{what} is {size} bytes, over the limit of {limit}; store large data elsewhere, and keep a reference to it"
        )
