"""Delays are lower bounds, including the fraction of a second that is too short for a delay queue."""

import anyio
import pytest

from fogactors import Context, Durable, Retry, Service

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]

DELAYS_S = [0.2, 0.99, 1, 2.7, 15]


@pytest.fixture
def shop() -> Service:
    return Service("shop")


@pytest.mark.parametrize("delay_s", DELAYS_S)
@pytest.mark.parametrize("options", [{}, {"at_once": 1}], ids=["plain", "limited"])
async def test_task_starts_within_a_tenth_of_a_second_after_its_delay(shop, options, delay_s):
    @shop.task(name="now", **options)
    async def now() -> float:
        return anyio.current_time()

    async with shop.testing(skip_delays=False):
        due = anyio.current_time() + delay_s
        started = await (await now.options(delay_s=delay_s).submit()).result(60)
    assert 0 <= round(started - due, 5) < 0.1


@pytest.mark.parametrize("delay_s", DELAYS_S)
async def test_retry_starts_within_a_tenth_of_a_second_after_its_delay(shop, delay_s):
    starts = []

    @shop.task(name="flaky", retry=1)
    async def flaky(ctx: Context = Context()) -> None:
        starts.append(anyio.current_time())
        if ctx.attempt == 1:
            raise Retry(delay_s)

    async with shop.testing(skip_delays=False):
        await (await flaky.submit()).result(60)
    assert 0 <= round(starts[1] - starts[0] - delay_s, 5) < 0.1


@pytest.mark.parametrize("delay_s", DELAYS_S)
async def test_actor_retry_starts_within_a_tenth_of_a_second_after_its_delay(shop, delay_s):
    starts = []

    @shop.actor(retry=1)
    class Flaky(Durable):
        async def work(self) -> None:
            starts.append(anyio.current_time())
            if len(starts) == 1:
                raise Retry(delay_s)

    async with shop.testing(skip_delays=False):
        await Flaky.ref("a").tell(Flaky.work)
        await anyio.sleep(delay_s + 1)
    assert 0 <= round(starts[1] - starts[0] - delay_s, 5) < 0.1


async def test_task_that_is_almost_due_does_not_delay_others(shop):
    order = []

    @shop.task(name="note", cpu=1)
    async def note(name: str) -> None:
        order.append(name)

    async with shop.testing(skip_delays=False):
        delayed = await note.options(delay_s=0.9).submit("delayed")
        await note.submit("immediate")
        await delayed.result(10)
    assert order == ["immediate", "delayed"]
