"""Storage for the keys of unique tasks, which are claimed and released as the task's state changes.

A unique task has an ordinary idempotency key for its time window, and a *lock* for as long as it is unfinished. A
submission is a duplicate if either exists. Recording any result removes the lock, and recording a result other than a
success also removes the idempotency key. This happens in the script that records the result, so it needs no
cooperation from the process that runs that script.

A lost task never gets a result, so the lock expires unless the workers that receive the task renew it. A task that
has missed its deadline gets no result until a worker receives it, so the next submission releases its key instead.

| Key | Type | Content |
|---|---|---|
| `fog:once:<key>` | string | The claim on the time window (see `fogactors.store.idempotency`) |
| `fog:unique:lock:<key>` | string | The claim of the unfinished task, in the same format |
| `fog:unique:task:<task id>` | string | `<generation> <deadline> <key>`, because a task is cancelled by its ID alone |
"""

from __future__ import annotations

from typing import Final

from fogactors.store.budget import BUDGET, KEY_BYTES
from fogactors.store.finished import FINISHED, chunks_of
from fogactors.store.idempotency import Claim, claim_key
from fogactors.store.transport import LuaScript, Operations, ttl_ms

PREFIX: Final = "fog:unique:"
LOCK: Final = f"{PREFIX}lock:"

UNIQUE: Final = f"""
local function unique_keys(key, id) return '{claim_key("")}' .. key, '{LOCK}' .. key, '{PREFIX}task:' .. id end

-- Returns the ID of the task that holds a claim.
local function holder_of(name)
  local claim = redis.pcall('GET', name)
  if type(claim) == 'string' then return string.match(claim, '^[pc]:(.+)$') end
end

-- Deletes a key or, if a value is given, replaces it.
local function rewrite(name, value, ttl)
  local old, rest = redis.pcall('GET', name), redis.call('PTTL', name)
  if type(old) == 'string' and rest > 0 then charge('idempotency_keys', 0 - #name - #old - {KEY_BYTES}, rest) end
  if not value then return redis.call('DEL', name) end
  redis.call('SET', name, value, 'PX', ttl)
  charge('idempotency_keys', #name + #value + {KEY_BYTES}, ttl)
end

-- Returns the generation and the state of an encoded result, or nothing if it cannot be read.
local function outcome_of(body)
  if type(body) ~= 'string' then return end
  local readable, result = pcall(cjson.decode, body)
  if readable and type(result) == 'table' then return tonumber(result['generation']) or 0, result['state'] end
end

-- Returns the generation, deadline and key of a task that holds a lock. The deadline is a Unix time, or 0 for none.
local function entry_of(id)
  local entry = redis.pcall('GET', '{PREFIX}task:' .. id)
  if type(entry) == 'string' then return string.match(entry, '^(%d+) ([%d.]+) (.+)$') end
end

-- Releases a task's lock and, unless it has succeeded, its time window. Claims of other tasks are not changed.
local function unique_on_recorded(id, body)
  local locked, _, key = entry_of(id)
  if not key then return end
  local generation, state = outcome_of(body)
  if not generation or generation < tonumber(locked) then return end -- A replay holds the lock.
  ignore_memory_limit()
  local window, lock, task = unique_keys(key, id)
  if state ~= 'succeeded' and holder_of(window) == id then rewrite(window) end
  if holder_of(lock) == id then rewrite(lock) end
  rewrite(task)
end
"""
"""Lua code for the scripts that store results. It requires `BUDGET`."""

_PRELUDE: Final = f"""{BUDGET}{UNIQUE}
-- KEYS: window, lock. ARGV: key, task id, and then the script's own arguments.
local key, id = ARGV[1], ARGV[2]
local window, lock, task = unique_keys(key, id)

local function result_of(task_id) return redis.pcall('GET', 'fog:result:' .. task_id) end

local function take(state, generation, deadline, lock_ttl, window_ttl)
  rewrite(lock, state .. id, lock_ttl)
  rewrite(task, generation .. ' ' .. deadline .. ' ' .. key, lock_ttl)
  if window_ttl ~= '0' and not holder_of(window) then rewrite(window, state .. id, window_ttl) end
end

local function confirm_window()
  if redis.pcall('GET', window) == 'p:' .. id then redis.call('SET', window, 'c:' .. id, 'KEEPTTL') end
end
"""

_CLAIM: Final = LuaScript(f"""{_PRELUDE}{FINISHED}
-- ARGV: lock ttl in ms, window in ms, `holder`, `now`, the holder's chunk. Returns the claim that applies.
local function presumed_result(holder)
  if holder ~= ARGV[5] then return end
  if has_finished(ARGV[7], ARGV[8]) then return '{{"state":"succeeded"}}' end
  local _, deadline = entry_of(holder)
  deadline = tonumber(deadline or 0) or 0
  local has_started = redis.call('PTTL', 'fog:attempt:0:' .. holder) > 0
  if 0 < deadline and deadline < tonumber(ARGV[6]) and not has_started then return '{{"state":"expired"}}' end
end

-- The holder may have finished or missed its deadline without releasing the lock.
local holder = holder_of(lock)
if holder then unique_on_recorded(holder, result_of(holder) or presumed_result(holder)) end
if holder_of(lock) then return redis.call('GET', lock) end
if ARGV[4] ~= '0' and holder_of(window) then return redis.call('GET', window) end
local rejected = rejection('idempotency_keys')
if rejected then return rejected end
take('p:', 0, 0, ARGV[3], ARGV[4])
return 'p:' .. id
""")

_CONFIRM: Final = LuaScript(f"""{_PRELUDE}
-- ARGV: lock ttl in ms, deadline. These may differ from the original values if another submitter took over the claim.
-- A missing claim is not stored again, because the task may have released it already.
ignore_memory_limit()
if redis.pcall('GET', lock) == 'p:' .. id then take('c:', 0, ARGV[4], ARGV[3], '0') end
confirm_window()
""")

_RENEW: Final = LuaScript(f"""{_PRELUDE}
-- ARGV: lock ttl in ms, the rest of the window in ms, generation, `may_acquire`, deadline.
local holder, finished = holder_of(lock), outcome_of(result_of(id))
if finished and finished >= tonumber(ARGV[5]) then return end
if holder ~= id and (holder or ARGV[6] == '0' or rejection('idempotency_keys')) then return end
ignore_memory_limit()
take('c:', ARGV[5], ARGV[7], ARGV[3], ARGV[4])
confirm_window()
""")

_RELEASE: Final = LuaScript(f"""{_PRELUDE}
ignore_memory_limit()
if holder_of(lock) == id then rewrite(lock) end
rewrite(task)
""")


class UniqueStore(Operations):
    """The store operations for the keys of unique tasks."""

    async def claim(
        self, key: str, task_id: str, lock_s: float, window_s: float, *, holder: str = "", now: float = 0.0
    ) -> Claim:
        """Claim a key and return the claim. If another task holds the key, return that task's claim instead.

        Args:
            key: The task's idempotency key, including its scope.
            task_id: The ID of the new task.
            lock_s: The number of seconds after which the task is presumed lost.
            window_s: The length of the time window in seconds, or 0 if the task has none.
            holder: The task ID that an earlier call returned. That task's lock is released if the task has missed its
                deadline, or if it has finished, even if its result is no longer stored.
            now: The Unix time with which to compare the deadline.

        Raises:
            StoreFull: The key is free, and idempotency keys have reached their share of the memory.
        """
        args = *_ttls(lock_s, window_s), holder, now, *chunks_of([(holder, 0)])
        return Claim.parse(await self._run("claim", _CLAIM, key, task_id, *args))

    async def confirm(self, key: str, task_id: str, lock_s: float, deadline: float = 0.0) -> None:
        """Mark the claim's task as published. Do nothing if the task no longer holds the key.

        The task loses the key unless it starts by the Unix time `deadline`. A value of 0 means no deadline.
        """
        await self._run("confirm", _CONFIRM, key, task_id, ttl_ms(lock_s), deadline)

    async def renew(
        self,
        key: str,
        task_id: str,
        generation: int,
        lock_s: float,
        window_s: float,
        *,
        may_acquire: bool,
        deadline: float = 0.0,
    ) -> None:
        """Lock a key for the next `lock_s` seconds, unless the task has finished or another task holds the lock.

        If `may_acquire` is true and the lock is free, the task acquires the lock and claims the remaining `window_s`
        seconds of its time window. This happens after a replay or a data loss. `deadline` replaces the deadline that
        was passed to `confirm`.
        """
        await self._run("renew", _RENEW, key, task_id, *_ttls(lock_s, window_s), generation, int(may_acquire), deadline)

    async def release(self, key: str, task_id: str) -> None:
        """Release the lock of an unfinished task. Do nothing if another task holds the lock."""
        await self._run("release", _RELEASE, key, task_id)

    async def _run(self, verb: str, script: LuaScript, key: str, *args: str | bytes | float) -> bytes:
        return await self.transport.run(f"{verb} a unique key", script, [claim_key(key), LOCK + key], [key, *args])


def _ttls(lock_s: float, window_s: float) -> tuple[int, int]:
    return ttl_ms(lock_s), ttl_ms(window_s) if window_s > 0 else 0
