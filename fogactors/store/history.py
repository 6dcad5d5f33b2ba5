"""Task history, stored as a log of chunks that is bounded by age and size.

The store does not parse chunks; `fogactors.tasks.history` encodes and decodes them. The limits are also kept in the
store, so that a writer with different or missing settings cannot shorten the history.

| Key | Type | Content |
|---|---|---|
| `fog:history:log` | stream | The chunks. Writers cannot read them, because they contain every service's arguments. |
| `fog:history:index:sizes` | list | The position and size of each chunk, which writers use to trim the stream |
| `fog:history:index:state` | hash | The last position and the total size |
| `fog:history:limits` | hash | The maximum age in seconds and the maximum size in bytes |
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from fogactors.store.budget import HEADROOM, MEMORY
from fogactors.store.damage import CHECKED
from fogactors.store.transport import LuaScript, Operations

KEEP_S: Final = 7 * 24 * 3600.0
MAX_MB: Final = 64
"""The default size limit for the history, in MiB. `KEEP_S` is the default age limit."""
MIN_SHARE: Final = 0.05
"""The fraction of the store's memory limit that the history may still use when memory is low."""
CHUNK_BYTES: Final = 256 * 1024
"""The maximum size of a chunk in bytes. The same limit applies to pages, so that each page fits in one message."""
OVERHEAD_BYTES: Final = 200
"""The approximate index overhead per chunk, in bytes. The overhead counts toward the history's size limit."""


class Page(Struct, frozen=True):
    """A page of the log. A chunk's position is the time it was appended, in microseconds since the Unix epoch.

    Attributes:
        first: The position of the oldest chunk in the whole log, or `None` if the log is empty.
        chunks: `(position, chunk)` pairs, oldest first. The list is empty at the end of the log.
    """

    first: int | None
    chunks: list[tuple[int, bytes]]


# The keys are not passed in KEYS, because Redis would then require both read and write permission for each of them.
_COMMON: Final = f"""{MEMORY}{CHECKED}
local log, limits = 'fog:history:log', 'fog:history:limits'
local sizes, state = 'fog:history:index:sizes', 'fog:history:index:state'
local time = redis.call('TIME')
local now, skipped_s = time[1] * 1000000 + time[2], time[3] or 0 -- Only the embedded store reports clock steps.

-- Deletes at most 10,000 chunks, so that other clients do not wait. The next call continues.
local function trim(keep_s, max_bytes)
  local bytes = integer(redis.call('HGET', state, 'bytes')) or 0
  local used, limit = server_memory()
  if used and is_attainable(limit) then
    -- The history shrinks before results are evicted, because their headroom is based on the smaller available memory.
    local excess = used - (1 - {HEADROOM}) * limit
    max_bytes = math.min(max_bytes, math.max({MIN_SHARE} * limit, bytes - excess))
  end
  for _ = 1, 10000 do
    local entry = redis.call('LINDEX', sizes, 0)
    if not entry then return bytes ~= 0 and redis.call('HDEL', state, 'bytes') end
    local position, size = string.match(entry, '^(%d+) (%d+)$')
    if not (integer(position) and integer(size)) then position, size = '0', '0' end -- Skip a corrupt entry.
    if bytes <= tonumber(max_bytes) and tonumber(position) > now - (keep_s + skipped_s) * 1000000 then return end
    redis.call('LPOP', sizes)
    redis.call('XTRIM', log, 'MINID', position .. '-1')
    bytes = checked('HINCRBY', state, 'bytes', 0 - size)
  end
end
"""

_APPEND: Final = LuaScript(
    f"""{_COMMON}
local set = redis.call('HMGET', limits, 'keep_s', 'max_bytes')
local keep_s, max_bytes = tonumber(set[1]) or {KEEP_S}, integer(set[2]) or {MAX_MB << 20}
trim(keep_s, max_bytes) -- Trim first, because a full Redis rejects a script whose first write needs memory.
local position = string.format('%.0f', math.max(now, (integer(redis.call('HGET', state, 'last')) or 0) + 1))
local size = #ARGV[1] + {OVERHEAD_BYTES}
redis.call('XADD', log, position .. '-0', 'chunk', ARGV[1])
redis.call('RPUSH', sizes, position .. ' ' .. size)
redis.call('HSET', state, 'last', position)
checked('HINCRBY', state, 'bytes', size)
trim(keep_s, max_bytes)
""",
    wall_clock=True,
)

_LIMIT: Final = LuaScript(
    f"""{_COMMON}
trim(ARGV[1], ARGV[2]) -- Trim first, because a full Redis rejects a script whose first write needs memory.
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
        """Append a chunk and trim the log to its limits. If the reply is lost, the chunk may be stored twice."""
        # The history does not need a replica, but waiting for the journal limits the number of unsaved chunks.
        await self.transport.run("write the history", _APPEND, [], [chunk], durable=not self.transport.min_replicas)

    async def limit(self, keep_s: float, max_bytes: int) -> None:
        """Set the history's age and size limits, and delete the chunks that exceed them."""
        await self.transport.run("limit the history", _LIMIT, [], [keep_s, max_bytes])

    async def read(self, after: int) -> Page:
        """Return the page of chunks that follows a position. Pass 0 to read from the start of the log."""
        first, found = await self.transport.run("read the history", _READ, [], [after], durable=False)
        return Page(int(first) if first else None, [(int(position), chunk) for position, chunk in found])
