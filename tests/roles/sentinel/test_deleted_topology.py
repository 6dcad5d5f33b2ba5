"""Delete topology on the three-node cluster while tasks are running."""

from __future__ import annotations

import time
from collections.abc import Iterator

import anyio
import pytest

from tests.roles.sentinel import load_app
from tests.roles.sentinel.broker_node import PASSWORD, Node
from tests.roles.sentinel.brokers import FORMED_S, Brokers
from tests.roles.sentinel.workload import Workload, under_load
from tests.services.releases import version_here
from tests.support.errors import Mentions
from tests.support.fog import Services
from tests.support.polling import eventually
from tests.swarm.ledger import Entry

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

TARGET_S = 40.0
TIMEOUT_S = 180.0
DELETIONS = {
    "delay queue restored, s": "/queues/%2Ffog/due.work.load",
    "system queue restored, s": "/queues/%2Ffog/retry.1",
    "exchange restored, s": "/exchanges/%2Ffog/taskqueues.topic",
    "binding restored, s": "/bindings/%2Ffog/e/dlx/q/dlq/%2523",
    "policy restored, s": "/policies/%2Ffog/fog.due.work.*",
}
"""The API path of each item, by the name of its measurement. None of the queues holds messages when it is deleted."""


@pytest.fixture(scope="module")
def brokers() -> Iterator[Brokers]:
    with Brokers.open(version_here(), lan=True) as brokers:
        brokers.start()
        anyio.run(brokers.wait_whole)
        anyio.run(brokers.wait_settled)
        yield brokers


async def call(node: Node, method: str, path: str, body: object = None) -> None:
    services = Services("", f"http://admin:{PASSWORD}@{node.place.address}:{node.api_port}")
    await anyio.to_thread.run_sync(services.api, method, path, body)


async def wait_for_item(node: Node, path: str) -> None:
    await eventually(lambda: anyio.to_thread.run_sync(node.api, path), path, TIMEOUT_S)


async def submit_delayed(workload: Workload, number: int) -> None:
    """Submit a task that passes through `retry.4` and the service's delay queue, and wait until it has run."""
    sent = time.time()
    handle = await load_app.touch.options(delay_s=4.5).submit(number)
    workload.confirmed.append(Entry(handle.id, number, "work.load", sent, time.time()))
    await handle.result(TIMEOUT_S)


async def test_deleted_topology_is_restored_without_losing_confirmed_tasks(brokers: Brokers):
    node = brokers.nodes[0]
    async with under_load(brokers, "topology deleted", must=dict.fromkeys(DELETIONS, TARGET_S)) as workload:
        for number, (figure, path) in enumerate(DELETIONS.items(), 1):
            async with anyio.create_task_group() as tasks:
                await call(node, "DELETE", path)
                deleted_at = time.time()
                tasks.start_soon(submit_delayed, workload, -number)
                await wait_for_item(node, path)
                workload.figures[figure] = round(time.time() - deleted_at, 1)

        async def is_reported() -> bool:
            problem = (await workload.problems()).get("topology_restored", "")
            return problem == Mentions("due.work.load", "retry.1", "taskqueues.topic", "dlq to dlx", "fog.due.work.*")

        await eventually(is_reported, "the reports", TIMEOUT_S)
        assert "topology_missing" not in await workload.problems()


async def test_edited_policy_survives_a_new_master_until_its_setting_changes(brokers: Brokers):
    node = brokers.nodes[0]
    edits = {"fog.dlq": "^dlq$", "fog.events.*": "^events\\."}
    for name, pattern in edits.items():
        policy = {"pattern": pattern, "apply-to": "queues", "priority": 10, "definition": {"max-length": 7}}
        await call(node, "PUT", f"/policies/%2Ffog/{name}", policy)

    def imports() -> int:
        return sum("topology" in row["step"] for member in brokers.nodes for row in member.events("SetupDone"))

    def lengths() -> list[int]:
        return [node.api(f"/policies/%2Ffog/{name}")["definition"].get("max-length") for name in edits]

    for member in brokers.nodes:
        member.kill9()
    before = imports()
    brokers.start(EVENTS__MAX_LENGTH="1234", EVENTS__OVERFLOW="drop-head")
    await eventually(lambda: imports() > before, "the new master's import", FORMED_S)
    await brokers.wait_whole()
    assert lengths() == [7, 1234]
