"""The history of tasks in the store: a log of chunks, bounded by age and by size.

The store does not parse chunks; `fogactors.tasks.history` writes and reads them. The limits are in the store, too,
so that a writer with other settings, or with none, cannot shorten the history.

| key in Redis | type | content |
|---|---|---|
| `fog:history:log` | stream | the chunks. Writers may not read it: it has the arguments of all services |
| `fog:history:index:sizes` | list | the position and size of each chunk, by which writers trim the stream |
| `fog:history:index:state` | hash | the last position, and the sum of the sizes |
| `fog:history:limits` | hash | seconds and bytes |
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fogactors.store.transport import LuaScript, Operations

KEEP_S: Final = 7 * 24 * 3600.0
MAX_MB: Final = 64
"""The default limits."""
CHUNK_BYTES: Final = 256 * 1024
"""The largest chunk. A page ends when it has this many bytes, so that it fits into one message."""
OVERHEAD_BYTES: Final = 200
"""Added to the size of each chunk: this approximates the cost of its index entries."""


class Page(Struct, frozen=True):
    """A part of the log. A position is the time at which a chunk was appended, in microseconds since 1970.

    Attributes:
        first: the position of the oldest chunk in the whole log; `None`: it is empty.
        chunks: positions and chunks, oldest first; empty at the end of the log.
    """

    first: int | None
    chunks: list[tuple[int, bytes]]


# The keys are not passed as KEYS: for those Redis requires the permission both to read and to write.
_COMMON: Final = """
local log, limits = 'fog:history:log', 'fog:history:limits'
local sizes, state = 'fog:history:index:sizes', 'fog:history:index:state'
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]

-- Deletes at most 10,000 chunks, so that other clients do not wait. The next call continues.
local function trim(keep_s, max_bytes)
  local bytes = tonumber(redis.call('HGET', state, 'bytes')) or 0
  for _ = 1, 10000 do
    local position, size = string.match(redis.call('LINDEX', sizes, 0) or '', '^(%d+) (%d+)$')
    if not position then return redis.call('HDEL', state, 'bytes') end
    if bytes <= tonumber(max_bytes) and tonumber(position) > now - keep_s * 1000000 then return end
    redis.call('LPOP', sizes)
    redis.call('XTRIM', log, 'MINID', position .. '-1')
    bytes = redis.call('HINCRBY', state, 'bytes', -size)
  end
end
"""

_APPEND: Final = LuaScript(
    f"""{_COMMON}
local position = string.format('%.0f', math.max(now, (redis.call('HGET', state, 'last') or 0) + 1))
local size = #ARGV[1] + {OVERHEAD_BYTES}
redis.call('XADD', log, position .. '-0', 'chunk', ARGV[1])
redis.call('RPUSH', sizes, position .. ' ' .. size)
redis.call('HSET', state, 'last', position)
redis.call('HINCRBY', state, 'bytes', size)
local set = redis.call('HMGET', limits, 'keep_s', 'max_bytes')
trim(set[1] or {KEEP_S}, set[2] or {MAX_MB << 20})
""",
    wall_clock=True,
)

_LIMIT: Final = LuaScript(
    f"""{_COMMON}
trim(ARGV[1], ARGV[2]) -- first, because a full Redis rejects a script that begins with a write that needs memory
redis.call('HSET', limits, 'keep_s', ARGV[1], 'max_bytes', ARGV[2])
""",
    wall_clock=True,
)

_READ: Final = LuaScript(f"""{_COMMON}
local found, total, after = {{}}, 0, ARGV[1] .. '-0'
while total < {CHUNK_BYTES} do
  local entry = redis.call('XRANGE', log, '(' .. after, '+', 'COUNT', 1)[1]
  if not entry then break end
  after, total = entry[1], total + #entry[2][2] + {OVERHEAD_BYTES}
  found[#found + 1] = {{string.match(after, '^%d+'), entry[2][2]}}
end
return {{string.match(redis.call('LINDEX', sizes, 0) or '', '^%d*'), found}}
""")


class HistoryStore(Operations):
    """The log of task history chunks."""

    async def append(self, chunk: bytes) -> None:
        """Append a chunk, and delete the oldest ones beyond the limits. After a lost reply it may be stored twice."""
        await self.transport.run("write the history", _APPEND, [], [chunk])

    async def limit(self, keep_s: float, max_bytes: int) -> None:
        """Set the limits, and delete the chunks beyond them."""
        await self.transport.run("limit the history", _LIMIT, [], [keep_s, max_bytes])

    async def read(self, after: int) -> Page:
        """Return the next chunks after a position; 0 is before the first."""
        first, found = await self.transport.run("read the history", _READ, [], [after])
        return Page(int(first) if first else None, [(int(position), chunk) for position, chunk in found])
