"""A task that would expire during its delay is rejected when it is submitted."""

from datetime import timedelta

import pytest

from fogactors import Service, TaskQueue, chain
from fogactors.errors import PartiallySubmitted, TaskDefinitionError
from tests.support.errors import raises

pytestmark = pytest.mark.asyncio

shop = Service("shop")


@shop.task(deadline_s=600)
async def remind() -> None: ...


@pytest.mark.parametrize("delay_s", [600, 86_400])
async def test_delay_that_reaches_deadline_is_rejected(delay_s):
    async with shop.testing():
        with raises(TaskDefinitionError, "remind", delay_s, 600):
            await remind.options(delay_s=delay_s).submit()


async def test_start_time_after_deadline_is_rejected():
    async with shop.testing() as fog:
        with raises(TaskDefinitionError, "remind", 600):
            await remind.options(not_before=fog.now() + timedelta(days=1)).submit()


@pytest.mark.parametrize("deadline_s", [None, 87_000])
async def test_delayed_task_runs_if_its_deadline_is_overridden(deadline_s):
    async with shop.testing():
        handle = await remind.options(delay_s=86_400).options(deadline_s=deadline_s).submit()
        assert (await handle.outcome(10)).state == "succeeded"


async def test_batch_reports_delay_longer_than_deadline():
    async with shop.testing():
        with pytest.raises(PartiallySubmitted) as caught:
            await shop.submit_many([remind.options(delay_s=601).call()])
        assert isinstance(caught.value.__cause__, TaskDefinitionError)


@pytest.mark.parametrize("option", ["delay_s", "not_before"])
async def test_flow_rejects_step_delay_longer_than_deadline(option):
    async with shop.testing() as fog:
        late = remind.options(**{option: 601 if option == "delay_s" else fog.now() + timedelta(days=1)})
        with raises(TaskDefinitionError, "remind", 600):
            await chain(remind.call(), late.call()).submit()


async def test_task_queue_rejects_delay_that_exceeds_deadline():
    async with shop.testing() as fog, TaskQueue(fog.url, "mail") as queue:
        with raises(TaskDefinitionError, "remind", 601, 600):
            await queue.submit("remind", delay=601, deadline=600)
