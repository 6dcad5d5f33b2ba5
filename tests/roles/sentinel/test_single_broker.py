"""Sentinel tests that need only a single real broker."""

from __future__ import annotations

import anyio
import pytest

from tests.roles.sentinel.brokers import FORMED_S, Brokers
from tests.services.releases import version_here
from tests.support.polling import eventually

pytestmark = pytest.mark.services


def test_sentinel_reports_broker_alarm_and_recovery_then_stops_cleanly():
    with Brokers.open(version_here()) as brokers:
        node = brokers.nodes[0]
        node.start(CLUSTER__NODES=node.name, CLUSTER__WATCH_INTERVAL_S="1")
        anyio.run(_alarm, brokers)


async def _alarm(brokers: Brokers) -> None:
    node = brokers.nodes[0]
    async with brokers.notices() as told:

        def seen(*, on: bool) -> bool:
            return any(
                (each.what, each.on, each.node, each.detail) == ("alarm", on, node.name, "memory") for each in told
            )

        async def set_up() -> bool:
            return "dlq.parked" in await node.replicas()

        await eventually(set_up, "the topology", FORMED_S)
        await node.ctl.run("rabbitmqctl", "-q", "set_vm_memory_high_watermark", "0")
        await eventually(lambda: seen(on=True), f"the alarm is told: {told}")
        await node.ctl.run("rabbitmqctl", "-q", "set_vm_memory_high_watermark", "absolute", "1GiB")
        await eventually(lambda: seen(on=False), f"its end is told: {told}")
    assert await node.stop(timeout=120) == 0
