"""A finished test must not keep its broker and store in memory."""

import asyncio
import gc
import weakref

from fogactors import Service

shop = Service("shop")


@shop.task
async def add(a: int, b: int) -> int:
    return a + b


def test_broker_and_store_are_freed_when_a_later_event_loop_runs():
    async def run_task() -> list[weakref.ref[object]]:
        async with shop.testing() as fog:
            assert await (await add.submit(1, 2)).result(30) == 3
            return [weakref.ref(fog.broker), weakref.ref(fog.store)]

    first = asyncio.run(run_task())
    asyncio.run(run_task())
    gc.collect()
    assert [each() for each in first] == [None, None]
