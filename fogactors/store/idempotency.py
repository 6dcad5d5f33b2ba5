"""Idempotency keys. The string `fog:once:<key>` identifies the task that holds a key."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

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
local function held()
  if redis.call('TYPE', KEYS[1]).ok ~= 'string' then return nil end
  return string.match(redis.call('GET', KEYS[1]), '^[pc]:(.+)$')
end

local function count() charge('idempotency_keys', #KEYS[1] + #ARGV[1] + {KEY_BYTES}, ARGV[2]) end
"""

_CLAIM: Final = LuaScript(f"""{_HELD}
-- KEYS: claim. ARGV: task id, ttl in ms. Returns the stored claim.
if not held() then
  local rejected = rejection('idempotency_keys')
  if rejected then return rejected end
  redis.call('SET', KEYS[1], 'p:' .. ARGV[1], 'PX', ARGV[2])
  count()
end
return redis.call('GET', KEYS[1])
""")

_CONFIRM: Final = LuaScript(f"""{_HELD}
-- KEYS: claim. ARGV: task id, ttl in ms. An expired claim is stored again, because the task is in the broker.
local holder = held()
if holder and holder ~= ARGV[1] then return end
ignore_memory_limit()
redis.call('SET', KEYS[1], 'c:' .. ARGV[1], 'PX', ARGV[2])
if not holder then count() end
""")


class IdempotencyOperations(Operations):
    """The `Store` methods for idempotency keys."""

    async def claim(self, key: str, task_id: str, *, ttl_s: float) -> Claim:
        """Claim a key for `ttl_s` seconds and return the claim.

        If another task already holds the key, return that task's claim instead.

        Raises:
            StoreFull: The key is new, and idempotency keys have reached their share of the memory.
        """
        held = await self.transport.run("claim an idempotency key", _CLAIM, [claim_key(key)], [task_id, ttl_ms(ttl_s)])
        return Claim.parse(held)

    async def confirm(self, key: str, task_id: str, *, ttl_s: float) -> None:
        """Mark the claim's task as published. Do nothing if another task now holds the key."""
        await self.transport.run("confirm an idempotency key", _CONFIRM, [claim_key(key)], [task_id, ttl_ms(ttl_s)])


def claim_key(key: str) -> str:
    return f"fog:once:{key}"
