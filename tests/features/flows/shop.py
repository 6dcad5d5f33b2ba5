"""The service used by the flow tests."""

from __future__ import annotations

import os
import signal
from dataclasses import dataclass
from pathlib import Path

import anyio

from fogactors import Context, Flow, FlowFailure, FlowOutcome, Outcome, Results, Service, Skip, chain, gather
from fogactors.errors import ChildCrashed

shop = Service("flows")
seen: list[str] = []
failures: list[FlowFailure] = []
outcomes: list[FlowOutcome] = []


@dataclass
class Size:
    width: int


@shop.task
async def times(number: int, by: int = 2) -> int:
    return number * by


@shop.task
def measure(width: int) -> Size:
    return Size(width)


@shop.task(process=True)
def widest(sizes: list[Size]) -> Size:
    return max(sizes, key=lambda size: size.width)


@shop.task
async def total(numbers: list[int]) -> int:
    return sum(numbers)


@shop.task
async def paged_total(numbers: Results[int], gate: str = "") -> int:
    if gate:
        await hold(gate)
    return sum([number async for number in numbers])


@shop.task
async def report(outcomes: list[Outcome[int]]) -> list[str]:
    return [each.error.type if each.error else str(each.value) for each in outcomes]


@shop.task
async def text(length: int) -> str:
    return "x" * length


@shop.task
async def note(line: str) -> None:
    seen.append(line)


@shop.task(retry=2)
async def fail() -> int:
    seen.append("fail")
    raise ValueError("no luck")


@shop.task
async def nothing() -> int:
    raise Skip


@shop.task
async def crash() -> int:
    raise ChildCrashed("killed by SIGKILL")


@shop.task
async def hold(gate: str) -> int:
    """Run until `open <gate>` is in `seen`."""
    seen.append(f"at {gate}")
    while f"open {gate}" not in seen:  # noqa: ASYNC110
        await anyio.sleep(0.005)
    return 1


@shop.task(at_once=1, per="size.width")
async def alone(size: Size) -> int:
    return await hold(str(size.width))


@shop.task
async def slowly(number: int) -> int:
    await anyio.sleep(0.005)
    return number


@shop.task
def write_total(numbers: list[int], path: Path) -> int:
    with path.open("a") as file:
        file.write("joined\n")
    return sum(numbers)


@shop.task(process=True)
def poison() -> int:
    os.kill(os.getpid(), signal.SIGKILL)
    return 0


@shop.task(at_once=1, rate="100/s")
async def in_turn(number: int) -> None:
    seen.append(str(number))
    await hold("turn")


@shop.task(retry=1)
async def start_once(number: int, ctx: Context = Context()) -> int:
    async def start() -> str:
        return await chain(note.call("started"), times.call(number)).submit()

    flow_id = await ctx.step("start", start)
    if ctx.attempt == 1:
        raise OSError("not yet")
    return await shop.flow(flow_id).result(30)


@shop.task
async def alert(failure: FlowFailure, label: str = "alert") -> None:
    failures.append(failure)
    seen.append(label)


@shop.task
async def guarded(number: int, gate: str) -> int:
    """Fail unless `open <gate>` is in `seen`."""
    seen.append(f"{gate} {number}")
    if f"open {gate}" not in seen:
        raise ConnectionError(f"{gate} is closed")
    return number


@shop.task
async def fan_out(count: int) -> Flow[list[int]]:
    return gather(map(times.call, range(count)))


@shop.task(process=True)
def fan_out_in_process(count: int) -> Flow[list[int]]:
    return gather(map(times.call, range(count)))


@shop.task(process=True)
def nothing_in_process() -> int:
    raise Skip


@shop.task
def read_total(numbers: list[int], path: Path) -> int:
    return sum(numbers) + int(path.read_text())


@shop.task
def write_error(failure: FlowFailure, path: Path) -> None:
    path.write_text(failure.error.type)


@shop.task
async def clean_up(outcome: FlowOutcome) -> None:
    outcomes.append(outcome)


@shop.task(process=True)
def submit_with_finish_handler() -> str:
    return shop.blocking.submit(chain(times.call(1)).on_finish(clean_up)).id
