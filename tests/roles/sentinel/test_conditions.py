"""The conditions that the watcher derives from a node's status."""

from __future__ import annotations

import pytest

from fogactors.roles.cluster.ctl import Status
from fogactors.roles.sentinel.watcher import Condition, conditions_of

A, B, C = NODES = ("rabbit@a", "rabbit@b", "rabbit@c")
ALL = frozenset(NODES)


def status(running=ALL, members=ALL, **more):
    return Status(members=frozenset(members), running=frozenset(running), **more)


@pytest.mark.parametrize(
    ("seen", "critical", "facts"),
    [
        (status(), "", set()),
        (status({A, B}), "", {Condition("node_down", C)}),
        (status({A, B}, {A, B}), "", {Condition("node_down", C)}),
        (status({A, B}), "tasks.normal", {Condition("node_down", C), Condition("quorum_critical", A, "tasks.normal")}),
        (
            status({A}),
            "tasks.normal",
            {Condition("node_down", B), Condition("node_down", C), Condition("quorum_lost", A, "rabbit@b, rabbit@c")},
        ),
        (status(alarms=frozenset({(B, "memory")})), "", {Condition("alarm", B, "memory")}),
        (status(partitions={A: (B, C)}), "", {Condition("partition", A, B), Condition("partition", A, C)}),
    ],
)
def test_cluster_conditions_are_derived_from_broker_status(seen, critical, facts):
    assert conditions_of(seen, NODES, critical, A) == facts
