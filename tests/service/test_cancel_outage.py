"""A cancellation reaches a worker that starts during a store outage, on `fogactors up` and on RabbitMQ."""

import pytest

from fogactors.tasks.events import TaskFinished
from tests.features.actors.conftest import open_system, shop

__all__ = ["open_system", "shop"]  # fixtures


@pytest.mark.expensive
@pytest.mark.asyncio
async def test_new_worker_skips_cancelled_task_and_runs_the_others(open_system, shop):
    runs = []

    @shop.task
    async def refund(order: str) -> None:
        runs.append(order)

    async with open_system() as system:
        await system.connect(shop)
        cancelled, other = await refund.submit("cancelled"), await refund.submit("other")
        assert (await cancelled.cancel()).state == "cancelled"
        system.cut(system.store_proxy)
        async with system.worker(shop):
            for handle in (cancelled, other):
                await system.recorder.wait_for(TaskFinished, task_id=handle.id, timeout=30)
    assert runs == ["other"]
