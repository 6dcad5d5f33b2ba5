"""The service of `bench/wide.py`, and the work for each row of its tables."""

import itertools
import os
import time
from collections.abc import AsyncIterator

import pydantic

from fogactors import Context, Durable, Event, File, Results, Service, chain, gather

app = Service("bench-wide")
unused = itertools.count(time.time_ns())


class Row(pydantic.BaseModel):
    number: int
    name: str
    price: float = 0


def echo(value: int) -> int:
    return value


plain = app.task(name="plain")(echo)
keyed = app.task(name="keyed", per="value")(echo)
limited = app.task(name="limited", at_once=8)(echo)
shared = app.task(name="shared", at_once=8, fair="value")(echo)
unique = app.task(name="unique", unique="args")(echo)


@app.task(name="child", process=True)
def child(value: int) -> int:
    return value


@app.task(name="device", needs={"npu": 0.25})
def on_device(value: int) -> int:
    return value


@app.task(name="batched", batch=32, within_s=0.002)
def batched(value: list[int]) -> list[int]:
    return value


@app.task(name="stepped")
async def stepped(value: int, ctx: Context = Context()) -> int:
    for name in "abc":
        await ctx.step(name, echo, value)
    return value


@app.task(name="workflow")
async def workflow(value: int, ctx: Context = Context()) -> int:
    return await ctx.run("child", plain.call(value))


@app.task(name="streamed")
async def streamed(items: int) -> AsyncIterator[int]:
    for item in range(items):
        yield item


@app.task(name="size")
def size(file: File) -> int:
    with file.open() as stream:
        return len(stream.read())


@app.task(name="count")
async def count(results: Results[int]) -> int:
    return sum([1 async for _ in results])


@app.task(name="numbers")
def numbers(values: list[int]) -> list[int]:
    return values


@app.task(name="models")
def models(values: list[Row]) -> list[Row]:
    return values


@app.task(name="blob")
def blob(value: bytes) -> bytes:
    return value


@app.rpc
async def remote(value: int) -> int:
    return value


@app.on("bench.done")
async def handler(event: Event[int]) -> None:
    pass


@app.actor
class Counter(Durable):
    count: int = 0

    async def add(self) -> int:
        self.count += 1
        return self.count


def random_file(size_bytes):
    return File.from_bytes(os.urandom(size_bytes), "random.bin")


SMALL = {
    "Plain task": lambda: plain.call(1),
    "`process=True`": lambda: child.call(1),
    "Idempotency key": lambda: plain.options(idempotency_key=str(next(unused))).call(1),
    "`unique`": lambda: unique.call(next(unused)),
    "`per`": lambda: keyed.call(next(unused) % 50),
    "`at_once`": lambda: limited.call(1),
    "`fair`": lambda: shared.call(next(unused) % 50),
    "`needs`": lambda: on_device.call(1),
    "`batch`": lambda: batched.call(1),
    "Three steps": lambda: stepped.call(1),
    "`ctx.run`": lambda: workflow.call(1),
    "Stream of 3": lambda: streamed.call(3),
    "Chain of 3": lambda: chain(plain.call(1), plain, plain),
    "Gather of 3": lambda: gather([plain.call(number) for number in range(3)]),
    "File, 1 kB": lambda: size.call(random_file(1000)),
    "File, 200 kB": lambda: size.call(random_file(200_000)),
}
LARGE = {
    "Chain of 100": lambda: chain(plain.call(1), *[plain] * 99),
    "Gather of 5,000": lambda: gather(map(plain.call, range(5000)), into=count),
    "Stream of 1,000": lambda: streamed.call(1000),
    "100,000 integers": lambda: numbers.call([next(unused) % 1000, *range(100_000)]),
    "10,000 models": lambda: models.call([Row(number=next(unused) % 1000, name="row") for _ in range(10_000)]),
    "5 MB of bytes": lambda: blob.call(os.urandom(5_000_000)),
    "File, 20 MB": lambda: size.call(random_file(20_000_000)),
}
MESSAGES = {
    "Call": (lambda: app.blocking.call(remote, 1), lambda: remote.call(1)),
    "Event": (lambda: app.blocking.publish("bench.done", 1), lambda: app.publish("bench.done", 1)),
    "Actor": (
        lambda: Counter.ref("one").blocking.ask(Counter.add),
        lambda: Counter.ref(str(next(unused) % 500)).ask(Counter.add),
    ),
}
"""The blocking and the asynchronous form of each operation."""
