"""A service with every kind of work, and a client that uses all of it."""

import asyncio

from fogactors import Context, Durable, Event, File, Service, chain, gather

shop = Service("shop")


@shop.task(at_once=2, per="number")
async def double(number: int, ctx: Context = Context()) -> int:
    return await ctx.step("double", lambda: 2 * number)


@shop.task(unique="args")
async def copy(scan: File) -> File:
    await (await double.submit(21)).result(30)
    return File.from_bytes(scan.path.read_bytes(), "copy")


@shop.task(name="fail", retry=0)
async def fail() -> None:
    raise ValueError("declined")


@shop.rpc
async def negate(number: int) -> int:
    return -number


@shop.actor
class Counter(Durable):
    total: int = 0

    async def add(self, amount: int) -> int:
        self.total += amount
        return self.total


@shop.on("counted")
async def count(event: Event[int]) -> None:
    await Counter.ref("events").tell(Counter.add, event.data)


async def main() -> None:
    async with shop, asyncio.timeout(60):
        assert await (await double.options(delay_s=0.1).submit(1)).result(30) == 2
        assert await (await gather([chain(double.call(2), double), double.call(3)]).submit()).result(30) == [8, 6]
        data = bytes(2_000_000)
        assert (await (await copy.submit(File.from_bytes(data, "scan"))).result(30)).path.stat().st_size == len(data)
        later = await fail.options(delay_s=600, idempotency_key="later").submit()
        await later.cancel()
        assert (await later.status()).state == "cancelled"
        assert await negate.call(1) == -1
        await shop.schedules.add("daily", double.call(4), days=1)
        assert await shop.limits.list() == []
        assert await shop.limits.cancel(number=9) == 0
        await shop.publish("counted", 5)
        async with asyncio.timeout(60):
            while await Counter.ref("events").ask(Counter.add, 0) != 5:  # noqa: ASYNC110
                await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main())
