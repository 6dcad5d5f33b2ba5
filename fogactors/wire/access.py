"""The minimum broker and Redis permissions that each role needs.

The `GRANTS` table determines the broker permissions, the kernel's Redis permissions, and the part of the topology that
a role checks at startup. Each feature declares its own Redis permissions next to its store operations.

Workers and submitters trust each other, so these limitations are accepted:

- The broker checks the exchange of a publish, but not its routing key. A publisher can therefore set any event source,
  and a worker can record a result or create a dead letter for any task.
- A user that can delay a message also chooses the queue that receives it. This gives no read access, and processes
  ignore commands that arrive this way.
- A user that can read a queue can also purge it. A caller can discover services, and bind their queues to its own
  reply keys.
- `services` restricts only broker names. It does not apply to results, flows, schedules or actors in Redis. Every
  sender can call any method of any actor, and can read or forge the replies to other senders.
- A user that runs scripts can load arbitrary ones. They have no additional permissions, but can keep Redis busy.

Only `admin` may publish to the default exchange, because it can route to any queue. No role may run `FLUSHALL`,
`FLUSHDB`, `CONFIG` or `SHUTDOWN`.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, get_args

from msgspec import Struct

from fogactors.wire.topology import (
    ACTORS_PREFIX,
    CANCELLATIONS,
    CLUSTER,
    CONTROL,
    DLQ,
    DLQ_COPY,
    DLQ_LOCK,
    DLQ_STREAM,
    DLX,
    EVENTS,
    EVENTS_PREFIX,
    LIVE_PREFIX,
    METRICS,
    REPLIES,
    RESULTS,
    RESULTS_KEPT,
    RESULTS_PENDING,
    RETRY_STEPS_S,
    RPC,
    RPC_PREFIX,
    STORE_WITNESS,
    TASK_CONTROL,
    TASK_QUEUES,
    TASKS,
    TIER_BACKUPS_PREFIX,
    WORK_PREFIX,
    due_queue,
    retry_exchange,
)

AccessRole = Literal[
    "tier-executor",
    "dlq-reaper",
    "metrics-sink",
    "node-sentinel",
    "heartbeat",
    "submitter",
    "task-submitter",
    "task-worker",
    "event-publisher",
    "event-subscriber",
    "rpc-caller",
    "rpc-server",
    "site-gateway",
    "operator",
    "admin",
    "redis-admin",
]
"""The roles that a user can have.

The first four roles are used by `fogactors run`. The roles from `submitter` to `rpc-server` are for applications,
`site-gateway` lets a reaper serve edge sites, and `operator` is for people who monitor and control the system. `admin`
administers both the broker and Redis, and `redis-admin` administers only Redis.
"""
ACCESS_ROLES: Final[tuple[AccessRole, ...]] = get_args(AccessRole)

RedisGrants = Mapping[tuple[AccessRole, ...], tuple[str, ...]]
"""The Redis ACL selectors that a feature adds, keyed by the roles that need them. See `fogactors.features.access`."""
EXECUTORS: Final = ("tier-executor", "task-worker")
SUBMITTERS: Final = ("submitter", "task-submitter", "site-gateway", "operator")
RECORDERS: Final = (*EXECUTORS, *SUBMITTERS, "dlq-reaper")
"""The roles that record results, including cancellations."""


class Grant(Struct, frozen=True):
    """The permissions of one role.

    Args:
        write: The exchanges that the role publishes to.
        read: The queues that it consumes from, and the exchanges that it binds its own queues to.
        declares: The name prefixes of queues that it creates, binds and consumes from.
        consumes: The name prefixes of queues that it consumes from, but does not create.
        owns: The queues and exchanges that it creates, binds, consumes from and deletes.
        inspects: The name prefixes of queues whose existence it checks. RabbitMQ requires a permission on the queue
            for this check, so the role is granted write permission.
        tasks: Whether it consumes from the task queues of its tiers.
        sites: Whether it consumes the requests of edge sites, and declares and consumes the queues of labeled tasks.
        control: Whether it has private queues, named `ctl.<user>.*`.
        everything: Whether it has all permissions in the virtual host.
        on_broker: Whether it needs a broker account.
        broker_tags: Its user tags for the management API.
        redis: Its Redis ACL selectors. Each selector allows a list of commands on certain keys or channels.
    """

    write: tuple[str, ...] = ()
    read: tuple[str, ...] = ()
    declares: tuple[str, ...] = ()
    consumes: tuple[str, ...] = ()
    owns: tuple[str, ...] = ()
    inspects: tuple[str, ...] = ()
    tasks: bool = False
    sites: bool = False
    control: bool = False
    everything: bool = False
    on_broker: bool = True
    broker_tags: tuple[str, ...] = ()
    redis: tuple[str, ...] = ()


_RETRY: Final = tuple(retry_exchange(step) for step in RETRY_STEPS_S)
EVERYTHING: Final = ".*"
WORK_PREFIXES: Final = (WORK_PREFIX, due_queue(WORK_PREFIX))
WORKER_PREFIXES: Final = (*WORK_PREFIXES, ACTORS_PREFIX, due_queue(ACTORS_PREFIX))

# The Redis selectors list individual commands rather than categories. `@write` includes commands that return data, such
# as XCLAIM, and categories grow with each release. Redis also checks each command that a script calls.
_SCRIPTS: Final = "~fog:* ~rabbitmq:* +evalsha +script|load"
_HEARTBEATS: Final = (
    "~fog:beat:* +get +mget +set +del",
    "~fog:beats +smembers +sadd +srem",
    "~fog:nodes +hget +hdel +hset",
    "+multi +exec",
)
_REPORT_DAMAGE: Final = "~fog:damage:reports +hlen +hset"
_READ_NODES: Final = "~fog:nodes +hgetall"
_BUDGET: Final = (
    "+info",
    "~fog:budget:usage +hdel +hget +hincrby +hmget +hset",
    "~fog:budget:buckets +zadd +zrange +zrem",
    "~fog:budget:probe +set",
    "~fog:history:index:state +hget",
)
_EVICT: Final = (
    "~fog:budget:recent +lindex +lpop",
    "~fog:budget:evictable +zadd +zrange +zrem",
    "~fog:budget:lead +get +set",
    "~fog:flow:due +zcard",
    "~fog:result:* ~fog:attempt:* ~fog:steps:* ~fog:stream:* ~fog:flow:* +pttl +unlink",
)
_RECORD: Final = (
    # Recording a result also appends to the history.
    "~fog:result:* +get +pexpire +pttl +set",
    "~fog:finished:* +hget +hmget +hset +pexpire +unlink",  # None of these commands can list task IDs.
    *_BUDGET,
    "~fog:budget:ledger +zadd +zrem +zscore",
    "%W~fog:budget:recent +rpush",
    "~fog:hold:on:* +pttl +sadd",
    _SCRIPTS,
    "&fog:done:* +publish",
    "~fog:attempt:* +pexpire +pttl +unlink",
    "%W~fog:history:log +xadd +xtrim",
    "~fog:history:index:* +hget +lindex +hdel +hincrby +hset +lpop +rpush",
    "~fog:history:limits +hmget",
    # Any of these roles may be the first to notice that the store has lost data.
    "~fog:loss:* +get +sismember +type +zcard +zcount +zrange +zscore +del +pexpire +zadd +zremrangebyrank",
    "~fog:cancelled +zscore +zadd",
)
_READ_CANCELLED: Final = "~fog:cancelled +type +zscan"
_READ_HISTORY: Final = "~fog:history:log +xrange"
_CANCEL: Final = "~fog:cancelled +type +zcard +zrange +del +zadd +zrem"
_READ_SITES: Final = "~fog:sites +hgetall"
_LIST_SITES: Final = "~fog:sites +hkeys"
_READ_RELEASES: Final = ("~fog:sites:orders +hgetall", "~fog:sites:release:* +get")
_HOLD: Final = ("~fog:result:* +type", "~fog:hold:* +exists +smembers +lpop +pexpire +rpush +srem +unlink")
_EXECUTE: Final = (
    *_RECORD,
    *_EVICT,
    *_HOLD,
    "~fog:attempt:* +get +scard +type +del +sadd +set +sismember +srem",
    _REPORT_DAMAGE,
    "~fog:paused +smembers",
    "~fog:healthy:* ~fog:status:* +get +del +set",
    _READ_CANCELLED,
    *_HEARTBEATS,
)
_AWAIT_RESULTS: Final = ("&fog:done:* +subscribe", "~fog:result:* +mget")
_DELAY: Final = "~fog:delayed +pttl +zcard +zcount +zscore +pexpire +unlink +zadd +zremrangebyrank"
"""The commands for the due times of delayed tasks. None of them can list task IDs."""
_CLAIM: Final = ("~fog:once:* +get +set", "~fog:keys:* +hget +hset +hsetnx +pexpire +pttl +unlink")
_PLACEMENTS: Final = "~fog:placements:* +smembers +sadd"
_ADMINISTER: Final = (
    # These selectors allow every command that the other roles use, plus inspection and backup commands. No role may
    # run FLUSHALL or CONFIG, or define users.
    "~* +del +exists +keys +memory|usage +persist +pexpire +pttl +scan +ttl +type +unlink +get +incr +mget +set",
    "~* +hdel +hexists +hget +hgetall +hincrby +hkeys +hlen +hmget +hset +hsetnx +hscan +setnx",
    "~* +lindex +llen +lpop +lpush +lrange +ltrim +rpush +sadd +scard +sismember +smembers +srem",
    "~* +xadd +xlen +xrange +xtrim",
    "~* +zadd +zcard +zcount +zpopmin +zrange +zrank +zrem +zremrangebyrank +zremrangebyscore +zscan +zscore",
    "~* &* +evalsha +script|kill +script|load +multi +exec +publish +subscribe",
    "+bgrewriteaof +bgsave +lastsave +save +client|kill +client|list +dbsize +info +latency|latest +role +slowlog|get",
)

_SUBMITTER: Final = Grant(
    write=(TASKS, *_RETRY, TASK_CONTROL, CANCELLATIONS),
    read=(REPLIES,),
    control=True,
    redis=(*_RECORD, *_AWAIT_RESULTS, _CANCEL, *_CLAIM, _DELAY, "~fog:status:* +get"),
)

GRANTS: Final[Mapping[AccessRole, Grant]] = {
    "tier-executor": Grant(
        write=(RESULTS, REPLIES, METRICS, DLX, TASKS, *_RETRY, CANCELLATIONS),
        read=(CONTROL, TASK_CONTROL, CANCELLATIONS),
        declares=(TIER_BACKUPS_PREFIX,),
        owns=(STORE_WITNESS,),
        tasks=True,
        control=True,
        redis=_EXECUTE,
    ),
    "dlq-reaper": Grant(
        write=(RESULTS, REPLIES, METRICS, DLQ_STREAM, DLX, TASKS, TASK_QUEUES, *_RETRY),
        read=(CONTROL, DLQ, DLQ_STREAM, RESULTS_PENDING, RESULTS_KEPT),
        consumes=(EVENTS_PREFIX,),
        owns=(DLQ_STREAM, DLQ_COPY, DLQ_LOCK, STORE_WITNESS),
        control=True,
        broker_tags=("management",),  # This tag lets the reaper list the queues.
        redis=(
            *_RECORD,
            "~fog:sites:subscriptions +smembers +sadd",
            *_HEARTBEATS,
            *_EVICT,
            "~fog:budget:* +pexpire +pttl",
            "~fog:attempt:* +get +scard +set +type",
            "~fog:budget:ledger +zrange",
            "~fog:keys:* +hgetall +hdel +unlink",
            "~fog:cancelled +zcard +zrange +zrem",
            "+scan",  # It reviews the data of pending tasks. See `fogactors.store.pending`.
            _LIST_SITES,
            "~fog:history:limits +hset",
            "~fog:sites:release:* +pttl",  # The payloads of a release are kept for as long as its manifest exists.
            # The reaper replaces the shared keys that have the wrong type. See `fogactors.store.damage`.
            "~fog:budget:* ~fog:history:* ~fog:flow:due ~fog:flow:resumed "
            "~fog:schedule:failing ~fog:schedule:ids ~fog:actor:types ~fog:beats ~fog:nodes ~fog:paused "
            "~fog:damage:reports +type +unlink",
            _REPORT_DAMAGE,
            _READ_NODES,
        ),
    ),
    "metrics-sink": Grant(
        write=(REPLIES,),
        read=(CONTROL, "metrics.node"),
        control=True,
        # The sink evaluates the same problems as `fogactors status`.
        broker_tags=("monitoring",),
        redis=(
            *_HEARTBEATS,
            *_BUDGET,  # Measuring the usage also removes expired entries from it.
            _SCRIPTS,
            _READ_NODES,
            _LIST_SITES,
            _READ_CANCELLED,
            _READ_HISTORY,  # Only the history shows which queue a cancelled task is in.
            "~fog:history:index:sizes +lindex",
            "~fog:paused +smembers",
            "~fog:damage:* +hgetall +smembers",
            "~fog:loss:* +get +type +zcard +zcount +zrange +zscore",
        ),
    ),
    "node-sentinel": Grant(
        write=(CLUSTER, METRICS, REPLIES),
        read=(CONTROL,),
        control=True,
        broker_tags=("monitoring", "policymaker"),  # These tags grant access to node status and global parameters.
        redis=(
            *_HEARTBEATS,
            _SCRIPTS,
            "~rabbitmq:cluster:master ~fog:cluster:* +get +del +pexpire +set",
            "~fog:fence:* +get +incr",
            "~rabbitmq:cluster:members ~fog:incarnation:* +smembers +sadd +srem",
            "~rabbitmq:node:* +exists +set",
            "&fog:cluster:events +publish",
            _REPORT_DAMAGE,
        ),
    ),
    # A worker without tasks has this role. It replies to `ping` and `tree`, and reports the queues that it restores.
    "heartbeat": Grant(write=(REPLIES,), read=(CONTROL,), control=True, redis=(*_HEARTBEATS, _REPORT_DAMAGE)),
    "submitter": _SUBMITTER,
    # This role may not create task queues, because a user can read any queue that it creates.
    "task-submitter": Grant(
        write=(TASK_QUEUES, *_RETRY, TASK_CONTROL, CANCELLATIONS),
        read=_SUBMITTER.read,
        inspects=(WORK_PREFIX,),
        control=True,
        redis=(*_SUBMITTER.redis, _PLACEMENTS, _READ_SITES),
    ),
    # This role also publishes scheduled runs, and cancels runs that have been replaced.
    "task-worker": Grant(
        write=(RESULTS, REPLIES, METRICS, DLX, *_RETRY, TASK_QUEUES, TASK_CONTROL, CANCELLATIONS),
        read=(CONTROL, TASK_CONTROL, CANCELLATIONS, TASK_QUEUES),
        declares=WORKER_PREFIXES,
        owns=(STORE_WITNESS,),
        control=True,
        redis=(*_EXECUTE, *_AWAIT_RESULTS, _CANCEL, _DELAY, _PLACEMENTS, _READ_SITES),
    ),
    "event-publisher": Grant(write=(EVENTS,), redis=("~fog:sites:subscriptions +smembers",)),
    "event-subscriber": Grant(
        write=(DLX, *_RETRY),
        read=(EVENTS,),
        declares=(EVENTS_PREFIX, LIVE_PREFIX),
        redis=(
            _SCRIPTS,
            "~fog:once:@event:* +get +set",
            "~fog:sites:subscriptions +smembers +sadd",
            _REPORT_DAMAGE,
            *_BUDGET,
        ),
    ),
    "rpc-caller": Grant(write=(RPC,), read=(REPLIES,), inspects=(RPC_PREFIX,), control=True),
    "rpc-server": Grant(write=(REPLIES,), read=(RPC,), declares=(RPC_PREFIX,)),
    "site-gateway": Grant(
        write=(REPLIES, *_RETRY, TASK_QUEUES, TASK_CONTROL, CANCELLATIONS, EVENTS, RPC),
        read=(CONTROL, TASK_CONTROL, CANCELLATIONS, TASK_QUEUES, REPLIES),
        inspects=(WORK_PREFIX, EVENTS_PREFIX, RPC_PREFIX),
        sites=True,
        control=True,
        redis=(
            *_SUBMITTER.redis,
            *_EVICT,
            *_HOLD,
            *_HEARTBEATS,
            _PLACEMENTS,
            _READ_SITES,
            *_READ_RELEASES,
            "~fog:sites +hsetnx",
            "&fog:sites +publish +subscribe",
            "~fog:sites:subscriptions +smembers",
            "~fog:status:* +get +del +set",
            "~fog:limit:statuses +pexpire +zadd +zcard +zrem +zremrangebyscore +zscore",
        ),
    ),
    "operator": Grant(
        write=(*_SUBMITTER.write, TASK_QUEUES, CONTROL, DLQ_STREAM),
        read=(EVERYTHING,),
        inspects=(WORK_PREFIX,),  # `fogactors purge` republishes the backups of the tasks that it keeps.
        control=True,
        broker_tags=("monitoring",),
        redis=(
            *_SUBMITTER.redis,
            *_HEARTBEATS,
            _READ_CANCELLED,
            _PLACEMENTS,
            "~fog:paused +smembers +sadd +srem",
            _READ_HISTORY,
            "~fog:damage:* +hgetall +smembers +del",
            "~fog:loss:acknowledged +set",
            "~fog:budget:ledger +zrange",  # `fogactors flow list` finds the largest flows in the ledger.
            _READ_NODES,
            _READ_SITES,
            _LIST_SITES,
            # No other role may write these keys, because they determine the code that edge sites run.
            *_READ_RELEASES,
            "~fog:sites:orders +hset",
            "~fog:sites:release:* +del +set",
            "&fog:sites +publish",
            "~rabbitmq:cluster:master ~fog:cluster:* +get",
            "&fog:cluster:events +subscribe",
        ),
    ),
    "admin": Grant(everything=True, broker_tags=("administrator",), redis=_ADMINISTER),
    "redis-admin": Grant(on_broker=False, redis=(*_ADMINISTER, "+acl|load")),
}


@dataclass(frozen=True, slots=True)
class User:
    """An account on the broker and in Redis.

    Args:
        name: The login name.
        roles: The roles that determine the user's permissions.
        tiers: The tiers that a tier-executor serves. Defaults to all tiers. The user may also read the queues of
            lighter tiers, because executors also run tasks from those tiers.
        password: The plain-text password. It is empty for a user that does not log in.
        services: The services, task queues and event groups that the user serves. Defaults to all of them. Names are
            hierarchical, so `shop` includes `shop.orders`.
        writes: Additional application-declared exchanges that the user may publish to.
        reads: Additional application-declared exchanges and queues that the user may read from.
        password_sha256: The password hash for Redis, used if `password` is empty.
    """

    name: str
    roles: tuple[AccessRole, ...]
    tiers: tuple[str, ...] = ()
    password: str = field(default="", repr=False)
    services: tuple[str, ...] = ()
    writes: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()
    password_sha256: str = field(default="", repr=False)

    @property
    def grants(self) -> tuple[Grant, ...]:
        return tuple(GRANTS[role] for role in self.roles)

    @property
    def sha256(self) -> str:
        """The hexadecimal SHA-256 hash of the password, as Redis stores it.

        If the user has no password, this is an empty string.
        """
        if not self.password:
            return self.password_sha256
        # Redis uses no salt and one round, so an attacker with the hash can try billions of passwords per second. That
        # is acceptable only for the random 192-bit passwords that `fogactors deploy secrets` creates.
        return hashlib.sha256(self.password.encode()).hexdigest()


def control_queue(user: str, *parts: str) -> str:
    """Return the name of a queue that only this user may create: `ctl.<user>.<parts>`."""
    return ".".join(("ctl", user, *parts))


def reply_key(user: str, *parts: str) -> str:
    """Return the routing key `reply.<user>.<parts>`. Only this user can bind that key on `replies.topic`."""
    return ".".join(("reply", user, *parts))
