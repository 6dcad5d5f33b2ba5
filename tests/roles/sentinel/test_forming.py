"""Test that three blank nodes form one cluster despite crashes.

These tests replay two traces found by `tests/roles/cluster/model` on real brokers. Each used to result in two clusters
or in three nodes that waited forever.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.roles.sentinel.broker_node import Node
from tests.roles.sentinel.brokers import Brokers
from tests.services.releases import RABBITMQ
from tests.support.errors import Mentions
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]


@pytest.fixture(params=RABBITMQ)
def blank(request: pytest.FixtureRequest) -> Iterator[Brokers]:
    with Brokers.open(request.param) as brokers:
        yield brokers


@pytest.mark.parametrize("blank", ["4.3"], indirect=True)  # only observed on this version
async def test_no_second_cluster_forms_when_the_first_node_crashes(blank):
    blank.start()
    joiner, first = await _who_joins(blank)
    first.kill9()

    # The joining broker looks for the first node for 98 s and then forms a separate cluster. Its sentinel must stop it.
    def alone() -> bool:
        return any(row["error"] == Mentions("NotFormed", "join") for row in joiner.events("ActorExited"))

    await eventually(alone, "its broker is alone", 150)
    first.start()

    await _one_cluster(blank)


async def test_cluster_forms_after_power_failure_during_join(blank):
    blank.start()
    joiner, first = await _who_joins(blank)

    async def is_member() -> bool:
        return joiner.name in (await first.ctl.status()).members

    await eventually(is_member, "the first node has made it a member", 60)
    for node in blank.nodes:
        node.kill9()
    assert not joiner.events("ClusterSettled")
    blank.start()

    await _one_cluster(blank)


async def _who_joins(blank: Brokers) -> tuple[Node, Node]:
    """Return the first node that starts to join, and the node that it joins."""
    found: list[tuple[Node, Node]] = []

    def joins() -> bool:
        found.extend(
            (node, next(each for each in blank.nodes if each.name == row["peer"]))
            for node in blank.nodes
            for row in node.events("ClusterPlanned")
            if row["action"] == "Join" and node.events("BrokerStarted")
        )
        return bool(found)

    await eventually(joins, "somebody joins", 90)
    return found[0]


async def _one_cluster(blank: Brokers) -> None:
    await blank.wait_whole()
    begun = [row for node in blank.nodes for row in node.events("ClusterPlanned") if row["action"] == "Bootstrap"]
    assert len(begun) == 1
    sent = await blank.publish(50, "after")
    assert await blank.take_all(sent) == sent
