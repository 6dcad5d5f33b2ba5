"""The results of `ctx.step`.

The steps of a task are the hash `fog:steps:<task id>`. The key has no generation, so that a replayed dead letter
continues after its finished steps.
"""

from __future__ import annotations

import math
from typing import Final

from fogactors.store.transport import LuaScript, Operations

STEP_TTL_S: Final = 7 * 24 * 3600.0
"""Seconds that the steps of an unfinished task are kept by default: as long as a dead letter."""


_GET: Final = LuaScript("return redis.call('HGET', KEYS[1], ARGV[1])")

_EXPIRE: Final = LuaScript("redis.call('PEXPIRE', KEYS[1], ARGV[1])")

_PUT: Final = LuaScript(f"""
-- KEYS: steps. ARGV: name, value, ttl in ms.
redis.call('HSETNX', KEYS[1], ARGV[1], ARGV[2])
redis.call('PEXPIRE', KEYS[1], ARGV[3])
{_GET.source}
""")


class StepStore(Operations):
    """The finished steps of all tasks. Values are JSON."""

    async def get(self, task_id: str, name: str) -> str | None:
        """Return the value of a step, or `None` if it has not finished."""
        value = await self.transport.run("read a step", _GET, _keys(task_id), [name])
        return None if value is None else value.decode()

    async def put(self, task_id: str, name: str, value: str, ttl_s: float) -> str:
        """Store a value unless the step has one, and keep all steps of the task for `ttl_s`. Return the stored one."""
        return (
            await self.transport.run("store a step", _PUT, _keys(task_id), [name, value, math.ceil(ttl_s * 1000)])
        ).decode()

    async def expire(self, task_id: str, ttl_s: float) -> None:
        """Delete all steps of a task after `ttl_s`."""
        await self.transport.run("expire steps", _EXPIRE, _keys(task_id), [math.ceil(ttl_s * 1000)])


def _keys(task_id: str) -> list[str]:
    return [f"fog:steps:{task_id}"]
