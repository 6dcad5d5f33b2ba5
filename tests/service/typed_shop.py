"""An application that uses the whole `Service` API.

test_types.py runs type checkers on this file. They must reject exactly the lines marked `# refused`.
"""

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any, assert_type

from fogactors import (
    ActorRef,
    Context,
    Durable,
    Event,
    Flow,
    Handle,
    Outcome,
    Service,
    StreamItem,
    StreamRestart,
    TaskFailure,
    chain,
    gather,
    query,
    use,
)
from fogactors.wire.messages import TaskResult

shop = Service("shop")


@dataclass
class Order:
    name: str
    cents: int


@dataclass
class Receipt:
    text: str


@shop.resource
async def prices() -> AsyncIterator[dict[str, float]]:
    yield {"pla": 0.02}


@shop.resource
def ledger() -> Iterator[list[str]]:
    yield []


@shop.task(tier="heavy", priority="high", retry=5, time_limit=60)
async def charge(order: Order, ctx: Context = Context(), lines: list[str] = use(ledger)) -> Receipt:
    ctx.progress(0.5, "authorised")
    lines.append(order.name)
    await mail.submit(order.name)
    return Receipt(f"{order.name} paid")


@shop.task
def mail(name: str) -> int:
    return len(name)


@shop.on("order.*.paid")
async def audit(event: Event[Order]) -> None:
    assert_type(event.data, Order)


@shop.on("order.#", group="mail")
def note(event: Event[Order], table: dict[str, float] = use(prices)) -> None: ...


@shop.rpc
async def estimate(grams: float, table: dict[str, float] = use(prices)) -> float:
    return grams * table["pla"]


@shop.rpc(name="version", concurrency=5)
def get_version() -> str:
    return "1.2"


async def main() -> None:
    order = Order("order-7", 1250)
    async with shop:
        handle = await charge.submit(order)
        assert_type(handle, Handle[Receipt])
        assert_type(await handle.result(timeout=10), Receipt)
        assert_type(await handle.outcome(timeout=10), TaskResult)
        assert_type(await (await mail.submit("a")).result(timeout=10), int)
        later = charge.options(delay_s=60, idempotency_key="order-7", priority="low")
        assert_type(await later.submit(order=order), Handle[Receipt])
        assert_type(await shop.submit(mail, name="a"), Handle[int])
        handles = await shop.submit_many(charge.call(each) for each in [order])
        assert_type(handles, list[Handle[Receipt]])
        async for status in handle.progress():
            assert_type(status.progress, float | None)
        await handle.cancel()
        number = await shop.handle("9f2c").result(timeout=10, returns=int)
        assert_type(number, int)
        assert_type(await shop.publish("order.7.paid", order), Event[Any])
        assert_type(await estimate.call(grams=125.5), float)
        assert_type(await estimate.options(timeout=2).call(125.5), float)
        assert_type(await get_version.call(), str)
    assert_type(await charge(order), Receipt)
    assert_type(mail("a"), int)
    assert_type(await estimate(1.0, table={}), float)
    assert_type(get_version(), str)


def without_await() -> None:
    order = Order("order-7", 1250)
    with shop.blocking as service:
        assert_type(service.submit(charge, order).result(timeout=10), Receipt)
        assert_type(service.submit(mail, "a").result(timeout=10), int)
        assert_type(service.submit_many(mail.call(name) for name in "ab")[0].result(timeout=10), int)
        assert_type(service.call(estimate, grams=125.5), float)
        assert_type(service.call(get_version), str)


@shop.task
def mail_all(names: list[str]) -> Flow[list[int]]:
    return gather(mail.call(name) for name in names)


async def flows(order: Order) -> None:
    assert_type(await (await mail_all.submit([])).result(timeout=10), list[int])
    assert_type(shop.blocking.submit(chain(mail_all.call([]))).result(timeout=10), list[int])
    assert_type(await (await chain(mail.call("a"), charge.call(order)).submit()).result(timeout=10), Receipt)
    assert_type(await (await shop.submit(gather([mail.call("a")]))).result(timeout=10), list[int])
    assert_type(shop.blocking.submit(gather([mail], errors="return")).result(timeout=10), list[Outcome[int]])
    assert_type(shop.blocking.submit(gather([mail, charge], into=charge)).result(timeout=10), Receipt)


async def mistakes() -> None:
    await charge.submit("order-7")  # refused
    await charge.submit()  # refused
    await charge.submit(order=Order("a", 1), cents=1)  # refused
    await shop.submit(mail, 7)  # refused
    await shop.submit_many([mail.call(7)])  # refused
    await charge.options(priority="urgent").submit(Order("a", 1))  # refused
    await estimate.call("many")  # refused
    await estimate.call(125.5, material="pla")  # refused
    shop.blocking.submit(mail, 7)  # refused
    shop.blocking.call(estimate, "many")  # refused


@shop.task(tier="heavy", priority="urgent")  # refused
def print_it() -> None: ...


@shop.actor
class Thermostat(Durable):
    target: float = 20.0

    async def report(self, celsius: float) -> bool:
        await Boiler.ref("house").tell(Boiler.demand, self.key, on=celsius < self.target)
        self.after(600, self.report, 0.0)
        self.after(600, self.report)  # refused
        self.every(60, self.report, "warm")  # refused
        self.target = "warm"  # refused
        return celsius < self.target


@shop.actor(version=2, retry=0)
class Boiler(Durable):
    async def demand(self, room: str, *, on: bool) -> None: ...


@shop.task
async def measure(room: str) -> float:
    return 20.0


@shop.task
async def measure_later(room: str) -> Flow[float]:
    return chain(measure.call(room))


@shop.actor
class Survey(Durable):
    async def start(self) -> None:
        assert_type(await self.ctx.submit(measure.call("hall"), self.measured, self.failed, "hall"), str)
        await self.ctx.submit(measure_later.call("hall"), self.measured, self.failed, "hall")
        await self.ctx.submit(gather([measure.call("hall")]), self.surveyed, self.failed, "hall")
        await self.ctx.submit(measure.call("hall"), self.surveyed, self.failed, "hall")  # refused
        await self.ctx.submit(chain(measure.call("hall")), self.labeled, self.failed, "hall")  # refused
        await self.ctx.submit(measure.call("hall"), self.measured, self.measured, "hall")  # refused
        await self.ctx.submit(measure.call("hall"), self.measured, self.failed, 7)  # refused
        self.ctx.timer("hall").at(self.ctx.now(), self.labeled, "warm", "hall")
        self.ctx.timer("hall").after(5, self.labeled, 1.0, "hall")  # refused

    async def measured(self, celsius: float, room: str) -> None: ...
    async def surveyed(self, celsius: list[float], room: str) -> None: ...
    async def labeled(self, label: str, room: str) -> None: ...
    async def failed(self, failure: TaskFailure, room: str) -> None: ...

    @query
    async def count(self) -> int:
        return 0


@shop.task
async def tokens(prompt: str) -> AsyncIterator[str]:
    yield prompt


@shop.task(process=True)
def numbers() -> Iterator[int]:
    yield 1


async def use_streams(plain: Handle[int]) -> None:
    handle = await tokens.submit("a")
    assert_type(await handle.result(timeout=1), None)
    async for item in handle.stream():
        assert_type(item, StreamItem[str] | StreamRestart)
        _ = item.value  # refused
    for number in shop.blocking.submit(numbers).stream():
        assert_type(number, StreamItem[int] | StreamRestart)
    assert_type(await anext(shop.handle("a").stream(yields=bytes)), StreamItem[bytes] | StreamRestart)
    plain.stream()  # refused


async def use_queries() -> None:
    assert_type(await Survey.ref("a").ask(Survey.count), int)
    assert_type(await Survey.ref("a").wait_until(lambda count: count > 0, Survey.count), int)


@shop.actor  # refused
class NotDurable: ...


async def use_actors() -> None:
    device = Thermostat.ref("dev-7")
    assert_type(device, ActorRef[Thermostat])
    assert_type(await device.options(timeout=2).ask(Thermostat.report, celsius=21), bool)
    assert_type(device.blocking.ask(Thermostat.report, 21), bool)
    await device.ask(Thermostat.report, "warm")  # refused
    await device.tell(Thermostat.report)  # refused
    await device.tell(Thermostat.report, celcius=1.0)  # refused
    await device.tell(Thermostat.reprot, 1.0)  # refused
    await device.tell(Boiler.demand, "a", on=True)  # refused
    device.blocking.tell(Thermostat.report, "warm")  # refused
    len(await device.ask(Thermostat.report, 1.0))  # refused
    Thermostat.ref(7)  # refused
    _ = device.report  # refused
    _ = device.blocking.report  # refused
