"""Annotations may use names that are defined later. This module needs no `__future__` import."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

import pytest

from fogactors import Context, Event, Service, chain, use
from fogactors.errors import TaskDefinitionError
from tests.support.errors import raises

if TYPE_CHECKING:
    from sqlite3 import Connection

shop = Service("shop")
paid = asyncio.Queue()


@dataclass
class Cart:
    orders: list[Order]


@shop.resource
async def database() -> AsyncIterator[Connection]:
    yield None


def load(db: Connection) -> Order:
    return Order(5)


@shop.task
async def fill(more: Order | None = None, db: Connection = use(database), ctx: Context = Context()) -> Cart:
    return Cart([await ctx.step("load", load, db), more])


@shop.task(process=True)
def merge(cart: Cart) -> Order:
    return Order(sum(order.cents for order in cart.orders))


@shop.rpc
async def first(orders: list[Order], db: Connection = use(database)) -> Order:
    return orders[0]


@shop.on("order.paid")
async def on_paid(event: Event[Order], db: Connection = use(database)) -> None:
    paid.put_nowait(event.data)


@dataclass
class Order:
    cents: int


@pytest.mark.system
@pytest.mark.asyncio
async def test_tasks_steps_and_flows_resolve_forward_references():
    async with shop.testing():
        handle = await chain(fill.call(Order(2)), merge).submit()
        assert await handle.result(60) == Order(7)


@pytest.mark.asyncio
async def test_calls_resolve_forward_references():
    async with shop.testing():
        assert await first.call([Order(1)]) == Order(1)


@pytest.mark.asyncio
async def test_handlers_resolve_forward_references():
    async with shop.testing():
        await shop.publish("order.paid", Order(1))
        assert await asyncio.wait_for(paid.get(), 30) == Order(1)


def test_forward_reference_to_local_class_is_resolved():
    @Service("local").task
    def ship(parcels: list[Parcel], spare: Parcel | None) -> None: ...

    @dataclass
    class Parcel:
        grams: int

    assert ship.decode_args(ship.call([Parcel(1)], None).args)[1]["parcels"] == [Parcel(1)]


def test_undefined_name_is_reported_at_first_use():
    @Service("local").task
    def query(db: Connection) -> None: ...

    with raises(TaskDefinitionError, "Connection"):
        query.call(None)
