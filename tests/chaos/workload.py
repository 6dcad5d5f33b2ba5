"""The client's operations. Each one records what the system has confirmed, and then waits for the outcome."""

from __future__ import annotations

import json
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Any

import anyio

from fogactors import chain, gather
from fogactors.errors import BusError, StoreError
from tests.chaos import app
from tests.chaos.ledger import Cancelled, Finished, Published, Submitted, Unexpected, record

OPERATIONS_PER_S = 6
RATE_BACKLOG = 40
"""The number of rate-limited tasks to submit at once. The randomly chosen tasks alone would not reach the limit."""
RESULT_TIMEOUT_S = 3600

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
}
"""The tasks that return their argument plus one, and their relative frequencies."""

Operation = Callable[[int, Random], Awaitable[None]]


async def submit_workload(seed: int, seconds: float, start_soon: Callable[..., None]) -> None:
    """Start operations at a steady rate. They continue in the caller's task group until they have an outcome."""
    for number in range(RATE_BACKLOG):
        start_soon(_perform, submit_rated, number, Random(seed))
    began = anyio.current_time()
    for number in range(round(seconds * OPERATIONS_PER_S)):
        await anyio.sleep_until(began + number / OPERATIONS_PER_S)
        rng = Random(f"{seed} {number}")
        start_soon(_perform, _choose(OPERATIONS, rng), number, rng)


async def read_result(task_id: str) -> None:
    result = await app.service.wait(task_id, RESULT_TIMEOUT_S)
    value = json.loads(bytes(result.value)) if result.state == "succeeded" else None
    error = f"{result.error.type}: {result.error.message}" if result.error else ""
    record(Finished(task_id, result.state, value, result.finished.timestamp(), error))


async def _perform(operation: Operation, number: int, rng: Random) -> None:
    try:
        await operation(number, rng)
    except (BusError, StoreError):
        pass  # Nothing is guaranteed about an operation that was not confirmed.
    except Exception as error:
        record(Unexpected("client", f"{operation.__name__} raised {error!r}"))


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


async def submit_failing_flow(number: int, _: Random) -> None:
    flow = chain(app.plain.call(number), gather([app.plain, app.failing], into=app.total))
    await _expect((await flow.submit()).id, "failed")


async def publish_event(number: int, _: Random) -> None:
    await app.service.publish(app.EVENT, number)
    record(Published(number))


async def cancel_task(number: int, rng: Random) -> None:
    task = rng.choice([app.plain, app.two_at_once]).options(delay_s=rng.choice([1, 8, 12]))
    await _cancel_soon((await task.submit(number)).id, number + 1, rng)


async def cancel_flow(number: int, rng: Random) -> None:
    flow = chain(app.plain.options(delay_s=rng.choice([1, 8, 12])).call(number), app.two_at_once)
    await _cancel_soon((await flow.submit()).id, number + 2, rng)


async def _cancel_soon(task_id: str, value: int, rng: Random) -> None:
    record(Submitted(task_id, ["succeeded", "cancelled"], value))
    await anyio.sleep(rng.uniform(0, 2))
    since = time.time()
    with suppress(BusError, StoreError):  # After an error, the cancellation may or may not take effect.
        if (await app.service.cancel(task_id)).state == "cancelled":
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
    submit_failing_flow: 2,
}
"""The operations and their relative frequencies."""
