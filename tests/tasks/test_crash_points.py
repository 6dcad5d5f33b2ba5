"""Crash every process at every call between delivery and settlement. No task may be lost or finish twice.

A failing schedule is printed as text. To reproduce it, run: FOGACTORS_TEST_SCHEDULE='<text>' pytest <this file>.
"""

import os
from collections.abc import Iterator

import pytest

from fogactors.core import ActorStarted
from fogactors.tasks.events import DuplicateResult
from fogactors.testing import fog
from tests.support.crash import Mortal, When, crash_at
from tests.tasks import fog_tasks
from tests.tasks.crash_points import ROLE_NAMES, Schedule
from tests.tasks.crash_scenes import SCENES, Play

pytestmark = pytest.mark.system

SETUP = {
    "bus.open",
    "bus.open_exclusive",
    "bus.consume",
    "bus.inspect",
    "store.cancelled",
    "script.deadletters/position",
}
"""Calls that are the same in every scene, so crashing at them in one scene is sufficient."""
MIXED = tuple(name for name in SCENES if name != "broker_gives_up")
"""Scenes that can be combined. The rejections in `broker_gives_up` would also affect other scenes' dead letters."""
STRIDES = pytest.mark.parametrize("stride", [9, pytest.param(1, marks=pytest.mark.slow)])
"""CI tries every ninth crash point, and the slow tests try all of them."""
SEEDS = 60
BATCH = 30
LONG_RUN = 5_000
"""The number of seeds in the long run."""


def explain(schedule: Schedule, faults: list[str]) -> str:
    return f"FOGACTORS_TEST_SCHEDULE='{schedule}': {'; '.join(faults)}"


def each_call(calls: list[str]) -> Iterator[tuple[int, When, str]]:
    for number, call in enumerate(calls, 1):
        yield number, "before", call
    yield len(calls), "after", calls[-1]


def failures(schedules: list[Schedule]) -> list[str]:
    played = ((schedule, Play(schedule).run()) for schedule in schedules)
    return [explain(schedule, faults) for schedule, faults in played if faults]


@STRIDES
@pytest.mark.parametrize("scene", SCENES)
def test_crash_at_any_call_records_each_task_exactly_once(scene, stride):
    """Run the scene without a crash, then with a crash before each call of each process and after its last call."""
    undisturbed = Play(Schedule((scene,)))
    faults = undisturbed.run()
    assert not faults, explain(undisturbed.world.schedule, faults)
    crashes = [
        Schedule((scene,), {role: ((number, when),)})
        for role in ROLE_NAMES
        for number, when, call in each_call(undisturbed.world.calls[role])
        if call not in SETUP or scene == "works"
    ]
    failed = failures(crashes[::stride])
    assert not failed, "\n".join(failed)


@pytest.mark.parametrize("first", range(1, SEEDS, BATCH))
def test_concurrent_tasks_survive_random_crashes(first):
    failed = failures([Schedule.random(seed, MIXED) for seed in range(first, first + BATCH)])
    assert not failed, "\n".join(failed)


def test_crash_during_store_outage_does_not_run_expired_task():
    scenes = "expired,store_away,retry_refused 4121"
    failed = failures([Schedule.read(f"{scenes} tier-executor:{call}:before") for call in range(15, 36)])
    assert not failed, "\n".join(failed)


def test_restarted_control_actor_leaves_no_queue_behind():
    assert failures([Schedule.read("paused,retried,alone,queues_lost 1352 tier-executor:9:before")]) == []


def test_batch_with_a_duplicate_and_a_new_result_records_only_the_new_one():
    scenes = "too_large,child_died,expired,paused,too_large,store_away 4138"
    assert failures([Schedule.read(f"{scenes} dlq-reaper:41:after dlq-reaper:33:after tier-executor:52:after")]) == []


@pytest.mark.slow
def test_tasks_survive_thousands_of_random_crashes():
    failed = failures([Schedule.random(seed, MIXED) for seed in range(SEEDS + 1, SEEDS + LONG_RUN)])
    assert not failed, "\n".join(failed)


@pytest.mark.skipif("FOGACTORS_TEST_SCHEDULE" not in os.environ, reason="no FOGACTORS_TEST_SCHEDULE to play again")
def test_crash_schedule_can_be_replayed_from_environment_variable():
    schedule = Schedule.read(os.environ["FOGACTORS_TEST_SCHEDULE"])
    assert not (faults := Play(schedule).run()), explain(schedule, faults)


def test_crash_schedule_round_trips_through_text():
    for seed in range(1, 20):
        schedule = Schedule.random(seed, MIXED)
        assert Schedule.read(str(schedule)) == schedule


def test_same_crash_schedule_produces_identical_runs():
    crashes = {"tier-executor": ((9, "after"), (12, "before")), "dlq-reaper": ((8, "before"),)}
    first, second = (Play(Schedule(("works", "gives_up", "children_die"), crashes, seed=7)) for _ in range(2))
    assert (first.run(), second.run()) == ([], [])
    assert first.world.crashes == second.world.crashes == 3
    assert first.world.calls == second.world.calls
    assert first.world.runs == second.world.runs


# -- the public test kit


@pytest.mark.asyncio
@pytest.mark.parametrize(("when", "redelivered"), [("before", 1), ("after", 0)])
@pytest.mark.parametrize("number", [1, 2])
async def test_simulated_process_crashes_at_given_call_and_restarts(number, when, redelivered):
    process = Mortal(crash_at(number, when, name="delivery.ack"), kill=lambda: system.kill("tier-executor-light"))
    options = {"wrap_bus": process.bus, "wrap_store": process.store, "roles": ("tier-executor",)}
    async with fog(registry=fog_tasks.registry, **options) as system:
        for name in ("a", "b"):
            assert await (await system.submit(fog_tasks.note, name)).result(5) == name
        await system.recorder.wait_for(ActorStarted, path="fogactors/tier-executor-light/executor", incarnation=2)
        assert await (await system.submit(fog_tasks.note, "c")).result(5) == "c"
        await system.wait_idle()
        # It was recorded before it was acked, so it does not run again.
        assert len(system.recorder.of(DuplicateResult)) == redelivered
        assert dict(fog_tasks.runs) == {"a": 1, "b": 1, "c": 1}
