"""Send every command that Redis knows as each role, and compare the permitted ones with an allowlist.

The allowlist is written by hand and must not be derived from `fogactors.wire.access`. Before adding a command, check
what it returns: XCLAIM, GETDEL and ZPOPMIN are writes that reveal data.
"""

from contextlib import closing

import pytest
import redis
from redis.exceptions import NoPermissionError, ResponseError

from fogactors.wire.access import ACCESS_ROLES
from tests.store.restricted import connection_from

pytestmark = pytest.mark.services

EXECUTORS = "tier-executor task-worker"
SUBMITTERS = "submitter task-submitter operator site-gateway"
RECORDERS = f"{EXECUTORS} {SUBMITTERS} dlq-reaper"
TRANSFERRERS = f"{RECORDERS} event-publisher event-subscriber rpc-caller rpc-server"
TRANSFER = "exists get hget hincrby hmget hset sadd set zadd zrem"
EVICTORS = f"{EXECUTORS} dlq-reaper site-gateway"
HOLDERS = f"{EXECUTORS} site-gateway"
PURGERS = "operator dlq-reaper"
RELEASE = "exists lpop smembers srem unlink"
PROCESSES = f"{EXECUTORS} dlq-reaper metrics-sink node-sentinel heartbeat operator site-gateway"
FLOW = "exists hdel hexists hget hincrby hmget hset hsetnx persist pexpire pttl zadd zrem zscore"
LOSS = "del get pexpire sismember type zadd zcard zcount zrange zremrangebyrank zscore"
FAIR_QUEUES = (
    "get hdel hget hincrby hkeys hlen hmget hset publish set subscribe unlink zadd zcard zrange zrem zscan zscore"
)
SENDERS = "task-submitter operator site-gateway"
READERS = "task-submitter task-worker operator"
COUNTERS = "operator dlq-reaper"
RUN_ACTORS = {
    "task-worker": "exists hdel hget hincrby hset llen lpush lrange ltrim mget pexpire pttl publish rpush sadd set "
    "subscribe unlink zadd zrange zrem zremrangebyrank"
}

# A key or channel of each family, then roles and their commands.
ALLOWED = {
    "fog:result:a": {
        RECORDERS: "get pexpire pttl set",
        EVICTORS: "unlink",
        HOLDERS: "type",
        f"{SUBMITTERS} task-worker": "mget",
    },
    "fog:finished:0": {RECORDERS: "hget hmget hset pexpire unlink"},
    "fog:status:a": {HOLDERS: "del get set", SUBMITTERS: "get"},
    "fog:delayed": {f"{SUBMITTERS} task-worker": "pexpire pttl unlink zadd zcard zcount zremrangebyrank zscore"},
    "fog:attempt:0:a": {
        RECORDERS: "pexpire pttl unlink",
        EXECUTORS: "del get sadd scard set sismember srem type",
        "dlq-reaper": "get scard set type",
    },
    "fog:cancelled": {
        f"{SUBMITTERS} task-worker": "del type zadd zcard zrange zrem",
        f"{EXECUTORS} operator": "type zadd zscan",
        "metrics-sink": "type zscan",
        "dlq-reaper": "zcard zrange zrem",
        RECORDERS: "zadd zscore",
    },
    "fog:loss:marks": {RECORDERS: LOSS},
    "fog:loss:survivors": {RECORDERS: LOSS, "dlq-reaper": "sadd"},
    "fog:loss:acknowledged": {RECORDERS: LOSS, "operator": f"{LOSS} set"},
    "fog:budget:usage": {TRANSFERRERS: "hdel hget hincrby hmget hset", "dlq-reaper": "pexpire pttl"},
    "fog:budget:buckets": {TRANSFERRERS: "zadd zrange zrem", "dlq-reaper": "pexpire pttl"},
    "fog:budget:ledger": {RECORDERS: "zadd zrem zscore", "dlq-reaper": "pexpire pttl", PURGERS: "zrange"},
    "fog:budget:probe": {TRANSFERRERS: "set", "dlq-reaper": "pexpire pttl"},
    "fog:budget:recent": {RECORDERS: "rpush", EVICTORS: "lindex lpop", "dlq-reaper": "pexpire pttl"},
    "fog:budget:lead": {EVICTORS: "get set", "dlq-reaper": "pexpire pttl"},
    "fog:budget:evictable": {EVICTORS: "zadd zrange zrem", "dlq-reaper": "pexpire pttl"},
    "fog:hold:on:a": {RECORDERS: "pttl sadd smembers", HOLDERS: f"{RELEASE} pexpire rpush", PURGERS: RELEASE},
    "fog:hold:by:a": {HOLDERS: f"{RELEASE} pexpire rpush", PURGERS: RELEASE, "dlq-reaper": "pttl"},
    "fog:keys:1": {SUBMITTERS: "hget hset hsetnx pexpire pttl unlink", "dlq-reaper": "hdel hgetall unlink"},
    "fog:once:a": {SUBMITTERS: "get set"},
    "fog:once:@event:a": {f"{SUBMITTERS} event-subscriber": "get set"},
    "fog:once:a args:b": {
        RECORDERS: "del get pttl",
        EXECUTORS: "set",
        SUBMITTERS: "get set",
    },
    "fog:unique:lock:a": {RECORDERS: "del get pttl", f"{EXECUTORS} {SUBMITTERS}": "set"},
    "fog:flow:a.flow": {RECORDERS: FLOW, EVICTORS: "unlink"},
    "fog:flow:a.flow:ready": {
        RECORDERS: f"{FLOW} unlink zcard zcount zpopmin zrange zremrangebyscore",
    },
    "fog:flow:resumed": {RECORDERS: FLOW, EVICTORS: "unlink", "dlq-reaper": "zrange"},
    "fog:flow:due": {RECORDERS: FLOW, EVICTORS: "unlink zcard", "dlq-reaper": "zrange zscan"},
    "fog:window:waiting:a": {
        RECORDERS: "hmget hset pexpire unlink zadd zcard zrank zrem zscore",
        HOLDERS: "zpopmin zremrangebyscore",
    },
    "fog:steps:a": {
        EXECUTORS: "exists hdel hget hgetall hkeys hset hsetnx pexpire",
        RECORDERS: "hget hset",
        SUBMITTERS: "exists hkeys pexpire pttl",
        EVICTORS: "pttl unlink",
        PURGERS: "hdel hget pexpire pttl",
    },
    "fog:stream:a": {EXECUTORS: "hdel hmget hset pexpire", SUBMITTERS: "hmget", EVICTORS: "pttl unlink"},
    "fog:payload:index": {TRANSFERRERS: TRANSFER, "dlq-reaper": "hdel smembers unlink zrange zrank"},
    "fog:payload:shortages": {
        TRANSFERRERS: f"{TRANSFER} publish",
        "dlq-reaper": "hdel smembers subscribe unlink zrange zrank",
    },
    "fog:healthy:a:b": {EXECUTORS: "del get set"},
    "fog:limit:bodies": {f"{EXECUTORS} operator": FAIR_QUEUES},
    "fog:limit:tasks": {f"{EXECUTORS} operator": FAIR_QUEUES, RECORDERS: "hget", "operator": "hscan"},
    "fog:limit:dismissed:a": {f"{EXECUTORS} operator": FAIR_QUEUES, RECORDERS: "zadd", "dlq-reaper": "zrange"},
    "fog:limit:cancelled": {
        f"{EXECUTORS} operator": FAIR_QUEUES,
        "submitter task-submitter": "zadd zcard zrange zrem zscore",
    },
    "fog:limit:overrides": {f"{EXECUTORS} operator": f"{FAIR_QUEUES} hscan", "submitter task-submitter": "hscan"},
    "fog:limit:states": {
        f"{EXECUTORS} operator": FAIR_QUEUES,
        "operator dlq-reaper": "hget hgetall zrange",
        "site-gateway": "hget",
    },
    "fog:schedule:ids": {"task-submitter task-worker operator": "del hget hset zadd zrange zrem"},
    "fog:schedule:wake:a": {
        "task-submitter task-worker operator": "del hget hset publish zadd zrange zrem",
        "task-worker": "subscribe zscore",
    },
    "fog:schedule:state:a/b": {
        "task-submitter task-worker operator": "del hget hset zadd zrange zrem",
        "task-worker": "hmget",
        "dlq-reaper": "pttl",
    },
    "fog:actor:box:a/B/c": {**RUN_ACTORS, SENDERS: "llen rpush", "operator": "lindex lrange unlink"},
    "fog:actor:ready:a/B": {**RUN_ACTORS, SENDERS: "llen rpush", COUNTERS: "llen", "operator": "lindex lrange ltrim"},
    "fog:actor:suspects:a/B": {**RUN_ACTORS, COUNTERS: "llen", "operator": "lindex lrange ltrim"},
    "fog:actor:outboxes:a/B": {**RUN_ACTORS, COUNTERS: "llen", "operator": "lindex lrange ltrim"},
    "fog:actor:crashes:a": {**RUN_ACTORS, "operator": "hdel hget"},
    "fog:actor:holders:a": {**RUN_ACTORS, "operator": "hdel hget hscan"},
    "fog:actor:fence:a": {**RUN_ACTORS, COUNTERS: "hscan", "operator": "hset"},
    "fog:actor:watched:a": {**RUN_ACTORS, READERS: "set", "operator": "exists"},
    "fog:actor:changes:a": {**RUN_ACTORS, READERS: "subscribe", "operator": "publish"},
    "fog:actor:lease:a": {**RUN_ACTORS, COUNTERS: "exists"},
    "fog:actor:wakeups:a": {
        "task-worker": f"{RUN_ACTORS['task-worker']} zscore",
        COUNTERS: "zcount",
        "operator": "zadd zrem zscore",
    },
    "fog:actor:state:a/B": {**RUN_ACTORS, COUNTERS: "hlen", READERS: "hget hscan", "operator": "hdel"},
    "fog:actor:timers:a": {**RUN_ACTORS, RECORDERS: "zadd", COUNTERS: "zcount", "operator": "zrem zscore"},
    "fog:actor:held:a": {"task-worker": f"{RUN_ACTORS['task-worker']} zscore", "operator": "zrem"},
    "fog:damage:reports": {
        f"{EXECUTORS} dlq-reaper node-sentinel heartbeat event-subscriber": "hlen hset",
        "operator": "del hgetall smembers",
    },
    "fog:damage:classes": {"task-worker": "exists sadd", READERS: "sismember", "operator": "del hgetall smembers"},
    "fog:actor:idle:a/B": {**RUN_ACTORS, f"{SENDERS} task-worker": "zpopmin"},
    "fog:actor:backup:a": {**RUN_ACTORS, SENDERS: "set"},
    "fog:actor:early:a": {**RUN_ACTORS},
    "fog:actor:types": {**RUN_ACTORS, SENDERS: "sadd", COUNTERS: "smembers", "operator": "srem"},
    "fog:actor:sender:a": {"task-worker": f"{RUN_ACTORS['task-worker']} hsetnx", SENDERS: "hget hset pexpire"},
    "fog:actor:reply:a": {**RUN_ACTORS, SENDERS: "mget set", "operator": "unlink"},
    "fog:actor:problems:a": {**RUN_ACTORS, SENDERS: "hget", COUNTERS: "hscan", "operator": "hdel hset"},
    "fog:actor:wake:a": {**RUN_ACTORS, RECORDERS: "publish"},
    "fog:actor:replies:a": {"task-worker": f"{RUN_ACTORS['task-worker']} hgetall", SENDERS: "hdel hgetall subscribe"},
    "fog:dlq:letters": {
        f"{SUBMITTERS} dlq-reaper": "hget type zscore",
        PURGERS: "del get hdel hlen hmget hset zadd zrange zrem",
        "dlq-reaper": "hexists set",
    },
    "fog:history:log": {RECORDERS: "xadd xtrim", "operator metrics-sink": "xrange"},
    "fog:history:index:sizes": {RECORDERS: "hdel hget hincrby hset lindex lpop rpush", "metrics-sink": "lindex"},
    "fog:history:index:state": {RECORDERS: "hdel hget hincrby hset lindex lpop rpush", TRANSFERRERS: "hget"},
    "fog:history:limits": {RECORDERS: "hmget", "dlq-reaper": "hset"},
    "fog:paused": {EXECUTORS: "smembers", "operator": "sadd smembers srem"},
    "fog:placements:a": {"task-worker task-submitter operator site-gateway": "sadd smembers"},
    "fog:sites": {
        f"{READERS} site-gateway": "hgetall",
        "site-gateway": "hsetnx publish subscribe",
        "operator": "publish",
        "operator dlq-reaper metrics-sink": "hkeys",
    },
    "fog:sites:orders": {"operator site-gateway": "hgetall", "operator": "hset"},
    "fog:sites:release:a": {"operator site-gateway": "get", "operator": "del set", "dlq-reaper": "pttl"},
    "fog:sites:subscriptions": {
        "event-subscriber dlq-reaper": "sadd smembers",
        "site-gateway event-publisher": "smembers",
    },
    "fog:beat:a:b": {PROCESSES: "del get mget set", " ".join(ACCESS_ROLES): "mget"},
    "fog:beats": {PROCESSES: "sadd smembers srem", " ".join(ACCESS_ROLES): "smembers"},
    "fog:nodes": {PROCESSES: "hdel hget hset", "operator dlq-reaper": "hgetall"},
    "fog:done:a": {RECORDERS: "publish", f"{SUBMITTERS} task-worker": "subscribe"},
    "fog:cluster:stopping": {"node-sentinel": "del get pexpire set", "operator": "get"},
    "fog:cluster:events": {"node-sentinel": "del get pexpire publish set", "operator": "get subscribe"},
    "fog:fence:a": {"node-sentinel": "get incr"},
    "fog:incarnation:a": {"node-sentinel": "sadd smembers srem"},
    "rabbitmq:cluster:master": {"node-sentinel": "del get pexpire set", "operator": "get"},
    "rabbitmq:cluster:members": {"node-sentinel": "sadd smembers srem"},
    "rabbitmq:node:a:heartbeat": {"node-sentinel": "exists set"},
    "fog:replication": {" ".join(ACCESS_ROLES): "publish"},
    "fog:format": {" ".join(ACCESS_ROLES): "get setnx"},
    "fog:other": {},
    "__keyspace@0__:fog:beats": {},
    "other": {},
}
READ_FOR_PROBLEMS = {
    "fog:loss:marks fog:loss:survivors fog:loss:acknowledged": "get type zcard zcount zrange zscore",
    "fog:budget:usage": "hdel hget hincrby hmget hset",
    "fog:budget:buckets": "zadd zrange zrem",
    "fog:budget:probe": "set",
    "fog:history:index:state fog:schedule:state:a/b": "hget",
    "fog:limit:states": "hget hgetall zrange",
    "fog:actor:box:a/B/c": "lindex",
    "fog:actor:ready:a/B fog:actor:suspects:a/B fog:actor:outboxes:a/B": "lindex llen",
    "fog:actor:holders:a fog:actor:fence:a fog:actor:problems:a": "hscan",
    "fog:actor:lease:a": "exists",
    "fog:actor:wakeups:a fog:actor:timers:a": "zcount",
    "fog:actor:state:a/B": "hlen",
    "fog:actor:types fog:paused": "smembers",
    "fog:damage:reports fog:damage:classes": "hgetall smembers",
    "fog:dlq:letters": "get hlen hmget type zrange",
    "fog:nodes": "hgetall",
}
for keys, commands in READ_FOR_PROBLEMS.items():
    for key in keys.split():
        ALLOWED[key]["metrics-sink"] = commands
SHARED = ("budget:", "history:", "flow:due", "flow:resumed", "schedule:ids", "actor:types", "beats", "nodes", "paused")
for shared in [key for key in ALLOWED if key.removeprefix("fog:").startswith((*SHARED, "damage:reports"))]:
    # The reaper replaces a shared key that has the wrong type.
    ALLOWED[shared]["dlq-reaper"] = f"{ALLOWED[shared].get('dlq-reaper', '')} type unlink"
ALLOWED_EVERYWHERE = {
    " ".join(ACCESS_ROLES): "client|setname ping select time wait",
    PROCESSES: "exec multi",
    "dlq-reaper": "scan",
    f"{TRANSFERRERS} metrics-sink": "info",
    f"{TRANSFERRERS} metrics-sink node-sentinel": "evalsha script|load",
    "admin redis-admin": " ".join(commands for rules in ALLOWED.values() for commands in rules.values())
    + " bgrewriteaof bgsave client|kill client|list dbsize evalsha exec hgetall hlen info keys lastsave latency|latest"
    " llen lrange memory|usage multi role save scan script|kill script|load slowlog|get ttl xlen",
    "redis-admin": "acl|load",
}


@pytest.fixture(scope="module")
def arities(server) -> dict[str, int]:
    """Return the minimum number of words of each command and subcommand that requires a login."""
    with closing(redis.ConnectionPool.from_url(server.url, decode_responses=True)) as pool:
        connection = connection_from(pool)
        connection.send_command("COMMAND")
        commands = [each for command in connection.read_response() for each in (command, *command[9])]
    return {name: abs(arity) for name, arity, flags, *rest in commands if "no_auth" not in flags and not rest[-1]}


def is_permitted(connection) -> bool:
    """Read a reply. An error about the arguments means that the command has passed the ACL."""
    try:
        connection.read_response()
    except NoPermissionError:
        return False
    except ResponseError as error:
        # EXEC wraps the error, and DEBUG and MODULE are disabled by the server's configuration.
        return "NOPERM" not in str(error) and "command not allowed" not in str(error)
    return True


@pytest.mark.parametrize("role", ACCESS_ROLES)
def test_role_may_run_only_the_allowlisted_commands(walled, arities, role):
    permitted = set()
    with closing(redis.ConnectionPool.from_url(walled.url_of(role), protocol=2)) as pool:
        connection = connection_from(pool)
        for command, arity in arities.items():
            requests = [(command.split("|") + [key] * arity)[:arity] for key in ALLOWED]
            connection.send_packed_command(connection.pack_commands(requests))
            if keys := [key for key in ALLOWED if is_permitted(connection)]:
                permitted |= {(key, command) for key in keys}
                connection.disconnect()  # Commands such as MULTI and SUBSCRIBE change the state of a connection.
    assert permitted == {
        (key, command)
        for key, rules in ALLOWED.items()
        for roles, commands in (*rules.items(), *ALLOWED_EVERYWHERE.items())
        if role in roles.split()
        for command in commands.split()
    }
