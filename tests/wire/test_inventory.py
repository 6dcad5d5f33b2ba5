"""The decisions about which exchanges, queues, bindings and policies to restore or report."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from fogactors.wire.definitions import policies
from fogactors.wire.inventory import (
    Inventory,
    find_deleted,
    incomplete_sites,
    permanent,
    plan_restore,
    release_policies,
    site_names,
)
from fogactors.wire.sites import site_topology
from fogactors.wire.topology import DLX, TASK_QUEUES, Binding, Policy, Queue, Topology, delay_policy, fog_topology
from fogactors.wire.work import work_topology

ORDERS = Topology(queues=(Queue("orders", policy=Policy(max_length=5)),), bindings=(Binding(DLX, "a", "orders"),))
WANTED = fog_topology() + ORDERS


def inventory(topology: Topology) -> Inventory:
    return Inventory(
        exchanges=frozenset(exchange.name for exchange in topology.exchanges),
        queues=frozenset(queue.name for queue in topology.queues),
        bindings=frozenset(topology.bindings),
        policies=dict(policies(topology)),
    )


def delete(actual: Inventory, *names: str) -> Inventory:
    """Delete exchanges, queues and policies, along with their bindings."""
    bindings = [binding for binding in actual.bindings or () if not {binding.exchange, binding.queue} & set(names)]
    remaining = {name: policy for name, policy in (actual.policies or {}).items() if name not in names}
    return Inventory(actual.exchanges - set(names), actual.queues - set(names), frozenset(bindings), remaining)


def with_policy(actual: Inventory, name: str, pattern: str, priority: int) -> Inventory:
    policy = {"pattern": pattern, "apply-to": "queues", "priority": priority, "definition": {"max-length": 1}}
    return replace(actual, policies={**(actual.policies or {}), name: policy})


COMPLETE = inventory(WANTED + work_topology("shop"))


def test_only_the_missing_items_are_restored():
    actual = delete(COMPLETE, "orders", "fog.dlq")
    actual = replace(actual, bindings=(actual.bindings or frozenset()) - {Binding(DLX, "#", "dlq")})
    missing = plan_restore(WANTED, actual, COMPLETE)
    assert missing.names == ["queue orders", "binding of dlq to dlx", "policy fog.dlq"]
    assert missing.topology == Topology(queues=ORDERS.queues, bindings=(Binding(DLX, "#", "dlq"), *ORDERS.bindings))
    assert plan_restore(WANTED, COMPLETE, COMPLETE).names == []


def test_deleted_exchange_regains_the_bindings_of_existing_queues():
    missing = plan_restore(WANTED, delete(COMPLETE, TASK_QUEUES, "work.shop.low"), COMPLETE)
    assert missing.names == [f"exchange {TASK_QUEUES}"]
    assert {binding.queue for binding in missing.topology.bindings} == {"work.shop", "work.shop.high"}


def test_queues_of_a_removed_service_are_neither_restored_nor_reported():
    actual = delete(COMPLETE, "work.shop", "due.work.shop.low")
    assert plan_restore(WANTED, actual, COMPLETE).names == find_deleted(WANTED, actual).names == []


def test_expired_queue_is_not_missing():
    wanted = Topology(queues=(Queue("brief", policy=Policy(expires_ms=1000)),), bindings=(Binding(DLX, "", "brief"),))
    actual = delete(inventory(wanted), "brief")
    assert plan_restore(wanted, actual, actual).names == find_deleted(wanted, actual).names == []
    assert permanent(wanted) == Topology()


def test_edited_policy_is_left_unchanged():
    assert plan_restore(WANTED, with_policy(COMPLETE, "fog.orders", "^orders$", 10), COMPLETE).names == []


@pytest.mark.parametrize(
    ("pattern", "priority", "restored"),
    [("^ord", 0, []), ("^ord", 10, []), ("^ord", 11, ["policy fog.orders"]), ("^other", 0, ["policy fog.orders"])],
)
def test_policy_is_restored_unless_it_overrides_a_custom_policy(pattern, priority, restored):
    actual = with_policy(delete(COMPLETE, "fog.orders"), "mine", pattern, priority)
    assert plan_restore(WANTED, actual, COMPLETE).names == restored
    assert find_deleted(WANTED, actual).names == ["policy fog.orders"]


def test_policy_restoration_empties_only_system_delay_queues():
    wanted = WANTED + Topology(queues=(Queue("later", policy=delay_policy(5000, "orders")),))
    actual = replace(inventory(wanted + work_topology("shop")), policies={})
    released = release_policies(dict(policies(wanted)), actual)
    assert {"fog.retry.1", "fog.due.tasks.normal", "fog.due.work.*"} <= released.keys()
    assert [name for name in released if not name.startswith(("fog.retry.", "fog.due."))] == []


def test_interrupted_release_is_completed():
    releases = release_policies(plan_restore(WANTED, delete(COMPLETE, "fog.retry.4"), COMPLETE).policies, COMPLETE)
    actual = replace(COMPLETE, policies={**(COMPLETE.policies or {}), **releases})
    assert plan_restore(WANTED, actual, COMPLETE).names == ["policy fog.retry.4"]


def test_queues_that_were_never_deployed_are_not_reported():
    actual = inventory(fog_topology(("small", "large")))
    assert find_deleted(WANTED, actual).names == []
    assert find_deleted(fog_topology(), replace(actual, bindings=None, policies=None)).names == []


def test_canary_is_not_reported_before_the_upgrade_is_applied():
    actual = delete(COMPLETE, "canary.fanout", "broker.canary", "fog.broker.canary")
    assert find_deleted(WANTED, actual).names == []
    assert find_deleted(WANTED, replace(actual, bindings=None, policies=None)).names == []
    assert find_deleted(WANTED, delete(COMPLETE, "broker.canary")).names == ["queue broker.canary"]


@pytest.mark.parametrize(
    "names", [("orders",), ("results.pending", "fog.results.pending"), ("due.tasks.normal.heavy",)]
)
def test_deleted_queue_is_reported(names):
    actual = delete(COMPLETE, *names)
    assert find_deleted(WANTED, actual).names == [f"queue {names[0]}"]
    assert find_deleted(WANTED, replace(actual, bindings=None, policies=None)).names == [f"queue {names[0]}"]


def test_site_is_found_by_any_remaining_part():
    actual = delete(inventory(WANTED + site_topology("north") + site_topology("south")), "site.up.north")
    assert site_names(actual) == {"north", "south"}
    [(site, parts)] = incomplete_sites(site_names(actual), actual).items()
    assert site == "north"
    assert plan_restore(WANTED + parts, actual, actual).names == ["exchange site.up.north", "queue site.up.north"]
