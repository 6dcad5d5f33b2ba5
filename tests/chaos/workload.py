"""The client's operations. Each one records what the system has confirmed, and then waits for the outcome."""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import cycle
from random import Random
from typing import Any

import anyio

from fogactors import Flow, chain, gather
from fogactors.errors import BusError, StoreError
from fogactors.ops.dlq import Operator, Selection
from fogactors.wire.messages import TaskResult
from tests.chaos import app
from tests.chaos.ledger import (
    Cancelled,
    Deduplicated,
    Finished,
    HandlersDue,
    Published,
    ResultSeen,
    Resumed,
    Submitted,
    Unexpected,
    record,
    repair_marker,
)
from tests.support.fog import Services, connected, open_store

OPERATIONS_PER_S = 6
RATE_BACKLOG = 40
"""The number of rate-limited tasks to submit at once. The randomly chosen tasks alone would not reach the limit."""
RESULT_TIMEOUT_S = 3600
RETRY_S = 0.5
SCENARIO_INTERVAL = 6
"""The number of operations per scenario. Scenarios take turns, so that even a short workload includes all of them."""
MAX_RESUMES = 8
"""When to stop resuming a flow. Lost replies and steps that fail late cause a few more failures than planned."""

INCREMENTS = {
    app.plain: 14,
    app.one_per_key: 4,
    app.flaky: 3,
    app.two_at_once: 2,
    app.stepped: 2,
    app.lengthy: 1,
    app.in_process: 1,
    app.one_thread: 1,
    app.one_process: 1,
    app.rated: 1,
    app.parent: 1,
    app.planner: 1,
    app.process_planner: 1,
}
"""The tasks that return their argument plus one, and their relative frequencies."""

Operation = Callable[[int, Random], Awaitable[None]]


async def submit_workload(seed: int, seconds: float, services: Services, start_soon: Callable[..., None]) -> None:
    """Start operations at a steady rate. They continue in the caller's task group until they have an outcome."""
    scenarios = cycle(_scenarios(services))
    for number in range(RATE_BACKLOG):
        start_soon(_perform, submit_rated, number, Random(seed))
    began = anyio.current_time()
    for number in range(round(seconds * OPERATIONS_PER_S)):
        await anyio.sleep_until(began + number / OPERATIONS_PER_S)
        rng = Random(f"{seed} {number}")
        start_soon(_perform, _choose(OPERATIONS, rng) if number % SCENARIO_INTERVAL else next(scenarios), number, rng)


async def read_result(task_id: str) -> None:
    result = await app.service.handle(task_id).outcome(RESULT_TIMEOUT_S)
    value = json.loads(bytes(result.value)) if result.state == "succeeded" and result.value else None
    error = f"{result.error.type}: {result.error.message}" if result.error else ""
    record(Finished(task_id, result.state, value, result.finished.timestamp(), error))


async def _perform(operation: Operation, number: int, rng: Random) -> None:
    try:
        await operation(number, rng)
    except BusError, StoreError:
        pass  # Nothing is guaranteed about an operation that was not confirmed.
    except Exception as error:
        record(Unexpected("client", f"{operation!r} raised {error!r}"))


async def _retry[T](action: Callable[[], Awaitable[T]]) -> T:
    """Repeat an action until the servers confirm it."""
    while True:
        with suppress(BusError, StoreError):
            return await action()
        await anyio.sleep(RETRY_S)


async def _expect(task_id: str, state: str, value: int | None = None, not_before: float = 0.0) -> None:
    record(Submitted(task_id, [state], value, not_before))
    await read_result(task_id)


def _choose(frequencies: dict[Any, int], rng: Random) -> Any:
    return rng.choices(list(frequencies), list(frequencies.values()))[0]


def _random_task(rng: Random) -> tuple[Any, dict[str, int], float]:
    """Return a task with random options, its extra arguments, and its delay in seconds."""
    task = _choose(INCREMENTS, rng)
    delay_s = rng.choice([1, 3]) if rng.random() < 0.1 else 0
    options = {"priority": rng.choice(["high", "normal", "normal", "low"])} | ({"delay_s": delay_s} if delay_s else {})
    return task.options(**options), {"key": rng.randrange(4)} if task is app.one_per_key else {}, delay_s


def _random_flow(x: int, rng: Random, depth: int, *, is_first: bool) -> tuple[Any, int]:
    """Return a flow and its result for the input `x`. Only the first steps get their input as an argument."""
    if depth == 0:
        task, arguments, _ = _random_task(rng)
        return task.call(x, **arguments) if is_first else task.partial(**arguments), x + 1
    if rng.random() < 0.5:
        head, x = _random_flow(x, rng, rng.randrange(depth), is_first=is_first)
        tail, x = _random_flow(x, rng, rng.randrange(depth), is_first=False)
        return chain(head, tail), x
    parts = [_random_flow(x, rng, rng.randrange(depth), is_first=is_first) for _ in range(rng.randint(2, 3))]
    members, expected = [member for member, _ in parts], app.weighted_sum(value for _, value in parts)
    if rng.random() < 0.2:
        members.insert(0, chain(app.stop.call(0), app.after_stop.call(0)))  # This member is left out of the results.
    elif rng.random() < 0.25:
        return gather([*members, app.failing.call(0)], into=app.lenient_total, errors="return"), expected
    return gather(members, into=rng.choice([app.total, app.paged_total])), expected


async def submit_task(number: int, rng: Random) -> None:
    task, arguments, delay_s = _random_task(rng)
    not_before = time.time() + delay_s
    await _expect((await task.submit(number, **arguments)).id, "succeeded", number + 1, not_before)


async def submit_rated(number: int, _: Random) -> None:
    await _expect((await app.rated.submit(number)).id, "succeeded", number + 1)


async def submit_unique(number: int, _: Random) -> None:
    shared = number // 60
    await _expect((await app.unique.submit(shared)).id, "succeeded", shared + 1)


async def submit_failing_task(number: int, _: Random) -> None:
    await _expect((await app.failing.submit(number)).id, "failed")


async def submit_flow(number: int, rng: Random) -> None:
    flow, expected = _random_flow(number, rng, 3, is_first=True)
    await _expect((await flow.submit()).id, "succeeded", expected)


async def publish_event(number: int, _: Random) -> None:
    await app.service.publish(app.EVENT, number)
    record(Published(number))


async def cancel_task(number: int, rng: Random) -> None:
    task = rng.choice([app.plain, app.two_at_once]).options(delay_s=rng.choice([1, 8, 12]))
    await _cancel_soon((await task.submit(number)).id, number + 1, rng)


async def cancel_flow(number: int, rng: Random) -> None:
    flow = chain(app.plain.options(delay_s=rng.choice([1, 8, 12])).call(number), app.two_at_once)
    await _cancel_soon((await _with_handler(flow, "outer").submit()).id, number + 2, rng)


async def _cancel_soon(task_id: str, value: int, rng: Random) -> None:
    record(Submitted(task_id, ["succeeded", "cancelled"], value))
    await anyio.sleep(rng.uniform(0, 2))
    since = time.time()
    with suppress(BusError, StoreError):  # After an error, the cancellation may or may not take effect.
        if (await app.service.handle(task_id).cancel()).state == "cancelled":
            record(Cancelled(task_id, since))
    await read_result(task_id)


OPERATIONS: dict[Operation, int] = {
    submit_task: 46,
    publish_event: 14,
    submit_flow: 12,
    submit_unique: 8,
    cancel_task: 8,
    cancel_flow: 8,
    submit_failing_task: 2,
}
"""The random operations and their relative frequencies."""


# -- scenarios


def _scenarios(services: Services) -> list[Operation]:
    """Return the operations that every workload includes. The slowest come first."""
    replay = partial(_replay_failed_steps, services)
    return [
        partial(resume_flow, replay, _broken_returned_flow),
        partial(resume_flow, _resume_by_handle, _broken_siblings),
        partial(resume_flow, replay, _broken_siblings),
        partial(resume_flow, _resume_by_handle, _broken_returned_flow),
        resubmit_unique,
        cancel_returned_flow,
        return_nested_flows,
        fail_flow,
        fail_member,
        stop_flow,
    ]


def _with_handler(flow: Flow[Any], part: str) -> Flow[Any]:
    return flow.on_error(app.alert.partial(part=part))


async def _expect_flow(flow: Flow[Any], state: str, value: int | None = None, **failures: int) -> None:
    """Submit a flow. `failures` names the parts that fail, and no other part may run its handler."""
    handle = await _retry(_with_handler(flow, "outer").submit)
    record(HandlersDue(handle.id, failures))
    await _expect(handle.id, state, value)


async def return_nested_flows(number: int, _: Random) -> None:
    flow = gather([app.planner.call(number), app.process_planner.call(0, "nested")], into=app.total)
    await _expect_flow(flow, "succeeded", app.weighted_sum([number + 1, 1]))


async def cancel_returned_flow(number: int, rng: Random) -> None:
    flow = _with_handler(chain(app.planner.call(number, "delayed"), app.plain), "outer")
    await _cancel_soon((await _retry(flow.submit)).id, number + 2, rng)


async def stop_flow(number: int, _: Random) -> None:
    await _expect_flow(chain(app.process_planner.call(number, "stop"), app.after_stop.call(0)), "succeeded")


async def fail_flow(number: int, _: Random) -> None:
    members = [_with_handler(chain(app.plain, app.flaky), "unaffected"), app.failing, app.failing]
    flow = chain(app.plain.call(number), _with_handler(gather(members), "inner"), app.total)
    await _expect_flow(flow, "failed", inner=1, outer=1)


async def fail_member(number: int, _: Random) -> None:
    members = [app.plain.call(number), app.planner.call(0, "broken")]
    await _expect_flow(gather(members, into=app.lenient_total, errors="return"), "succeeded", number + 1, inner=1)


async def resubmit_unique(number: int, _: Random) -> None:
    """Submit a unique task twice while it is delayed, and again after it has failed."""

    async def submit(delay_s: float | None = None) -> str:
        since = time.time()
        handle = await app.unique_failing.options(delay_s=delay_s).submit(number)
        record(Deduplicated(number, handle.id, since))
        return handle.id

    for task_id in {await _retry(partial(submit, 3)), await _retry(submit)}:
        await _expect(task_id, "failed")
    await _expect(await _retry(submit), "failed")


async def resume_flow(
    resume: Callable[[str], Awaitable[None]], broken: Callable[[int], Flow[int]], number: int, rng: Random
) -> None:
    """Resume a flow until it succeeds. When it first fails, its other steps are finished, running or waiting."""
    task, arguments, _ = _random_task(rng)
    others = [
        app.signed.call(0),
        app.signed.call(2),
        chain(app.signed.options(delay_s=1).call(0), task.call(0, **arguments)),
    ]
    flow = gather([broken(number), _with_handler(gather(others, into=app.signed_total), "unaffected")], into=app.total)
    handle = await _retry(_with_handler(flow, "outer").submit)
    record(Submitted(handle.id, ["succeeded"], app.weighted_sum([number + 1, 1])))
    futile_resumes = rng.randrange(2)
    while _should_resume(result := await handle.outcome(RESULT_TIMEOUT_S)):
        await anyio.sleep(rng.choice([0, RETRY_S, 2]))  # The flow may or may not be closed by now.
        if result.generation >= futile_resumes:
            repair_marker(handle.id).touch()
        since = time.time()
        try:
            await _record_signed_results(handle.id)
            await resume(handle.id)
        except BusError, StoreError:
            await anyio.sleep(RETRY_S)
        record(Resumed(handle.id, since))
    # After a lost reply, the client may miss a failure, so only the generation tells how many there were.
    failures = result.generation + (result.state == "failed")
    record(HandlersDue(handle.id, {"inner": failures, "outer": failures}))
    await read_result(handle.id)


def _should_resume(result: TaskResult) -> bool:
    return result.error is not None and result.error.type.endswith("PlannedError") and result.generation < MAX_RESUMES


def _broken_returned_flow(x: int) -> Flow[int]:
    return chain(app.planner.call(x, "broken"))


def _broken_siblings(x: int) -> Flow[int]:
    siblings = gather([app.broken, app.broken.call(-1)], into=app.total)
    return chain(app.plain.call(x - 1), _with_handler(siblings, "inner"))


async def _record_signed_results(flow_id: str) -> None:
    async for step in app.service.flow(flow_id).steps():
        if (step.name, step.state) == (app.signed.name, "succeeded"):
            record(ResultSeen(*await app.service.handle(step.task_id).result(RESULT_TIMEOUT_S)))


async def _resume_by_handle(flow_id: str) -> None:
    await app.service.flow(flow_id).resume()


async def _replay_failed_steps(services: Services, flow_id: str) -> None:
    """Replay the dead letters of a flow's failed steps. This has no effect until the reaper has indexed them."""
    failed = [step.task_id async for step in app.service.flow(flow_id).steps() if step.state == "failed"]
    if failed:
        async with connected(services) as bus, open_store(services) as store:
            await Operator(bus, store).replay(Selection(ids=tuple(failed)))
