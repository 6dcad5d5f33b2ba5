"""An application that performs every operation in every context. Run it as a script to observe a list of cells.

Each machine runs it in the same directory, where the receivers of messages record what they have received.
"""

import asyncio
import os
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import Struct, json
from msgspec.structs import replace

from fogactors import (
    Context,
    Durable,
    Event,
    File,
    FogError,
    Handle,
    RemoteError,
    Retry,
    Service,
    UsageError,
    WaitTimeout,
    chain,
    query,
)

WAIT_S = 90
POLL_S = 0.05
CONCURRENCY = 8
TOO_LARGE_FOR_SITE_MB = 2000


class Value(Struct):
    """A value that identifies its cell, and may contain a file."""

    cell: str
    file: File | None

    def read(self) -> str:
        return self.cell if self.file is None else self.file.path.read_text()

    def reply(self) -> Value:
        """Return a value whose file the sender has never seen, and must therefore download."""
        text = f"reply to {self.read()}"
        return Value(text, self.file and File.from_bytes(text.encode(), "reply.txt"))


class Cell(Struct, frozen=True):
    """An operation in a context. `task_id` identifies the task that the operations of a handle apply to."""

    context: str
    operation: str
    has_file: bool
    task_id: str = ""

    @property
    def name(self) -> str:
        return f"{self.context}-{self.operation}-{'file' if self.has_file else 'value'}"

    def value(self) -> Value:
        return Value(self.name, File.from_bytes(self.name.encode(), "cell.txt") if self.has_file else None)


class Observation(Struct):
    """What happened in a cell.

    Attributes:
        machine: The machine that performed the operation.
        returned: The operation's result, as text.
        error: The message of the `UsageError` that it raised.
        received: The machine and the value for each run of the receiver, or the progress that the caller has seen.
    """

    machine: str
    returned: str = ""
    error: str = ""
    received: list[str] = []


def record(name: str, text: str) -> None:
    with Path(name).open("a") as file:
        file.write(f"{text}\n")


def recorded(name: str) -> list[str]:
    return Path(name).read_text().splitlines() if Path(name).exists() else []


async def wait_for(name: str) -> str:
    while not recorded(name):  # noqa: ASYNC110 - another process writes the file
        await asyncio.sleep(POLL_S)
    return recorded(name)[0]


def machine() -> str:
    return os.environ["MACHINE"]


def receive(value: Value) -> Value:
    record(f"{value.cell}.received", f"{machine()}: {value.read()}")
    return value.reply()


class Target:
    """A service with a receiver for each kind of message."""

    def __init__(self, name: str) -> None:
        self.service = Service(name)
        self.event_type = f"{name}.sent"
        self.task = self.service.task(name="receive")(receive)
        self.function = self.service.rpc(receive)

        @self.service.task(name="identity")
        async def identity(value: Value) -> Value:
            return value

        @self.service.task(name="listen")
        async def listen(ctx: Context = Context()) -> Value:
            return receive(await ctx.wait_for("value", Value, timeout=WAIT_S))

        @self.service.task(name="echo")
        def echo(value: Value) -> Iterator[Value]:
            yield receive(value)

        @self.service.task(name="limited", per="tenant")
        async def limited(tenant: str) -> None: ...

        @self.service.on(self.event_type)
        async def on_sent(event: Event[Value]) -> None:
            receive(event.data)

        @self.service.actor
        class Receiver(Durable):
            async def receive(self, value: Value) -> Value:
                return receive(value)

            @query
            async def peek(self, value: Value) -> Value:
                return value.reply()

        self.identity = identity
        self.listen = listen
        self.echo = echo
        self.actor = Receiver


everywhere = Target("matrix")
central = Target("matrix-hub")
matrix = everywhere.service
hub = central.service


def target_of(cell: Cell) -> Target:
    return central if cell.context == "site" else everywhere


# -- the operations


async def operate(cell: Cell, ctx: Context) -> object:
    target = target_of(cell)
    service = target.service
    actor = target.actor.ref(cell.name)
    value = cell.value()

    async def report_progress() -> None:
        ctx.progress(0.5, cell.name)
        await wait_for(f"{cell.name}.may-finish")

    async def wait() -> Value:
        await ctx.sleep("sleep", POLL_S)
        with suppress(WaitTimeout):
            await ctx.wait_for("signal", timeout=POLL_S)
        return await ctx.run("run", target.task.call(value))

    async def read_stream() -> Value:
        return [item.value async for item in service.handle(cell.task_id).stream(yields=Value)].pop()

    operations = {
        "submit": lambda: target.task.submit(value),
        "flow": lambda: chain(target.identity.call(value), target.task).submit(),
        "result": lambda: service.handle(cell.task_id).result(WAIT_S, returns=Value),
        "stream": read_stream,
        "cancel": lambda: service.handle(cell.task_id).cancel(),
        "signal": lambda: service.handle(cell.task_id).signal("value", value),
        "tell": lambda: actor.tell(target.actor.receive, value),
        "ask": lambda: actor.ask(target.actor.receive, value),
        "query": lambda: actor.ask(target.actor.peek, value),
        "publish": lambda: service.publish(target.event_type, value),
        "call": lambda: target.function.call(value),
        "limits": lambda: service.limits.cancel(tenant=cell.name),
        "step": lambda: ctx.step("receive", receive, value),
        "wait": wait,
        "progress": report_progress,
    }
    return await operations[cell.operation]()


def operate_blocking(cell: Cell, ctx: Context) -> object:
    target = target_of(cell)
    service = target.service.blocking
    actor = target.actor.ref(cell.name).blocking
    value = cell.value()

    def report_progress() -> None:
        ctx.progress(0.5, cell.name)
        while not recorded(f"{cell.name}.may-finish"):
            time.sleep(POLL_S)

    def wait() -> Value:
        ctx.blocking_sleep("sleep", POLL_S)
        with suppress(WaitTimeout):
            ctx.blocking_wait_for("signal", timeout=POLL_S)
        return ctx.blocking_run("run", target.task.call(value))

    operations = {
        "submit": lambda: service.submit(target.task, value),
        "flow": lambda: service.submit(chain(target.identity.call(value), target.task)),
        "result": lambda: service.handle(cell.task_id).result(WAIT_S, returns=Value),
        "stream": lambda: list(service.handle(cell.task_id).stream(yields=Value)).pop().value,
        "cancel": lambda: service.handle(cell.task_id).cancel(),
        "signal": lambda: service.handle(cell.task_id).signal("value", value),
        "tell": lambda: actor.tell(target.actor.receive, value),
        "ask": lambda: actor.ask(target.actor.receive, value),
        "query": lambda: actor.ask(target.actor.peek, value),
        "publish": lambda: service.publish(target.event_type, value),
        "call": lambda: service.call(target.function, value),
        "limits": lambda: service.limits.cancel(tenant=cell.name),
        "step": lambda: ctx.blocking_step("receive", receive, value),
        "wait": wait,
        "progress": report_progress,
    }
    return operations[cell.operation]()


def finish(cell: Cell, outcome: object) -> None:
    observation = Observation(machine())
    if isinstance(outcome, UsageError):
        observation.error = str(outcome)
    elif isinstance(outcome, Value):
        observation.returned = outcome.read()
    elif isinstance(outcome, str | int):  # This is a handle, or a number of tasks.
        observation.returned = str(outcome)
    record(f"{cell.name}.observed", json.encode(observation).decode())


# -- the contexts. Each runs a step twice, which shows whether its result was saved.


async def outside_task(cell: Cell) -> None:
    try:
        outcome = await operate(cell, Context())
    except UsageError as error:
        outcome = error
    if cell.operation == "step":
        await operate(cell, Context())
    finish(cell, outcome)


async def in_task(cell: Cell, ctx: Context = Context()) -> None:
    try:
        outcome = await operate(cell, ctx)
    except UsageError as error:
        outcome = error
    if cell.operation == "step" and ctx.attempt == 1:
        raise Retry(0)
    finish(cell, outcome)


def in_blocking_task(cell: Cell, ctx: Context = Context()) -> None:
    try:
        outcome = operate_blocking(cell, ctx)
    except UsageError as error:
        outcome = error
    if cell.operation == "step" and ctx.attempt == 1:
        raise Retry(0)
    finish(cell, outcome)


def define(name: str, function: Any, **options: Any) -> Any:
    return matrix.task(name=name, retry=1, time_limit=WAIT_S, **options)(function)


OFFLOADED = {"offload": True, "memory_mb": TOO_LARGE_FOR_SITE_MB}
task = define("task", in_task)
thread = define("thread", in_blocking_task)
child = define("child", in_blocking_task, process=True)
kept = define("kept", in_task, offload=True).options(offload=False)
offloaded = define("offloaded", in_task, **OFFLOADED)
offloaded_thread = define("offloaded-thread", in_blocking_task, **OFFLOADED)
offloaded_child = define("offloaded-child", in_blocking_task, process=True, **OFFLOADED)
TASKS = {task.name: task for task in (task, thread, child, kept, offloaded, offloaded_thread, offloaded_child)}


@matrix.on("matrix.perform", concurrency=CONCURRENCY)
async def in_handler(event: Event[Cell]) -> None:
    await outside_task(event.data)


@matrix.rpc
async def in_function(cell: Cell) -> None:
    await outside_task(cell)


@matrix.actor
class Performer(Durable):
    async def perform(self, cell: Cell) -> None:
        await outside_task(cell)

    async def perform_and_fail(self, cell: Cell) -> None:
        await operate(cell, Context())
        raise ValueError("the turn must not commit")


# -- the script

ONE_WAY = ("submit", "flow", "tell", "publish")


async def watch_progress(cell: Cell, handle: Handle[None]) -> None:
    async for status in handle.progress():
        if status.progress is not None:
            record(f"{cell.name}.received", f"{status.progress}: {status.note}")
            return


async def perform(cell: Cell) -> None:
    """Perform a cell's operation in its context."""
    if cell.context in TASKS:
        handle = await TASKS[cell.context].submit(cell)
        if cell.operation == "progress":
            await watch_progress(cell, handle)
            record(f"{cell.name}.may-finish", "yes")
        await handle.result(WAIT_S)
        return

    record(f"{cell.name}.may-finish", "yes")
    if cell.context == "handler":
        await matrix.publish("matrix.perform", cell)
    elif cell.context == "function":
        await in_function.options(timeout=WAIT_S).call(cell)
    elif cell.context == "turn":
        performer = Performer.ref(cell.name).options(timeout=WAIT_S)
        if cell.operation in ONE_WAY:
            with suppress(RemoteError):  # If this turn sent its message, the receiver would record two.
                await performer.ask(Performer.perform_and_fail, cell)
        await performer.ask(Performer.perform, cell)
    else:
        await outside_task(cell)


async def observe(cell: Cell) -> Observation:
    target = target_of(cell)
    if cell.operation == "result":
        handle = await target.task.submit(cell.value())
        cell = replace(cell, task_id=handle.id)
    elif cell.operation == "stream":
        handle = await target.echo.submit(cell.value())
        cell = replace(cell, task_id=handle.id)
    elif cell.operation == "cancel":
        handle = await target.task.options(delay_s=3600).submit(cell.value())
        cell = replace(cell, task_id=handle.id)
    elif cell.operation == "signal":
        handle = await target.listen.submit()
        cell = replace(cell, task_id=handle.id)

    await perform(cell)
    observation = json.decode(await wait_for(f"{cell.name}.observed"), type=Observation)
    if observation.error:
        return observation

    if cell.operation in ("submit", "flow"):  # The ID must be valid where the cell was started.
        reply = await target.service.handle(observation.returned).result(WAIT_S, returns=Value)
        observation.returned = reply.read()
    elif cell.operation == "cancel":
        outcome = await target.service.handle(cell.task_id).outcome(WAIT_S)
        observation.returned = outcome.state
    elif cell.operation == "signal":
        reply = await target.service.handle(cell.task_id).result(WAIT_S, returns=Value)
        observation.returned = reply.read()
    elif cell.operation in ONE_WAY:
        await wait_for(f"{cell.name}.received")
    return observation


async def main(cells: list[Cell]) -> None:
    observations: dict[str, Observation] = {}
    remaining = iter(cells)

    async def observe_remaining() -> None:
        for cell in remaining:
            try:
                observations[cell.name] = await asyncio.wait_for(observe(cell), WAIT_S)
            except (FogError, TimeoutError) as error:  # Only this cell's test should fail.
                observations[cell.name] = Observation("", returned=repr(error))

    async with matrix, hub:
        while (uplink := await matrix.uplink()) and not uplink.is_connected:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        await asyncio.gather(*(observe_remaining() for _ in range(CONCURRENCY)))
    for name, observation in observations.items():
        observation.received = recorded(f"{name}.received")
    sys.stdout.buffer.write(json.encode(observations))


if __name__ == "__main__":
    asyncio.run(main(json.decode(sys.argv[1], type=list[Cell])))
