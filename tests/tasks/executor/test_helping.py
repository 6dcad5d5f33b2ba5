"""Larger tiers help smaller tiers, never the reverse, and requeue tasks that they cannot start."""

from types import SimpleNamespace

import anyio
import pytest

from fogactors.errors import BusUnavailable
from fogactors.tasks.events import TaskFinished, TaskRequeued, TaskStarted
from fogactors.tasks.executor.intake import Intake
from fogactors.tasks.tiers import Tiers
from fogactors.testing.kit import TIERS, eventually
from tests.support.errors import Mentions
from tests.tasks import fog_tasks as tasks
from tests.tasks.harness import fog, nothing_in_hand

pytestmark = pytest.mark.asyncio


def helpers(system, queue="tasks.normal"):
    return system.broker.depths()[queue].consumers


async def test_idle_heavy_executor_runs_light_and_medium_tasks():
    async with fog(serve=("heavy",)) as system:
        handles = [await system.submit(tasks.note.options(tier=tier), tier) for tier in ("light", "medium") * 5]
        for handle in handles:
            assert (await handle.outcome(5)).worker == "node/heavy"
        await system.wait_idle("heavy")


async def test_light_executor_never_takes_heavier_tasks():
    async with fog(serve=("light",)) as system:
        handle = await system.submit(tasks.note.options(tier="medium"), "medium")
        for n in range(20):
            await (await system.submit(tasks.note, f"{n}")).result(5)
        await anyio.sleep(0.2)  # This is several times the idle period after which helping starts.
        assert tasks.runs["medium"] == 0
        assert system.ready("tasks.normal.medium") == 1
        assert not (await system.load()).helping
        assert handle.id


async def test_matching_tier_executor_takes_precedence_over_helper():
    async with fog(serve=("light", "heavy")) as system:
        await eventually(lambda: helpers(system) == 2, "heavy helps")
        for n in range(20):
            assert (await (await system.submit(tasks.note, f"{n}")).outcome(5)).worker == "node/light"


async def test_helper_takes_tasks_that_light_executor_cannot_start():
    async with fog(serve=("light", "heavy")) as system:
        handles = [await system.submit(tasks.hold, f"{n}", "all") for n in range(12)]
        await system.recorder.wait_for(TaskStarted, worker="node/heavy")
        await system.recorder.wait_for(TaskStarted, worker="node/light", count=4)
        tasks.gate("all").set()
        for handle in handles:
            await handle.result(5)


async def test_busy_executor_does_not_take_tasks_from_other_tiers():
    async with fog(serve=("heavy",), help_after_s=0.1) as system:
        for name in "abc":  # Two tasks fill the executor, and the third waits.
            await system.submit(tasks.hold.options(tier="heavy"), name, "all")
        await system.submit(tasks.note, "light")
        await anyio.sleep(0.3)
        assert (helpers(system), tasks.runs["light"]) == (0, 0)
        tasks.gate("all").set()
        await eventually(lambda: tasks.runs["light"] == 1, "helped when there is room")


async def test_helper_requeues_tasks_it_cannot_start():
    async with fog(serve=("heavy",)) as system:
        await eventually(lambda: helpers(system) == 1, "heavy helps")
        for name in "ab":
            await system.submit(tasks.hold.options(tier="heavy"), name, "all")
        await eventually(lambda: tasks.runs["b"] == 1, "it is full")
        began = anyio.current_time()
        lights = [await system.submit(tasks.note.options(priority=p), p) for p in ("high", "normal", "low")]
        assert (await system.load("heavy")).waiting == 3
        event = await system.recorder.wait_for(TaskRequeued, count=3)
        assert event.reason == Mentions("helper")
        assert 0.15 < anyio.current_time() - began < 3  # help_grace_s is 0.2 and is checked every 0.05 s.
        await nothing_in_hand_of_lights(system)
        assert helpers(system) == 0
        tasks.gate("all").set()
        for handle in lights:
            assert (await handle.outcome(10)).attempts == 1
        await system.wait_idle("heavy")
        await nothing_in_hand(system)


async def nothing_in_hand_of_lights(system):
    depths = system.broker.depths
    await eventually(
        lambda: not any(depths()[f"tasks.{name}"].unsettled for name in ("high_priority", "normal", "low_priority")),
        "nothing light in hand",
    )


async def test_busy_helper_continues_while_its_tasks_keep_starting():
    async with fog(serve=("heavy",), help_grace_s=0.3) as system:
        handles = [await system.submit(tasks.nap.options(priority=p), 0.02) for p in ("high", "normal", "low") * 30]
        for handle in handles:
            await handle.result(10)
        assert not system.recorder.of(TaskRequeued)
        assert len(system.recorder.of(TaskFinished)) == 90


async def test_helper_prefetches_multiple_short_tasks():
    async with fog(serve=("heavy",)) as system, anyio.create_task_group() as submits:

        async def submit():
            while True:
                await system.submit(tasks.note, "short")

        submits.start_soon(submit)
        await eventually(lambda: system.broker.depths()["tasks.normal"].unsettled > 1, "it holds several")
        submits.cancel_scope.cancel()


async def test_stopped_helper_requeues_its_tasks():
    async with fog(serve=("heavy",), drain_s=0.05) as system:
        await eventually(lambda: helpers(system) == 1, "heavy helps")
        await system.submit(tasks.hold, "light", "never")
        await eventually(lambda: tasks.runs["light"] == 1, "it runs")
        await system.stop()
        await nothing_in_hand(system)
        await eventually(lambda: system.ready("tasks.normal") == 1, "back in its own queue")


# -- consumers


class FakeBus:
    def __init__(self):
        self.log = []
        self.deliver = {}
        self.made = None
        self.cancelled = None
        self.pause_reason = False

    async def consume(self, queue, on_delivery, *, prefetch, priority, on_lost):
        if self.pause_reason:
            raise BusUnavailable("no leader")
        self.deliver[queue] = on_delivery
        self.log.append((queue, prefetch, priority))
        if self.made is not None:
            await self.made.wait()
        if self.pause_reason:
            raise BusUnavailable("no leader")

        async def cancel():
            self.log.append(("cancel", queue))
            if self.cancelled is not None:
                await self.cancelled.wait()

        async def close():
            self.log.append(("close", queue))

        return SimpleNamespace(cancel=cancel, close=close)


@pytest.fixture
def bus():
    return FakeBus()


@pytest.fixture
def got():
    return []


@pytest.fixture
def intake(bus, got):
    return Intake(
        bus,
        Tiers(TIERS[:2]),
        "medium",
        prefetch=3,
        deliver=lambda subscription, _: got.append(subscription),
        post=lambda message: got.append(getattr(message, "subscription", message)),
    )


async def settle(intake, subscription):
    if intake.settled(subscription):
        await intake.close_channel(subscription)


async def test_own_tier_queues_use_prefetch_and_higher_consumer_priority(intake, bus):
    for source in intake.own:
        await intake.open(source)
    await intake.open_helping()
    assert bus.log[0] == ("tasks.high_priority.medium", 3, 10)
    assert bus.log[3:] == [("tasks.high_priority", 1, 0), ("tasks.normal", 1, 0), ("tasks.low_priority", 1, 0)]


async def test_cancelled_consumer_closes_channel_once_no_deliveries_are_outstanding(intake, bus, got):
    await intake.open_helping()
    bus.deliver["tasks.normal"](None)
    bus.deliver["tasks.normal"](None)
    bus.log.clear()
    await intake.cancel_helping()
    assert not intake.helping
    assert ("cancel", "tasks.normal") in bus.log
    assert ("close", "tasks.high_priority") in bus.log
    assert ("close", "tasks.normal") not in bus.log
    await settle(intake, got[0])
    assert ("close", "tasks.normal") not in bus.log
    await settle(intake, got[1])
    assert bus.log.count(("close", "tasks.normal")) == 1
    await intake.close()
    assert bus.log.count(("close", "tasks.normal")) == 1


async def test_lost_consumer_is_reopened_unless_cancelled(intake, bus, got):
    await intake.open_helping()
    bus.deliver["tasks.normal"](None)
    assert await intake.drop(got[0])
    assert bus.log[-1] == ("close", "tasks.normal")
    assert not await intake.drop(got[0])


async def test_consumer_cancelled_during_startup_stops_immediately(intake, bus, got):
    bus.made = anyio.Event()
    async with anyio.create_task_group() as group:
        group.start_soon(intake.open, intake.own[0])
        await anyio.wait_all_tasks_blocked()
        bus.deliver["tasks.high_priority.medium"](None)  # A delivery can arrive before the broker's reply.
        await intake.cancel_all()
        await settle(intake, got[0])
        bus.made.set()
    assert bus.log[1:] == [("cancel", "tasks.high_priority.medium"), ("close", "tasks.high_priority.medium")]


async def test_channel_of_replaced_consumer_stays_open_while_deliveries_are_outstanding(intake, bus, got):
    await intake.open_helping()
    bus.deliver["tasks.normal"](None)
    [stalled] = got
    bus.log.clear()
    await intake.replace(stalled)
    await intake.replace(stalled)
    assert bus.log == [("tasks.normal", 1, 0), ("cancel", "tasks.normal")]
    assert [each.queue for each in intake.active].count("tasks.normal") == 1
    assert stalled not in intake.active
    await settle(intake, stalled)
    assert bus.log[2:] == [("close", "tasks.normal")]


async def test_consumer_is_kept_if_replacement_fails(intake, bus, got):
    await intake.open(intake.own[0])
    bus.deliver["tasks.high_priority.medium"](None)
    bus.pause_reason = True
    await intake.replace(got[0])
    assert intake.active == [got[0]]
    bus.pause_reason = False
    await intake.replace(got[0])
    assert got[0] not in intake.active
    assert len(intake.active) == 1


async def test_consumer_lost_during_replacement_is_reopened(intake, bus, got):
    await intake.open(intake.own[0])
    bus.deliver["tasks.high_priority.medium"](None)
    bus.made = anyio.Event()
    async with anyio.create_task_group() as group:
        group.start_soon(intake.replace, got[0])
        await anyio.wait_all_tasks_blocked()
        assert not await intake.drop(got[0])  # The replacement in progress handles the lost consumer.
        bus.pause_reason = True
        bus.made.set()
        await eventually(lambda: len(got) == 2, "that it cannot be had is told")
        bus.pause_reason, bus.made = False, None
    assert [each.source for each in intake.active] == [intake.own[0]]


async def test_cancel_all_stops_consumer_being_replaced(intake, bus, got):
    await intake.open(intake.own[0])
    bus.deliver["tasks.high_priority.medium"](None)
    bus.made = anyio.Event()
    async with anyio.create_task_group() as group:
        group.start_soon(intake.replace, got[0])
        await anyio.wait_all_tasks_blocked()
        await intake.cancel_all()
        bus.pause_reason = True
        bus.made.set()
    assert not intake.active
    bus.pause_reason, bus.made = False, None
    async with anyio.create_task_group() as group:
        intake.open_own(group)
    assert [each.source for each in intake.active] == intake.own


async def test_channel_closes_only_after_broker_confirms_cancel(intake, bus, got):
    await intake.open(intake.own[0])
    bus.deliver["tasks.high_priority.medium"](None)
    bus.cancelled = anyio.Event()
    async with anyio.create_task_group() as group:
        group.start_soon(intake.cancel_all)
        await anyio.wait_all_tasks_blocked()
        await settle(intake, got[0])
        bus.deliver["tasks.high_priority.medium"](None)  # This delivery was already in flight.
        bus.cancelled.set()
    assert ("close", "tasks.high_priority.medium") not in bus.log
    await settle(intake, got[0])
    assert ("close", "tasks.high_priority.medium") in bus.log


async def test_open_queue_is_not_subscribed_twice(intake, bus):
    async with anyio.create_task_group() as group:
        intake.open_own(group)
        group.start_soon(intake.open_with_retry, intake.own[0])
    assert [each.source for each in intake.active] == intake.own


async def test_paused_executor_stops_subscribing(bus):
    wanted = [True]
    intake = Intake(
        bus,
        Tiers(TIERS[:2]),
        "medium",
        prefetch=3,
        deliver=lambda *_: None,
        post=lambda _: None,
        wanted=lambda: wanted[0],
    )
    bus.made = anyio.Event()
    async with anyio.create_task_group() as group:
        group.start_soon(intake.open_helping)
        await anyio.wait_all_tasks_blocked()
        wanted[0] = False
        bus.made.set()
    assert len(intake.active) == 1


async def test_queues_opened_during_cancel_all_stay_open(intake, bus):
    async with anyio.create_task_group() as group:
        intake.open_own(group)
    bus.cancelled = anyio.Event()
    async with anyio.create_task_group() as group:
        group.start_soon(intake.cancel_all)
        await anyio.wait_all_tasks_blocked()  # The first call is waiting for the broker's reply.
        intake.open_own(group)
        await anyio.wait_all_tasks_blocked()
        bus.cancelled.set()
    assert sorted(each.source for each in intake.active) == sorted(intake.own)
