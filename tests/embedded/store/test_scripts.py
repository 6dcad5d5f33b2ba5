"""New scripts work on every transport, and the embedded store confines them."""

import pytest

from fogactors.embedded.store.commands import COMMANDS
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import StoreRejected, StoreUnavailable
from fogactors.features.access import redis_selectors
from fogactors.store.transport import Operations
from fogactors.wire.access import GRANTS
from tests.support.lua import InlineScript

pytestmark = pytest.mark.asyncio


async def run(source: str):
    return await InlineScript(source).run(local_store(Keyspace()).transport, "test")


async def test_adding_an_operation_requires_only_a_script_and_a_method(store):
    push = InlineScript("""
        --- @keys key
        --- @args value
        if redis.call('RPUSH', key, value) > 2 then redis.call('LPOP', key) end
        return redis.call('LRANGE', key, 0, -1)
    """)

    class Latest(Operations):
        async def push(self, value: str) -> list[bytes]:
            return await push.run(self.transport, "push a value", key="latest", value=value)

    latest = Latest(store.transport)
    assert [await latest.push(value) for value in "abc"] == [[b"a"], [b"a", b"b"], [b"b", b"c"]]


async def test_every_data_command_in_acls_is_implemented():
    selectors = [selector for role in GRANTS for selector in redis_selectors(role) if "~" in selector]
    allowed = {word[1:] for selector in selectors for word in selector.split() if word[0] == "+" and "|" not in word}
    assert allowed - {name.decode().lower() for name in COMMANDS} == {
        "evalsha",
        "exec",
        "multi",
        "publish",
        "setnx",  # Only `raise_format` uses it, which skips the embedded store.
        "subscribe",
    }


@pytest.mark.parametrize(
    ("commands", "reply"),
    [
        ("SET k 1 EX 100; SET k 2 KEEPTTL; INCR k; TTL k", 100),
        ("SET k 1 PX 100000; SET k 2; PTTL k", -1),
        ("HSET k a 1; PEXPIRE k 100000; HDEL k a; HSET k a 1; TTL k", -1),
        ("SADD k a; SET k 1; MGET k other", [b"1", None]),
        ("SET k 1; PEXPIRE k 0; TTL k", -2),
        ("HSET k a 1 b 2; HINCRBY k a -3; HGETALL k", [b"a", b"-2", b"b", b"2"]),
        ("ZADD k 1 a 2 b; ZADD k GT 1.5 a 0 b; ZADD k NX 9 a; ZPOPMIN k 5", [b"a", b"1.5", b"b", b"2"]),
        ("ZADD k -inf a 1 b inf c; ZRANGE k (-inf +inf BYSCORE LIMIT 1 -1 WITHSCORES", [b"c", b"inf"]),
        ("ZADD k 1 a 2 b; ZCOUNT k 3 0", 0),
        ("ZADD k 0 a 0 b 0 c; ZRANGE k [a (c BYLEX", [b"a", b"b"]),
        ("ZADD k 1 a 2 b 3 c; ZREMRANGEBYRANK k -9 -2; ZRANK k c", 0),
        ("RPUSH k a b c; LINDEX k -1", b"c"),
        ("RPUSH k a; LINDEX k -2", None),
        ("XADD k 1-1 f a; XADD k 2-5 f b; XADD k * f c; XTRIM k MAXLEN 2; XRANGE k - 2", [[b"2-5", [b"f", b"b"]]]),
    ],
)
async def test_command_replies_match_redis(store, commands, reply):
    *setup, last = (f"redis.call{tuple(command.split())}" for command in commands.split(";"))
    assert await InlineScript(f"{' '.join(setup)} return {last}").run(store.transport, "test") == reply


@pytest.mark.parametrize(
    "command", ["GETDEL k", "SET k v GET", "ZRANGE k 0 1 REV", "ZADD k CH 1 a", "PEXPIRE k 1 NX", "LPOP k 2"]
)
async def test_unsupported_commands_and_options_are_rejected_despite_pcall(command):
    with pytest.raises(StoreRejected):
        await run(f"redis.pcall{tuple(command.split())}")


@pytest.mark.parametrize(
    "name", ["python", "os", "io", "load", "loadstring", "dofile", "require", "debug", "getfenv", "_G"]
)
async def test_scripts_cannot_reach_unsafe_globals(name):
    with pytest.raises(StoreUnavailable, match=name):
        await run(f"local value = {name}")


@pytest.mark.parametrize("source", ["local value = redis.call.__self__", "leaked = 1"])
async def test_scripts_cannot_read_python_attributes_or_create_globals(source):
    with pytest.raises(StoreUnavailable):
        await run(source)


async def test_script_continues_after_caught_errors():
    source = """
        redis.call('SET', 'k', '{')
        local readable = pcall(cjson.decode, redis.call('GET', 'k'))
        return {readable, string.match(redis.pcall('HGET', 'k', 'f').err, '^%u+')}
    """
    assert await run(source) == [None, b"WRONGTYPE"]
