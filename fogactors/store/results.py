"""Task results and cancellations.

| Key | Type | Content |
|---|---|---|
| `fog:result:<task id>` | string | The JSON of a `TaskResult` |
| `fog:result:<task id>.django` | string | The Django backend's state of the task, as a `TaskResult` |
| `fog:cancelled` | sorted set | `<generation>:<task id>`, scored by expiry time |
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Final, Literal

from msgspec.structs import replace

from fogactors.errors import MessageTooLarge
from fogactors.messages import TaskMessage, TaskResult
from fogactors.store.budget import BUDGET, CANCELLATION_BYTES, EVICTION, Backpressure, FlowBackpressure
from fogactors.store.finished import FINISHED, chunks_of
from fogactors.store.flows import FLOW, FLOW_BACKPRESSURE, ON_RECORDED
from fogactors.store.holds import RETAIN
from fogactors.store.transport import LuaScript, Operations, ttl_ms
from fogactors.store.unique import UNIQUE
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import notification_of

RESULT_TTL_S: Final = 900.0
"""The default result TTL in seconds. Duplicate results for a task are ignored during this time."""
CANCEL_KEEP_S: Final = 7 * 24 * 3600.0
"""The default lifetime of a cancellation in seconds.

The lifetime is long because a task can be delayed for days.
"""
RESULT_PREFIX: Final = "fog:result:"
DJANGO_STATE: Final = ".django"
"""The suffix of the ID under which the Django backend stores a task's state."""
DONE: Final = "fog:done:"
"""The prefix of the channels on which results are announced. See `notification_of`."""
CANCELLED: Final = "fog:cancelled"
CANCELLED_BATCH: Final = 2000
"""The number of cancellations to read per request, so that no request blocks the store for long."""
FINISHED_BATCH: Final = 200
"""The number of tasks that `finished` and `expired` look up per request."""

Recorded = Literal["recorded", "duplicate"]

_BACKPRESSURE: Final = -1
_FLOW_MUST_WAIT: Final = -2
_STORING: Final = f"""{BUDGET}{RETAIN}{ON_RECORDED}{FINISHED}
-- `notification` is a channel and a token, separated by a space.
local function announce(notification) redis.call('PUBLISH', string.match(notification, '^(%S+) (.*)')) end

-- Returns the keys that expire, and are evicted, together with a result.
local function keys_of(result, attempt)
  local keys = {{result}}
  for _, key in ipairs({{attempt, result .. '{DJANGO_STATE}'}}) do
    if redis.call('PTTL', key) > 0 then keys[#keys + 1] = key end
  end
  return keys
end
"""
_RECORDING: Final = f"""{_STORING}{EVICTION}
-- Returns an error or backpressure reply if new results cannot be stored. Evicts results only if `can_wait` is set.
local function refusal(can_wait)
  if can_wait == '1' and needs_backpressure() then return {_BACKPRESSURE} end
  if measure().is_full and budget.free <= 0 then return out_of_memory() end
end
"""

_RECORD: Final = LuaScript(f"""{_RECORDING}{FLOW_BACKPRESSURE}{UNIQUE}
-- KEYS: result, attempt, starts. ARGV: body, generation, ttl in ms, notification, id, `can_wait`, `is_provisional`,
-- and a chunk.
-- Returns 1 (recorded) or 0 (duplicate). The attempt record expires with the result. If it were kept for longer, a
-- resubmission of the same task would be treated as a duplicate.
local known = redis.pcall('GET', KEYS[1])
if type(known) == 'string' then -- Anything that is not a result is replaced.
  local readable, old = pcall(cjson.decode, known)
  local generation = readable and type(old) == 'table' and (tonumber(old['generation']) or 0)
  -- A task that was published twice may have been mistaken for a duplicate, so its outcome replaces the redirect.
  local is_redirect = generation and old['code'] == 'duplicate'
  if known == ARGV[1] or (generation and generation >= tonumber(ARGV[2]) and not is_redirect) then
    local rest = redis.call('PTTL', KEYS[1])
    if rest > 0 then redis.call('PEXPIRE', KEYS[2], rest) end
    add_finished(8, #ARGV)
    flow_on_recorded(KEYS[1], known) -- Redis has no rollback, and an earlier call may have failed after its SET.
    unique_on_recorded(ARGV[5], known)
    return known == ARGV[1] and 1 or 0
  end
end
if is_open_flow(ARGV[5]) then
  if is_resumed_since(ARGV[5], ARGV[2]) then return 0 end
  ignore_memory_limit() -- Finishing a flow frees its memory.
elseif ARGV[6] == '1' and flow_must_wait(ARGV[5], ARGV[1]) then
  return {_FLOW_MUST_WAIT}
else
  local refused = refusal(ARGV[6])
  if refused then return refused end
end
add_finished(8, #ARGV)
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[3])
redis.call('UNLINK', KEYS[3])
if ARGV[7] == '0' then retain(ARGV[5], keys_of(KEYS[1], KEYS[2]), #ARGV[1], ARGV[3]) end
flow_on_recorded(KEYS[1], ARGV[1])
unique_on_recorded(ARGV[5], ARGV[1])
announce(ARGV[4])
return 1
""")

_RECORD_NEW: Final = LuaScript(f"""{_RECORDING}
-- KEYS: results, and then pairs of an attempt and its starts, as in RECORD. ARGV: ttl in ms, the number of results,
-- their bodies, the number of channels, pairs of a channel and the tokens to publish there, and then the chunks.
-- The bodies share one argument, because redis-py is slow per argument. Each ends with a NUL byte, which JSON escapes.
-- Writes each result where there is none. Returns the positions of the others, which need RECORD.
local refused = refusal('1')
if refused then return refused end
local ttl, count, others, holds, keys, bytes = ARGV[1], tonumber(ARGV[2]), {{}}, {{}}, {{}}, 0
local function id_of(i) return string.sub(KEYS[i], {len(RESULT_PREFIX) + 1}) end
for i = 1, count do holds[i] = hold_key(id_of(i)) end
local has_holds = #holds > 0 and redis.call('EXISTS', unpack(holds)) > 0
local bodies, find, sub, stop = ARGV[3], string.find, string.sub, 0
for i = 1, count do
  local start = stop + 1
  stop = find(bodies, '\\0', start, true)
  local body = sub(bodies, start, stop - 1)
  local set = redis.pcall('SET', KEYS[i], body, 'NX', 'PX', ttl)
  if set and set.ok then
    if has_holds and redis.call('EXISTS', holds[i]) == 1 then
      retain(id_of(i), {{KEYS[i]}}, #body, ttl)
    else
      keys[#keys + 1], bytes = KEYS[i], bytes + #body
    end
    flow_on_recorded(KEYS[i], body)
  else
    others[#others + 1] = i
  end
end
for i = count + 1, #KEYS, 2 do
  if redis.call('PEXPIRE', KEYS[i], ttl) == 1 then keys[#keys + 1] = KEYS[i] end
  redis.call('UNLINK', KEYS[i + 1])
end
if #keys > 0 then index_results(keys, bytes, ttl) end
local first_chunk = 5 + 2 * ARGV[4]
add_finished(first_chunk, #ARGV)
if #others < count then
  for i = 5, first_chunk - 1, 2 do redis.call('PUBLISH', ARGV[i], ARGV[i + 1]) end
end
return others
""")

_CANCEL: Final = LuaScript(f"""{_STORING}{UNIQUE}
-- KEYS: result, cancelled, attempt. ARGV: body, generation, ttl in ms, notification, task id, ms to keep, chunk.
-- Returns the stored result, or nil if it has expired. The attempt expires with it, as in RECORD. Cancellations expire
-- on the server's clock, because a client with a skewed clock could otherwise delete other clients' cancellations.
-- The task is not recorded as finished, because it may stay in the broker and need to be cancelled again.
local stored = redis.pcall('GET', KEYS[1])
if not stored and has_finished(ARGV[7], ARGV[8]) then return false end
if type(stored) ~= 'string' then stored = nil end
local keep = stored == ARGV[1]
if stored and not keep then
  local readable, old = pcall(cjson.decode, stored)
  if readable and type(old) == 'table' then
    local generation = tonumber(old['generation']) or 0
    if generation > tonumber(ARGV[2]) then return stored end
    if generation == tonumber(ARGV[2]) then
      if old['state'] ~= 'cancelled' then return stored end
      keep = true
    end
  end
end
local most = share_of('cancellations')
if not keep then
  if budget.cancellations >= most and not is_open_flow(ARGV[5]) then
    return out_of_memory('cancellations have reached their limit of ' .. mib(most))
  end
  stored = ARGV[1]
  redis.call('SET', KEYS[1], stored, 'PX', ARGV[3])
  retain(ARGV[5], keys_of(KEYS[1], KEYS[3]), #stored, ARGV[3])
  announce(ARGV[4])
end
flow_on_recorded(KEYS[1], stored)
unique_on_recorded(ARGV[5], stored)
local kind, now = redis.call('TYPE', KEYS[2]).ok, now_ms()
if kind ~= 'zset' and kind ~= 'none' then redis.call('DEL', KEYS[2]) end
redis.call('ZADD', KEYS[2], now + ARGV[6], ARGV[2] .. ':' .. ARGV[5])
-- Delete expired ones: more than are added, but never so many that other clients have to wait.
local gone = redis.call('ZRANGE', KEYS[2], '-inf', now, 'BYSCORE', 'LIMIT', 0, 100)
if #gone > 0 then redis.call('ZREM', KEYS[2], unpack(gone)) end
redis.call('HSET', USAGE, 'cancellations', {CANCELLATION_BYTES} * redis.call('ZCARD', KEYS[2]))
return stored
""")

_EXPIRED: Final = LuaScript(f"""{BUDGET}{FINISHED}
-- KEYS: results. ARGV: a chunk for each result. Returns the positions of the finished tasks that have no result.
local expired = {{}}
for i, key in ipairs(KEYS) do
  if has_finished(ARGV[2 * i - 1], ARGV[2 * i]) and redis.call('PTTL', key) == -2 then expired[#expired + 1] = i end
end
return expired
""")

_REUSE: Final = LuaScript(f"""{BUDGET}{FINISHED}
-- KEYS: result. ARGV: its chunk.
if redis.call('PTTL', KEYS[1]) == -2 then remove_finished(ARGV[1], ARGV[2]) end
""")

_CANCELLED: Final = LuaScript("""
-- KEYS: cancelled. ARGV: cursor, approximate number. Returns the next cursor ('0' at the end) and members that have not
-- expired. ZSCAN misses no member; reading by rank would skip one for each that is deleted meanwhile.
if redis.call('TYPE', KEYS[1]).ok ~= 'zset' then return {'0', {}} end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local found, live = redis.call('ZSCAN', KEYS[1], ARGV[1], 'COUNT', ARGV[2]), {}
for i = 1, #found[2], 2 do
  if tonumber(found[2][i + 1]) > now then live[#live + 1] = found[2][i] end
end
return {found[1], live}
""")

_HAS_CANCELLED: Final = LuaScript("""
-- KEYS: cancelled. ARGV: members.
for _, member in ipairs(ARGV) do
  if type(redis.pcall('ZSCORE', KEYS[1], member)) == 'string' then return 1 end
end
return 0
""")

_RESTORE_CANCELLED: Final = LuaScript("""
-- KEYS: cancelled. ARGV: how long to keep in ms, members.
local expires = redis.call('TIME')[1] * 1000 + ARGV[1]
for i = 2, #ARGV do redis.call('ZADD', KEYS[1], 'NX', expires, ARGV[i]) end
""")


class ResultOperations(Operations):
    """The `Store` methods for results and cancellations. Recording the result of a flow step also advances its flow."""

    async def record(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, can_wait: bool = False, is_provisional: bool = False
    ) -> Recorded:
        """Store a result and publish a notification on the task's `done_channel`.

        Nothing is stored if a result already exists for the same generation of the task or a newer one.

        Args:
            result: The result to store.
            ttl_s: How long to keep the result, in seconds, unless it has a `result_ttl`.
            can_wait: Whether the caller handles `Backpressure`. Such a caller also evicts older results.
            is_provisional: Whether the record describes an unfinished task. Such a record is never evicted.

        Returns:
            `duplicate` if a different result was kept, otherwise `recorded`. Storing an identical result also returns
            `recorded`, so that a client can retry after a lost reply.

        Raises:
            Backpressure: The store is low on memory, and `can_wait` is true. Nothing was stored.
            FlowBackpressure: The result belongs to a flow step, flows have used up their share of the memory, and
                `can_wait` is true. Nothing was stored.
        """
        task_id = result.task_id
        is_outcome = not (is_provisional or task_id.endswith(DJANGO_STATE))
        keys = [result_key(task_id), *_attempt_keys(result)]
        ttl = ttl_ms(result.result_ttl or ttl_s)
        args = [
            encode(result),
            result.generation,
            ttl,
            _notification(task_id),
            task_id,
            int(can_wait),
            int(is_provisional),
            *chunks_of([(task_id, result.generation)] if is_outcome else []),
        ]
        reply = await self.transport.run("record a result", _RECORD, keys, args)
        if reply == _BACKPRESSURE:
            raise Backpressure
        if reply == _FLOW_MUST_WAIT:
            raise FlowBackpressure
        return "recorded" if reply else "duplicate"

    async def record_new(
        self, results: Sequence[TaskResult], *, registered: Sequence[TaskResult] = (), ttl_s: float = RESULT_TTL_S
    ) -> list[int]:
        """Store several results in one request.

        Each channel receives a single notification that lists the tokens of its finished tasks, separated by spaces.
        To stay cheap, this method does not release the keys of unique tasks. Use `record` for those.

        Args:
            results: The results to store. They must all have the same `result_ttl`.
            registered: Those of the results whose attempts were registered with `start_attempt`.
            ttl_s: How long to keep the results, in seconds, unless they have a `result_ttl`.

        Returns:
            The indexes of the results that were not stored. Pass each of those results to `record`.

        Raises:
            Backpressure: The store is low on memory. Nothing was stored.
        """
        finished: defaultdict[str, list[str]] = defaultdict(list)
        for each in results:
            channel, token = notification_of(each.task_id)
            finished[channel].append(token)
        notifications = [text for channel, tokens in finished.items() for text in (DONE + channel, " ".join(tokens))]
        keys = [RESULT_PREFIX + each.task_id for each in results]
        keys += (key for each in registered for key in _attempt_keys(each))
        ttl = ttl_ms((results[0].result_ttl if results else None) or ttl_s)
        chunks = chunks_of([(each.task_id, each.generation) for each in results])
        bodies = b"\0".join([*map(encode, results), b""])
        if bodies.count(0) != len(results):  # A task has returned a `Raw` value that is not valid JSON.
            return list(range(len(results)))
        args = [ttl, len(results), bodies, len(finished), *notifications, *chunks]
        try:
            reply = await self.transport.run("record results", _RECORD_NEW, keys, args)
        except MessageTooLarge:
            return list(range(len(results)))
        if reply == _BACKPRESSURE:
            raise Backpressure
        return [at - 1 for at in reply]

    async def result(self, task_id: str) -> TaskResult | None:
        """Return a task's result, or `None` if there is none."""
        body = await self.transport.command("read a result", "GET", result_key(task_id))
        return None if body is None else decode(body, TaskResult)

    async def delete_result(self, task_id: str) -> None:
        """Delete a task's result, if it has one."""
        await self.transport.command("delete a result", "UNLINK", result_key(task_id), durable=False)

    async def finished(self, task_ids: Sequence[str]) -> list[str]:
        """Return the IDs in `task_ids` that have a stored result."""
        found: list[str] = []
        for start in range(0, len(task_ids), FINISHED_BATCH):
            batch = task_ids[start : start + FINISHED_BATCH]
            bodies = await self.transport.command("look for results", "MGET", *map(result_key, batch))
            found += (id_ for id_, body in zip(batch, bodies, strict=True) if body is not None)
        return found

    async def expired(self, task_ids: Sequence[str], generation: int = 0) -> list[str]:
        """Return the IDs of the tasks that are known to have finished in `generation`, but no longer have a result."""
        found: list[str] = []
        for start in range(0, len(task_ids), FINISHED_BATCH):
            batch = task_ids[start : start + FINISHED_BATCH]
            chunks = [argument for each in batch for argument in chunks_of([(each, generation)])]
            found_at = await self.transport.run("look for expired results", _EXPIRED, [*map(result_key, batch)], chunks)
            found += (batch[int(at) - 1] for at in found_at)
        return found

    async def reuse_id(self, task_id: str) -> None:
        """Forget an earlier task with this ID if its result has expired, so that a new one counts as unfinished."""
        await self.transport.run("reuse an ID", _REUSE, [result_key(task_id)], chunks_of([(task_id, 0)]))

    async def cancel(
        self, result: TaskResult, *, ttl_s: float = RESULT_TTL_S, keep_s: float = CANCEL_KEEP_S
    ) -> TaskResult | None:
        """Record a result with the state `cancelled`, and remember the cancellation for `keep_s` seconds.

        Returns:
            The stored result. If the task had already finished, no cancellation is kept, and the return value is the
            earlier result, or `None` if that result has expired.
        """
        task_id = result.task_id
        chunk, notification = chunks_of([(task_id, result.generation)]), _notification(task_id)
        stored = await self.transport.run(
            "cancel a task",
            _CANCEL,
            [result_key(task_id), CANCELLED, attempt_key(result.generation, task_id)],
            [encode(result), result.generation, ttl_ms(ttl_s), notification, task_id, ttl_ms(keep_s), *chunk],
        )
        return None if stored is None else decode(stored, TaskResult)

    async def cancelled(self) -> dict[str, int]:
        """Map the ID of each cancelled task to its most recently cancelled generation."""
        found: dict[str, int] = {}
        cursor = "0"
        while True:
            args = [cursor, CANCELLED_BATCH]
            cursor, members = await self.transport.run("read the cancellations", _CANCELLED, [CANCELLED], args)
            for member in members:
                generation, _, task_id = member.decode(errors="replace").partition(":")
                if generation.isdecimal() and task_id:
                    found[task_id] = max(int(generation), found.get(task_id, 0))
            if int(cursor) == 0:
                return found

    async def has_cancelled(self, tasks: Sequence[tuple[str, int]]) -> bool:
        """Return whether any of these pairs of a task ID and a generation has been cancelled."""
        members = [f"{generation}:{task_id}" for task_id, generation in tasks]
        return bool(await self.transport.run("look for cancellations", _HAS_CANCELLED, [CANCELLED], members))

    async def restore_cancelled(self, cancelled: Mapping[str, int]) -> None:
        """Add the cancellations that the store has lost. The argument has the format that `cancelled` returns."""
        # A cancellation applies to all generations of a flow, and the generation of an erased flow is not known.
        members = [f"{0 if id_.endswith(FLOW) else generation}:{id_}" for id_, generation in cancelled.items()]
        for start in range(0, len(members), FINISHED_BATCH):
            args = [ttl_ms(CANCEL_KEEP_S), *members[start : start + FINISHED_BATCH]]
            await self.transport.run("restore the cancellations", _RESTORE_CANCELLED, [CANCELLED], args)


def done_channel(task_id: str) -> str:
    """Return the channel on which a task's result is announced."""
    return DONE + notification_of(task_id)[0]


def _notification(task_id: str) -> str:
    return DONE + " ".join(notification_of(task_id))


def result_key(task_id: str) -> str:
    return RESULT_PREFIX + task_id


def attempt_key(generation: int, task_id: str) -> str:
    return f"fog:attempt:{generation}:{task_id}"


def starts_key(generation: int, task_id: str) -> str:
    return f"fog:attempt:starts:{generation}:{task_id}"


def _attempt_keys(result: TaskResult) -> tuple[str, str]:
    return attempt_key(result.generation, result.task_id), starts_key(result.generation, result.task_id)


def duplicate_result(task: TaskMessage, holder: str, now: datetime) -> TaskResult:
    """Return a result that redirects a duplicate's ID to `holder`, the ID of the task that holds its key.

    Edge sites and actors need this redirect because they return a task's ID before they can claim its key.
    """
    result = TaskResult(task_id=task.id, name=task.name, state="succeeded", generation=task.generation, finished=now)
    return replace(result, code="duplicate", see=holder, note=f"it has the same idempotency key as {holder}")


def holder_of(result: TaskResult | None) -> str | None:
    """Return the ID of the task that holds the idempotency key, if the result belongs to a duplicate."""
    return result.see if result is not None and result.code == "duplicate" else None
