"""Idempotency keys. The string `fog:once:<key>` identifies the task that holds a key."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from fogactors.store.budget import BUDGET, KEY_BYTES
from fogactors.store.transport import LuaScript, Operations, ttl_ms


@dataclass(slots=True, frozen=True)
class Claim:
    """The task that holds an idempotency key.

    `confirmed` is true if the broker has confirmed that it received the task. Otherwise, the task may or may not have
    reached the broker, and it must be published again with the same ID.
    """

    task_id: str
    confirmed: bool

    @classmethod
    def parse(cls, stored: bytes) -> Claim:
        state, _, holder = stored.decode().partition(":")
        return cls(holder, confirmed=state == "c")


_HELD: Final = f"""{BUDGET}
-- A claim is `p:` (pending) or `c:` (confirmed) and the task id. Anything else was written by another program, and is
-- replaced.
local function holder_of(key)
  if redis.call('TYPE', key).ok ~= 'string' then return nil end
  return string.match(redis.call('GET', key), '^[pc]:(.+)$')
end

local function count(key, id, ttl) charge('idempotency_keys', #key + #id + {KEY_BYTES}, ttl) end
"""

_CLAIM: Final = LuaScript(f"""{_HELD}
-- KEYS: claims. ARGV: a task id and a ttl in ms for each. Returns the stored claims.
local claims, has_memory = {{}}, false
for i, key in ipairs(KEYS) do
  local id, ttl = ARGV[2 * i - 1], ARGV[2 * i]
  if not holder_of(key) then
    local rejected = not has_memory and rejection('idempotency_keys')
    if rejected then return rejected end
    has_memory = true
    redis.call('SET', key, 'p:' .. id, 'PX', ttl)
    count(key, id, ttl)
  end
  claims[i] = redis.call('GET', key)
end
return claims
""")

_CONFIRM: Final = LuaScript(f"""{_HELD}
-- KEYS and ARGV: as in CLAIM. An expired claim is stored again, because the task is in the broker.
for i, key in ipairs(KEYS) do
  local id, ttl, holder = ARGV[2 * i - 1], ARGV[2 * i], holder_of(key)
  if not holder or holder == id then
    ignore_memory_limit()
    redis.call('SET', key, 'c:' .. id, 'PX', ttl)
    if not holder then count(key, id, ttl) end
  end
end
""")

KeyRequest = tuple[str, str, float]
"""An idempotency key, the ID of a task, and the key's time to live in seconds."""


class IdempotencyOperations(Operations):
    """The `Store` methods for idempotency keys."""

    async def claim(self, key: str, task_id: str, *, ttl_s: float) -> Claim:
        """Claim a key for `ttl_s` seconds and return the claim.

        If another task already holds the key, return that task's claim instead.

        Raises:
            StoreFull: The key is new, and idempotency keys have reached their share of the memory.
        """
        return (await self.claim_many([(key, task_id, ttl_s)]))[0]

    async def claim_many(self, requests: Sequence[KeyRequest]) -> list[Claim]:
        """Claim several keys in order, in one request. If `StoreFull` is raised, none of them was claimed."""
        return list(map(Claim.parse, await self._run_for_keys("claim an idempotency key", _CLAIM, requests)))

    async def confirm(self, key: str, task_id: str, *, ttl_s: float) -> None:
        """Mark the claim's task as published. Do nothing if another task now holds the key."""
        await self.confirm_many([(key, task_id, ttl_s)])

    async def confirm_many(self, requests: Sequence[KeyRequest]) -> None:
        """Confirm several claims in one request."""
        await self._run_for_keys("confirm an idempotency key", _CONFIRM, requests)

    async def _run_for_keys(self, operation: str, script: LuaScript, requests: Sequence[KeyRequest]) -> Any:
        args = [each for _, task_id, ttl_s in requests for each in (task_id, ttl_ms(ttl_s))]
        return await self.transport.run(operation, script, [claim_key(key) for key, _, _ in requests], args)


def claim_key(key: str) -> str:
    return f"fog:once:{key}"
