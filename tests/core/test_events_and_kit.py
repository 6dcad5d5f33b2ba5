"""Tests for event delivery to subscribers that may fail, and for the actor test kit."""

import asyncio
import threading
import time
from datetime import UTC, datetime

import anyio
import anyio.to_thread
import pytest

from fogactors import Service
from fogactors.core import ActorExited, ActorStarted, Events, SubscriberFailed
from fogactors.testing import (
    Crash,
    EventRecorder,
    FakeClock,
    IgnoreStop,
    Script,
    VirtualClock,
    VirtualLoop,
    run_virtual,
)
from fogactors.util.clock import utc_now
from tests.panics import PanicException
from tests.support.errors import raises


class Occurred:
    def __init__(self, path="", at=0.0, n=0):
        self.path, self.at, self.n = path, at, n

    def __repr__(self):
        return f"Occurred({self.n})"


@pytest.mark.asyncio_loops
@pytest.mark.parametrize("error", [ValueError, PanicException])
async def test_failing_subscriber_is_removed_and_others_continue(error):
    events, calls = Events(), []

    def bad(event):
        calls.append(event)
        raise error("no")

    events.subscribe(bad)
    recorder = EventRecorder(events)
    events.emit("one")
    events.emit("two")
    assert calls == ["one"]
    failed, one, two = recorder.events
    assert isinstance(failed, SubscriberFailed)
    assert isinstance(failed.error, error)
    assert (one, two) == ("one", "two")


def test_failing_subscriber_can_unsubscribe_or_emit():
    events = Events()

    def leaves_and_raises(event):
        unsubscribe()
        raise ValueError("no")

    def emits_and_raises(event):
        if event == "one":
            events.emit("two")
        raise ValueError("no")

    unsubscribe = events.subscribe(leaves_and_raises)
    events.subscribe(emits_and_raises)
    recorder = EventRecorder(events)
    events.emit("one")
    assert [event for event in recorder.events if isinstance(event, str)] == ["two", "one"]


def test_subscriber_receives_only_requested_event_types():
    events, got = Events(), []
    stop = events.subscribe(got.append, lambda kind: issubclass(kind, str))
    events.emit(1)
    events.emit("one")
    stop()
    events.emit("two")
    assert got == ["one"]


@pytest.mark.every_loop
async def test_failing_subscriber_does_not_affect_tree(tree, script):
    async with tree:
        tree.events.subscribe(lambda event: 1 / 0)
        await tree.grow(script.child("a"))
        await tree["a"].tell(Crash())
        await tree.recorder.wait_for(ActorStarted, path="root/a", incarnation=2)
        assert len(tree.recorder.of(SubscriberFailed)) == 1


# -- EventRecorder


async def test_recorder_wait_matches_both_past_and_future_events():
    events = Events()
    with EventRecorder(events) as recorder:
        for number in range(3):
            events.emit(Occurred("a", n=number))
        assert (await recorder.wait_for(Occurred, path="a", n=1)).n == 1
        assert (await recorder.wait_for(Occurred, count=3)).n == 2
        assert (await recorder.wait_for(Occurred, where=lambda event: event.n > 1)).n == 2
        recorder.clear()
        async with anyio.create_task_group() as group:
            for number in (7, 8):
                group.start_soon(lambda number=number: recorder.wait_for(Occurred, n=number))
            await anyio.sleep(1)
            events.emit(Occurred(n=7))
            await anyio.sleep(1)
            events.emit(Occurred(n=8))
        assert [event.n for event in recorder.of(Occurred)] == [7, 8]
    events.emit("nobody hears it")
    assert recorder.of(str) == []


async def test_failed_wait_lists_recorded_events():
    events = Events()
    recorder = EventRecorder(events)
    events.emit(Occurred("a", n=1))
    with pytest.raises(AssertionError) as raised:
        await recorder.wait_for(Occurred, path="a", n=2, timeout=3)
    expected = "expected 1 Occurred(path='a', n=2) event(s) within 3 s; recorded events:\n  Occurred(1)"
    assert str(raised.value) == expected
    assert anyio.current_time() == pytest.approx(3)


async def test_unknown_event_field_raises():
    events = Events()
    recorder = EventRecorder(events)
    events.emit(Occurred())
    with pytest.raises(AttributeError):
        await recorder.wait_for(Occurred, numbr=1)


# -- Script


@pytest.mark.every_loop
async def test_scripted_children_record_each_start_and_stop(tree, script):
    async with tree:
        await tree.grow(script.child("a", fail_starts=0), script.child("b", shutdown_s=0.01))
        script["a"].fail_starts = 1
        await tree["a"].tell(Crash())
        await tree.recorder.wait_for(ActorStarted, path="root/a", incarnation=3)
        assert await tree["b"].ask(IgnoreStop()) is None
        assert await tree["b"].ask("still reading") == "still reading"
    assert list(script) == [
        ("started", "root/a", 1),
        ("started", "root/b", 1),
        ("stopped", "root/a", 1),
        ("start failed", "root/a", 2),
        ("started", "root/a", 3),
        ("stopped", "root/b", 1),
        ("stopped", "root/a", 3),
    ]
    assert script.messages == ["still reading"]
    assert tree.recorder.of(ActorExited, "root/b")[0].exit.kind == "killed"


def test_script_reports_overlapping_incarnations():
    script = Script()
    script.record_start("a")
    script.record_start("a")
    assert script.overlaps == ["a"]


# -- time


def test_run_virtual_returns_result_without_waiting():
    async def day(hours):
        await anyio.sleep(hours * 3600)
        return anyio.current_time()

    assert run_virtual(day, 24) == pytest.approx(86_400)


def test_run_virtual_fails_immediately_on_deadlock():
    with raises(TimeoutError, "within_s=60"):
        run_virtual(anyio.sleep_forever, within_s=60)


def test_virtual_time_passes_while_a_task_polls():
    async def poll():
        with anyio.move_on_after(0.05):
            while True:
                await anyio.lowlevel.checkpoint()
        return anyio.current_time()

    assert run_virtual(poll) == pytest.approx(0.05, abs=0.001)


@pytest.mark.parametrize("to_thread", [asyncio.to_thread, anyio.to_thread.run_sync])
def test_virtual_clock_waits_for_a_thread(to_thread):
    has_advanced = threading.Event()

    def work():
        assert has_advanced.wait(30)
        time.sleep(0.05)

    async def wait():
        asyncio.get_running_loop().call_later(0.05, has_advanced.set)
        await to_thread(work)
        await anyio.sleep(3600)
        return anyio.current_time()

    assert 3600.04 < run_virtual(wait) < 3700


def test_virtual_clock_waits_for_a_synchronous_task():
    service = Service("virtual")

    @service.task
    def work() -> int:
        time.sleep(0.3)
        return 7

    async def scenario():
        async with service.testing():
            return await (await work.submit()).result(timeout=30)

    assert run_virtual(scenario) == 7


def test_virtual_loop_reports_a_deadlock():
    with asyncio.Runner(loop_factory=VirtualLoop) as runner, raises(RuntimeError, "deadlock"):
        runner.run(asyncio.Event().wait())


def test_virtual_clock_applies_only_while_its_loop_runs():
    async def tomorrow():
        await anyio.sleep(86_400)
        return utc_now()

    clock = VirtualClock(datetime(2001, 2, 3, tzinfo=UTC))
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(clock)) as runner:
        assert runner.run(tomorrow()) == datetime(2001, 2, 4, tzinfo=UTC)
    assert utc_now().year > 2001


def test_fake_clock_can_be_advanced():
    clock = FakeClock(10.0)
    assert clock() == 10
    assert clock.advance(2.5) == 12.5
    assert clock() == 12.5
    with raises(ValueError, -1):
        clock.advance(-1)
