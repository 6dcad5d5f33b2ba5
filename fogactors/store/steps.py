"""Storage for the results of `ctx.step` calls.

A task's steps are stored in the hash `fog:steps:<task id>`. The key does not include the generation, so that a replayed
dead letter skips the steps that have already finished.
"""

from __future__ import annotations

import math
from typing import Final

from fogactors.store.transport import LuaScript, Operations

STEP_TTL_S: Final = 7 * 24 * 3600.0
"""The default time to live for an unfinished task's step results, in seconds.

The value matches the retention period for dead letters.
"""


_GET: Final = LuaScript("return redis.call('HGET', KEYS[1], ARGV[1])")

_EXPIRE: Final = LuaScript("redis.call('PEXPIRE', KEYS[1], ARGV[1])")

_PUT: Final = LuaScript(f"""
-- KEYS: steps. ARGV: name, value, ttl in ms.
redis.call('HSETNX', KEYS[1], ARGV[1], ARGV[2])
redis.call('PEXPIRE', KEYS[1], ARGV[3])
{_GET.source}
""")


class StepStore(Operations):
    """The store operations for step results, which are stored as JSON."""

    async def get(self, task_id: str, name: str) -> str | None:
        """Return the value of a step, or `None` if it has not finished."""
        value = await self.transport.run("read a step", _GET, _keys(task_id), [name])
        return None if value is None else value.decode()

    async def put(self, task_id: str, name: str, value: str, ttl_s: float) -> str:
        """Store a step's value unless it already has one, and return the stored value.

        This also resets the expiry of all the task's steps to `ttl_s` seconds.
        """
        return (
            await self.transport.run("store a step", _PUT, _keys(task_id), [name, value, math.ceil(ttl_s * 1000)])
        ).decode()

    async def expire(self, task_id: str, ttl_s: float) -> None:
        """Set all of a task's step results to expire in `ttl_s` seconds."""
        await self.transport.run("expire steps", _EXPIRE, _keys(task_id), [math.ceil(ttl_s * 1000)])


def _keys(task_id: str) -> list[str]:
    return [f"fog:steps:{task_id}"]
