"""Detection of data loss: a store that was erased, or that was rolled back by restoring a backup.

A client writes a *mark*, which is a timestamp that is higher than every earlier one, and remembers it once the store
has confirmed the write. If the store later has an older mark for that client, or none, it has lost a confirmed write.
Each client has its own mark, because other clients would advance a shared one and hide the loss. Server IDs cannot
detect a loss: they change in a harmless restart or failover, but not when keys are restored into a running server.

Each loss is recorded with its *lost period*, the time range whose writes are missing. A flow's ID contains the mark
that was written when the flow was submitted. If a missing flow's mark is in a lost period, the flow was erased.
Otherwise, it has finished and expired.

A flow's ID can also reveal a loss that no running client detected. When a client writes its first mark, the store
records a *gap*: the interval between the store's newest mark and the new one. An intact store has issued no mark within
a gap, so a flow whose mark is in a gap was lost. Such a loss is recorded only if the ID comes from a step's message,
because a handle can be created with an ID that is mistyped or belongs to another store.

| Key | Type | Content |
|---|---|---|
| `fog:loss:marks` | sorted set | Clients, scored by their latest mark |
| `fog:loss:gaps` | sorted set | The mark before each gap, scored by the mark after it |
| `fog:loss:events` | sorted set | `<since> <until> <detected>` for each loss, scored by the mark that recorded it |
| `fog:loss:survivors` | set | The flows that were found in the store although their marks are in a lost period |
| `fog:loss:restored` | string | The Unix time of a restore, written by the tool or operator that performed it |

Marks are in microseconds. They never decrease, so they are ahead of the clock after the clock has been set back.
"""

from __future__ import annotations

import logging
import re
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal

from msgspec import Struct

from fogactors.entropy import random_hex
from fogactors.errors import StoreRejected
from fogactors.store.flows import FLOW
from fogactors.store.results import CANCELLED, RESULT_PREFIX
from fogactors.store.transport import LuaScript, Operations, Transport

MAX_MARKS: Final = 5000
MAX_GAPS: Final = 1000
MAX_EVENTS: Final = 100
KEEP_MS: Final = 400 * 24 * 3600 * 1000
"""The time to live of the keys after the last mark, in milliseconds. It exceeds the maximum delay of a task."""
WARN_FOR: Final = timedelta(days=1)
"""The period during which a loss is reported as a problem. It matches the default lifetime of an idempotency key."""

_GAPS: Final = "fog:loss:gaps"
_EVENTS: Final = "fog:loss:events"
_SURVIVORS: Final = "fog:loss:survivors"
_MARKED: Final = re.compile(r".+_([0-9a-f]{13})\.flow")
_DENIED: Final = re.compile("NOPERM|permission|ACL failure|user executing the script")
_UNIX_EPOCH: Final = datetime.fromtimestamp(0, UTC)


class DataLoss(Struct, frozen=True):
    """A loss of data.

    Attributes:
        detected: When the loss was detected, on the store's clock.
        since: The time that the store was rolled back to, or `None` if it was erased. The data may be slightly newer.
        until: The end of the lost period, which can be long before `detected`. Like `since`, it comes from a mark.
    """

    detected: datetime
    since: datetime | None
    until: datetime

    @property
    def summary(self) -> str:
        what = "was erased" if self.since is None else f"was rolled back to {self.since:%Y-%m-%d %H:%M:%S} UTC"
        return f"the store lost data: it {what} (detected at {self.detected:%Y-%m-%d %H:%M:%S} UTC)"


def marked_flow_id(unique: str, mark: int | None) -> str:
    """Return the ID of a new flow."""
    return f"{unique}{FLOW}" if mark is None else f"{unique}_{mark:013x}{FLOW}"


def mark_of(task_id: str) -> int | None:
    """Return the mark in a flow's ID. Return `None` for a task, or for a flow whose ID has no mark."""
    found = _MARKED.fullmatch(task_id) if task_id.endswith(FLOW) else None
    return None if found is None else int(found[1], 16)


def time_of(mark: int) -> datetime:
    return _UNIX_EPOCH + timedelta(microseconds=mark)


_PRELUDE: Final = f"""
-- ARGV: the client, its last confirmed mark or 0, and then the script's own arguments.
local MARKS, GAPS, EVENTS = 'fog:loss:marks', '{_GAPS}', '{_EVENTS}'
local SURVIVORS, RESTORED = '{_SURVIVORS}', 'fog:loss:restored'
local kinds = {{[MARKS] = 'zset', [GAPS] = 'zset', [EVENTS] = 'zset', [SURVIVORS] = 'set', [RESTORED] = 'string'}}
for key, kind in pairs(kinds) do
  local found = redis.call('TYPE', key).ok
  if found ~= kind and found ~= 'none' then redis.call('DEL', key) end
end
local corrupt = redis.call('ZCOUNT', MARKS, 2^52, '+inf') -- Such a mark would overflow the later ones.
if corrupt > 0 then redis.call('ZREMRANGEBYRANK', MARKS, 0 - corrupt, -1) end
local client, last, time = ARGV[1], tonumber(ARGV[2]), redis.call('TIME')
local now = time[1] * 1000000 + time[2]

local function text(number) return string.format('%.0f', number) end
local function score(key, rank) return tonumber(redis.call('ZRANGE', key, rank, rank, 'WITHSCORES')[2]) or 0 end
local function latest() return redis.call('ZRANGE', EVENTS, -1, -1)[1] or '' end

-- Runs `write` with a new mark, and returns the mark.
local function mark(write)
  -- A script that starts with a deletion can write to a full store. The size of these keys is limited.
  redis.call('ZREMRANGEBYRANK', MARKS, 0, -{MAX_MARKS} - 1)
  local newest = score(MARKS, -1)
  local new = math.max(now, newest + 1, last + 1)
  write(new, newest)
  redis.call('ZADD', MARKS, text(new), client)
  for _, key in ipairs({{MARKS, GAPS, EVENTS, SURVIVORS}}) do redis.call('PEXPIRE', key, '{KEEP_MS}') end
  return new
end

local function gap_around(at)
  local gap = redis.call('ZRANGE', GAPS, '(' .. text(at), '+inf', 'BYSCORE', 'LIMIT', 0, 1, 'WITHSCORES')
  if (tonumber(gap[1]) or at) < at then return tonumber(gap[1]), tonumber(gap[2]) end
end

-- Records the loss of the writes around the mark `at`.
local function lose(at)
  local since, upto = gap_around(at)
  local older = redis.call('ZCOUNT', MARKS, '-inf', '(' .. text(at))
  since = since or older > 0 and score(MARKS, older - 1) or 0
  mark(function(new)
    redis.call('ZADD', EVENTS, text(new), text(since) .. ' ' .. text(upto or new) .. ' ' .. text(now))
    redis.call('ZREMRANGEBYRANK', EVENTS, 0, -{MAX_EVENTS} - 1)
  end)
end

-- Returns whether another client has recorded the loss of the mark `at`. A recent event may describe an older loss.
local function is_recorded(at)
  for _, event in ipairs(redis.call('ZRANGE', EVENTS, text(at), '+inf', 'BYSCORE')) do
    if (tonumber(string.match(event, '^%d+ (%d+)')) or 0) > at then return true end
  end
end

local stored = tonumber(redis.call('ZSCORE', MARKS, client)) or 0
local is_trimmed = redis.call('ZCARD', MARKS) >= {MAX_MARKS} and score(MARKS, 0) > last
if stored < last and not is_trimmed and not is_recorded(last) then lose(last) end

local restored = redis.call('GET', RESTORED)
if restored then
  redis.call('DEL', RESTORED)
  -- A running client may have detected this restore already.
  local at = math.min(now - 1000000, (tonumber(string.match(restored, '^%d+')) or math.huge) * 1000000)
  local detected = tonumber(string.match(latest(), '%d+$')) or 0
  if detected < at or detected > now then lose(score(MARKS, -1) + 1) end
end

local function reply(value) return {{value, latest()}} end
"""

_CHECK: Final = LuaScript(f"{_PRELUDE} return reply(0)", wall_clock=True)

_MARK: Final = LuaScript(
    f"""{_PRELUDE}
-- Removes the shorter half of the older gaps. Short-lived clients add many short gaps, and a restore leaves a long one.
local function trim_gaps()
  local older, lengths = redis.call('ZRANGE', GAPS, 0, {MAX_GAPS // 2 - 1}, 'WITHSCORES'), {{}}
  local function length(rank) return older[2 * rank + 2] - (tonumber(older[2 * rank + 1]) or math.huge) end
  for rank = 0, {MAX_GAPS // 2 - 1} do lengths[rank + 1] = length(rank) end
  table.sort(lengths)
  for rank = {MAX_GAPS // 2 - 1}, 0, -1 do
    if length(rank) <= lengths[{MAX_GAPS // 4}] then redis.call('ZREMRANGEBYRANK', GAPS, rank, rank) end
  end
end

return reply(text(mark(function(new, newest)
  if last > 0 then return end
  redis.call('ZADD', GAPS, text(new), text(newest))
  if redis.call('ZCARD', GAPS) > {MAX_GAPS} then trim_gaps() end
end)))
""",
    wall_clock=True,
)

_FIND_FLOW: Final = LuaScript(
    f"""{_PRELUDE}
-- ARGV: id, the flow's mark, and 1 if the ID comes from a step's message.
-- Returns 0 if the flow was not erased, 1 if it was erased, and 2 if it was both erased and cancelled.
local id, at = ARGV[3], tonumber(ARGV[4])

local function is_lost()
  for _, event in ipairs(redis.call('ZRANGE', EVENTS, 0, -1)) do
    -- The period includes its start, because a flow is stored shortly after its mark.
    local since, upto = string.match(event, '^(%d+) (%d+)')
    if since and tonumber(since) <= at and at < tonumber(upto) then return true end
  end
  -- This store cannot have issued a mark that is in the future.
  local is_forgotten = gap_around(at) or score(MARKS, -1) < at and at < now
  if is_forgotten and ARGV[5] == '1' then lose(at) end
  return is_forgotten
end

-- The result is checked last, so that a step reveals the loss even if a handle has already failed the flow.
if redis.call('EXISTS', 'fog:flow:' .. id) == 1 or redis.call('SISMEMBER', SURVIVORS, id) == 1 or not is_lost()
  or redis.call('PTTL', '{RESULT_PREFIX}' .. id) ~= -2 then return reply(0) end
return reply(type(redis.pcall('ZSCORE', '{CANCELLED}', '0:' .. id)) == 'string' and 2 or 1)
""",
    wall_clock=True,
)


class LossDetector(Operations):
    """The store operations that detect data loss. Each of them compares the store with this client's last mark.

    If the user's Redis ACL denies these operations, they log one warning and detect nothing.

    Attributes:
        latest: The most recent loss, as of the last reply.
    """

    def __init__(self, transport: Transport) -> None:
        super().__init__(transport)
        self.latest: DataLoss | None = None
        self._client = random_hex(8)
        self._last = 0
        self._has_warned = False

    async def check(self) -> DataLoss | None:
        """Return the most recent loss that any client has detected. Write to the store only to record a new loss."""
        await self._run("check for data loss", _CHECK, durable=False)
        return self.latest

    async def recorded(self) -> list[DataLoss]:
        """Return every recorded loss, in the order of detection."""
        events = await self.transport.command("read the data losses", "ZRANGE", _EVENTS, 0, -1, durable=False)
        return [loss for event in events if (loss := _decode_loss(event))]

    async def mark(self) -> int | None:
        """Write a mark and return it. From now on, this client detects the loss of any earlier write."""
        if mark := await self._run("write a mark", _MARK, durable=True):
            self._last = max(self._last, mark)
        return mark or None

    async def erased(self, flow_id: str, *, has_step: bool = False) -> Literal["lost", "cancelled"] | None:
        """Return the outcome of a flow that the store has lost, or `None` if it exists or has merely expired.

        Pass `has_step=True` if the ID comes from a step's message. A loss that the ID reveals is then recorded, so that
        other clients see it.
        """
        if (mark := mark_of(flow_id)) is None:
            return None
        found = await self._run("look for a lost flow", _FIND_FLOW, flow_id, mark, int(has_step), durable=False)
        return None if not found else "lost" if found == 1 else "cancelled"

    async def keep_survivor(self, flow_id: str) -> None:
        """Record that a flow has survived a loss, so that it is not reported as lost after it expires."""
        await self.transport.command("record a restored flow", "SADD", _SURVIVORS, flow_id)
        await self.transport.command("record a restored flow", "PEXPIRE", _SURVIVORS, KEEP_MS)

    async def adopt_flows(self) -> None:
        """Treat missing flows that were submitted to a previous store as expired instead of lost."""
        if await self.mark():
            await self.transport.command("adopt earlier flows", "DEL", _GAPS)

    async def _run(self, operation: str, script: LuaScript, *args: Any, durable: bool) -> int:
        try:
            value, event = await self.transport.run(
                operation, script, [], [self._client, self._last, *args], durable=durable
            )
        except StoreRejected as error:
            if not _DENIED.search(str(error)):
                raise
            if not self._has_warned:
                self._has_warned = True
                logging.getLogger("fogactors.store").warning(
                    "data loss cannot be detected: %s; update the ACL with `fogactors access redis-acl`", error
                )
            return 0
        self.latest = _decode_loss(event)
        return int(value)


def _decode_loss(event: bytes) -> DataLoss | None:
    if not (found := re.fullmatch(rb"(\d{1,16}) (\d{1,16}) (\d{1,16})", event)):
        return None
    since, until, detected = map(int, found.groups())
    return DataLoss(time_of(detected), time_of(since) if since else None, time_of(until))
