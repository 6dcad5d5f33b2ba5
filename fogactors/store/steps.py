"""The results of `ctx.step` in the store: the protocol, and its implementations in memory and on Redis.

In Redis the steps of a task are the hash `fog:steps:<task id>`. The key has no generation, so that the replay of a dead
letter continues behind them.
"""

# The clients work on the store's private state, as in `memory.py`.
# pyright: reportPrivateUsage=false

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from fogactors.store.memory import Keyspace

STEP_TTL_S: Final = 7 * 24 * 3600.0
"""Seconds that the steps of an unfinished task are kept by default: as long as a dead letter."""


class Steps(Protocol):
    """The finished steps of all tasks. Values are JSON. Every method is idempotent, and raises `StoreUnavailable`."""

    async def get(self, task_id: str, name: str) -> str | None:
        """Return the value of a step, or `None` if it has not finished."""
        ...

    async def put(self, task_id: str, name: str, value: str, ttl_s: float) -> str:
        """Store a value unless the step has one, and keep all steps of the task for `ttl_s`. Return the stored one."""
        ...

    async def expire(self, task_id: str, ttl_s: float) -> None:
        """Delete all steps of a task after `ttl_s`."""
        ...


class MemorySteps:
    """One client's access to the steps of a `Keyspace`. Implements `Steps`."""

    def __init__(self, store: Keyspace, reach: Callable[..., Awaitable[object]]) -> None:
        self._store = store
        self._reach = reach

    async def get(self, task_id: str, name: str) -> str | None:
        await self._reach()
        return (self._store._steps.get(task_id) or {}).get(name)

    async def put(self, task_id: str, name: str, value: str, ttl_s: float) -> str:
        await self._reach(storing=True)
        steps = {name: value} | (self._store._steps.get(task_id) or {})
        self._store._steps.put(task_id, steps, ttl_s)
        await self._store.saved()
        return steps[name]

    async def expire(self, task_id: str, ttl_s: float) -> None:
        await self._reach()
        if (steps := self._store._steps.get(task_id)) is not None:
            self._store._steps.put(task_id, steps, ttl_s)


_GET: Final = "return redis.call('HGET', KEYS[1], ARGV[1])"
_EXPIRE: Final = "redis.call('PEXPIRE', KEYS[1], ARGV[1])"
_PUT: Final = f"""
-- KEYS: steps. ARGV: name, value, ttl in ms.
redis.call('HSETNX', KEYS[1], ARGV[1], ARGV[2])
redis.call('PEXPIRE', KEYS[1], ARGV[3])
{_GET}
"""


class RedisSteps:
    """Implements `Steps`. `run` runs a script: it takes its purpose, its text, its keys and its arguments."""

    def __init__(self, run: Callable[[str, str, list[str], list[Any]], Awaitable[Any]]) -> None:
        self._run = run

    async def get(self, task_id: str, name: str) -> str | None:
        value = await self._run("read a step", _GET, _keys(task_id), [name])
        return None if value is None else value.decode()

    async def put(self, task_id: str, name: str, value: str, ttl_s: float) -> str:
        return (await self._run("store a step", _PUT, _keys(task_id), [name, value, math.ceil(ttl_s * 1000)])).decode()

    async def expire(self, task_id: str, ttl_s: float) -> None:
        await self._run("expire steps", _EXPIRE, _keys(task_id), [math.ceil(ttl_s * 1000)])


def _keys(task_id: str) -> list[str]:
    return [f"fog:steps:{task_id}"]
