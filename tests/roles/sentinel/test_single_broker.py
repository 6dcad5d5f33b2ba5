"""Sentinel tests that need only a single real broker."""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest

from tests.roles.sentinel.broker_node import Node
from tests.roles.sentinel.brokers import FORMED_S, Brokers
from tests.services.releases import version_here
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.slow]
ROOT = Path(__file__).parents[3]


def test_sentinel_reports_broker_alarm_and_recovery_then_stops_cleanly():
    with Brokers.open(version_here()) as brokers:
        node = brokers.nodes[0]
        node.start(CLUSTER__NODES=node.name, CLUSTER__WATCH_INTERVAL_S="1")
        anyio.run(_alarm, brokers)


def test_changed_settings_apply_without_restarting_the_broker():
    with Brokers.open(version_here()) as brokers:
        node = brokers.nodes[0]
        node.start(CLUSTER__NODES=node.name)
        anyio.run(_change_settings, node)
        assert len(node.events("BrokerStarted")) == 1


async def _change_settings(node: Node) -> None:
    def has_done(step: str) -> bool:
        return any(step in event["step"] for event in node.events("SetupDone"))

    await eventually(lambda: has_done("topology"), "the topology", FORMED_S)
    (node.home / "actors.toml").write_text("[events")
    await eventually(lambda: "keeping the previous users" in node.log.read_text(), "the warning", FORMED_S)

    text = (ROOT / "actors.toml").read_text().replace('["metrics-sink"]', '["metrics-sink", "event-publisher"]')
    (node.home / "actors.toml").write_text(f"{text}[events]\nmax_length = 1234\noverflow = 'drop-head'\n")
    await eventually(lambda: has_done("changed settings"), "the import", FORMED_S)
    assert node.api("/policies/%2Ffog/fog.events.*")["definition"]["max-length"] == 1234
    assert "events" in node.api("/permissions/%2Ffog/metrics")["write"]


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
