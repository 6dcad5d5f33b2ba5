"""The requirements that a Redis or Valkey server must meet. See docs/operate/servers.md.

Managed servers rename or deny administrative commands, so no single command is a reliable source. The check sends all
of `PROBES` in one round trip and uses whichever replies it gets. A property that no reply reveals is assumed to be
correct.
"""

import hashlib
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final, cast

from redis.exceptions import ClusterCrossSlotError, ClusterDownError, MovedError, NoPermissionError, ResponseError

from fogactors.errors import StoreUnavailable, StoreUnsupported
from fogactors.store.format import FORMAT, FORMAT_KEY

OLDEST: Final = 7
"""The oldest supported major version. Scripts use `PEXPIRE ... NX` and other options that Redis 7.0 added."""

_SCRIPT: Final = "return redis.REDIS_VERSION"  # This field is nil before Redis 7.0.
_SHA: Final = hashlib.sha1(_SCRIPT.encode(), usedforsecurity=False).hexdigest()

DESCRIBE: Final = (("HELLO",), ("INFO",), ("CONFIG GET", "appendfsync"))
"""The commands whose replies `fields_of` accepts. An ACL cannot deny `HELLO`."""
PROBES: Final = (
    ("TIME",),
    ("SCRIPT LOAD", _SCRIPT),
    # The keys belong to different hash slots, so a cluster rejects the call even if a proxy hides the cluster mode.
    ("EVALSHA", _SHA, 2, "fog:probe:a", "fog:probe:b"),
    # Redis 7 denies a new user all channels by default. The script that records a result would fail after its writes.
    ("PUBLISH", "fog:done:probe", ""),
    ("GET", FORMAT_KEY),
    *DESCRIBE[:2],
)
"""The commands whose replies `check_replies` accepts. None of them writes."""

REPLICATION_CHANNEL: Final = "fog:replication"
REPLICATION_PROBES: Final = (("PUBLISH", REPLICATION_CHANNEL, ""), ("WAIT", 0, 1))
"""The commands whose replies `check_replication` accepts. Waiting for no replicas returns immediately."""

IS_SENTINEL: Final = (
    "[store] url points to a Redis Sentinel, which stores no data; "
    "use a redis+sentinel:// URL, or the address of the primary"
)
_NO_CLUSTER: Final = (
    "runs in cluster mode, which is not supported because scripts use keys in several hash slots; "
    "use a server with cluster-enabled no"
)


@cache
def passed_checks(url: str) -> set[bool]:
    """Return the `runs_scripts` values for which a server has passed the check. The set is shared process-wide."""
    return set()


def fields_of(hello: Any, *others: Any) -> dict[str, Any]:
    """Merge the replies to `DESCRIBE`, ignoring errors. Fields have the names that Redis uses in `INFO`."""
    fields = _hello_fields(hello)
    for reply in others:
        if isinstance(reply, dict):
            fields |= cast("dict[str, Any]", reply)
    return fields


def _hello_fields(hello: Any) -> dict[str, Any]:
    """Convert the reply to `HELLO`, which is a flat list of names and values in RESP2, to the fields of `INFO`."""
    if isinstance(hello, dict):
        pairs = cast("dict[Any, Any]", hello).items()
    elif isinstance(hello, list):
        words = cast("list[Any]", hello)
        pairs = zip(words[::2], words[1::2], strict=False)
    else:
        return {}
    properties = {key.decode(): value.decode() for key, value in pairs if isinstance(value, bytes)}
    role = properties.get("role")
    return {
        f"{properties.get('server')}_version": properties.get("version"),
        "redis_mode": properties.get("mode"),
        "role": "slave" if role == "replica" else role,
    }


def check_replies(replies: Sequence[Any], *, runs_scripts: bool, is_discovered: bool) -> None:
    """Check the replies to `PROBES`. The reply to a failed command is its exception.

    Args:
        runs_scripts: Whether the user must be able to run scripts and publish result notifications. Some roles, such as
            `heartbeat`, do neither.
        is_discovered: Whether Redis Sentinel chose the server, in which case a replica indicates a failover.

    Raises:
        StoreUnsupported: The server does not meet a requirement.
        StoreUnavailable: A failover is in progress.
        ResponseError: A probe failed for another reason, such as a busy server.
    """
    time, load, call, publish, stored_format, *described = replies
    fields = fields_of(*described)
    version = str(fields.get("valkey_version") or fields.get("redis_version") or "")
    product = "Valkey" if "valkey_version" in fields else "Redis"
    server = f"{product} {version}".strip() + " at [store] url"

    mode = fields.get("server_mode") or fields.get("redis_mode")
    if mode == "sentinel":
        raise StoreUnsupported(IS_SENTINEL)
    if mode == "cluster" or _is_cluster_error(call):
        raise StoreUnsupported(f"{server} {_NO_CLUSTER}")
    if _is_too_old(version, call):
        raise StoreUnsupported(f"{server} is too old; upgrade to Redis {OLDEST}.0 or later, or to Valkey")

    required = {"TIME": time, "SCRIPT|LOAD": load, "EVALSHA": call}
    if runs_scripts:
        required["PUBLISH"] = publish
    _check_commands(server, required, runs_scripts=runs_scripts)

    if is_discovered and fields.get("role") == "slave":
        raise StoreUnavailable("the primary that Redis Sentinel reports is a replica; a failover may be in progress")
    if isinstance(stored_format, bytes) and stored_format != b"%d" % FORMAT:
        raise StoreUnsupported(
            f"{server} has data format {stored_format.decode(errors='replace')!r:.20}, but this version of fogactors "
            f"requires format {FORMAT}; upgrade fogactors to the version that wrote the data, or use another database"
        )
    _check_safety(server, fields)


def _is_too_old(version: str, script_reply: Any) -> bool:
    """Return whether a server is too old. If it hides its version, the reply to `_SCRIPT` decides."""
    major = version.partition(".")[0]
    if major.isdecimal():
        return int(major) < OLDEST
    return script_reply is None


def _check_commands(server: str, replies: Mapping[str, Any], *, runs_scripts: bool) -> None:
    """Reject a server that denies or lacks a required command, given the reply to each command."""
    for command, reply in replies.items():
        if isinstance(reply, NoPermissionError):
            if command != "TIME" and not runs_scripts:
                break
            # Redis reports a denied key or channel with the same error class as a denied command.
            rule = f"+{command.lower()}" + {"EVALSHA": " ~fog:*", "PUBLISH": " &fog:*"}.get(command, "")
            raise StoreUnsupported(
                f"{server} denies the required command {command} ({reply}); "
                f"update the ACL with `fogactors access redis-acl`, or add {rule} to a manually created user"
            )
        if _is_unknown_command(reply):
            raise StoreUnsupported(
                f"{server} lacks the required command {command.partition('|')[0]}; do not rename or disable it"
            )
        if isinstance(reply, ResponseError):
            raise reply


def check_persistence(replies: Sequence[Any]) -> None:
    """Raise `StoreUnsupported` if the replies to `PROBES` show that a restart would lose data."""
    fields = fields_of(*replies[-2:])
    if fields.get("aof_enabled") == 0 and not fields.get("loading"):  # Redis turns the file off while it loads it.
        raise StoreUnsupported(
            "the server at [store] url has appendonly no, so a restart would lose flows, actors and files; "
            "set appendonly yes, or add ?persistence=optional to the URL to accept that loss",
            code="persistence",
        )


def check_replication(replies: Sequence[Any]) -> None:
    """Check the replies to `REPLICATION_PROBES`. Without these commands, each write would be applied and then fail.

    Raises:
        StoreUnsupported: The server denies or lacks a command.
        ResponseError: The server is busy, or has just become a replica.
    """
    for (command, *_), reply in zip(REPLICATION_PROBES, replies, strict=True):
        if not isinstance(reply, ResponseError):
            continue
        if str(reply).startswith(("BUSY", "WAIT cannot be used with replica")):
            raise reply
        if isinstance(reply, NoPermissionError):
            fix = f"add &{REPLICATION_CHANNEL} +publish +wait to the user's ACL"
        else:
            fix = "enable the command"
        raise StoreUnsupported(
            f"the server at [store] url rejects {command}, which is required to wait for a replica "
            f"({str(reply).partition(', with args')[0]}); {fix}, or set min_replicas=0 in the URL and accept that "
            "a failover can lose writes"
        )


def _check_safety(server: str, fields: Mapping[str, Any]) -> None:
    """Reject a server that can be inspected, but that would not keep new data."""
    if fields.get("role") == "slave":
        raise StoreUnsupported(f"{server} is a replica; use the address of the primary", code="replica")
    # Without a memory limit, the policy has no effect. `volatile-*` is unsafe too, because most keys have a TTL.
    policy = fields.get("maxmemory_policy", "noeviction")
    if fields.get("maxmemory") and policy != "noeviction":
        raise StoreUnsupported(
            f"{server} has maxmemory-policy {policy}, so it would silently delete flows, permits and idempotency keys "
            "when it is full; set maxmemory-policy to noeviction",
            code="eviction",
        )


def unsupported_reason(error: Exception) -> str:
    """Explain an error reply that shows an unmet requirement. Return an empty string for any other error."""
    text = str(error)
    if _is_cluster_error(error) or "not allowed in cluster mode" in text:
        return f"the server at [store] url {_NO_CLUSTER}"
    if "DB index is out of range" in text:
        return "the database number in [store] url is out of range; use /0, or increase the server's databases setting"
    if _is_unknown_command(error):
        # Omit the arguments that the server quotes, because they can contain a password or a result.
        text = text.partition(", with args")[0]
        return f"the server at [store] url lacks a required command ({text}); check that it is not a Sentinel"
    return ""


def is_denied(error: Exception) -> bool:
    """Return whether the ACL denied a command in a script or transaction, which has no specific error class."""
    in_redis_7_0 = "The user executing the script can't"
    return any(words in str(error) for words in ("NOPERM", "ACL failure", in_redis_7_0))


def _is_cluster_error(reply: object) -> bool:
    is_untyped = isinstance(reply, ResponseError) and str(reply).startswith(("CROSSSLOT", "CLUSTERDOWN", "MOVED"))
    return is_untyped or isinstance(reply, ClusterCrossSlotError | ClusterDownError | MovedError)  # Since redis-py 6.


def _is_unknown_command(reply: object) -> bool:
    """Return whether a command, or a command in a script, has been renamed or disabled."""
    if not isinstance(reply, ResponseError):
        return False
    text = str(reply).lower()
    return any(words in text for words in ("unknown command", "unknown redis command", "unknown subcommand"))
