"""Test how `fogactors status` reports lost nodes and uplinks."""

from datetime import timedelta

import pytest

from fogactors.wire.messages import NodeState, UplinkReport
from tests.ops.test_problems import NOW, told
from tests.support.errors import Mentions


def test_lost_site_is_reported_without_its_outdated_uplink_state():
    node = NodeState(name="north", at=NOW - timedelta(minutes=12), is_lost=True, uplink=UplinkReport())
    assert told(nodes=(node,)) == [Mentions("node_lost", "12 min", "fogactors nodes forget north")]


def test_many_lost_nodes_are_one_problem():
    nodes = tuple(NodeState(name=f"n{number}", at=NOW, is_lost=True) for number in range(40))
    assert told(nodes=nodes) == [Mentions(40, "35 more", "forget --all")]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"size": 79, "limit": 100}, []),
        ({"size": 80, "limit": 100}, [Mentions("uplink_nearly_full", "budget_mb")]),
        ({"is_connected": False, "error": "no route"}, [Mentions("uplink_offline", "no route")]),
        ({"error": "work.shop is full"}, [Mentions("uplink_paused", "work.shop is full")]),
        ({"rejected": 3, "dropped": 4, "overflowed_at": NOW}, [Mentions("uplink_overflowed", 3, 4)]),
        ({"dropped": 4, "overflowed_at": NOW - timedelta(hours=1)}, []),
    ],
)
def test_uplink_problems_are_reported(fields, expected):
    uplink = UplinkReport(**{"is_connected": True} | fields)
    assert told(nodes=(NodeState(name="north", at=NOW, uplink=uplink),)) == expected
