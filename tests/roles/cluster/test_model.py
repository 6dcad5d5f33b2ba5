"""The planner maintains its invariants in every ordering of events. See `tests/roles/cluster/model`."""

from __future__ import annotations

from functools import cache

import pytest
from msgspec.structs import replace

from fogactors.roles.cluster import plan
from tests.roles.cluster.model import cluster
from tests.roles.cluster.model.cluster import FAULTS, State, healthy
from tests.roles.cluster.model.search import explore

pytestmark = pytest.mark.system

PAUSES = pytest.mark.parametrize(
    "pauses", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["khepri", "mnesia"]
)
SURVIVED = tuple(fault for fault in FAULTS if fault not in ("damage", "wipe", "move", "move with Redis"))
"""Faults in which no node loses its data."""


@PAUSES
def test_healthy_cluster_recovers_from_any_single_fault(pauses):
    found = explore(healthy(), FAULTS, 1, pauses=pauses)

    assert found.states > 1000
    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@pytest.mark.slow
@PAUSES
def test_cluster_forms_despite_single_fault_without_volume_loss(pauses):
    found = explore(State(declared=True), SURVIVED, 1, pauses=pauses)

    assert found.states > 5000
    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@pytest.mark.slow
@PAUSES
def test_messages_confirmed_during_formation_survive_one_crash(pauses):
    found = explore(State(), ("crash", "power"), 1, pauses=pauses)

    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@pytest.mark.slow
@PAUSES
def test_cluster_recovers_or_alerts_operator_if_volume_is_lost_during_formation(pauses):
    found = explore(State(declared=True), ("wipe", "move"), 1, pauses=pauses)

    assert (found.violations, found.stuck) == ({}, [])


@pytest.mark.slow
@PAUSES
def test_rebuild_never_discards_a_needed_copy_during_formation(pauses):
    """While a cluster forms, its queue may have only one or two replicas."""
    found = explore(State(), ("damage",), 1, pauses=pauses)

    assert (found.violations, found.stuck) == ({}, [])


@PAUSES
def test_rebuild_never_discards_a_needed_copy_if_two_nodes_are_damaged(pauses):
    found = explore(healthy(), ("damage",), 2, pauses=pauses)

    assert (found.violations, found.stuck) == ({}, [])
    assert any("damaged" in reason for reason in found.people)


@pytest.mark.slow
def test_model_detects_a_rebuild_that_ignores_the_replicas(monkeypatch):
    """Show that the tests above would fail without this safeguard."""
    blocker = plan._rebuild_blocker

    def careless(view: plan.View) -> str | None:
        return blocker(replace(view, replicas=view.replicas and replace(view.replicas, sets=())))

    monkeypatch.setattr(plan, "_rebuild_blocker", careless)
    monkeypatch.setattr(cluster, "_decide", cache(plan.plan))

    assert "a replica that the queue's majority depends on" in explore(State(), ("damage",), 1).violations


@pytest.mark.slow
@PAUSES
@pytest.mark.parametrize(
    ("kinds", "count"),
    [
        (("damage", "crash", "wipe", "cut", "power"), 2),
        (("damage", "move", "redis", "stall"), 2),
        (("damage",), 3),
        (("crash", "wipe", "power"), 2),
        (("crash", "move", "redis"), 2),
        (("wipe", "crash"), 3),
    ],
)
def test_multiple_faults_cause_no_violation_or_silent_deadlock(kinds, count, pauses):
    found = explore(healthy(), kinds, count, pauses=pauses)

    assert (found.violations, found.stuck) == ({}, [])
