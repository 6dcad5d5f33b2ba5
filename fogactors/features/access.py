"""The Redis permissions of the kernel and the features, combined into access control lists (ACLs)."""

from collections.abc import Iterable
from typing import Final

from fogactors.features.actors.inspection import INSPECTION_GRANTS
from fogactors.features.actors.store import ACTOR_GRANTS
from fogactors.features.deadletters.store import DEAD_LETTER_GRANTS
from fogactors.features.flows.store import FLOW_GRANTS
from fogactors.features.limits.store import LIMIT_GRANTS
from fogactors.features.limits.unique_store import UNIQUE_GRANTS
from fogactors.features.schedules.store import SCHEDULE_GRANTS
from fogactors.features.steps.store import STEP_GRANTS
from fogactors.features.streams.store import STREAM_GRANTS
from fogactors.payloads.index import PAYLOAD_GRANTS
from fogactors.wire.access import GRANTS, AccessRole, User

REDIS_GRANTS: Final = (
    INSPECTION_GRANTS,
    ACTOR_GRANTS,
    DEAD_LETTER_GRANTS,
    FLOW_GRANTS,
    LIMIT_GRANTS,
    UNIQUE_GRANTS,
    SCHEDULE_GRANTS,
    STEP_GRANTS,
    STREAM_GRANTS,
    PAYLOAD_GRANTS,
)
"""The Redis permissions that the features add to those in `fogactors.wire.access`."""
_CONNECT: Final = "+ping +select +time +client|setname"
_REPLICATE: Final = "&fog:replication +publish +wait"  # Durable requests use these commands to wait for a replica.
_FORMAT: Final = ("~fog:format +get +setnx", "~fog:beats +smembers", "~fog:beat:* +mget")
"""The permissions with which every process checks and raises the format of the store. See `fogactors.store.format`."""


def redis_selectors(role: AccessRole) -> list[str]:
    """Return a role's ACL selectors."""
    selectors = list(GRANTS[role].redis)
    for grants in REDIS_GRANTS:
        for roles, added in grants.items():
            if role in roles:
                selectors += added
    return selectors


def redis_rules(user: User) -> str:
    """Return a user's Redis ACL rules, without the user name."""
    granted = (selector for role in user.roles for selector in redis_selectors(role))
    selectors = dict.fromkeys(f"({selector})" for selector in (_REPLICATE, *_FORMAT, *granted))
    return " ".join((f"on #{user.sha256} clearselectors resetkeys resetchannels nocommands", _CONNECT, *selectors))


def redis_acl(users: Iterable[User]) -> str:
    """Return the contents of the Redis ACL file, listing the users that have a password.

    The `default` user is disabled so that no client can log in with it. It still needs all permissions, because Redis
    replays its append-only file as this user. During the replay, Redis skips any transaction (such as a script's
    writes) that the user is not allowed to run.
    """
    lines = [f"user {user.name} {redis_rules(user)}" for user in users if user.sha256]
    return "\n".join(("user default off resetpass ~* &* +@all", *lines, ""))
