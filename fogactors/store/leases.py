"""Leases with fencing tokens.

| Key | Type | Content |
|---|---|---|
| The name of a lease | string | The owner of the lease |
| `fog:fence:<name>` | string | The fencing token of the lease |
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from fogactors.errors import LeaseLost
from fogactors.store.transport import LuaScript, Operations, ttl_ms


@dataclass(slots=True, frozen=True)
class Lease:
    """An exclusive lock that expires `ttl_s` seconds after its last renewal.

    `token` is a fencing token (Kleppmann, "How to do distributed locking"). It increases with each new holder, and
    writes with an older token are rejected.
    """

    name: str
    owner: str
    token: int
    ttl_s: float


_ACQUIRE: Final = LuaScript("""
-- KEYS: lease, fence. ARGV: owner, ttl in ms. Returns the token, or 0 if another holds the lease. The fence never
-- expires.
local owner = redis.call('GET', KEYS[1])
if owner == ARGV[1] then
  redis.call('PEXPIRE', KEYS[1], ARGV[2])
  return tonumber(redis.call('GET', KEYS[2]))
end
if owner then return 0 end
redis.call('SET', KEYS[1], ARGV[1], 'PX', ARGV[2])
return redis.call('INCR', KEYS[2])
""")

_RENEW: Final = LuaScript("""
-- KEYS: lease, fence. ARGV: owner, token, ttl in ms. Returns 0 if the lease is lost.
if redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('GET', KEYS[2]) == ARGV[2] then
  return redis.call('PEXPIRE', KEYS[1], ARGV[3])
end
return 0
""")

_RELEASE: Final = LuaScript("""
-- KEYS: lease, fence. ARGV: owner, token.
if redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('GET', KEYS[2]) == ARGV[2] then
  return redis.call('DEL', KEYS[1])
end
return 0
""")


class LeaseOperations(Operations):
    """The `Store` methods for leases."""

    async def acquire(self, name: str, owner: str, ttl_s: float) -> Lease | None:
        """Acquire a free lease, or extend a lease that `owner` already holds.

        Return `None` if another owner holds the lease.
        """
        token = await self.transport.run("acquire a lease", _ACQUIRE, [name, fence_key(name)], [owner, ttl_ms(ttl_s)])
        return Lease(name, owner, int(token), ttl_s) if token else None

    async def renew(self, lease: Lease) -> None:
        """Extend a lease by its `ttl_s`. Raises `LeaseLost` if it is no longer held."""
        args = [lease.owner, lease.token, ttl_ms(lease.ttl_s)]
        if not await self.transport.run("renew a lease", _RENEW, [lease.name, fence_key(lease.name)], args):
            raise lease_lost(lease)

    async def release(self, lease: Lease) -> None:
        """Release a lease if it is still held."""
        keys, args = [lease.name, fence_key(lease.name)], [lease.owner, lease.token]
        await self.transport.run("release a lease", _RELEASE, keys, args)

    async def holder(self, name: str) -> str | None:
        """Return the owner of a lease, or `None` if it is free."""
        owner = await self.transport.command("read a lease", "GET", name, durable=False)
        return None if owner is None else owner.decode()


def fence_key(name: str) -> str:
    return f"fog:fence:{name}"


def lease_lost(lease: Lease) -> LeaseLost:
    return LeaseLost(f"lease {lease.name!r} of {lease.owner!r} has expired or has another owner")
