"""The statuses of unfinished tasks, written by the workers that hold them.

| Key | Type | Content |
|---|---|---|
| `fog:status:<task id>` | string | `<version> <JSON of a HeldTaskStatus>`; expires unless its worker renews it |
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from fogactors.store.transport import LuaScript, Operations, transient, ttl_ms

_PREFIX: Final = transient("fog:status:")

UPDATE_BATCH: Final = 200
"""The maximum number of updates per request, so that no request blocks the store for long."""

_UPDATE: Final = LuaScript("""
-- KEYS: statuses. ARGV: ttl in ms, and then a version and a body for each status.
for i, key in ipairs(KEYS) do
  local version, body = ARGV[2 * i], ARGV[2 * i + 1]
  local stored = string.match(redis.call('GET', key) or '', '^(%d+) ') or '0'
  if tonumber(stored) <= tonumber(version) then
    if body == '' then redis.call('DEL', key) else redis.call('SET', key, version .. ' ' .. body, 'PX', ARGV[1]) end
  end
end
return 1
""")


class StatusUpdate(NamedTuple):
    """A change to the stored status of a task. The change is ignored if the stored status has a newer version.

    Attributes:
        task_id: The ID of the task.
        version: The time at which the worker first observed this status, in microseconds on the store's clock.
        body: The encoded status. An empty body removes the status.
    """

    task_id: str
    version: int
    body: bytes = b""


class StatusStore(Operations):
    """The store operations for the statuses of unfinished tasks."""

    async def update(self, updates: Sequence[StatusUpdate], ttl_s: float) -> None:
        """Apply updates. The statuses that are written expire after `ttl_s` seconds."""
        for start in range(0, len(updates), UPDATE_BATCH):
            batch = updates[start : start + UPDATE_BATCH]
            keys = [_PREFIX + each.task_id for each in batch]
            args = [ttl_ms(ttl_s), *(word for each in batch for word in (each.version, each.body))]
            await self.transport.run("write task statuses", _UPDATE, keys, args, durable=False)

    async def get(self, task_id: str) -> bytes | None:
        """Return the encoded status of a task, or `None` if no worker reports one."""
        stored = await self.transport.command("read a task's status", "GET", _PREFIX + task_id, durable=False)
        return None if stored is None else stored.partition(b" ")[2]
