"""A replay reuses saved steps only if they were computed from the same arguments, or if the operator asks for it."""

import pytest

from fogactors import Context, PermanentError, Service
from fogactors.embedded.store.registry import local_store
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.ops.dlq import Operator, edited
from tests.support.polling import eventually

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]


@pytest.mark.parametrize(
    ("arguments", "keep_steps", "prices"),
    [
        (b'{"item":"tea","quantity":3}', False, [20, 30]),
        (b'{"item":"tea","quantity":3}', True, [20, 20]),
        (b'{"quantity": 2, "item": "tea"}', False, [20, 20]),
    ],
)
async def test_steps_run_again_only_for_changed_arguments(arguments, keep_steps, prices):
    shop = Service("shop")
    seen: list[int] = []
    computed: list[int] = []

    async def price_of(quantity: int) -> int:
        computed.append(quantity)
        return 10 * quantity

    @shop.task
    async def order(item: str, quantity: int, ctx: Context = Context()) -> None:
        seen.append(await ctx.step("price", price_of, quantity))
        if len(seen) == 1:
            raise PermanentError("out of stock")

    async with shop.testing() as system:
        handle = await order.submit("tea", 2)
        dead_letter = await system.dead_letters.wait_for()
        store = local_store(system.store)
        await eventually(lambda: DeadLetterIndex(store).get(handle.id))
        operator = Operator(system.bus, store)
        new = edited(dead_letter, arguments, keep_steps=keep_steps)
        await operator.save(await operator.get(handle.id), new, replay=True)
        await eventually(lambda: len(seen) == 2)
    assert seen == prices
    assert len(computed) == len(set(prices))
