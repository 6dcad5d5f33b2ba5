"""Test that a killed process leaves a lost node, and that a stopped process does not."""

import json
import signal

import pytest

from fogactors.ops.nodes import lost_nodes
from tests.support.fog import open_store
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.also_up]


async def start_node(fog, store, name):
    command = await fog.role("heartbeat", NODE__NAME=name, HEARTBEAT__INTERVAL_S="0.2", HEARTBEAT__TTL_S="0.5")

    async def is_measured():
        return any(node.name == name and node.cpu_percent is not None for node in await store.nodes.read([]))

    await eventually(is_measured, "the node's record")
    return command


async def test_killed_node_is_reported_until_forgotten(fog):
    async with open_store(fog.services) as store:
        (await start_node(fog, store, "north")).process.kill()

        async def is_lost():
            return "north" in await lost_nodes(store)

        await eventually(is_lost, "the loss")
        status = json.loads((await fog.run("status", "--json")).out)
        assert "node_lost" in [problem["code"] for problem in status["problems"]]
        [node] = [node for node in status["nodes"] if node["name"] == "north"]
        assert node.keys() >= {"is_lost", "cpu_percent", "memory_percent", "round_trip_s"}
        assert (await fog.run("nodes", "forget", "north")).code == 0
        assert not await is_lost()


@pytest.mark.slow
async def test_graceful_stop_is_not_a_loss(fog):
    async with open_store(fog.services) as store:
        command = await start_node(fog, store, "south")
        command.process.send_signal(signal.SIGTERM)
        await command.wait()
        assert "south" not in [node.name for node in await store.nodes.read([])]
