"""The application, which runs unchanged on every release. `shop` runs at the center, and `cams` runs at a site."""

import asyncio
import time
from importlib.util import find_spec
from pathlib import Path

from fogactors import Context, Durable, Event, File, RetryPolicy, Service, TaskFailure, query

IS_OLD = find_spec("fogactors.extend") is None
"""Whether this is 0.3 or 0.4. Version 0.5 has added that module."""
RELEASE = "old" if IS_OLD else "new"
DELAY_S = 40
"""The delay of tasks, retries and timers. It is long enough for the old processes to stop first."""
LATE_RETRY = RetryPolicy(attempts=2, first_s=DELAY_S, max_s=DELAY_S, jitter=False)
PHOTO = bytes(range(251)) * 4500
"""A payload that is large enough to be stored in two parts."""

shop = Service("shop")
cams = Service("cams")


def record(text: str) -> str:
    """Append a line to this machine's ledger, and return the line."""
    line = f"{text} on {RELEASE}"
    with Path("ledger.txt").open("a") as file:
        file.write(f"{line}\n")
    return line


async def block_if_old() -> None:
    if IS_OLD:
        await asyncio.Event().wait()


@shop.task(name="echo")
async def echo(text: str) -> str:
    return record(text)


@cams.task(name="greet")
async def greet(text: str) -> str:
    return record(text)


@shop.task(name="slow", cpu=0.1)
async def slow(text: str) -> str:
    line = record(text)
    await block_if_old()
    return line


@shop.task(name="join")
async def join(texts: list[str]) -> str:
    return " + ".join(texts)


@shop.task(name="elapsed")
async def elapsed(since: float) -> float:
    return time.time() - since


@shop.task(name="flaky", retry=LATE_RETRY)
async def flaky(ctx: Context = Context()) -> str:
    async def draw() -> str:
        return record("step")

    drawn = await ctx.step("draw", draw)
    if IS_OLD:
        raise ValueError("retry")
    return f"{drawn}, attempt {ctx.attempt}"


@shop.task(name="broken")
async def broken(source: File) -> File:
    if IS_OLD:
        raise ValueError("broken")
    return File.from_bytes(source.path.read_bytes()[::-1], source.name)


@shop.task(name="reverse")
async def reverse(source: File) -> File:
    return File.from_bytes(source.path.read_bytes()[::-1], source.name)


@shop.task(name="exclusive", at_once=1, per="key", cpu=0.1)
async def exclusive(key: str) -> tuple[float, float]:
    """Return the start and the finish of the run."""
    started = time.time()
    record("exclusive")
    await block_if_old()
    await asyncio.sleep(0.2)
    return started, time.time()


@shop.task(name="paced", rate="6/m")
async def paced() -> float:
    return time.time()


@shop.task(name="unique", unique="args")
async def unique(text: str) -> str:
    return record(text)


@shop.every(seconds=2, name="tick")
@shop.task(name="tick")
async def tick() -> None:
    record("declared schedule")


@shop.every(seconds=2, name="tock")
@shop.task(name="tock")
async def tock() -> None:
    record("paused schedule")


@shop.on("shop.paid", group="mail")
async def mail(event: Event[str]) -> None:
    record(event.data)


@shop.actor(name="Cart", retry=LATE_RETRY)
class Cart(Durable):
    items: list[str] = []  # noqa: RUF012 - Durable copies the default

    async def add(self, item: str) -> int:
        self.items.append(f"{item} on {RELEASE}")
        return len(self.items)

    async def add_on_retry(self, item: str) -> None:
        record("turn")
        if IS_OLD:
            raise ValueError(item)
        await self.add(item)

    async def add_later(self, item: str) -> None:
        self.after(DELAY_S, self.add, item)

    async def order(self, item: str) -> None:
        await self.ctx.submit(slow.call(item), self.add, self.failed)

    async def failed(self, failure: TaskFailure) -> None:
        self.items.append("failed")

    @query
    async def read(self) -> list[str]:
        return self.items
