"""A paused queue keeps its tasks, even as executors start and stop."""

import pytest

from fogactors.bus.commands import CommandClient
from fogactors.embedded.journal import Journal
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.ops.queues import set_paused
from fogactors.store import PAUSED_QUEUES
from fogactors.testing.kit import eventually
from tests.tasks.fog_tasks import add
from tests.tasks.harness import fog

pytestmark = pytest.mark.asyncio

QUEUE = "tasks.normal"


async def change(system, *, paused, consumers):
    await set_paused(local_store(system.store), CommandClient(system.bus), [QUEUE], paused=paused)
    await eventually(lambda: system.broker.depths()[QUEUE].consumers == consumers, f"{consumers} consumers")


async def assert_only_other_queues_run(system):
    waits = await system.submit(add, 1, 2)
    assert await (await system.submit(add.options(priority="low"), 2, 2)).result(timeout=10) == 4
    assert system.ready(QUEUE) == 1
    return waits


async def test_paused_queue_is_not_consumed_until_resumed():
    async with fog(serve=("light", "heavy")) as system:
        await change(system, paused=False, consumers=2)
        await change(system, paused=True, consumers=0)
        waits = await assert_only_other_queues_run(system)
        await change(system, paused=False, consumers=2)
        assert await waits.result(timeout=5) == 3


async def test_restarted_executor_loads_paused_queues_from_store():
    async with fog() as system:
        await local_store(system.store).join(PAUSED_QUEUES, QUEUE)
        system.kill("tier-executor-light")
        await assert_only_other_queues_run(system)


async def test_queue_pause_is_restored_from_journal_after_restart(tmp_path):
    for paused in (set(), {QUEUE}):
        async with Journal.open(tmp_path, sync="normal") as journal:
            store = Keyspace()
            store.keep(journal)
            assert await local_store(store).members(PAUSED_QUEUES) == paused
            await local_store(store).join(PAUSED_QUEUES, QUEUE)
