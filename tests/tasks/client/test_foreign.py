"""A client is notified of the results of tasks that another client has submitted."""

import asyncio

import pytest

from fogactors import Service, chain
from fogactors.embedded.store.local import LocalTransport
from fogactors.embedded.store.registry import local_store
from fogactors.features.client import CLIENT_HOOKS
from fogactors.store.results import PUSHED, duplicate_result
from fogactors.tasks.client.foreign import MAX_CHANNELS, REPLACE_S, UNUSED_S
from fogactors.tasks.client.submitter import Submitter
from fogactors.util.timings import Timings
from fogactors.wire.ids import TaskIds
from fogactors.wire.messages import TaskResult

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

shop = Service("foreign")


@shop.task
async def nap() -> None:
    await asyncio.sleep(1)


def client_without_polls(fog) -> Submitter:
    return Submitter(fog.bus, local_store(fog.store), fog.tiers, CLIENT_HOOKS, timings=Timings(result_poll_s=3600))


async def finish(fog, *task_ids: str) -> None:
    results = [TaskResult(task_id=each, name="nap", state="succeeded", finished=fog.now()) for each in task_ids]
    await local_store(fog.store).record_new(results)


def foreign_channels(fog) -> list[str]:
    return [name for name, inboxes in fog.store._subscribers.items() if inboxes and name.endswith(PUSHED)]


@pytest.mark.parametrize(
    "work", [nap.call(), nap.options(id="order-7").call(), chain(nap.call())], ids=["task", "custom ID", "flow"]
)
async def test_other_client_receives_result_without_polling(work):
    async with shop.testing() as fog, client_without_polls(fog) as other:
        handle = await shop.submit(work)
        assert (await other.results.wait(handle.id, 5)).state == "succeeded"


async def test_pushed_result_is_also_announced_to_other_clients(monkeypatch):
    monkeypatch.setattr(LocalTransport, "publishes_after_commit", True)
    async with shop.testing() as fog, client_without_polls(fog) as other:
        await (await nap.submit()).result(5)
        handle = await nap.submit()
        assert handle.push is not None
        assert (await other.results.wait(handle.id, 5)).state == "succeeded"


async def test_duplicate_is_notified_of_the_original_result():
    async with shop.testing() as fog, client_without_polls(fog) as other:
        original = await nap.submit()
        duplicate = other.validate(nap.call())
        await local_store(fog.store).record(duplicate_result(duplicate, original.id, fog.now()))
        assert (await other.results.wait(duplicate.id, 5)).task_id == original.id


async def test_result_announced_before_the_subscription_is_found():
    async with shop.testing() as fog, client_without_polls(fog) as other, asyncio.TaskGroup() as waits:
        task_ids = [TaskIds().new(), "order-7"]
        for task_id in task_ids:
            waits.create_task(other.results.wait(task_id, 5))
            await asyncio.sleep(REPLACE_S / 10)
        assert len(foreign_channels(fog)) == 1
        await finish(fog, *task_ids)


async def test_subscriptions_are_limited_and_dropped_when_unused():
    async with shop.testing(roles=()) as fog:
        task_ids = [TaskIds().new() for _ in range(MAX_CHANNELS + 10)]
        waits = asyncio.gather(*(shop.handle(task_id).result(60) for task_id in task_ids))
        await asyncio.sleep(3 * UNUSED_S)
        assert len(foreign_channels(fog)) == MAX_CHANNELS
        await finish(fog, *task_ids)
        await waits
        await asyncio.sleep(3 * UNUSED_S)
        assert foreign_channels(fog) == []
