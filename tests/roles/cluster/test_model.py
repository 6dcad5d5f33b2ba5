"""The planner maintains its invariants in every ordering of events. See `tests/roles/cluster/model`."""

from __future__ import annotations

import pytest

from tests.roles.cluster.model.cluster import FAULTS, State, healthy
from tests.roles.cluster.model.search import explore

pytestmark = pytest.mark.system

PAUSES = pytest.mark.parametrize(
    "pauses", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["khepri", "mnesia"]
)
SURVIVED = tuple(fault for fault in FAULTS if fault not in ("wipe", "move", "move with Redis"))
"""Faults in which no node loses its volume."""


@PAUSES
def test_healthy_cluster_recovers_from_any_single_fault(pauses):
    found = explore(healthy(), FAULTS, 1, pauses=pauses)

    assert found.states > 1000
    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@PAUSES
def test_cluster_forms_despite_single_fault_without_volume_loss(pauses):
    found = explore(State(declared=True), SURVIVED, 1, pauses=pauses)

    assert found.states > 5000
    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@PAUSES
def test_messages_confirmed_during_formation_survive_one_crash(pauses):
    found = explore(State(), ("crash", "power"), 1, pauses=pauses)

    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@PAUSES
def test_cluster_recovers_or_alerts_operator_if_volume_is_lost_during_formation(pauses):
    found = explore(State(declared=True), ("wipe", "move"), 1, pauses=pauses)

    assert (found.violations, found.stuck) == ({}, [])


@pytest.mark.slow
@PAUSES
@pytest.mark.parametrize(
    ("kinds", "count"), [(("crash", "wipe", "power"), 2), (("crash", "move", "redis"), 2), (("wipe", "crash"), 3)]
)
def test_multiple_faults_cause_no_violation_or_silent_deadlock(kinds, count, pauses):
    found = explore(healthy(), kinds, count, pauses=pauses)

    assert (found.violations, found.stuck) == ({}, [])
