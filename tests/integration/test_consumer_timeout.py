"""Behaviour 7: a broker that takes the consumer away because a task holds its delivery for too long.

What is set here to a few seconds is half an hour by default, and a task of which that is to be feared is refused where
it is registered. 4.3 takes the consumer away when the time is over, 4.0 closes the channel when it next looks.
"""

from __future__ import annotations

import time

import anyio
import pytest

from fogactors.bus import Message
from fogactors.bus.base import Delivery
from fogactors.core import ActorExited
from fogactors.messages import PRIORITIES
from fogactors.tasks.events import DuplicateResult, TaskFinished, TaskStarted
from fogactors.tasks.task import Registry, task
from fogactors.wire import fog_topology
from fogactors.wire.topology import TASK_QUEUES
from fogactors.wire.work import work_queue, work_topology
from tests.integration.fog import apply_topology, connected
from tests.integration.own import Own, consumers, running
from tests.versions import EACH_VERSION

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

TIMEOUT_S = 3.0
LONG_S = 5.0
AGAIN_S = 15.0
registry = Registry()


@task(registry=registry)
async def sleep(seconds: float) -> float:
    await anyio.sleep(seconds)
    return seconds


@pytest.fixture(params=EACH_VERSION)
def own(request):
    with Own.open(request.param, consumer_timeout_ms=int(TIMEOUT_S * 1000)) as own:
        yield own


async def test_the_broker_waits_as_long_as_our_settings_say(own):
    """Its own consumer_timeout is shorter than the task; the policy of the queue has ours."""
    await apply_topology(own.services)
    async with running(own.services, registry, "tier-executor") as system:
        assert await (await system.submitter.submit(sleep, LONG_S)).result(AGAIN_S) == LONG_S
        assert len(system.recorder.of(TaskStarted)) == 1


async def test_the_broker_waits_as_long_for_the_tasks_of_a_service(own):
    await apply_topology(own.services)
    got: list[Delivery] = []
    lost: list[str] = []
    async with connected(own.services) as bus:
        await bus.declare(work_topology("shop"))
        await bus.consume(work_queue("shop"), got.append, prefetch=1, on_lost=lost.append)
        await bus.publish(TASK_QUEUES, work_queue("shop"), Message(b"{}"))
        await anyio.sleep(LONG_S)
        assert (len(got), lost) == (1, [])


async def test_a_consumer_that_the_broker_took_away_is_back_and_the_long_task_is_recorded_once(own, record_property):
    await apply_topology(own.services, fog_topology(consumer_timeout_s=TIMEOUT_S))
    async with running(own.services, registry, "tier-executor") as system:
        began = time.monotonic()
        held = await system.submitter.submit(sleep, LONG_S)
        # Nobody else takes tasks, so that it starts again while it runs says both: it was taken away, and the executor
        # consumes again.
        await system.recorder.wait_for(TaskStarted, count=2, timeout=TIMEOUT_S + AGAIN_S)
        record_property("seconds_until_it_consumed_again", round(time.monotonic() - began - TIMEOUT_S, 2))
        assert not system.recorder.of(TaskFinished)
        others = [await system.submitter.submit(sleep.options(priority=each), 0) for each in PRIORITIES]
        assert [await other.result(AGAIN_S) for other in others] == [0, 0, 0]
        assert await held.result(AGAIN_S) == LONG_S
        # Its second run is taken away as well: what comes then is known to be recorded, and so is the run's own end.
        await system.recorder.wait_for(DuplicateResult, count=2, where=lambda event: event.task_id == held.id)
        assert [event.task_id for event in system.recorder.of(TaskFinished)].count(held.id) == 1
        assert not system.recorder.of(ActorExited)
        assert await consumers(own.services, "tasks.normal") == {"tasks.normal": 1}
