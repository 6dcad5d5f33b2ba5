"""The services of the edge tests: `hub` runs at the center, and `cams` runs at the site."""

from __future__ import annotations

import asyncio
import secrets
import time

from fogactors import Context, Durable, File, Service, chain

__version__ = "1.4.0"

hub, cams = Service("hub"), Service("cams")


@hub.task(name="record", result_ttl=3600)
async def record(padding: str = "") -> str:
    """Return a different value in each run, so that a second outcome would be visible."""
    return secrets.token_hex(8)


@hub.task(name="clock")
async def clock() -> float:
    return time.time()


@cams.task(name="relay", retry=1)
async def relay(delay_s: float | None = None) -> float:
    """Submit a task from inside the site's process, which uses the site's clock, and return the result."""
    handle = await clock.options(delay_s=delay_s, deadline_s=600, idempotency_key=secrets.token_hex(8)).submit()
    return await handle.result(timeout=60)


@cams.task(name="analyze")
async def analyze() -> None:
    raise FileNotFoundError("model.onnx")


@cams.task(name="locate", offload=True)
async def locate(image: File, seconds: float, ctx: Context = Context()) -> str | None:
    await asyncio.sleep(0 if ctx.origin else seconds)
    return ctx.origin


@hub.task(name="reverse")
async def reverse(source: File, ctx: Context = Context()) -> File:
    return File.from_bytes(source.path.read_bytes()[::-1] + f" {ctx.origin}".encode(), "reversed")


@hub.task(name="double")
async def double(number: int) -> int:
    return 2 * number


@hub.rpc
async def square(number: int) -> int:
    return number**2


@hub.actor
class Counter(Durable):
    total: int = 0

    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total


@cams.task(name="tour")
async def tour(source: File) -> File:
    """Use each feature of the center."""
    reversed_file, counter = await (await reverse.submit(source)).result(timeout=60), Counter.ref(secrets.token_hex(4))
    await (waiting := await clock.options(delay_s=600).submit()).cancel()
    assert (await waiting.status()).state == "cancelled"
    await counter.tell(Counter.add, 1)
    await cams.publish("door.front.opened")
    numbers = await (await chain(double.call(1)).submit()).result(timeout=60), await square.call(2)
    text = " ".join(map(str, (reversed_file.path.read_text(), *numbers, await counter.ask(Counter.add, 0))))
    return File.from_bytes(text.encode(), "tour")
