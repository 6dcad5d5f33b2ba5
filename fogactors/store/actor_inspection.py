"""Store operations for inspecting durable actors. See `fogactors.store.actors` for the keys."""

from __future__ import annotations

from typing import Final, NamedTuple

from fogactors.messages import ActorCounts
from fogactors.store.actors import BLOCKED, OUTBOX, PREFIX
from fogactors.store.transport import LuaScript, Operations

MAX_PROBLEMS: Final = 5000
"""The maximum number of blocked or retrying actors to count per service. Counting blocks the store."""

_COMMON: Final = f"""
local call, P = redis.call, '{PREFIX}'

-- Returns up to `limit` fields of a hash, mapped to their values.
local function scan(key, limit)
  local cursor, found, count = '0', {{}}, 0
  repeat
    local page = redis.pcall('HSCAN', key, cursor, 'COUNT', math.min(limit, 1000))
    if page.err then break end -- A worker will replace the corrupt key.
    for i = 1, #page[2], 2 do
      if count < limit and not found[page[2][i]] then found[page[2][i]], count = page[2][i + 1], count + 1 end
    end
    cursor = page[1]
  until cursor == '0' or count == limit
  return found
end

local function sorted_keys(map)
  local keys = {{}}
  for key in pairs(map) do keys[#keys + 1] = key end
  table.sort(keys)
  return keys
end

local function has_busy_worker(service)
  for worker in pairs(scan(P .. 'fence:' .. service, 1000)) do
    if call('EXISTS', P .. 'lease:' .. worker) == 1 then return true end
  end
end
"""

_SUMMARY: Final = LuaScript(f"""{_COMMON}
local rows, services, listed = {{}}, {{}}, {{}}
for _, name in ipairs(call('SMEMBERS', P .. 'types')) do
  local function size(command, kind) return tonumber(redis.pcall(command, P .. kind .. name)) or 0 end
  rows[name] = {{name, size('HLEN', 'state:'), size('LLEN', 'ready:') + size('LLEN', 'suspects:'), 0, 0, 0}}
  services[string.match(name, '^[^/]*')] = true
end
for service in pairs(services) do
  for address, problem in pairs(scan(P .. 'problems:' .. service, {MAX_PROBLEMS})) do
    local column = string.find(problem, '{BLOCKED}', 1, true) and 4 or 5
    local name, key = string.match(address, '^([^/]*/[^/]*)/(.*)$')
    local row = rows[name or '']
    if row then
      row[column], listed[column .. address] = row[column] + 1, problem
      if column == 4 and string.sub(key, 1, {len(OUTBOX)}) == '{OUTBOX}' then
        row[6] = row[6] + 1
        -- A type's outboxes usually have the same error, and must not displace the errors of its actors.
        if row[6] > 1 then listed[column .. address], listed['6' .. address] = nil, problem end
      end
    end
  end
end
local types, problems = {{}}, {{}}
for i, name in ipairs(sorted_keys(rows)) do types[i] = rows[name] end
for i, key in ipairs(sorted_keys(listed)) do
  if i > tonumber(ARGV[1]) then break end
  problems[i] = {{string.sub(key, 2), listed[key]}}
end
return {{types, problems}}
""")

_KEYS: Final = LuaScript(f"{_COMMON}return sorted_keys(scan(P .. 'state:' .. ARGV[1], tonumber(ARGV[2])))")

_UNCLAIMED: Final = LuaScript(f"""{_COMMON}
if has_busy_worker(string.match(ARGV[1], '^[^/]*')) then return false end
local address = call('LINDEX', P .. 'ready:' .. ARGV[1], 0) or call('LINDEX', P .. 'suspects:' .. ARGV[1], 0)
return address and address .. string.sub(call('LINDEX', P .. 'box:' .. address, 0) or '', 1, 200)
""")

_IS_OVERDUE: Final = LuaScript(f"""{_COMMON}
local service, limit = ARGV[1], string.format('%.0f', (call('TIME')[1] - ARGV[2]) * 1000)
for _, key in ipairs({{'timers:', 'wakeups:'}}) do
  if call('ZCOUNT', P .. key .. service, '-inf', limit) > 0 then return has_busy_worker(service) and 0 or 1 end
end
return 0
""")

_READ: Final = LuaScript(f"""{_COMMON}
local address = ARGV[1]
local service, name, key = string.match(address, '^([^/]*)/([^/]*)/(.*)$')
return {{
  call('HGET', P .. 'state:' .. service .. '/' .. name, key) or '',
  call('HGET', P .. 'problems:' .. service, address) or '',
  tonumber(call('HGET', P .. 'crashes:' .. service, address)) or 0,
  call('LLEN', P .. 'box:' .. address),
  call('LRANGE', P .. 'box:' .. address, 0, ARGV[2] - 1),
}}
""")

_RESUME: Final = LuaScript(f"""{_COMMON}
local address, expected, problem = unpack(ARGV)
local service = string.match(address, '^[^/]*')
local problems, wakeups = P .. 'problems:' .. service, P .. 'wakeups:' .. service
local stored = call('HGET', problems, address)
if stored == problem then return 1 end
-- A worker that holds the actor has already read the problem, and would overwrite it.
if stored ~= expected or not call('ZSCORE', wakeups, 'paused ' .. address) then return 0 end
call('HSET', problems, address, problem)
call('ZADD', wakeups, 0, 'paused ' .. address)
call('PUBLISH', P .. 'wake:' .. service, '')
return 1
""")


class StoredActor(NamedTuple):
    """An actor's undecoded data. `length` is the length of its mailbox, and `bodies` are the first messages."""

    record: bytes
    problem: bytes
    crashes: int
    length: int
    bodies: list[bytes]


class ActorInspection(Operations):
    """The store operations that list, read and resume durable actors."""

    async def summary(self, limit: int = 0) -> tuple[dict[str, ActorCounts], dict[str, bytes]]:
        """Return the counts of each actor type, and up to `limit` problems by address, with blocked actors first."""
        types, problems = await self.transport.run("list actor types", _SUMMARY, [], [limit], durable=False)
        counts = {name.decode(errors="replace"): ActorCounts(*numbers) for name, *numbers in types}
        return counts, {address.decode(errors="replace"): problem for address, problem in problems}

    async def keys(self, actor_type: str, limit: int) -> list[str]:
        """Return the keys of up to `limit` arbitrarily selected actors that have a stored state."""
        found = await self.transport.run("list actors", _KEYS, [], [actor_type, limit], durable=False)
        return [each.decode(errors="replace") for each in found]

    async def unclaimed(self, actor_type: str) -> bytes | None:
        """Return a value that identifies a type's next message, or `None` if any worker holds the service's actors."""
        return await self.transport.run("read the next ready actor", _UNCLAIMED, [], [actor_type], durable=False)

    async def is_overdue(self, service: str, late_s: float) -> bool:
        """Return whether a timer or a wakeup is `late_s` seconds overdue while no worker holds the service's actors."""
        return bool(await self.transport.run("find overdue timers", _IS_OVERDUE, [], [service, late_s], durable=False))

    async def read(self, address: str, limit: int) -> StoredActor:
        """Return an actor's data, with up to `limit` messages."""
        return StoredActor(*await self.transport.run("read an actor", _READ, [], [address, limit], durable=False))

    async def due_ms(self, timer: str) -> float | None:
        """Return the due time of a timer, given its `timer_name`, or `None` if it is already in the mailbox."""
        key = f"{PREFIX}timers:{timer.partition('/')[0]}"
        score = await self.transport.command("read an actor's timer", "ZSCORE", key, timer, durable=False)
        return None if score is None else float(score)

    async def resume(self, address: str, expected: bytes, problem: bytes) -> bool:
        """Replace a paused actor's problem if it equals `expected`, and resume the actor. Return `True` on success."""
        return bool(await self.transport.run("resume an actor", _RESUME, [], [address, expected, problem]))
