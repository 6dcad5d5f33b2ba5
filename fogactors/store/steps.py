"""Storage for the results of `ctx.step` calls.

A task's steps are stored in the hash `fog:steps:<task id>`. The key does not include the generation, so that a replayed
dead letter skips the steps that have already finished. The field with the empty name holds the size of the hash.
"""

from __future__ import annotations

import math
from typing import Final

from fogactors.errors import TaskResultError
from fogactors.store.budget import BUDGET, KEY_BYTES
from fogactors.store.holds import HoldStore, holder_key
from fogactors.store.transport import LuaScript, Operations

STEP_TTL_S: Final = 7 * 24 * 3600.0
"""The default time to live for an unfinished task's step results, in seconds.

The value matches the retention period for dead letters.
"""

TASK_SHARE: Final = 0.1
"""The share of the store's memory limit that the steps of one task may use."""

_PRELUDE: Final = f"""{BUDGET}
-- KEYS: steps. Each write changes the expiry time of all the steps, so the budget counts them in a different bucket.
local size = integer(checked('HGET', KEYS[1], '')) or 0
local function refund()
  if size > 0 then charge('steps', 0 - size, redis.call('PTTL', KEYS[1])) end
end
"""

_GET: Final = LuaScript(f"""{BUDGET}
-- KEYS: steps. ARGV: name. The memory budget is checked here, before the task's first step has any side effects.
return redis.call('EXISTS', KEYS[1]) == 0 and rejection('steps') or checked('HGET', KEYS[1], ARGV[1])
""")

_PUT: Final = LuaScript(f"""{_PRELUDE}
-- ARGV: name, value, ttl in ms. Returns the stored value, or the limit that the steps would exceed.
local stored = redis.call('HGET', KEYS[1], ARGV[1])
if measure().is_full then return stored or out_of_memory() end
local new_size = stored and size or size + #ARGV[1] + #ARGV[2] + {KEY_BYTES}
if new_size > size and new_size > {TASK_SHARE} * budget.limit then return {TASK_SHARE} * budget.limit end
refund()
redis.call('HSET', KEYS[1], ARGV[1], stored or ARGV[2], '', new_size)
redis.call('PEXPIRE', KEYS[1], ARGV[3])
charge('steps', new_size, ARGV[3])
return stored or ARGV[2]
""")

_EXPIRE: Final = LuaScript(f"""{_PRELUDE}
-- KEYS: steps, holds. ARGV: ttl in ms. Returns 1 if the task holds any results.
if redis.call('HDEL', KEYS[1], '') == 1 then
  refund()
  index_results({{KEYS[1]}}, size, ARGV[1])
end
redis.call('PEXPIRE', KEYS[1], ARGV[1])
return redis.call('EXISTS', KEYS[2])
""")


class StepStore(Operations):
    """The store operations for step results, which are stored as JSON."""

    async def get(self, task_id: str, name: str) -> str | None:
        """Return the value of a step, or `None` if it has not finished.

        Raises:
            StoreFull: The task has no steps yet, and steps have reached their share of the memory.
        """
        value = await self.transport.run("read a step", _GET, _keys(task_id), [name])
        return None if value is None else value.decode()

    async def put(self, task_id: str, name: str, value: str, ttl_s: float) -> str:
        """Store a step's value unless it already has one, and return the stored value.

        This also resets the expiry of all the task's steps to `ttl_s` seconds.

        Raises:
            TaskResultError: The task's steps would exceed `TASK_SHARE` of the memory.
        """
        stored = await self.transport.run("store a step", _PUT, _keys(task_id), [name, value, math.ceil(ttl_s * 1000)])
        if isinstance(stored, int):
            raise TaskResultError(
                f"step {name!r} ran, but its result cannot be stored: the task's steps would exceed "
                f"{stored / (1 << 20):.1f} MiB ({TASK_SHARE:.0%} of the store's memory); store references to large "
                "values, or split the task"
            )
        return stored.decode()

    async def expire(self, task_id: str, ttl_s: float) -> None:
        """Make a finished task's steps evictable, like results, and expire them in `ttl_s` seconds.

        This also releases the results that the steps hold. See `fogactors.store.holds`.
        """
        keys = [*_keys(task_id), holder_key(task_id)]
        if await self.transport.run("expire steps", _EXPIRE, keys, [math.ceil(ttl_s * 1000)]):
            await HoldStore(self.transport).release(task_id, ttl_s)


def _keys(task_id: str) -> list[str]:
    return [f"fog:steps:{task_id}"]
