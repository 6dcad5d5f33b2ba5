"""Pin the public members of `Service`, so that internal ones are added to `ServiceInternals` instead."""

from fogactors import Service

SHARED = {"submit", "submit_many", "submit_each", "handle", "flow", "results", "as_completed", "publish"}
SHARED |= {"nodes", "uplink", "actor_keys", "find_tasks", "limits"}


def public_members(instance: object) -> set[str]:
    return {name for name in dir(instance) if not name.startswith("_")}


def test_service_has_only_the_listed_public_members():
    decorators = {"task", "resource", "every", "on", "rpc", "background", "actor"}
    others = {"name", "url", "store", "settings", "schedules", "lifespan", "blocking", "testing", "internals"}
    others |= {"dead_letter"}
    assert public_members(Service("members")) == SHARED | decorators | others


def test_blocking_service_has_only_the_listed_public_members():
    others = {"call", "connect", "disconnect", "is_connected", "run_in_loop"}
    assert public_members(Service("members").blocking) == SHARED | others
