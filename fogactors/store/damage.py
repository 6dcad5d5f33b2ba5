"""Damage reports for corrupt entries that a script has set aside, and for records lost from a damaged journal.

A script that finds a corrupt entry in a shared key removes the entry, so that it cannot block other work, and adds a
report. `fogactors status` shows the reports until an operator acknowledges them.

| Key | Type | Content |
|---|---|---|
| `fog:damage:reports` | hash | The Unix time and the details of each report, by subject |
| `fog:damage:classes` | set | The actor classes whose states may have been lost, or `*` for all classes |
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

from msgspec import Struct

from fogactors.store.transport import LuaScript, Operations

REPORTS: Final = "fog:damage:reports"
CLASSES: Final = "fog:damage:classes"
ALL_CLASSES: Final = "*"
MAX_REPORTS: Final = 100
"""The number of reports at which scripts stop adding reports."""
MAX_DETAIL: Final = 1000
"""The maximum number of bytes of a corrupt entry that its report includes."""

SHARED_KEYS: Final = {
    "hash": ("fog:budget:usage", "fog:history:index:state", "fog:history:limits", "fog:nodes", REPORTS),
    "list": ("fog:budget:recent", "fog:history:index:sizes"),
    "set": ("fog:actor:types", "fog:beats", "fog:paused"),
    "stream": ("fog:history:log",),
    "zset": (
        *("fog:budget:buckets", "fog:budget:evictable", "fog:budget:ledger", "fog:flow:due", "fog:flow:resumed"),
        *("fog:limit:keyed", "fog:limit:names", "fog:schedule:failing", "fog:schedule:ids"),
    ),
}
"""The keys on which the work of all services depends, by type. Most roles lack permission to replace them."""

CHECKED: Final = f"""
-- Returns the integer in a stored value, or nil. The limit leaves room for arithmetic without a loss of precision.
local function integer(text)
  local number = type(text) == 'string' and string.find(text, '^%-?%d+$') and tonumber(text)
  return number and math.abs(number) < 2^52 and number or nil
end

-- Reports an entry that the caller has removed from a key. A role that may not report damage skips the report.
local function set_aside(key, entry)
  local count = redis.pcall('HLEN', '{REPORTS}')
  if type(count) ~= 'number' or count >= {MAX_REPORTS} then return end
  local report = redis.call('TIME')[1] .. ' removed ' .. string.sub(entry, 1, {MAX_DETAIL})
  redis.pcall('HSET', '{REPORTS}', string.sub(key, 1, {MAX_DETAIL}), report)
end

-- Runs a command on a key. If the key has the wrong type, or its counter is not an integer, sets that aside first.
local function checked(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) ~= 'table' or not reply.err then return reply end
  if string.find(reply.err, 'WRONGTYPE', 1, true) then
    if redis.pcall('UNLINK', key) == 1 or redis.pcall('DEL', key) == 1 then
      set_aside(key, 'a value of the wrong type')
    end
  elseif command == 'HINCRBY' and not integer(redis.call('HGET', key, (...)) or '0') then
    redis.call('HDEL', key, (...))
    set_aside(key, 'the counter ' .. (...))
  end
  return redis.call(command, key, ...)
end
"""
"""Lua code for the scripts that read entries written by other processes."""

_SCRUB: Final = LuaScript(f"""{CHECKED}
-- ARGV: pairs of a key and its type.
for i = 1, #ARGV, 2 do
  local kind = redis.call('TYPE', ARGV[i]).ok
  if kind ~= ARGV[i + 1] and kind ~= 'none' then
    redis.call('UNLINK', ARGV[i])
    set_aside(ARGV[i], 'a value of the wrong type')
  end
end
""")

_READ: Final = LuaScript(f"""
local reports, classes = redis.pcall('HGETALL', '{REPORTS}'), redis.pcall('SMEMBERS', '{CLASSES}')
local rows = {{}}
for i = 1, #reports, 2 do rows[#rows + 1] = {{reports[i], reports[i + 1]}} end
table.sort(rows, function(a, b) return a[1] < b[1] end)
if classes.err then classes = {{'{ALL_CLASSES}'}} end
table.sort(classes)
return {{rows, classes}}
""")


class DamageReport(Struct, frozen=True):
    """A damage report.

    Attributes:
        subject: The corrupt key, or the damaged file.
        at: When the damage was found, or `None` if the report itself is corrupt.
        detail: A description of the lost data. For a corrupt entry, this includes the start of the entry.
    """

    subject: str
    at: datetime | None
    detail: str


class Damage(Struct, frozen=True):
    """The damage that no operator has acknowledged.

    Attributes:
        classes: The actor classes whose states may have been lost, as `<service>/<class>`, or `*` for all classes.
            Actors of these classes run only if they have a stored state.
    """

    reports: tuple[DamageReport, ...] = ()
    classes: tuple[str, ...] = ()

    def __bool__(self) -> bool:
        return bool(self.reports or self.classes)


class DamageStore(Operations):
    """The store operations for damage reports."""

    async def scrub(self) -> None:
        """Set aside the shared keys that have the wrong type."""
        args = [word for kind, keys in SHARED_KEYS.items() for key in keys for word in (key, kind)]
        await self.transport.run("check the shared keys", _SCRUB, [], args, durable=False)

    async def report(self, report: DamageReport, classes: Sequence[str] = ()) -> None:
        """Add a report, and block the actors of `classes` that have no stored state."""
        if classes:
            await self.transport.command("report damage", "SADD", CLASSES, *classes)
        seconds = round(report.at.timestamp()) if report.at else ""
        await self.transport.command("report damage", "HSET", REPORTS, report.subject, f"{seconds} {report.detail}")

    async def read(self) -> Damage:
        """Return the damage that has not been acknowledged."""
        rows, classes = await self.transport.run("read the damage reports", _READ, [], [], durable=False)
        return Damage(tuple(_decode(subject, body) for subject, body in rows), tuple(map(_text, classes)))

    async def acknowledge(self) -> None:
        """Delete the reports, and let actors that may have lost their states start from their defaults."""
        await self.transport.command("acknowledge the damage", "DEL", CLASSES, REPORTS)


def _decode(subject: bytes, body: bytes) -> DamageReport:
    seconds, _, detail = body.partition(b" ")
    at = datetime.fromtimestamp(int(seconds), UTC) if seconds.isdigit() and len(seconds) <= 10 else None
    return DamageReport(_text(subject), at, _text(detail))


def _text(stored: bytes) -> str:
    """Decode untrusted bytes, and escape the characters that could control a terminal."""
    text = stored.decode(errors="backslashreplace")
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)
