"""The history of tasks in the store: a log of chunks, bounded by age and by size.

The store does not look into a chunk; `fogactors.tasks.history` writes and reads them. The limits are in the store, too,
so that a writer with other settings, or with none, cannot shorten the history.

| key in Redis | type | content |
|---|---|---|
| `fog:history:log` | stream | the chunks. Writers may not read it: it has the arguments of all services |
| `fog:history:index:sizes` | list | the position and size of each chunk, by which writers trim the stream |
| `fog:history:index:state` | hash | the last position, and the sum of the sizes |
| `fog:history:limits` | hash | seconds and bytes |
"""

from __future__ import annotations

import time
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Any, Final, Protocol

from msgspec import Struct

from fogactors.errors import StoreUnavailable
from fogactors.journal import Journal

KEEP_S: Final = 7 * 24 * 3600.0
MAX_MB: Final = 64
"""The default limits."""
CHUNK_BYTES: Final = 256 * 1024
"""The largest chunk. A page ends when it has this many bytes, so that it fits into one message."""
OVERHEAD_BYTES: Final = 200
"""Counted for each chunk beside its own size: small ones take more memory for their place in the log."""


class Page(Struct, frozen=True):
    """A part of the log. A position is the time at which a chunk was appended, in microseconds since 1970.

    Attributes:
        first: the position of the oldest chunk in the whole log; `None`: it is empty.
        chunks: positions and chunks, oldest first; empty at the end of the log.
    """

    first: int | None
    chunks: list[tuple[int, bytes]]


class History(Protocol):
    """A client of the log. All methods raise `StoreUnavailable`."""

    async def append(self, chunk: bytes) -> None:
        """Append a chunk, and delete the oldest ones beyond the limits. After a lost answer it may be there twice."""
        ...

    async def limit(self, keep_s: float, max_bytes: int) -> None:
        """Set the limits, and delete the chunks beyond them."""
        ...

    async def read(self, after: int) -> Page:
        """Return the next chunks behind a position; 0 is before the first."""
        ...


# -- in memory, or in the journal


class HistoryLog:
    """The log that all clients of a `Keyspace` share. With a journal the chunks are only on disk."""

    def __init__(self) -> None:
        self._limits: tuple[float, int] | None = None
        self._sizes: deque[tuple[int, int]] = deque()
        self._bytes = 0
        self._last = 0
        self._chunks: dict[int, bytes] = {}
        self._journal: Journal | None = None

    def keep(self, journal: Journal) -> None:
        """Continue the log of the last process."""
        self._journal = journal
        for position, size in journal.chunk_sizes():
            self._count(position, size)

    def append(self, chunk: bytes) -> None:
        if self._journal is not None and self._journal.last_error:  # with a full disk chunks would pile up in memory
            raise StoreUnavailable(self._journal.last_error)
        position = max(self._last + 1, time.time_ns() // 1000)
        self._count(position, len(chunk))
        if self._journal is None:
            self._chunks[position] = chunk
        else:
            self._journal.put_chunk(position, chunk)
        # A saved log may be longer than the default limits, and the reaper is about to set its own.
        if self._limits is not None or self._journal is None:
            self.limit(*self._limits or (KEEP_S, MAX_MB << 20))

    def _count(self, position: int, size: int) -> None:
        self._sizes.append((position, size + OVERHEAD_BYTES))
        self._bytes += size + OVERHEAD_BYTES
        self._last = position

    def limit(self, keep_s: float, max_bytes: int) -> None:
        self._limits = keep_s, max_bytes
        expired = (time.time() - keep_s) * 1e6
        while self._sizes and (self._bytes > max_bytes or self._sizes[0][0] <= expired):
            position, size = self._sizes.popleft()
            self._bytes -= size
            if self._journal is None:
                del self._chunks[position]
            else:
                self._journal.put_chunk(position, None)

    async def read(self, after: int) -> Page:
        first = self._sizes[0][0] if self._sizes else None
        positions, total = list[int](), 0
        for position, size in islice(self._sizes, bisect_right(self._sizes, after, key=lambda each: each[0]), None):
            positions.append(position)
            if (total := total + size) >= CHUNK_BYTES:
                break
        if self._journal is not None and positions:
            return Page(first, await self._journal.read_chunks(after, len(positions)))
        return Page(first, [(position, self._chunks[position]) for position in positions])


class MemoryHistory:
    """One client's access to a `HistoryLog`. Implements `History`."""

    def __init__(self, log: HistoryLog, reach: Callable[..., Awaitable[object]]) -> None:
        self._log = log
        self._reach = reach

    async def append(self, chunk: bytes) -> None:
        await self._reach(storing=True)
        self._log.append(chunk)

    async def limit(self, keep_s: float, max_bytes: int) -> None:
        await self._reach()
        self._log.limit(keep_s, max_bytes)

    async def read(self, after: int) -> Page:
        await self._reach()
        return await self._log.read(after)


# -- in Redis

# The keys are not passed as KEYS: for those Redis requires the permission both to read and to write.
_COMMON: Final = """
local log, limits = 'fog:history:log', 'fog:history:limits'
local sizes, state = 'fog:history:index:sizes', 'fog:history:index:state'
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]

-- Deletes at most 10,000 chunks, so that other clients do not wait. The next call goes on.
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

_APPEND: Final = f"""{_COMMON}
local position = string.format('%.0f', math.max(now, (redis.call('HGET', state, 'last') or 0) + 1))
local size = #ARGV[1] + {OVERHEAD_BYTES}
redis.call('XADD', log, position .. '-0', 'chunk', ARGV[1])
redis.call('RPUSH', sizes, position .. ' ' .. size)
redis.call('HSET', state, 'last', position)
redis.call('HINCRBY', state, 'bytes', size)
local set = redis.call('HMGET', limits, 'keep_s', 'max_bytes')
trim(set[1] or {KEEP_S}, set[2] or {MAX_MB << 20})
"""

_LIMIT: Final = f"""{_COMMON}
trim(ARGV[1], ARGV[2]) -- first, because a full Redis refuses a script that begins with a write that needs memory
redis.call('HSET', limits, 'keep_s', ARGV[1], 'max_bytes', ARGV[2])
"""

_READ: Final = f"""{_COMMON}
local found, total, after = {{}}, 0, ARGV[1] .. '-0'
while total < {CHUNK_BYTES} do
  local entry = redis.call('XRANGE', log, '(' .. after, '+', 'COUNT', 1)[1]
  if not entry then break end
  after, total = entry[1], total + #entry[2][2] + {OVERHEAD_BYTES}
  found[#found + 1] = {{string.match(after, '^%d+'), entry[2][2]}}
end
return {{string.match(redis.call('LINDEX', sizes, 0) or '', '^%d*'), found}}
"""


class RedisHistory:
    """Implements `History`. `run` runs a script, with a text for errors, its keys and its arguments."""

    def __init__(self, run: Callable[[str, str, list[str], list[Any]], Awaitable[Any]]) -> None:
        self._run = run

    async def append(self, chunk: bytes) -> None:
        await self._run("write the history", _APPEND, [], [chunk])

    async def limit(self, keep_s: float, max_bytes: int) -> None:
        await self._run("limit the history", _LIMIT, [], [keep_s, max_bytes])

    async def read(self, after: int) -> Page:
        first, found = await self._run("read the history", _READ, [], [after])
        return Page(int(first) if first else None, [(int(position), chunk) for position, chunk in found])
