"""The application under test. The center runs the service `hub`, and each edge site runs the service `site`.

Both services have the same `Features`, so each feature is used at the center, at a site, and across an uplink. The
center also runs `site`, for offloading. Every task records its runs in the ledger.
"""

import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from itertools import batched
from pathlib import Path
from uuid import uuid4

import anyio
from sqlalchemy import MetaData, create_engine

from bench.soak.ledger import (
    DELAY_S,
    FILE_BYTES,
    TICK_S,
    VARIABLE,
    Committed,
    Confirmed,
    Ran,
    Ticked,
    content,
    digest,
    record,
)
from fogactors import (
    Context,
    Durable,
    Event,
    File,
    RetryPolicy,
    Service,
    TaskFailure,
    current_devices,
    release_file,
    use,
)
from fogactors.contrib.mqtt import MqttSource
from fogactors.contrib.sqlalchemy import Outbox

MACHINE = os.environ["SOAK_MACHINE"]
FOLDER = Path(os.environ[VARIABLE]).parent
RETRY = RetryPolicy(attempts=30, first_s=1, max_s=10)
"""Enough attempts to outlast any fault, such as a full disk."""
KEY_LIFETIME_S = 300
SIGNAL_TIMEOUT_S = 1800
STREAM_ITEMS = 5
MODEL_S = 0.02 if MACHINE == "center" else 0.3
"""The run time of the offloadable tasks. The center is faster, so offloading pays off."""


class PlannedError(Exception):
    """A failure that is part of the workload."""


@contextmanager
def recorded(op: str, task: str, value: str = "") -> Iterator[None]:
    since = time.time()
    yield
    record(Ran(op, task, MACHINE, since, value))


def note(op: str, task: str, value: str = "") -> None:
    record(Ran(op, task, MACHINE, time.time(), value))


def repair_marker(op: str) -> Path:
    """Return the file that the client creates to remove the cause of a task's failure."""
    return FOLDER / "repaired" / op


def reverse(file: File) -> File:
    return File.from_bytes(file.readonly_path.read_bytes()[::-1], file.name)


async def in_loop(op: str, ctx: Context = Context()) -> bytes:
    note(op, "in_loop", ctx.id)
    return content(op)


def in_thread(op: str) -> bytes:
    note(op, "in_thread")
    return content(op)


def in_process(op: str, file: File) -> File:
    note(op, "in_process")
    return reverse(file)


async def stepped(op: str, ctx: Context = Context()) -> bytes:
    """Fail once, after a step whose result differs on every run."""

    async def draw() -> str:
        return uuid4().hex

    note(op, "stepped", await ctx.step("draw", draw))
    if ctx.attempt == 1:
        raise PlannedError
    return content(op)


def exclusive(op: str, key: str, file: File) -> File:
    with recorded(op, "exclusive", key):
        time.sleep(0.05)
    return reverse(file)


async def now() -> float:
    return time.time()


async def paced(op: str) -> bytes:
    note(op, "paced")
    return content(op)


async def streamed(op: str, ctx: Context = Context()) -> AsyncIterator[bytes]:
    """Yield the data in parts. The first attempt fails after a wrong part, which readers must discard."""
    if ctx.attempt == 1:
        yield b"discarded"
        raise PlannedError
    data = content(op, FILE_BYTES)
    for part in batched(data, FILE_BYTES // STREAM_ITEMS, strict=True):
        yield bytes(part)
        await anyio.sleep(0.05)


def in_batch(op: list[str]) -> list[bytes]:
    return [content(each) for each in op]


def on_device(op: str) -> bytes:
    [device] = current_devices()
    with recorded(op, "on_device", device.name):
        time.sleep(0.05)
    return content(op)


async def concatenate(files: list[File]) -> bytes:
    return b"".join(file.readonly_path.read_bytes() for file in files)


def broken(op: str) -> None:
    if not repair_marker(op).exists():
        raise PlannedError
    note(op, "broken")


async def report_commit(op: str, actor: str, position: int) -> None:
    record(Committed(op, actor, position))


async def report_effect(op: str, task: str, value: str) -> None:
    note(op, task, value)


async def reply(op: str) -> bytes:
    return content(op)


async def handle(event: Event[tuple[str, bytes]]) -> None:
    op, data = event.data
    note(op, "handle", digest(data))


class Features:
    """A service with every kind of task, a remote function, an event handler, a schedule and durable actors."""

    def __init__(self, name: str) -> None:
        service = self.service = Service(name)
        self.in_loop = service.task(name="in_loop", retry=RETRY, unique_s=KEY_LIFETIME_S)(in_loop)
        self.in_thread = service.task(name="in_thread", retry=RETRY)(in_thread)
        self.in_process = service.task(name="in_process", retry=RETRY, process=True, cpu=0.5)(in_process)
        self.stepped = service.task(name="stepped", retry=RETRY)(stepped)
        self.exclusive = service.task(name="exclusive", retry=RETRY, process=True, at_once=1, per="key")(exclusive)
        self.paced = service.task(name="paced", retry=RETRY, rate="20/s")(paced)
        self.streamed = service.task(name="streamed", retry=RETRY)(streamed)
        self.in_batch = service.task(name="in_batch", retry=RETRY, batch=8, within_s=0.5)(in_batch)
        self.on_device = service.task(name="on_device", retry=RETRY, needs={"npu": 1})(on_device)
        self.concatenate = service.task(name="concatenate", retry=RETRY)(concatenate)
        self.broken = service.task(name="broken")(broken)
        self.reply = service.rpc(name="reply")(reply)
        self.event_type = f"{name}.data.sent"
        service.on(self.event_type, group=name)(handle)
        features = self

        @service.task(name="waiting", retry=RETRY)
        async def waiting(op: str, ctx: Context = Context()) -> bytes:
            """Return the signal's value followed by the child's result."""
            since = await ctx.step("start", now)
            await ctx.sleep("pause", DELAY_S)
            record(Ran(op, "waiting", MACHINE, since))
            try:
                signaled = await ctx.wait_for("data", bytes, timeout=SIGNAL_TIMEOUT_S)
            except TimeoutError:  # A submission that raised an error may still have arrived, and gets no signal.
                return b"no signal"
            return signaled + await ctx.run("child", features.in_thread.call(op))

        # A turn can run twice, so it reports through a task, which is published only if the turn commits.
        commit = service.task(name="report_commit", retry=RETRY)(report_commit)
        effect = service.task(name="report_effect", retry=RETRY)(report_effect)

        @service.actor(name="Counter", retry=RETRY)
        class Counter(Durable):
            count: int = 0

            async def add(self, op: str) -> int:
                self.count += 1
                await commit.submit(op, f"{self.key} at {MACHINE}", self.count)
                return self.count

        @service.actor(name="Workflow", retry=RETRY)
        class Workflow(Durable):
            """An actor that waits for a task's result and then for a timer, and finally deletes itself."""

            result: str = ""

            async def begin(self, file: File) -> None:
                await self.ctx.submit(features.in_process.call(self.key, file), self.succeeded, self.failed)

            async def succeeded(self, file: File) -> None:
                self.result = digest(file.readonly_path.read_bytes())
                self.after(DELAY_S, self.finish)

            async def failed(self, failure: TaskFailure) -> None:
                self.result = repr(failure)
                await self.finish()

            async def finish(self) -> None:
                await effect.submit(self.key, "workflow", self.result)
                self.forget()

        @service.every(seconds=TICK_S, name="tick", overlap="allow", missed="all")
        @service.task(name="tick", retry=RETRY)
        async def tick(ctx: Context = Context()) -> None:
            record(Ticked(f"{name} at {MACHINE}", round(ctx.due.timestamp()), ctx.id))

        self.waiting = waiting
        self.Counter = Counter
        self.Workflow = Workflow


central = Features("hub")
local = Features("site")
hub = central.service
site = local.service

# -- only at the center

engine = create_engine(f"sqlite:///{FOLDER / 'outbox.db'}", connect_args={"timeout": 120})
metadata = MetaData()
outbox = Outbox(hub, engine, metadata)
metadata.create_all(engine)
engine.dispose()  # With an open connection, each child process would have to import this module separately.

# -- only at the sites


@site.resource(per_process=True)
def model() -> Iterator[str]:
    path = release_file("model.txt")
    yield path.read_text() if path.exists() else "original"


@site.task(name="describe", retry=RETRY)
async def describe(version: str = use(model)) -> str:
    return version


async def analyze(op: str, file: File) -> File:
    await anyio.sleep(MODEL_S)
    note(op, "analyze")
    await site.publish(local.event_type, (op, file.readonly_path.read_bytes()))
    return reverse(file)


offloadable = site.task(name="offloadable", retry=RETRY, offload=True, cpu=1)(analyze)
repeatable = site.task(name="repeatable", retry=RETRY, offload=True, repeatable=True, at_once=1)(analyze)


@site.task(name="frame", retry=RETRY, at_once=1, keep_latest=2, deadline_s=2, discard_expired=True)
async def frame(op: str, file: File) -> File:
    await anyio.sleep(MODEL_S)
    return reverse(file)


@hub.task(name="save_readings", retry=RETRY)
async def save_readings(ops: list[str]) -> None:
    for op in ops:
        note(op, "save_readings")


@site.actor(name="Sensor", retry=RETRY)
class Sensor(Durable):
    async def observe(self, op: str) -> None:
        await forward_reading.submit(op)


@site.task(name="forward_reading", retry=RETRY)
async def forward_reading(op: str) -> None:
    await save_readings.submit([op])


mqtt = MqttSource(site, os.environ["SOAK_MQTT_URL"], client_id=MACHINE, on="sensors")
mqtt.route(f"{MACHINE}/batched", save_readings, batch=100, within_s=1)
mqtt.route(f"{MACHINE}/sensor/{{key}}", Sensor.observe)


@site.background(on="sensors")
async def poll_sensor() -> None:
    """Send a reading every second until the load stops. If a submission fails, the worker restarts this job."""
    while not await anyio.Path(FOLDER / "stopped").exists():
        op = f"{MACHINE}-job-{uuid4().hex}"
        since = time.time()
        await save_readings.submit([op])
        record(Confirmed(op, "reading", since))
        await anyio.sleep(1)
