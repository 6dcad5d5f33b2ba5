"""Records of started task attempts, which are used to detect duplicate deliveries and crashes.

| Key | Type | Content |
|---|---|---|
| `fog:attempt:<generation>:<task id>` | string | The latest attempt that has started |
| `fog:attempt:starts:<generation>:<task id>` | set | The unfinished starts of that attempt |
| `fog:attempt:released:<task id>:<start>` | string | A marker for a start that was released before it arrived |
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, NamedTuple

from fogactors.store.results import attempt_key, result_key, starts_key
from fogactors.store.transport import LuaScript, Operations, ttl_ms

UNCOUNTED: Final = -1
"""The value that `start_attempt` returns if it cannot count how often an attempt has started.

In that case, the attempt is allowed to run.
"""
LATE_START_S: Final = 300.0
"""How long a `start_attempt` request that timed out is assumed to be in transit, in seconds."""


@dataclass(slots=True, frozen=True)
class AttemptStart:
    """The record that a worker writes when it starts an attempt.

    If a worker crashes after publishing a retry but before acknowledging the original, the broker holds two copies of
    the task. Only one copy may run, because otherwise each copy would run all of the remaining attempts.

    Args:
        task_id: The ID of the task.
        generation: The task's generation.
        attempt: The attempt number.
        mark: A value that distinguishes two publishes of the same retry.
        hops: The number of times that this copy has been republished.
        start: A unique ID for this delivery, in the form `<worker>:<random>`.
        is_revocable: Whether releasing this start makes the task count as never started, so that its deadline applies.
    """

    task_id: str
    generation: int
    attempt: int
    mark: str
    hops: int
    start: str = ""
    is_revocable: bool = False


class Starts(NamedTuple):
    """A summary of a task's previous starts.

    Attributes:
        has_started: Whether any attempt of the task has been recorded as started.
        unreleased: The number of starts of this copy that have not been released, or `UNCOUNTED`.
    """

    has_started: bool
    unreleased: int


_COUNT: Final = LuaScript("""
-- KEYS: attempt, starts. ARGV: the copy. Returns -1 if no attempt has started, or else the copy's number of starts.
if redis.call('TYPE', KEYS[1]).ok ~= 'string' then return -1 end
if redis.call('GET', KEYS[1]) ~= ARGV[1] or redis.call('TYPE', KEYS[2]).ok ~= 'set' then return 0 end
return redis.call('SCARD', KEYS[2])
""")

_START: Final = LuaScript("""
-- KEYS: attempt, result, starts, released. ARGV: attempt, mark, hops, ttl in ms, generation, start. Returns 0 if a
-- later attempt or another copy has started, otherwise the number of this copy's starts. If the task has a result, the
-- attempt expires with it.
local known = redis.call('TYPE', KEYS[1]).ok == 'string' and redis.call('GET', KEYS[1]) or ''
local attempt, hops, mark = string.match(known, '^(%d+) (%d+) (.*)$')
if attempt then
  local begun, mine = tonumber(attempt), tonumber(ARGV[1])
  if begun > mine or (begun == mine and (mark ~= ARGV[2] or tonumber(hops) > tonumber(ARGV[3]))) then return 0 end
end
local ttl = tonumber(ARGV[4])
local record = redis.call('TYPE', KEYS[2]).ok == 'string' and redis.call('GET', KEYS[2])
if record then
  local readable, ended = pcall(cjson.decode, record)
  local rest = redis.call('PTTL', KEYS[2])
  if readable and rest > 0 and (ended['generation'] or 0) >= tonumber(ARGV[5]) then ttl = rest end
end
local copy = ARGV[1] .. ' ' .. ARGV[3] .. ' ' .. ARGV[2]
redis.call('SET', KEYS[1], copy, 'PX', ttl)
if known ~= copy or redis.call('TYPE', KEYS[3]).ok ~= 'set' then redis.call('DEL', KEYS[3]) end
redis.call('SADD', KEYS[3], ARGV[6])
redis.call('PEXPIRE', KEYS[3], ttl)
local count = redis.call('SCARD', KEYS[3])
if redis.call('TYPE', KEYS[4]).ok == 'string' then redis.call('SREM', KEYS[3], ARGV[6]) end
return count
""")

_RELEASE: Final = LuaScript("""
-- KEYS: starts, released, attempt. ARGV: start, ttl in ms, `is_revocable`. A missing start may still be in transit on
-- another connection, so leave a marker for it. A full store may reject the marker, but then it also rejects the start.
if redis.call('SREM', KEYS[1], ARGV[1]) == 0 then
  redis.pcall('SET', KEYS[2], '1', 'PX', ARGV[2])
elseif ARGV[3] == '1' and redis.call('SCARD', KEYS[1]) == 0 then
  redis.call('DEL', KEYS[3])
end
return 0
""")


class AttemptOperations(Operations):
    """The `Store` methods for attempts."""

    async def start_attempt(self, start: AttemptStart, *, ttl_s: float) -> int:
        """Record that an attempt has started. The record lasts `ttl_s` seconds or until the task's result expires.

        Returns:
            0 if the attempt must not run, because a later attempt or another copy of the same attempt has started.
            Otherwise, the number of times this copy has been started without finishing, including the current start.
            Each earlier start was recorded by a process that either crashed or has not yet called `release_start`.
        """
        keys = [attempt_key(start.generation, start.task_id), result_key(start.task_id), _starts_key(start)]
        args = [start.attempt, start.mark, start.hops, ttl_ms(ttl_s), start.generation, start.start]
        return int(await self.transport.run("start an attempt", _START, [*keys, _released_key(start)], args))

    async def count_starts(self, start: AttemptStart) -> Starts:
        """Look up the earlier starts of a task, without recording a new one."""
        keys = [attempt_key(start.generation, start.task_id), _starts_key(start)]
        copy = f"{start.attempt} {start.hops} {start.mark}"
        count = int(await self.transport.run("count the starts of an attempt", _COUNT, keys, [copy], durable=False))
        return Starts(count >= 0, max(count, 0))

    async def release_start(self, start: AttemptStart) -> None:
        """Remove the record of a started attempt, so that the attempt is not counted as a crash.

        This also applies to a `start_attempt` request that reaches the store up to `LATE_START_S` seconds later.
        """
        keys = [_starts_key(start), _released_key(start), attempt_key(start.generation, start.task_id)]
        args = [start.start, ttl_ms(LATE_START_S), int(start.is_revocable)]
        await self.transport.run("release the start of an attempt", _RELEASE, keys, args)


def _released_key(start: AttemptStart) -> str:
    return f"fog:attempt:released:{start.task_id}:{start.start}"


def _starts_key(start: AttemptStart) -> str:
    return starts_key(start.generation, start.task_id)
