"""Flows in `submit_many`."""

import threading

import pytest

from fogactors import Context, PartiallySubmitted, Service, chain, gather
from tests.features.flows.shop import shop, times, total


@pytest.mark.virtual_time
@pytest.mark.asyncio
async def test_calls_and_flows_keep_their_order():
    work = [times.call(1), chain(times.call(2), times), times.call(3), gather([]), gather([times.call(4)], into=total)]
    async with shop.testing():
        handles = await shop.submit_many(iter(work))
        assert await shop.results(handles, timeout=10) == [2, 8, 6, [], 8]


@pytest.mark.virtual_time
@pytest.mark.asyncio
async def test_error_lists_the_submitted_calls_and_flows():
    async with shop.testing():
        with pytest.raises(PartiallySubmitted, match="takes calls and flows") as raised:
            await shop.submit_many([times.call(1), chain(times.call(2), times), "invalid", times.call(3)])
        assert await shop.results(raised.value.handles, timeout=10) == [2, 8]


@pytest.mark.virtual_time
@pytest.mark.asyncio
async def test_step_restores_the_handles_of_flows():
    service = Service("bulk")

    @service.task
    async def echo(number: int) -> int:
        return number

    @service.task
    async def parent(ctx: Context = Context()) -> list[list[int]]:
        handles = await ctx.step("submit", service.submit_many, [gather([echo.call(1)]), gather([])])
        return await service.results(handles, timeout=10)

    async with service.testing():
        assert await (await parent.submit()).result(timeout=30) == [[1], []]


def test_blocking_caller_reads_the_generators_of_its_flows():
    service = Service("bulk", url="memory://")
    threads = set()

    @service.task(name="echo")
    async def echo(number: int) -> int:
        return number

    def members():
        for number in range(3):
            threads.add(threading.current_thread())
            yield echo.call(number)

    with service.blocking:
        handles = service.blocking.submit_many([chain(gather(members())).on_error(echo.call(0))])
        assert service.blocking.results(handles, timeout=10) == [[0, 1, 2]]
    assert threads == {threading.current_thread()}
