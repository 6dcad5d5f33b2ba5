"""A function that discards an operation without awaiting it fails without a retry."""

import asyncio
import inspect
from unittest import mock

import anyio
import pytest

from fogactors import Context, Durable, Event, Service, Skip, chain
from fogactors.errors import FogError
from tests.support.errors import Mentions, raises

pytestmark = [pytest.mark.asyncio, pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")]

shop = Service("unawaited")


@shop.task
async def receipt() -> None: ...


@shop.actor
class Cart(Durable):
    async def check_out(self) -> None:
        _ = receipt.submit()


@shop.rpc
def quote() -> None:
    _ = receipt.submit()


@shop.on("order.paid")
async def on_paid(event: Event) -> None:
    _ = receipt.submit()


def submit_and_skip() -> None:
    receipt.submit()
    raise Skip


MISTAKES = {
    "submit": lambda: receipt.submit(),
    "submit on the service": lambda: shop.submit(receipt),
    "submit and use the handle": lambda: receipt.submit().id,
    "submit and skip": submit_and_skip,
    "submit a flow": lambda: chain(receipt.call()).submit(),
    "submit_many": lambda: shop.submit_many([receipt.call()]),
    "submit_each": lambda: receipt.submit_each(),
    "publish": lambda: shop.publish("order.paid"),
    "tell": lambda: Cart.ref("ada").tell(Cart.check_out),
    "call": lambda: quote.call(),
    "cancel": lambda: shop.handle("order-7").cancel(),
}


@shop.task(retry=3)
def in_thread(mistake: str) -> None:
    MISTAKES[mistake]()


@shop.task(retry=3)
async def in_loop(mistake: str) -> None:
    MISTAKES[mistake]()
    for _ in range(20):
        await receipt.submit()


@shop.task(retry=3, process=True)
def in_child(mistake: str) -> None:
    MISTAKES[mistake]()


background: list[asyncio.Task] = []


@shop.task
async def correct(ctx: Context = Context()) -> None:
    await asyncio.gather(receipt.submit(), receipt.submit())
    async with anyio.create_task_group() as group:
        group.start_soon(receipt.submit)
    await ctx.step("receipt", receipt.submit)
    receipt.submit().close()
    asyncio.create_task(receipt.submit()).cancel()
    await asyncio.sleep(0)
    background.append(asyncio.create_task(receipt.submit()))


@shop.task(retry=1)
async def broken() -> None:
    _ = receipt.submit()
    raise ConnectionError


@pytest.mark.parametrize(
    ("task", "mistake"),
    [
        *((in_thread, mistake) for mistake in MISTAKES),
        (in_loop, "submit"),
        pytest.param(in_child, "submit", marks=pytest.mark.system),
    ],
)
async def test_task_fails_with_advice_and_without_a_retry(task, mistake):
    async with shop.testing():
        outcome = await (await task.submit(mistake)).outcome(60)
    assert (outcome.error.type, outcome.attempts) == ("NotAwaited", 1)
    assert outcome.error.message == Mentions(mistake.split()[0], "test_unawaited.py", "blocking")


@pytest.mark.parametrize("operation", ["publish", "tell"])
async def test_event_handler_and_turn_fail_without_a_retry(operation):
    async with shop.testing() as fog:
        await MISTAKES[operation]()
        dead_letter = await fog.dead_letters.wait_for(timeout=30)
    assert dead_letter.error is not None
    assert (dead_letter.error.type, dead_letter.attempts) == ("NotAwaited", 1)


async def test_remote_function_reports_the_mistake_to_its_caller():
    async with shop.testing():
        with raises(FogError, "NotAwaited"):
            await quote.call()


async def test_deferred_and_closed_calls_are_not_mistakes():
    async with shop.testing():
        await (await correct.submit()).result(30)
        await background.pop()


async def test_unrelated_error_is_still_retried():
    async with shop.testing():
        outcome = await (await broken.submit()).outcome(30)
    assert outcome.error is not None
    assert (outcome.error.type, outcome.attempts) == ("ConnectionError", 2)


async def test_checked_method_is_still_a_coroutine_function():
    assert inspect.iscoroutinefunction(receipt.submit)
    for target in (shop, Service):
        with mock.patch.object(target, "publish") as publish:
            assert isinstance(publish, mock.AsyncMock)
        with mock.patch.object(target, "publish", autospec=True):
            await shop.publish("order.paid")
