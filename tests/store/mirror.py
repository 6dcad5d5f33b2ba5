"""A store transport that sends each request to both Redis and an embedded keyspace, and compares the effects.

Both run on one virtual clock, so the comparison is exact and does not depend on the speed of the machine. On Redis, a
preamble makes scripts read that clock and set absolute expiry times. Those are far in the future, so only `advance`
expires keys.

Both also report the same memory usage, which `set_memory` controls.

One difference is intended: the embedded store deletes a stream that becomes empty. The preamble does the same.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import redis

from fogactors.embedded.store.keyspace import Keyspace
from fogactors.errors import StoreFull, StoreRejected, StoreUnavailable
from fogactors.features.limits.backlogs import _BACKLOGS
from fogactors.features.limits.store import _SCAN as _SCAN_TASKS
from fogactors.store import Clock
from fogactors.store.groups import _EXPIRE_MEMBERS
from fogactors.store.nodes import _READ_NODES
from fogactors.store.scripts import SHEBANG, find_script
from fogactors.store.transport import BlockingTransport, Transport, to_bytes
from tests.store.restricted import connection_from

PREAMBLE = """
local function on_virtual_clock(call, now, info)
  return function(name, ...)
    local args = {...}
    if name == 'TIME' then return {tostring(math.floor(now / 1000)), tostring(now % 1000 * 1000)} end
    if name == 'INFO' then return info end
    if name == 'PEXPIRE' and tonumber(args[2]) > 0 then return call('PEXPIREAT', args[1], now + args[2]) end
    if name == 'PTTL' or name == 'TTL' then
      local at = call('PEXPIRETIME', args[1])
      return at < 0 and at or name == 'PTTL' and at - now or math.floor((at - now + 500) / 1000)
    end
    local unit = name == 'SET' and ({PX = 1, EX = 1000})[args[#args - 1]]
    if unit and tonumber(args[#args]) > 0 then args[#args - 1], args[#args] = 'PXAT', now + args[#args] * unit end
    local reply = call(name, unpack(args))
    if name == 'PUBLISH' and type(reply) == 'number' then return 0 end -- Do not count the mirror's subscription.
    if name == 'XTRIM' and call('XLEN', args[1]) == 0 then call('DEL', args[1]) end
    return reply
  end
end
local virtual_ms = tonumber(table.remove(ARGV))
local info = table.remove(ARGV)
local redis = {
  call = on_virtual_clock(redis.call, virtual_ms, info), pcall = on_virtual_clock(redis.pcall, virtual_ms, info),
  is_embedded = true, -- Both stores must estimate the same sizes.
}
"""
EXPIRE = """
for _, key in ipairs(redis.call('KEYS', '*')) do
  local at = redis.call('PEXPIRETIME', key)
  if at > 0 and at <= tonumber(ARGV[1]) then redis.call('DEL', key) end
end
"""
LIMIT = 4 << 20
READ = {
    b"string": ["GET"],
    b"hash": ["HGETALL"],
    b"set": ["SMEMBERS"],
    b"zset": ["ZRANGE", 0, -1, "WITHSCORES"],
    b"list": ["LRANGE", 0, -1],
    b"stream": ["XRANGE", "-", "+"],
}
UNORDERED: dict[bytes, Callable[[Any], Any]] = {
    b"KEYS": set,
    b"SMEMBERS": set,
    b"SCAN": lambda reply: set(reply[1]),
    b"HKEYS": set,
    b"HGETALL": lambda reply: dict(zip(reply[::2], reply[1::2], strict=True)),
    _EXPIRE_MEMBERS.sha.encode(): lambda reply: reply and set(reply),  # It returns part of an SMEMBERS reply.
    _READ_NODES.sha.encode(): set,  # It returns an HGETALL reply.
    _SCAN_TASKS.sha.encode(): lambda reply: set(reply[1]),
    _BACKLOGS.sha.encode(): lambda reply: [reply[0], set(reply[1]), reply[2]],
}


def normalized(reply: Any) -> Any:
    """Parse non-integer numbers, whose formatting differs between Redis versions."""
    if isinstance(reply, list):
        return [normalized(each) for each in reply]
    is_float = isinstance(reply, bytes) and re.fullmatch(rb"-?\d+(\.\d+(e[-+]?\d+)?|e[-+]?\d+)", reply)
    return float(reply) if is_float else reply


class Mirror(Transport):
    """The transport. It deletes all data of the Redis server and changes its configuration.

    Attributes:
        succeeded: The names of the commands and the digests of the scripts that have run without an error.
    """

    START_S = 4_000_000_000
    is_local = True

    def __init__(self, url: str) -> None:
        super().__init__(Clock(is_shared=True))
        self.succeeded: set[bytes] = set()
        self._now: float = self.START_S
        self._pool = redis.ConnectionPool.from_url(url, protocol=2, socket_timeout=30)
        self._connection, self._subscription = connection_from(self._pool), connection_from(self._pool)
        self._redis("CONFIG", "SET", "maxmemory", 0)  # A full server rejects subscriptions.
        self._subscription.send_command("PSUBSCRIBE", "*")
        self._subscription.read_response()

    def close(self) -> None:
        self._pool.disconnect()

    def time(self) -> float:
        return self._now

    def advance(self, seconds: float) -> None:
        self._compare_keys()
        self._now += seconds
        self._redis("EVAL", EXPIRE, 0, round(self._now * 1000))

    def set_full(self, full: bool) -> None:
        self._keyspace.full = full
        self._redis("CONFIG", "SET", "maxmemory", int(full))

    def set_memory(self, free: int) -> None:
        """Set how many bytes both stores report as free."""
        self._free = free

    def memory(self) -> tuple[int, int]:
        return LIMIT - self._free, 1 if self._keyspace.full else LIMIT

    @contextmanager
    def comparing(self) -> Iterator[None]:
        """Start with empty stores. Afterward, compare their keys, values, expiry times and notifications."""
        notifications: list[list[bytes]] = []

        class RecordingKeyspace(Keyspace):
            memory = self.memory

            def publish(self, channel: str, payload: str) -> None:
                notifications.append([channel.encode(), payload.encode()])

        self._now = self.START_S
        self._keyspace = RecordingKeyspace(self.time)
        self.set_full(False)
        self.set_memory(LIMIT // 2)
        self._redis("FLUSHALL")
        self._redis_notifications()
        yield
        self._compare_keys()
        assert notifications == self._redis_notifications()

    def execute(self, *command: Any) -> Any:
        """Run a command on both stores and return the common reply. Raises `StoreUnavailable` if both fail."""
        words, responses = to_bytes(command), []
        self._keyspace.submit([words], responses.append, durable=False)
        [embedded] = responses
        try:
            expected = self._redis(*self._on_virtual_clock(*words))
        except redis.ResponseError as error:
            expected = error
        difference = f"{command}: the embedded store returned {embedded!r}, Redis returned {expected}"
        assert not isinstance(embedded, StoreRejected), difference
        assert isinstance(embedded, Exception) == isinstance(expected, Exception), difference
        if isinstance(embedded, StoreUnavailable):
            # A script that always fails would otherwise count as equivalent.
            assert isinstance(embedded, StoreFull) or words[0] != b"EVALSHA", difference
            raise embedded
        operation = words[1] if words[0] == b"EVALSHA" else words[0]
        canonical = UNORDERED.get(operation, lambda reply: reply)
        assert canonical(normalized(embedded[0])) == canonical(normalized(expected)), difference
        self.succeeded.add(operation)
        return embedded[0]

    def _on_virtual_clock(self, name: bytes, *args: bytes) -> list[Any]:
        context = self._keyspace.execute("INFO"), round(self._now * 1000)
        if name == b"EVALSHA":
            _, shebang, source = find_script(args[0].decode()).source.rpartition(SHEBANG)
            return ["EVAL", shebang + PREAMBLE + source, *args[1:], *context]
        if name in (b"TIME", b"SET", b"PEXPIRE", b"PTTL", b"TTL", b"XTRIM"):
            return ["EVAL", PREAMBLE + "return redis.call(unpack(ARGV))", 0, name, *args, *context]
        if name == b"PUBLISH":  # The count must not include this object's subscription.
            return ["EVAL", "return redis.call('PUBLISH', unpack(ARGV)) - 1", 0, *args]
        return [name, *args]

    def _compare_keys(self) -> None:
        for key in self.execute("KEYS", "*"):
            name, *args = READ[self.execute("TYPE", key)]
            self.execute(name, key, *args)
            self.execute("PTTL", key)

    def _redis(self, *command: Any) -> Any:
        self._connection.send_command(*command)
        return self._connection.read_response()

    def _redis_notifications(self) -> list[list[bytes]]:
        self._subscription.send_command("PING")
        return [message[2:] for message in iter(self._subscription.read_response, [b"pong", b""])]

    async def command(self, what: str, *command: Any, durable: bool = True) -> Any:
        return self.execute(*command)

    def blocking(self) -> BlockingTransport:
        return BlockingTransport(lambda _, commands: [self.execute(*each) for each in commands], lambda: None)

    def listen(self, channel: str):
        raise NotImplementedError

    async def disconnect(self) -> None:
        self.close()
