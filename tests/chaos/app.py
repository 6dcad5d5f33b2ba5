"""The service under test. Every task records its runs in the ledger, and most return their argument plus one."""

import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Literal
from uuid import uuid4

import anyio

from fogactors import Context, Event, Flow, FlowFailure, Outcome, Results, RetryPolicy, Service, Skip, chain, gather
from tests.chaos.ledger import (
    Alive,
    FlowReturned,
    Handled,
    HandlerRan,
    ResultSeen,
    Started,
    StepReturned,
    record,
    repair_marker,
)

service = Service("chaos")

EVENT = "chaos.number.published"
RATE_PER_S = 4
TICK_S = 2
ALIVE_S = 0.1
"""The interval at which a running task records that it is alive."""


class PlannedError(Exception):
    """A failure that is part of the workload."""


def attempts(count: int) -> RetryPolicy:
    """Return a policy with short delays, so that the workload finishes soon after the last fault."""
    return RetryPolicy(attempts=count, first_s=1.0, max_s=2.0)


@contextmanager
def recorded(task: str, ctx: Context, key: int = 0) -> Iterator[str]:
    run = uuid4().hex
    record(Started(run, task, ctx.id, ctx.node, ctx.attempt, key))
    try:
        yield run
    finally:
        record(Alive(run))


async def work(run: str, seconds: float) -> None:
    for _ in range(round(seconds / ALIVE_S)):
        await anyio.sleep(ALIVE_S)
        record(Alive(run))


def work_blocking(run: str, seconds: float) -> None:
    for _ in range(round(seconds / ALIVE_S)):
        time.sleep(ALIVE_S)
        record(Alive(run))


def weighted_sum(values: Iterable[int]) -> int:
    """Combine values so that the result depends on their order."""
    return sum(position * value for position, value in enumerate(values, 1))


# -- ordinary tasks


@service.task
async def plain(x: int, ctx: Context = Context()) -> int:
    with recorded("plain", ctx):
        await anyio.sleep(0.03)
    return x + 1


@service.task
async def lengthy(x: int, ctx: Context = Context()) -> int:
    """Run for long enough to be redelivered while running."""
    with recorded("lengthy", ctx) as run:
        await work(run, 3)
    return x + 1


@service.task(process=True)
def in_process(x: int, ctx: Context = Context()) -> int:
    with recorded("in_process", ctx) as run:
        work_blocking(run, 0.1)
    return x + 1


@service.task(retry=attempts(3))
async def flaky(x: int, ctx: Context = Context()) -> int:
    with recorded("flaky", ctx):
        if ctx.attempt <= 1 + x % 2:
            raise PlannedError
    return x + 1


@service.task(retry=attempts(2))
async def failing(x: int, ctx: Context = Context()) -> int:
    with recorded("failing", ctx):
        raise PlannedError


@service.task(unique="args")
async def unique(x: int, ctx: Context = Context()) -> int:
    with recorded("unique", ctx, x):
        return x + 1


@service.task(unique="args")
async def unique_failing(x: int, ctx: Context = Context()) -> int:
    with recorded("unique_failing", ctx, x):
        raise PlannedError


# -- limits


@service.task(at_once=1, per="key", retry=attempts(2))
async def one_per_key(x: int, key: int, ctx: Context = Context()) -> int:
    with recorded("one_per_key", ctx, key) as run:
        await work(run, 0.3)
        if x % 7 == 0 and ctx.attempt == 1:
            raise PlannedError
    return x + 1


@service.task(at_once=2)
async def two_at_once(x: int, ctx: Context = Context()) -> int:
    with recorded("two_at_once", ctx) as run:
        await work(run, 0.3)
    return x + 1


@service.task(at_once=1)
def one_thread(x: int, ctx: Context = Context()) -> int:
    with recorded("one_thread", ctx) as run:
        work_blocking(run, 0.3)
    return x + 1


@service.task(at_once=1, process=True)
def one_process(x: int, ctx: Context = Context()) -> int:
    with recorded("one_process", ctx) as run:
        work_blocking(run, 0.3)
    return x + 1


@service.task(rate=f"{RATE_PER_S}/s")
async def rated(x: int, ctx: Context = Context()) -> int:
    with recorded("rated", ctx):
        return x + 1


# -- steps and flows


@service.task(retry=attempts(2))
async def stepped(x: int, ctx: Context = Context()) -> int:
    async def draw() -> str:
        return uuid4().hex

    with recorded("stepped", ctx):
        record(StepReturned(ctx.id, await ctx.step("draw", draw)))
        if ctx.attempt == 1:
            raise PlannedError
    return x + 1


@service.task(retry=attempts(100))
async def parent(x: int, ctx: Context = Context()) -> int:
    """Submit a flow and wait for it. During an outage, the submission fails and the task uses up an attempt."""

    async def submit() -> str:
        return (await gather([plain.call(x), plain.call(-1)], into=total).submit()).id

    with recorded("parent", ctx):
        return await service.flow(await ctx.step("submit", submit)).result(timeout=600)


@service.task
async def total(values: list[int], ctx: Context = Context()) -> int:
    with recorded("total", ctx):
        return weighted_sum(values)


@service.task
async def paged_total(values: Results[int], ctx: Context = Context()) -> int:
    with recorded("paged_total", ctx):
        return weighted_sum([value async for value in values])


@service.task
async def lenient_total(outcomes: list[Outcome[int]], ctx: Context = Context()) -> int:
    with recorded("lenient_total", ctx):
        return weighted_sum(outcome.value or 0 for outcome in outcomes)


# -- returned flows

Ending = Literal["plain", "nested", "delayed", "broken", "stop"]
"""The last step of a returned flow."""


@service.task
async def planner(x: int, ending: Ending = "nested", ctx: Context = Context()) -> Flow[int]:
    """Return a flow, after running for long enough to be redelivered."""
    with recorded("planner", ctx) as run:
        await work(run, 0.5)
    return _plan(x, ending, ctx.id, run)


@service.task(process=True)
def process_planner(x: int, ending: Ending = "plain", ctx: Context = Context()) -> Flow[int]:
    with recorded("process_planner", ctx) as run:
        work_blocking(run, 0.3)
    return _plan(x, ending, ctx.id, run)


def _plan(x: int, ending: Ending, step_id: str, run: str) -> Flow[int]:
    """Return a flow that reveals which run of a step has returned it. If it succeeds, its result is `x + 1`."""
    last = {
        "plain": plain,
        "nested": process_planner,
        "delayed": plain.options(delay_s=8),
        "broken": chain(broken).on_error(alert.partial(part="inner")),
        "stop": stop,
    }[ending]
    return chain(gather((planned.call(each, step_id, run) for each in (x, 0)), into=total), last)


@service.task
async def planned(x: int, step_id: str, run: str, ctx: Context = Context()) -> int:
    with recorded("planned", ctx):
        record(FlowReturned(step_id, run))
    return x


# -- early stops, error handlers and resuming


@service.task
async def stop(x: int, ctx: Context = Context()) -> int:
    with recorded("stop", ctx):
        raise Skip("planned")


@service.task
async def after_stop(x: int, ctx: Context = Context()) -> int:
    """Follow `stop`. Bind the argument, because a missing input would also keep this step from running."""
    with recorded("after_stop", ctx):
        return x + 1


@service.task
async def alert(failure: FlowFailure, part: str, ctx: Context = Context()) -> None:
    with recorded("alert", ctx):
        record(HandlerRan(failure.flow_id, part, ctx.id))


@service.task
def broken(x: int, ctx: Context = Context()) -> int:
    """Fail until the client has repaired this step's flow."""
    with recorded("broken", ctx):
        if not repair_marker(ctx.id.rpartition(".")[0]).exists():
            raise PlannedError
    return x + 1


@service.task
async def signed(seconds: float, ctx: Context = Context()) -> tuple[str, str]:
    """Return a result that differs for each run."""
    with recorded("signed", ctx) as run:
        await work(run, seconds)
    return ctx.id, run


@service.task
async def signed_total(values: list[int | tuple[str, str]], ctx: Context = Context()) -> int:
    """Record the results of `signed`, and combine the other results."""
    with recorded("signed_total", ctx):
        for value in values:
            if isinstance(value, tuple):
                record(ResultSeen(*value))
        return weighted_sum(value for value in values if isinstance(value, int))


# -- schedules and events


@service.every(seconds=TICK_S, overlap="allow", missed="all")
async def tick(ctx: Context = Context()) -> None:
    with recorded("tick", ctx, round(ctx.due.timestamp())):
        pass


@service.every(seconds=TICK_S, overlap="skip")
async def slow_tick(ctx: Context = Context()) -> None:
    with recorded("slow_tick", ctx) as run:
        await work(run, TICK_S + 0.5)


@service.task
async def added_tick(ctx: Context = Context()) -> None:
    """Run on a schedule that the client adds."""
    with recorded("added_tick", ctx):
        pass


@service.on(EVENT, concurrency=4)
async def handle(event: Event[int]) -> None:
    record(Handled(event.data))


SCHEDULES = ("tick", "slow_tick", "added_tick")
MAX_ATTEMPTS = {"flaky": 3, "failing": 2, "one_per_key": 2, "stepped": 2, "parent": 100}
AT_ONCE = {"one_per_key": 1, "two_at_once": 2, "one_thread": 1, "one_process": 1}
SUSPENDING = ("stepped", "parent", "paged_total")
"""The tasks that release their slot while they wait for another task or for the store."""
