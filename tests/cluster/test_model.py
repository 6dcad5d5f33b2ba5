"""The plan keeps its promises in every order of looks, actions and faults; see `tests/cluster/model`."""

from __future__ import annotations

import pytest

from tests.cluster.model.cluster import FAULTS, State, healthy
from tests.cluster.model.search import explore

pytestmark = pytest.mark.system

PAUSES = pytest.mark.parametrize(
    "pauses", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["khepri", "mnesia"]
)
SURVIVED = tuple(fault for fault in FAULTS if fault not in ("wipe", "move", "move with Redis"))
"""Faults that leave every node its volume."""


@PAUSES
def test_a_healthy_cluster_heals_after_any_one_fault(pauses):
    found = explore(healthy(), FAULTS, 1, pauses=pauses)

    assert found.states > 1000
    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@PAUSES
def test_three_blank_nodes_form_one_cluster_despite_any_one_fault_that_spares_the_volumes(pauses):
    found = explore(State(declared=True), SURVIVED, 1, pauses=pauses)

    assert found.states > 5000
    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@PAUSES
def test_messages_that_are_confirmed_while_a_cluster_forms_survive_one_crash(pauses):
    found = explore(State(), ("crash", "power"), 1, pauses=pauses)

    assert (found.violations, found.stuck, found.people) == ({}, [], {})


@PAUSES
def test_a_volume_lost_while_a_cluster_forms_heals_or_needs_a_person(pauses):
    found = explore(State(declared=True), ("wipe", "move"), 1, pauses=pauses)

    assert (found.violations, found.stuck) == ({}, [])


@pytest.mark.slow
@PAUSES
@pytest.mark.parametrize(
    ("kinds", "count"), [(("crash", "wipe", "power"), 2), (("crash", "move", "redis"), 2), (("wipe", "crash"), 3)]
)
def test_several_faults_lose_nothing_and_need_a_person_only_if_waiting_cannot_help(kinds, count, pauses):
    found = explore(healthy(), kinds, count, pauses=pauses)

    assert (found.violations, found.stuck) == ({}, [])
