"""Storage for the results of `ctx.step` calls.

A task's steps are stored in the hash `fog:steps:<task id>`. The key does not include the generation, so that a replayed
dead letter skips the steps that have already finished. The field with the empty name holds the size of the hash.

A step's name has no control characters, so the fields of waits start with a tab. The first value of a field is final.

| Field | Content |
|---|---|
| `\\twait <round> <kind> <name>` | A `Wait` |
| `\\tvalue <round> <kind> <name>` | A signal or `TIMED_OUT`, or the result of `ctx.run` |
| `\\trejection <round> <kind> <name>` | A marker that the task has rejected a signal |
| `\\twoken` | A marker that is set if a signal or a result has arrived while the task was not suspended |

A wait starts at round 0. The next one starts when it rejects a signal, or learns more about the work that it runs.
If that work fails, its outcome is the value of the round that is one higher than the task's generation.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Literal

from msgspec import Struct, json

from fogactors.errors import StoreError, StoreFull, TaskDefinitionError, TaskResultError
from fogactors.store.client import FeatureStore
from fogactors.store.holds import HoldStore, holder_key
from fogactors.store.pending import PENDING_TTL_S, PendingStore
from fogactors.store.results import FollowUp
from fogactors.store.scripts import LuaScript
from fogactors.wire.access import EXECUTORS, RECORDERS, SUBMITTERS, RedisGrants
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.messages import UTC

PREFIX: Final = "fog:steps:"
NAME_LIMIT: Final = 200
"""The maximum length of a step name, in characters."""
TASK_SHARE: Final = 0.1
"""The share of the store's memory limit that the steps of one task may use."""
LOADED_BYTES: Final = 1 << 18
"""The size up to which a task's steps are read in one request."""
MAX_SUSPENSION_S: Final = 86_400.0
"""The longest suspension in seconds. A longer wait is suspended again, which renews the data of its task."""
WAIT: Final = "\twait"
VALUE: Final = "\tvalue"
REJECTION: Final = "\trejection"
WOKEN: Final = "\twoken"
TIMED_OUT: Final = "timed out"
"""The value of a signal that has not arrived in time. It is not valid JSON."""

type WaitKind = Literal["sleep", "signal", "run"]


class Wait(Struct, frozen=True, omit_defaults=True):
    """The record of a wait that has started.

    Attributes:
        seconds: The length of a sleep, or the timeout of a signal.
        schema: The JSON schema of a signal.
        fingerprint: The `TaskMessage.fingerprint` of the task that waits for a signal.
        child: The ID of the task or flow that the wait runs. In round 0, it may not have been submitted yet.
        service: The name of the child's service, which an edge site may forward to the center.
        since: When the wait started, on the store's clock.
        clock_offset: The offset of that clock. See `TaskMessage`.
    """

    seconds: float = 0.0
    schema: dict[str, Any] = {}
    fingerprint: str | None = None
    child: str = ""
    service: str = ""
    since: UTC | None = None
    clock_offset: float | None = None


def field_of(prefix: str, round_: int, kind: WaitKind, name: str) -> str:
    """Return the field that holds a part of a wait."""
    return f"{prefix} {round_} {kind} {name}"


def check_name(name: object) -> None:
    """Raise `TaskDefinitionError` unless a step, a wait or a signal can have this name."""
    if not isinstance(name, str) or not 0 < len(name) <= NAME_LIMIT or not name.isprintable():
        raise TaskDefinitionError(f"a step name must be a string of 1 to {NAME_LIMIT} characters, not {name!r:.60}")


STEP_GRANTS: Final[RedisGrants] = {
    EXECUTORS: ("~fog:steps:* +exists +hget +hgetall +hkeys +hdel +hset +hsetnx +pexpire",),
    RECORDERS: ("~fog:steps:* +hget +hset",),
    SUBMITTERS: ("~fog:steps:* +exists +hkeys +pttl +pexpire",),
    # Purging a dead letter expires its task's steps, and releases the results that they hold.
    ("dlq-reaper", "operator"): (
        "~fog:steps:* +hget +pttl +hdel +pexpire",
        "~fog:hold:* +exists +smembers +lpop +srem +unlink",
    ),
    ("dlq-reaper",): ("~fog:hold:by:* +pttl",),
}

_GET: Final = LuaScript("steps/get")
_LOAD: Final = LuaScript("steps/load")
_OUTLINE: Final = LuaScript("steps/outline")
_SIGNAL: Final = LuaScript("steps/signal")
_PUT: Final = LuaScript("steps/put")
_RENEW: Final = LuaScript("steps/renew")
_REVIEW: Final = LuaScript("steps/review")
_REVIEW_HOLDS: Final = LuaScript("steps/review_holds")
_EXPIRE: Final = LuaScript("steps/expire")


class StepStore(FeatureStore):
    """The store operations for step results, which are stored as JSON."""

    async def load(self, task_id: str) -> dict[str, bytes] | None:
        """Return the values of all of a task's steps, or `None` if they exceed `LOADED_BYTES`.

        Raises:
            StoreFull: The task has no steps yet, and steps have reached their share of the memory.
        """
        fields = await _LOAD.run(self.transport, "read the steps", steps=steps_key(task_id))
        return None if fields is None else _by_name(fields)

    async def outline(self, task_id: str) -> dict[str, bytes]:
        """Return all fields of a task's steps. Only those of a `Wait` include their value."""
        return _by_name(await _OUTLINE.run(self.transport, "list the steps", steps=steps_key(task_id), durable=False))

    async def children(self, task_id: str) -> dict[str, str]:
        """Return the service of each task and flow that a task has started with `run`, by ID."""
        children: dict[str, str] = {}
        for name, value in sorted((await self.outline(task_id)).items()):
            with suppress(*BAD_VALUE):  # A damaged wait must not hide the others.
                wait = json.decode(value, type=Wait) if name.startswith(WAIT) else Wait()
                if wait.child:
                    children[wait.child] = wait.service
        return children

    async def signal(self, task_id: str, name: str, value: str) -> str:
        """Store a field like `put`, and resume the task if it is suspended. Raises `StoreFull`."""
        stored = await _SIGNAL.run(
            self.transport,
            "send a signal",
            steps=steps_key(task_id),
            task_id=task_id,
            name=name,
            value=value,
            ttl_ms=math.ceil(PENDING_TTL_S * 1000),
        )
        if isinstance(stored, int):
            raise StoreFull(f"the steps of task {task_id} have reached {TASK_SHARE:.0%} of the store's memory")
        return text_of(name, stored)

    async def get(self, task_id: str, name: str) -> str | None:
        """Return the value of a step, or `None` if it has not finished."""
        value = await _GET.run(self.transport, "read a step", steps=steps_key(task_id), name=name)
        return None if value is None else text_of(name, value)

    async def put(self, task_id: str, name: str, value: str, ttl_s: float) -> str:
        """Store a step's value unless it already has one, and return the stored value.

        This also resets the expiry of all the task's steps to `ttl_s` seconds.

        Raises:
            TaskResultError: The task's steps would exceed `TASK_SHARE` of the memory.
        """
        stored = await _PUT.run(
            self.transport,
            "store a step",
            steps=steps_key(task_id),
            name=name,
            value=value,
            ttl_ms=math.ceil(ttl_s * 1000),
        )
        if isinstance(stored, int):
            raise TaskResultError(
                f"step {name!r} ran, but its result cannot be stored: the task's steps would exceed "
                f"{stored / (1 << 20):.1f} MiB ({TASK_SHARE:.0%} of the store's memory); store references to large "
                "values, or split the task"
            )
        return text_of(name, stored)

    async def renew(self, task_id: str, ttl_s: float) -> None:
        """Keep an unfinished task's steps for at least `ttl_s` seconds."""
        await _RENEW.run(self.transport, "renew steps", steps=steps_key(task_id), ttl_ms=math.ceil(ttl_s * 1000))

    async def reclaim(self, horizon_ms: int, result_ttl_s: float) -> None:
        """Expire the steps of the tasks that cannot arrive, and release their holds. See `fogactors.store.pending`."""
        async for keys in PendingStore(self.transport).keys(f"{PREFIX}*"):
            for task_id in await _REVIEW.run(self.transport, "review steps", steps_keys=keys, horizon_ms=horizon_ms):
                await self.expire(task_id.decode(errors="replace"), result_ttl_s)
        async for keys in PendingStore(self.transport).keys(holder_key("*")):
            holders = await _REVIEW_HOLDS.run(self.transport, "review holds", held_lists=keys, horizon_ms=horizon_ms)
            for holder in holders:
                await HoldStore(self.transport).release(holder.decode(errors="replace"), result_ttl_s)

    async def expire(self, task_id: str, ttl_s: float) -> None:
        """Make a finished task's steps evictable, like results, and expire them in `ttl_s` seconds.

        This also releases the results that the steps hold. See `fogactors.store.holds`.
        """
        keys = {"steps": steps_key(task_id), "held_list": holder_key(task_id)}
        has_holds = await _EXPIRE.run(
            self.transport, "expire steps", ttl_ms=math.ceil(ttl_s * 1000), durable=True, **keys
        )
        if has_holds:
            await HoldStore(self.transport).release(task_id, ttl_s)


def expiry_follow_up(task_id: str, ttl_s: float, on_reply: Callable[[int | None], None]) -> FollowUp:
    """Return the follow-up that expires a task's steps. Its reply is 1 if `StepStore.expire` must release holds."""
    return FollowUp("expire_steps", f"{math.ceil(ttl_s * 1000)} {task_id}", on_reply)


def steps_key(task_id: str) -> str:
    return PREFIX + task_id


def _by_name(fields: list[bytes]) -> dict[str, bytes]:
    return {name.decode(errors="replace"): value for name, value in zip(fields[::2], fields[1::2], strict=True) if name}


def text_of(name: str, value: bytes) -> str:
    """Decode the value of a step. Raises `StoreError`."""
    try:
        return value.decode()
    except UnicodeDecodeError as error:
        raise StoreError(f"cannot decode JSON in the result of step {name!r}: {error}") from None
