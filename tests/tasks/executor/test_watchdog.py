"""A stalled consumer is detected and replaced."""

import anyio
import pytest

from fogactors.core import ActorExited
from fogactors.tasks.events import ConsumerStalled, TaskFinished
from fogactors.tasks.executor.watchdog import Silence, check_depth, check_silence
from fogactors.testing.kit import eventually
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import fog, settled

LIMIT_S = 10.0


@pytest.mark.parametrize(
    ("now", "received", "has_capacity", "seen", "remembered", "asks"),
    [
        pytest.param(5, 3, True, None, Silence(3, 5), False, id="seen for the first time"),
        pytest.param(9, 4, True, Silence(3, 5), Silence(4, 9), False, id="something came"),
        pytest.param(14.9, 3, True, Silence(3, 5), Silence(3, 5), False, id="not quiet for long enough"),
        pytest.param(15, 3, True, Silence(3, 5), Silence(3, 5), True, id="quiet for long"),
        pytest.param(99, 3, False, Silence(3, 5), Silence(3, 99), False, id="no room, so nothing is due"),
        pytest.param(7, 3, True, Silence(3, 5, suspect=True), Silence(3, 5, suspect=True), True, id="suspected"),
        pytest.param(7, 4, True, Silence(3, 5, suspect=True), Silence(4, 7), False, id="wrongly suspected"),
        pytest.param(24, 3, True, Silence(3, 5, backoff=2), Silence(3, 5, backoff=2), False, id="backing off"),
        pytest.param(25, 3, True, Silence(3, 5, backoff=2), Silence(3, 5, backoff=2), True, id="backoff expired"),
        pytest.param(9, 4, True, Silence(3, 5, backoff=6), Silence(4, 9), False, id="a delivery resets the backoff"),
    ],
)
def test_idle_consumer_triggers_queue_depth_check(now, received, has_capacity, seen, remembered, asks):
    assert check_silence(now, received, has_capacity, seen, LIMIT_S) == (remembered, asks)


@pytest.mark.parametrize(
    ("ready", "seen", "remembered", "stalled"),
    [
        pytest.param(0, Silence(3, 5), Silence(3, 20, backoff=2), False, id="nothing to deliver"),
        pytest.param(0, Silence(3, 5, backoff=4), Silence(3, 20, backoff=6), False, id="the backoff is limited"),
        pytest.param(2, Silence(3, 5), Silence(3, 5, suspect=True), False, id="it may be on its way"),
        pytest.param(2, Silence(3, 5, suspect=True), Silence(3, 5, suspect=True), True, id="and it still is not here"),
        pytest.param(0, Silence(3, 5, suspect=True), Silence(3, 20, backoff=2), False, id="somebody else took it"),
    ],
)
def test_consumer_is_stalled_after_two_checks_find_queued_messages(ready, seen, remembered, stalled):
    assert check_depth(20, ready, seen) == (remembered, stalled)


def subscriptions(system, queue):
    """Return how many channels consume from a queue, with or without deliveries."""
    return sum(each.source.name == queue for client in system.broker._connections for each in client.subscriptions)


def forget(system, queue):
    """Remove a consumer from the broker without notifying its client."""
    [consumer] = list(system.broker._queues[queue]._consumers)
    consumer.stop()


@pytest.mark.asyncio
async def test_stalled_consumer_is_replaced_and_its_tasks_continue():
    async with fog(watchdog_s=0.1) as system:
        held = await system.submit(tasks.hold, "held")
        await eventually(lambda: tasks.runs["held"] == 1, "it runs")
        forget(system, "tasks.normal")
        later = [await system.submit(tasks.note, f"later {n}") for n in range(3)]
        event = await system.recorder.wait_for(ConsumerStalled)
        assert (event.queue, event.ready, event.worker) == ("tasks.normal", 3, "node/light")
        assert 0.1 <= event.silent_s < 2
        assert [await handle.result(5) for handle in later] == ["later 0", "later 1", "later 2"]
        tasks.gate("held").set()
        assert await held.result(5) == "held"
        assert tasks.runs["held"] == 1
        await settled(system)
        await eventually(lambda: subscriptions(system, "tasks.normal") == 1, "the old one is closed")
        assert len(system.recorder.of(ConsumerStalled)) == 1


@pytest.mark.asyncio
async def test_idle_and_busy_consumers_are_not_replaced():
    async with fog(watchdog_s=0.05) as system:
        await anyio.sleep(0.2)
        for n in range(8):  # Fill all slots and the prefetch buffer, and leave more tasks queued.
            await system.submit(tasks.hold, f"{n}", "all")
        await eventually(lambda: system.ready("tasks.normal") > 0, "more than it may hold")
        await anyio.sleep(0.2)
        tasks.gate("all").set()
        await system.recorder.wait_for(TaskFinished, count=8)
        assert not system.recorder.of(ConsumerStalled)
        assert not system.recorder.of(ActorExited)
