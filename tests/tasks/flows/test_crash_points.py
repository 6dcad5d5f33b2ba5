"""Crash the submitter, executor and reaper before and after each call. No flow may hang or join twice."""

from contextlib import suppress
from dataclasses import replace

import anyio
import pytest

from fogactors import Outcome, Submitter, chain, gather, task
from fogactors.bus import MemoryBus
from fogactors.errors import FogError
from fogactors.store import local_store
from fogactors.timings import Timings
from tests.support.crash import Mortal
from tests.tasks import crash_tasks
from tests.tasks.crash_points import ROLE_NAMES, TIERS, Schedule, World, run_virtual
from tests.tasks.crash_tasks import dies, fails, flaky, works

pytestmark = pytest.mark.system

joining: list[str] = []


@task(registry=crash_tasks.registry)
async def join(parts: list[str], name: str) -> str:
    """Run for longer than a lease, so that a duplicate arrives in the meantime."""
    await crash_tasks.run(name)  # A simulated process that has just crashed stops here.
    joining.append(name)
    try:
        if joining.count(name) > 1:
            joining.append("twice")
        await anyio.sleep(TIMINGS.flow_lease_s + 3)
    finally:
        joining.remove(name)
    return "".join(parts)


@task(registry=crash_tasks.registry)
async def errors(outcomes: list[Outcome[str | None]]) -> str:
    return " ".join(each.error.type for each in outcomes if each.error)


AB = gather([works.call("a"), chain(flaky.call("f"), works.call("b"))], into=join.partial(name="join"))
SCENES = {
    "joins": (chain(AB, gather([works, works]), join.partial(name="last")), b'"abab"'),
    "windowed": (gather([flaky.call("f"), works.call("a"), works.call("b")], into=works.call("c")), b'"c"'),
    "outage": (AB, b'"ab"'),
    "returns_errors": (gather([works.call("a"), fails.call("b")], into=errors, errors="return"), b'"ValueError"'),
    "fails": (gather([works.call("a"), fails.call("b")], into=works.call("never")), "ValueError"),
    "poisoned": (gather([dies.call("b")], into=works.call("never")), "WorkerLost"),
}


TIMINGS = Timings(flow_batch_s=1e9, flow_submit_s=0.0, flow_abandoned_s=20.0)
"""Batches are flushed by size only, because their age is measured in real time."""


async def submit_mortally(world: World, flow) -> tuple[str, bool]:
    """Return the id of the flow, and whether its submitter has crashed."""
    points, calls = dict(world.schedule.crashes.get("submitter", ())), world.calls.setdefault("submitter", [])

    async def plan(call):
        calls.append(call.name)
        return points.get(call.number)

    process, bus = Mortal(plan, lambda: None, once=True), MemoryBus(world.broker, name="submitter")
    await bus.open()
    timings = replace(TIMINGS, flow_window=world.timings.flow_window)
    submitter = Submitter(
        process.bus("", bus), process.store(local_store(world.store)), TIERS, now=world.now, timings=timings
    )
    flow_id = ""
    with suppress(FogError):
        submission = await submitter.submission(flow)
        flow_id = submission.handle(submitter).id
        await submission.run(batch_size=2)
    return flow_id, process.dead


def play(schedule: Schedule) -> World:
    timings = Timings(flow_window=1) if schedule.scenes == ("windowed",) else Timings()
    world, (flow, expected) = World(schedule, timings=timings), SCENES[schedule.scenes[0]]

    async def main() -> None:
        async with world.open():
            world.cut = schedule.scenes == ("outage",)
            flow_id, has_crashed = await submit_mortally(world, flow)
            is_stored = world.store.execute("EXISTS", f"fog:flow:{flow_id}")
            await anyio.sleep(3)
            world.cut = False
            with anyio.move_on_after(300):
                while world.store.keys("fog:flow:due") or not world.quiet():  # noqa: ASYNC110
                    await anyio.sleep(1)
            assert not world.store.keys("fog:flow:due"), f"it hangs: {schedule}"
            if is_stored:
                result = world.store.result(flow_id)
                found = result.error.type if result.error else bytes(result.value)
                assert found == expected or (has_crashed and found == "PartiallySubmitted"), str(schedule)
            assert set(world.store.written.values()) <= {1}, str(schedule)

    joining.clear()
    run_virtual(main())
    assert "twice" not in joining, str(schedule)
    assert not world.runs["never"], str(schedule)
    # Like any task, a join runs again if its executor crashes.
    assert max(world.runs["join"], world.runs["last"]) <= 1 + len(schedule.crashes.get("tier-executor", ())), schedule
    return world


IDLE = {
    "bus.open",
    "bus.open_exclusive",
    "bus.consume",
    "bus.inspect",
    "flows.due",
    "dlq.position",
    "loss.check",
    "loss.mark",
}
"""Calls that a process makes even when idle. Crashing at the first occurrence of each is sufficient."""


@pytest.mark.parametrize("role", [*ROLE_NAMES, "submitter"])
@pytest.mark.parametrize("scene", SCENES)
def test_flow_finishes_and_joins_once_after_any_crash(scene, role):
    calls = play(Schedule((scene,))).calls[role]
    for number, call in enumerate(calls, 1):
        if call not in IDLE or calls.index(call) + 1 == number:
            for when in ("before", "after"):
                play(Schedule((scene,), {role: ((number, when),)}))


@pytest.mark.parametrize("seeds", [50, pytest.param(3000, marks=pytest.mark.slow)])
def test_flow_finishes_after_multiple_random_crashes(seeds):
    for seed in range(1, seeds + 1):
        schedule = Schedule.random(seed, tuple(SCENES))
        play(Schedule(schedule.scenes[:1], schedule.crashes, seed))
