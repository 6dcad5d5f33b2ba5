"""Holds, which keep a result from expiring or being evicted while another task still needs it.

The task that needs the result is the *holder*. A hold can be placed before the result exists. Holds expire, so a holder
that crashes cannot leak memory.

| Key | Type | Content |
|---|---|---|
| `fog:hold:on:<task id>` | set | The holders of a task's result, and ` <bytes> <key>` for each key that is held |
| `fog:hold:by:<holder>` | list | The IDs of the tasks whose results a holder holds |
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from fogactors.store.budget import BUDGET, KEY_BYTES
from fogactors.store.transport import LuaScript, Operations, ttl_ms

BATCH: Final = 200
"""The maximum number of holds per request, so that no request blocks the store for long."""
_HOLD_BYTES: Final = 3 * KEY_BYTES

RETAIN: Final = """
local function hold_key(id) return 'fog:hold:on:' .. id end

local function report_unheld() redis.call('HSET', USAGE, 'unheld_at', now_ms()) end

-- Makes a finished task's keys expire after `ttl`, or later if the task's result is held.
local function retain(id, keys, bytes, ttl)
  local held = redis.call('PTTL', hold_key(id))
  if held > 0 and has_room('held_results') then
    ttl = math.max(ttl + 2 * TOLERANCE, held) -- The new expiry time also protects the keys from an earlier index entry.
    if redis.call('SADD', hold_key(id), ' ' .. bytes .. ' ' .. keys[1]) == 1 then
      charge('held_results', bytes, ttl)
      budget.held_results, budget.spare = budget.held_results + bytes, budget.spare - bytes
    end
  else
    if held > 0 then report_unheld() end
    index_results(keys, bytes, ttl)
  end
  for _, key in ipairs(keys) do redis.call('PEXPIRE', key, ttl) end
end
"""
"""Lua code for the scripts that store results. It requires `BUDGET`."""

_PRELUDE: Final = f"""{BUDGET}{RETAIN}
-- KEYS: the holder's list. ARGV: holder, ttl in ms, and then the script's own arguments.
local holder, ttl = ARGV[1], tonumber(ARGV[2])

-- Applies `retain` to a task's result and, for a finished flow, to the flow, unless it is kept for resuming.
local function retain_existing(id, ttl_of)
  local key, flow = 'fog:result:' .. id, 'fog:flow:' .. id
  local body = redis.pcall('GET', key)
  if type(body) ~= 'string' then return end
  retain(id, {{key}}, #body, ttl_of(key, body))
  if redis.call('PTTL', flow) > 0 and redis.pcall('HEXISTS', flow, 'kept') ~= 1 then
    retain(id, {{flow}}, tonumber(redis.pcall('HGET', flow, 'bytes')) or 0, ttl_of(key, body))
  end
end
"""

_HOLD: Final = LuaScript(f"""{_PRELUDE}
-- ARGV: task ids.
local rejected = rejection('held_results')
if rejected then
  report_unheld()
  return rejected
end
for i = 3, #ARGV do
  local id, key = ARGV[i], hold_key(ARGV[i])
  local held = redis.call('PTTL', key)
  if redis.call('SADD', key, holder) == 1 then
    redis.call('RPUSH', KEYS[1], id)
    charge('held_results', {_HOLD_BYTES}, ttl)
  end
  redis.call('PEXPIRE', key, math.max(ttl, held))
  if held < ttl then retain_existing(id, function(result) return redis.call('PTTL', result) end) end
end
redis.call('PEXPIRE', KEYS[1], ttl)
""")

_RELEASE: Final = LuaScript(f"""{_PRELUDE}
-- Returns 1 if the holder has more holds.
local function ttl_of(_, body)
  local own_s = tonumber(string.match(string.sub(body, -50), '"result_ttl":([^,}}]+)}}$'))
  return own_s and math.ceil(own_s * 1000) or ttl
end
for _ = 1, {BATCH} do
  local id = redis.call('LPOP', KEYS[1])
  if not id then return 0 end
  local key = hold_key(id)
  local held = redis.call('PTTL', key)
  if redis.call('SREM', key, holder) == 1 then
    charge('held_results', 0 - {_HOLD_BYTES}, held)
    local members, is_shared = redis.call('SMEMBERS', key), false
    for _, member in ipairs(members) do is_shared = is_shared or string.sub(member, 1, 1) ~= ' ' end
    if not is_shared then
      for _, member in ipairs(members) do
        local bytes, name = string.match(member, '^ (%d+) (.*)$')
        local rest = redis.call('PTTL', name)
        if rest > 0 then charge('held_results', 0 - bytes, rest) end
      end
      redis.call('UNLINK', key)
      retain_existing(id, ttl_of)
    end
  end
end
return 1
""")


class HoldStore(Operations):
    """The store operations for holds. A holder is any name that does not start with a space."""

    async def hold(self, holder: str, task_ids: Sequence[str], ttl_s: float) -> None:
        """Keep the results of tasks or flows until `release` is called, or for at most `ttl_s` seconds.

        Raises:
            StoreFull: Held results have reached their share of the memory.
        """
        for start in range(0, len(task_ids), BATCH):
            args = [holder, ttl_ms(ttl_s), *task_ids[start : start + BATCH]]
            await self.transport.run("hold results", _HOLD, [holder_key(holder)], args)

    async def release(self, holder: str, result_ttl_s: float) -> None:
        """Remove all of a holder's holds.

        A result that has no other holder then expires after its `result_ttl`, which defaults to `result_ttl_s` seconds.
        """
        while await self.transport.run(
            "release results", _RELEASE, [holder_key(holder)], [holder, ttl_ms(result_ttl_s)]
        ):
            pass


def holder_key(holder: str) -> str:
    return f"fog:hold:by:{holder}"
