"""Crash the submitter, executor and reaper before and after each call. No flow may hang or join twice.

Nor may a flow lose an error handler, run two returned flows for one step, or repeat a step when it is resumed.
"""

from contextlib import suppress

import anyio
import pytest
from msgspec.structs import replace

from fogactors import Flow, FlowFailure, FlowOutcome, Outcome, chain, gather, task
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.store.registry import local_store
from fogactors.errors import FogError
from fogactors.features.client import CLIENT_HOOKS
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.features.flows.submit import FlowSubmitter
from fogactors.tasks.client.submitter import Submitter
from fogactors.testing import run_virtual
from fogactors.util.timings import Timings
from tests.support.crash import Mortal
from tests.tasks import crash_tasks
from tests.tasks.crash_points import ROLE_NAMES, TIERS, Schedule, World
from tests.tasks.crash_tasks import dies, fails, flaky, works

pytestmark = pytest.mark.system

joining: list[str] = []
repaired: list[bool] = []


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


@task(registry=crash_tasks.registry)
async def cleans_up(failure: FlowFailure) -> None:
    await crash_tasks.run(f"handled {failure.error.type}")


@task(registry=crash_tasks.registry)
async def finishes(outcome: FlowOutcome) -> None:
    await crash_tasks.run(f"finished {outcome.state}")


@task(registry=crash_tasks.registry)
async def expands() -> Flow[list[str]]:
    """Return a different flow in each run."""
    number = await crash_tasks.run("expands")
    return gather([works.call(f"run {number}")] * 2)


@task(registry=crash_tasks.registry)
async def agrees(parts: list[str]) -> bool:
    return len(parts) == 2 and parts[0] == parts[1]


@task(registry=crash_tasks.registry)
async def needs_repair(name: str) -> str:
    await crash_tasks.run("needs repair")
    if not repaired:
        raise ConnectionError("not yet")
    return name


AB = gather([works.call("a"), chain(flaky.call("f"), works.call("b"))], into=join.partial(name="join"))
SCENES = {
    "joins": (chain(AB, gather([works, works]), join.partial(name="last")), b'"abab"'),
    "windowed": (gather([flaky.call("f"), works.call("a"), works.call("b")], into=works.call("c")), b'"c"'),
    "outage": (AB, b'"ab"'),
    "returns_errors": (gather([works.call("a"), fails.call("b")], into=errors, errors="return"), b'"ValueError"'),
    "fails": (gather([works.call("a"), fails.call("b")], into=works.call("never")), "ValueError"),
    "poisoned": (gather([dies.call("b")], into=works.call("never")), "WorkerLost"),
    "handled": (chain(fails.options(retry=0).call("b"), works.call("never")).on_error(cleans_up), "ValueError"),
    "finished": (chain(works.call("a")).on_finish(finishes), b'"a"'),
    "returned": (chain(expands, agrees), b"true"),
    "resumed": (chain(works.call("once"), needs_repair, works.call("c")), b'"c"'),
}


TIMINGS = Timings(flow_batch_s=1e9, flow_submit_s=0.0, flow_abandoned_s=20.0)
"""Batches are flushed by size only, so that every schedule has the same batches."""


async def submit_mortally(world: World, flow) -> tuple[str, bool]:
    """Submit a flow, and resume it if the scene requires that. Return its ID, and whether the submitter has crashed."""
    points, calls = dict(world.schedule.crashes.get("submitter", ())), world.calls.setdefault("submitter", [])

    async def plan(call):
        calls.append(call.name)
        return points.get(call.number)

    process, bus = Mortal(plan, lambda: None, once=True), MemoryBus(world.broker, name="submitter")
    await bus.open()
    timings = replace(TIMINGS, flow_window=world.timings.flow_window)
    submitter = Submitter(
        process.bus("", bus),
        process.store(local_store(world.store)),
        TIERS,
        CLIENT_HOOKS,
        now=world.now,
        timings=timings,
    )
    flow_id = ""
    with suppress(FogError):
        flows = FlowSubmitter(submitter)
        submission = flows.submission(flow, await flows.new_id())
        flow_id = submission.handle(submitter.results).id
        await submission.run(batch_size=2)
    has_crashed = process.dead
    if world.schedule.scenes == ("resumed",):
        await settle(world)
        repaired.append(True)
        with suppress(FogError):
            await FlowSubmitter(submitter).advancer.resume(flow_id)
        with suppress(FogError):  # The operator tries again, because the first call may have crashed.
            other = Submitter(world.bus, local_store(world.store), TIERS, CLIENT_HOOKS, now=world.now)
            await FlowSubmitter(other).advancer.resume(flow_id)
    return flow_id, has_crashed


async def settle(world: World) -> None:
    with anyio.move_on_after(300):
        while world.store.keys("fog:flow:due") + world.store.keys("fog:flow:resumed") or not world.quiet():  # noqa: ASYNC110
            await anyio.sleep(1)


def play(schedule: Schedule) -> World:
    timings = Timings(flow_window=1) if schedule.scenes == ("windowed",) else Timings()
    world, (flow, expected) = World(schedule, timings=timings), SCENES[schedule.scenes[0]]

    most_runs = 1 + len(schedule.crashes.get("tier-executor", ()))

    async def main() -> None:
        async with world.open():
            world.cut = schedule.scenes == ("outage",)
            flow_id, has_crashed = await submit_mortally(world, flow)
            is_stored = world.store.execute("EXISTS", f"fog:flow:{flow_id}")
            await anyio.sleep(3)
            world.cut = False
            await settle(world)
            assert not world.store.keys("fog:flow:due"), f"it hangs: {schedule}"
            if is_stored:
                result = world.store.result(flow_id)
                found = result.error.type if result.error else bytes(result.value)
                assert found == expected or (has_crashed and found == "PartiallySubmitted"), str(schedule)
                if schedule.scenes == ("handled",):
                    assert 1 <= world.runs[f"handled {found}"] <= most_runs, str(schedule)
                if schedule.scenes == ("finished",):
                    state = "succeeded" if found == expected else "failed"
                    assert 1 <= world.runs[f"finished {state}"] <= most_runs, str(schedule)
                if schedule.scenes == ("resumed",) and found == expected:
                    entry = await DeadLetterIndex(local_store(world.store)).get(f"{flow_id}.2")
                    assert entry.state == "replayed", str(schedule)
            resumed = {flow_id, f"{flow_id}.2"} if schedule.scenes == ("resumed",) else set()
            written = world.store.results_written()
            assert flow_id in written or not is_stored, str(schedule)
            assert all(count <= 1 + (each in resumed) for each, count in written.items()), str(schedule)

    joining.clear()
    repaired.clear()
    run_virtual(main)
    assert "twice" not in joining, str(schedule)
    assert not world.runs["never"], str(schedule)
    # Like any task, a join runs again if its executor crashes.
    assert max(world.runs["join"], world.runs["last"]) <= most_runs, schedule
    assert len([name for name in world.runs if name.startswith("run ")]) <= 1, schedule
    assert world.runs["once"] <= 1 + sum(map(len, schedule.crashes.values())), schedule
    return world


IDLE = {
    "bus.open",
    "bus.open_exclusive",
    "bus.consume",
    "bus.inspect",
    "script.flows/due",
    "script.flows/list_resumed",
    "script.deadletters/position",
    "loss.check",
    "loss.mark",
}
"""Calls that a process makes even when idle. Crashing at the first occurrence of each is sufficient."""


# Unless calls overlap, crashing before a call is equivalent to crashing after the previous one.
@pytest.mark.parametrize(
    ("when", "stride"), [("after", 9), *(pytest.param(when, 1, marks=pytest.mark.slow) for when in ("after", "before"))]
)
@pytest.mark.parametrize("role", [*ROLE_NAMES, "submitter"])
@pytest.mark.parametrize("scene", SCENES)
def test_flow_finishes_and_joins_once_after_any_crash(scene, role, when, stride):
    calls = play(Schedule((scene,))).calls[role]
    numbers = [number for number, call in enumerate(calls, 1) if call not in IDLE or calls.index(call) + 1 == number]
    for number in numbers[::stride]:
        play(Schedule((scene,), {role: ((number, when),)}))


@pytest.mark.parametrize("seeds", [50, pytest.param(3000, marks=pytest.mark.slow)])
def test_flow_finishes_after_multiple_random_crashes(seeds):
    for seed in range(1, seeds + 1):
        schedule = Schedule.random(seed, tuple(SCENES))
        play(Schedule(schedule.scenes[:1], schedule.crashes, seed))
