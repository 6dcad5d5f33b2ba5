"""An example shop with a database, a task, an event and a remote call. See README.md for how to run it."""

import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass

import anyio

from fogactors import Event, Service, use

shop = Service("example-shop")


@dataclass
class Order:
    id: str
    customer: str
    grams: float


@dataclass
class Receipt:
    order: Order
    cents: int


ORDERS = [Order("order-1", "Ada", 120.0), Order("order-2", "Grace", 40.0), Order("order-3", "Alan", 75.5)]


@shop.resource
async def database() -> AsyncIterator[sqlite3.Connection]:
    """Open the database connection, once per worker."""
    with closing(sqlite3.connect(os.environ.get("SHOP_DATABASE", ":memory:"), isolation_level=None)) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS payments (order_id TEXT PRIMARY KEY, cents INTEGER)")
        yield connection


@shop.rpc
async def estimate(grams: float) -> int:
    """Return the price in cents."""
    return round(grams * 2.5)


@shop.task(priority="high", retry=5, time_limit=60)
async def charge(order: Order, db: sqlite3.Connection = use(database)) -> Receipt:
    """Charge an order. A task can run more than once, so the payment is recorded idempotently."""
    receipt = Receipt(order, await estimate(order.grams))
    db.execute("INSERT OR REPLACE INTO payments VALUES (?, ?)", (order.id, receipt.cents))
    await shop.publish("shop.order.paid", receipt)
    return receipt


@shop.on("shop.order.paid")
async def thank(event: Event[Receipt]) -> None:
    """Thank the customer."""
    print(f"mail to {event.data.order.customer}: thank you for {event.data.cents / 100:.2f}", flush=True)


async def main() -> None:
    async with shop:
        print(f"100 g cost {await estimate.call(100.0) / 100:.2f}")
        handles = await shop.submit_many(charge.call(order) for order in ORDERS)
        for receipt in [await handle.result(timeout=30) for handle in handles]:
            print(f"{receipt.order.id}: {receipt.cents / 100:.2f} paid")


if __name__ == "__main__":
    anyio.run(main)
