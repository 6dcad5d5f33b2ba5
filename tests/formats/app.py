"""The application that writes and reads the golden data directories.

This code must read the data of every release. Add to it, but do not rename its tasks, methods or parameters.
"""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace

from fogactors import Context, Durable, Event, File, FlowFailure, RetryPolicy, Service, TaskFailure, query

SITE = "north"
DELAY_S = 300
"""The delay of tasks, retries and timers. None of them is due yet when the data is opened."""


def build(*, is_resumed: bool) -> SimpleNamespace:
    """Return the services and their definitions. If `is_resumed` is false, some tasks fail or never finish."""
    shop, cams = Service("shop"), Service("cams")
    seen: list[str] = []

    async def block() -> None:
        if not is_resumed:
            await asyncio.Event().wait()

    @shop.task(name="echo")
    async def echo(text: str) -> str:
        seen.append(text)
        return text

    @shop.task(name="slow", cpu=0.1)
    async def slow(text: str) -> str:
        await block()
        return text

    @shop.task(name="join")
    async def join(texts: list[str]) -> str:
        return "+".join(texts)

    @shop.task(name="broken", retry=RetryPolicy(attempts=2, jitter=False))
    async def broken(text: str) -> str:
        if not is_resumed:
            raise ValueError(text)
        return text

    @shop.task(name="alert", cpu=0.1)
    async def alert(failure: FlowFailure) -> None:
        await block()
        seen.append("alert")

    @shop.task(name="stepped", retry=RetryPolicy(attempts=2, first_s=DELAY_S, max_s=DELAY_S, jitter=False))
    async def stepped(ctx: Context = Context()) -> str:
        async def draw() -> str:
            return "repeated" if is_resumed else "saved"

        drawn = await ctx.step("draw", draw)
        if not is_resumed:
            raise ValueError("retry")
        return drawn

    @shop.task(name="streamed")
    async def streamed() -> AsyncIterator[str]:
        yield "item"

    @shop.task(name="limited", at_once=1, rate="10/s", per="key", cpu=0.1)
    async def limited(key: str) -> str:
        await block()
        return key

    @shop.task(name="unique", unique="args")
    async def unique(text: str) -> str:
        return text

    @shop.task(name="copy")
    async def copy(source: File) -> File:
        return File.from_bytes(source.path.read_bytes(), source.name)

    @shop.every(seconds=DELAY_S, name="tick")
    @shop.task(name="tick")
    async def tick() -> None:
        pass

    @shop.on("shop.paid", group="mail")
    async def mail(event: Event[str]) -> None:
        await block()
        seen.append(event.data)

    @shop.rpc(name="ping")
    async def ping() -> str:
        return "pong"

    @shop.actor(name="Cart", retry=RetryPolicy(attempts=2, first_s=DELAY_S, max_s=DELAY_S, jitter=False))
    class Cart(Durable):
        items: list[str] = []  # noqa: RUF012 - Durable copies the default

        async def add(self, item: str) -> int:
            self.items.append(item)
            return len(self.items)

        async def add_slowly(self, item: str) -> None:
            await block()
            self.items.append(item)

        async def add_on_retry(self, item: str) -> None:
            if not is_resumed:
                raise ValueError(item)
            self.items.append(item)

        async def add_later(self, item: str) -> None:
            self.after(DELAY_S, self.add, item)

        async def order(self, item: str) -> None:
            await self.ctx.submit(slow.call(item), self.add, self.failed)

        async def failed(self, failure: TaskFailure) -> None:
            self.items.append("failed")

        @query
        async def read(self) -> list[str]:
            return self.items

    @cams.task(name="photograph", on=SITE)
    async def photograph(text: str) -> str:
        return text

    return SimpleNamespace(**locals())
