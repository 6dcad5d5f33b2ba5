"""The application that the console shows in these tests, and in the screenshots of the docs."""

import anyio

from fogactors import Context, Event, Flow, FlowFailure, RetryPolicy, Service, chain, gather

shop = Service("shop")


@shop.task(name="shop.checkout")
async def checkout(order: str, cents: int, gift: bool = False, items: list[str] | None = None) -> None:
    """Charge an order, and announce it."""
    await charge.submit(order, cents, card_token="tok-4242")
    await shop.publish("order.checkout.done", {"order": order})


@shop.task(name="shop.charge", retry=RetryPolicy(attempts=2, first_s=1.0))
async def charge(order: str, cents: int, card_token: str) -> str:
    """Take the money for an order."""
    await anyio.sleep(abs(cents) % 100 / 1000)
    if cents <= 0:
        raise ValueError(f"cannot charge {cents} cents")
    return f"paid by card {card_token[-4:]}"


@shop.task(name="shop.invoice", tier="heavy")
async def invoice(order: str) -> None:
    """Render the invoice of an order."""
    await anyio.sleep(0.02)


@shop.task(name="shop.export", tier="heavy")
async def export(month: str, ctx: Context = Context()) -> None:
    """Export all orders of a month."""
    ctx.progress(0.4, f"reading {month}")
    print(f"exporting {month}")  # noqa: T201
    await anyio.sleep_forever()


@shop.task(name="shop.remind", rate="1/h", per="order")
async def remind(order: str) -> None:
    """Remind a customer to pay for an order."""


@shop.task(name="shop.refund")
async def refund(order: str) -> None:
    """Pay an order back."""
    raise LookupError(f"no payment for {order}")


@shop.task(name="shop.scan")
async def scan(page: bytes, order: str = "") -> bytes:
    """Compress a scanned delivery note."""
    if not order:
        raise LookupError("the note belongs to no order")
    return page[: len(page) // 10]


@shop.task(name="shop.find_orders")
async def find_orders(month: str) -> int:
    """Count the orders of a month."""
    await anyio.sleep(0.3)
    return 8


@shop.task(name="shop.bill_orders")
async def bill_orders(count: int) -> Flow[list[int]]:
    """Bill each order."""
    await anyio.sleep(0.1)
    return gather(bill.call(number) for number in range(count))


@shop.task(name="shop.bill", at_once=3, retry=RetryPolicy(attempts=2, first_s=1.0, jitter=False))
async def bill(number: int, ctx: Context = Context()) -> int:
    """Bill one order."""
    await anyio.sleep(0.2 + number * 7 % 5 / 10)
    if number == 1 and ctx.attempt == 1:
        raise TimeoutError("the bank did not respond")
    return 990 * number


@shop.task(name="shop.book")
async def book(cents: list[int]) -> int:
    """Enter the total in the ledger, which is locked the first time."""
    await anyio.sleep(0.3)
    if ledger_locks:
        raise PermissionError(ledger_locks.pop())
    return sum(cents)


ledger_locks = ["the ledger is locked"]


@shop.task(name="shop.alert")
async def alert(failure: FlowFailure) -> None:
    """Notify the accountant."""
    await anyio.sleep(0.2)


def close_month(month: str) -> Flow[int]:
    return chain(find_orders.call(month), bill_orders, book).on_error(alert)


@shop.every("30 2 29 2 *", tz="Europe/Berlin")
@shop.task(name="shop.report")
async def report() -> None:
    """Sum up the sales of a leap year."""


@shop.on("order.*.done")
async def audit(event: Event) -> None: ...


@shop.rpc
async def quote(cents: int) -> int:
    return cents + 490


@shop.task(name="shop.approve")
async def approve(order: str, ctx: Context = Context()) -> int:
    await ctx.sleep("cooling off", 0)
    return await ctx.wait_for("discount", int, timeout=3600)
