"""Store operations for inspecting durable actors. See `fogactors.actors.store` for the keys."""

from __future__ import annotations

from typing import Final, NamedTuple

from fogactors.actors.store import PREFIX
from fogactors.store.client import FeatureStore
from fogactors.store.scripts import LuaScript
from fogactors.wire.access import RedisGrants
from fogactors.wire.messages import ActorCounts

MAX_PROBLEMS: Final = 5000
"""The maximum number of blocked or retrying actors to count per service. Counting blocks the store."""


INSPECTION_GRANTS: Final[RedisGrants] = {
    ("dlq-reaper", "operator"): (
        "~fog:actor:types +smembers",
        "~fog:actor:state:* +hlen",
        "~fog:actor:ready:* ~fog:actor:suspects:* +llen",
        "~fog:actor:problems:* +hscan",
    ),
    ("operator",): (
        "~fog:actor:state:* ~fog:actor:crashes:* +hget",
        "~fog:actor:state:* ~fog:actor:fence:* +hscan",
        "~fog:actor:box:* ~fog:actor:ready:* ~fog:actor:suspects:* +lindex",
        "~fog:actor:box:* +lrange",
        "~fog:actor:lease:* +exists",
        "~fog:actor:timers:* ~fog:actor:wakeups:* +zcount +zscore",
        # These two selectors allow `fogactors actor skip`. Operators cannot change a state or remove a message.
        "~fog:actor:problems:* +hset",
        "~fog:actor:wakeups:* +zadd",
    ),
}

_SUMMARY: Final = LuaScript("actors/summary")
_KEYS: Final = LuaScript("actors/keys")
_UNCLAIMED: Final = LuaScript("actors/unclaimed")
_IS_OVERDUE: Final = LuaScript("actors/is_overdue")
_READ: Final = LuaScript("actors/read")
_RESUME: Final = LuaScript("actors/resume")


class StoredActor(NamedTuple):
    """An actor's undecoded data. `length` is the length of its mailbox, and `bodies` are the first messages."""

    record: bytes
    problem: bytes
    crashes: int
    length: int
    bodies: list[bytes]


class ActorInspection(FeatureStore):
    """The store operations that list, read and resume durable actors."""

    async def summary(self, limit: int = 0) -> tuple[dict[str, ActorCounts], dict[str, bytes]]:
        """Return the counts of each actor type, and up to `limit` problems by address, with blocked actors first."""
        types, problems = await _SUMMARY.run(self.transport, "list actor types", max_listed=limit, durable=False)
        counts = {name.decode(errors="replace"): ActorCounts(*numbers) for name, *numbers in types}
        return counts, {address.decode(errors="replace"): problem for address, problem in problems}

    async def keys(self, actor_type: str, limit: int) -> list[str]:
        """Return the keys of up to `limit` arbitrarily selected actors that have a stored state."""
        found = await _KEYS.run(self.transport, "list actors", actor_type=actor_type, count=limit, durable=False)
        return [each.decode(errors="replace") for each in found]

    async def unclaimed(self, actor_type: str) -> bytes | None:
        """Return a value that identifies a type's next message, or `None` if any worker holds the service's actors."""
        return await _UNCLAIMED.run(self.transport, "read the next ready actor", actor_type=actor_type, durable=False)

    async def is_overdue(self, service: str, late_s: float) -> bool:
        """Return whether a timer or a wakeup is `late_s` seconds overdue while no worker holds the service's actors."""
        return bool(
            await _IS_OVERDUE.run(self.transport, "find overdue timers", service=service, late_s=late_s, durable=False)
        )

    async def read(self, address: str, limit: int) -> StoredActor:
        """Return an actor's data, with up to `limit` messages."""
        return StoredActor(
            *await _READ.run(self.transport, "read an actor", address=address, count=limit, durable=False)
        )

    async def due_ms(self, timer: str) -> float | None:
        """Return the due time of a timer, given its `timer_name`, or `None` if it is already in the mailbox."""
        key = f"{PREFIX}timers:{timer.partition('/')[0]}"
        score = await self.transport.command("read an actor's timer", "ZSCORE", key, timer, durable=False)
        return None if score is None else float(score)

    async def resume(self, address: str, expected: bytes, problem: bytes) -> bool:
        """Replace a paused actor's problem if it equals `expected`, and resume the actor. Return `True` on success."""
        return bool(
            await _RESUME.run(self.transport, "resume an actor", address=address, expected=expected, problem=problem)
        )
