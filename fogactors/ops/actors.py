"""Inspect durable actors and skip their messages, for `fogactors actor`, `fogactors status` and the console."""

from __future__ import annotations

from typing import Final, TypeVar

import anyio
from msgspec import Struct, json
from msgspec.structs import replace

from fogactors.actors.inspection import ActorInspection
from fogactors.actors.store import timer_name
from fogactors.actors.turn import ActorProblem, ActorRecord
from fogactors.clock import loop_time
from fogactors.errors import ActorError, ConfigError
from fogactors.store import Store
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.messages import ActorCounts, ActorMessage

T = TypeVar("T")

STALLED_S: Final = 0.5
"""The time in seconds that a ready actor must stay unclaimed to count as stalled.

An actor counts as stalled only while no worker holds any actor of its service.
"""
OVERDUE_S: Final = 10.0
"""The delay in seconds after which a late timer or retry counts as overdue."""
SKIP_S: Final = 5.0
"""The time in seconds that `skip` waits for a worker to release the actor."""


class ActorSummary(Struct, frozen=True, kw_only=True):
    """The durable actors of an installation.

    Attributes:
        problems: The problems of the first few blocked or retrying actors, by address. Blocked actors come first.
        stalled: The actor types whose ready actors are not claimed by any worker.
        overdue: The services with overdue timers or retries, including the unfinished turns of a crashed worker.
    """

    types: dict[str, ActorCounts]
    problems: dict[str, ActorProblem] = {}
    stalled: tuple[str, ...] = ()
    overdue: tuple[str, ...] = ()


class ActorCall(Struct, frozen=True, kw_only=True):
    """A message or a timer. If a message cannot be decoded, `method` is empty and `args` is the whole message.

    Attributes:
        args: The arguments, as JSON text.
        due: A timer's due time in Unix seconds, or `None` if the timer is already in the mailbox.
        period_s: A timer's period in seconds, or 0 if it runs once.
    """

    method: str
    args: str
    due: float | None = None
    period_s: float = 0.0


class ActorReport(Struct, frozen=True, kw_only=True):
    """The stored data of one actor.

    Attributes:
        version: The version of the state, or `None` if no state is stored or the record cannot be decoded.
        state: The state as JSON text, or the whole record if it cannot be decoded. Empty if no state is stored.
        mailbox: The number of messages in the mailbox. `messages` holds the first few.
    """

    address: str
    version: int | None
    state: str
    timers: list[ActorCall]
    mailbox: int
    messages: list[ActorCall]
    problem: ActorProblem | None
    crashes: int


async def summarize(store: Store, limit: int) -> ActorSummary:
    """Return the actor types and up to `limit` problems. This takes `STALLED_S` longer if a type may be stalled."""
    inspection = ActorInspection(store)
    types, problems = await inspection.summary(limit)
    waiting = {name: first for name in types if types[name].ready and (first := await inspection.unclaimed(name))}
    services = sorted({name.partition("/")[0] for name in types})
    overdue = [service for service in services if await inspection.is_overdue(service, OVERDUE_S)]
    if waiting or overdue:
        await anyio.sleep(STALLED_S)
    return ActorSummary(
        types=types,
        problems={address: _problem(body) for address, body in problems.items()},
        stalled=tuple([name for name, first in waiting.items() if await inspection.unclaimed(name) == first]),
        overdue=tuple([service for service in overdue if await inspection.is_overdue(service, OVERDUE_S)]),
    )


async def report(store: Store, address: str, limit: int) -> ActorReport | None:
    """Return an actor's report with up to `limit` messages, or `None` if it has no stored state and no messages."""
    stored = await ActorInspection(store).read(_checked(address), limit)
    if not (stored.record or stored.length):
        return None
    record, timers = _decode(stored.record, ActorRecord), list[ActorCall]()
    for method, timer in record.timers.items() if record else ():
        due_ms = await ActorInspection(store).due_ms(timer_name(address, method, timer.id))
        due = None if due_ms is None else due_ms / 1000 + (store.clock.offset or 0.0)
        timers.append(ActorCall(method=method, args=_text(bytes(timer.args)), due=due, period_s=timer.period_ms / 1000))
    return ActorReport(
        address=address,
        version=record.version if record else None,
        state=_text(bytes(record.state) if record else stored.record),
        timers=timers,
        mailbox=stored.length,
        messages=[_call(body) for body in stored.bodies],
        problem=_problem(stored.problem) if stored.problem else None,
        crashes=stored.crashes,
    )


async def skip(store: Store, address: str, timeout_s: float = SKIP_S) -> ActorCall:
    """Ask the workers to dead-letter the first message of a blocked or retrying actor, and return that message.

    Raises:
        ActorError: The actor is neither blocked nor retrying, its state cannot be read, or it was not paused within
            `timeout_s` seconds.
    """
    inspection, deadline = ActorInspection(store), loop_time() + timeout_s
    first = stored = await inspection.read(_checked(address), 1)
    # Compare the messages, so that a later message is not skipped if the first one succeeds in the meantime.
    while stored.problem and stored.bodies and stored.bodies == first.bodies:
        if (problem := _problem(stored.problem)).is_unreadable:
            raise ActorError(f"actor {address} is blocked by its state, so nothing was skipped: {problem.error}")
        if await inspection.resume(address, stored.problem, json.encode(replace(problem, skip=True))):
            return _call(stored.bodies[0])
        if loop_time() >= deadline:
            raise ActorError(f"actor {address} is running or waiting for a worker; retry when it has paused again")
        await anyio.sleep(0.05)
        stored = await inspection.read(address, 1)
    if first.problem:
        raise ActorError(f"the first message of actor {address} has just been handled, so nothing was skipped")
    raise ActorError(f"actor {address} is neither blocked nor retrying; run `fogactors actor list` to find such actors")


def no_actor(address: str) -> str:
    """Return the error message for an address that has no data."""
    return f"actor {address} has neither a stored state nor messages"


def _checked(address: str) -> str:
    if address.count("/") < 2 or not address.isprintable():
        raise ConfigError(f"expected an actor's address, such as shop/Cart/alice, not {address!r}")
    return address


def _decode(body: bytes, kind: type[T]) -> T | None:
    try:
        return json.decode(body, type=kind)
    except BAD_VALUE:
        return None


def _text(body: bytes) -> str:
    return body.decode(errors="replace")


def _problem(body: bytes) -> ActorProblem:
    return _decode(body, ActorProblem) or ActorProblem("the stored problem cannot be decoded")


def _call(body: bytes) -> ActorCall:
    message = _decode(body, ActorMessage)
    return ActorCall(method=message.method if message else "", args=_text(bytes(message.args) if message else body))
