"""The operations that one machine sends. Each records what the system has confirmed, and then reads any outcome.

    python -m bench.soak.client PHASE SECONDS [RATE]

Without a rate, the client sends operations as fast as the system finishes them, and prints the number per second.
"""

from __future__ import annotations

import os
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any
from urllib.parse import urlsplit

import anyio
import anyio.to_thread
from kombu.exceptions import OperationalError
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion
from sqlalchemy.orm import Session

from bench.soak import app, celery_app
from bench.soak.app import MACHINE, Features
from bench.soak.ledger import (
    DELAY_S,
    FILE_BYTES,
    INLINE_BYTES,
    Confirmed,
    Finished,
    Rejected,
    Unexpected,
    content,
    digest,
    record,
)
from fogactors import File, StreamRestart, chain, errors, gather
from fogactors.tasks.run.garbage import trim_heap

SITES = ("north", "south")
OWN = app.local if MACHINE in SITES else app.central
RESULT_TIMEOUT_S = 900
IN_FLIGHT = 60
"""The number of concurrent operations that saturates the system, even though many spend most of their time waiting."""
KEYS = 10
CANCELLABLE_S = 8
TRIM_INTERVAL_S = 5
REJECTIONS = (
    errors.BusError,
    errors.StoreError,
    errors.AskTimeout,
    errors.CallTimeout,
    errors.NoSuchService,
    OperationalError,
)
"""The documented errors that an operation can raise during a fault."""

mqtt = Client(CallbackAPIVersion.VERSION2)


@dataclass
class Operation:
    """One operation on the service `target`. Each public method below the helpers is a kind of operation."""

    op: str
    kind: str
    target: Features
    rng: Random
    since: float = field(default_factory=time.time)
    is_confirmed: bool = False

    async def perform(self) -> None:
        try:
            await getattr(self, self.kind)()
        except Exception as error:
            if isinstance(error, REJECTIONS) and not self.is_confirmed:
                record(Rejected(self.op, self.kind, type(error).__name__))
            else:
                record(Unexpected(self.op, traceback.format_exc()))

    # -- helpers

    def _confirm(self) -> None:
        self.is_confirmed = True
        record(Confirmed(self.op, self.kind, self.since))

    def _file(self) -> File:
        return File.from_bytes(content(self.op, FILE_BYTES), "data.bin")

    def _key(self) -> str:
        return f"{self.target.service.name}-{self.rng.randrange(KEYS)}"

    def _with_priority(self, task: Any) -> Any:
        return task.options(priority=self.rng.choice(["high", "normal", "normal", "low"]))

    async def _finish(self, handle: Any, returns: Any = None) -> None:
        """Record that a task or a flow is confirmed, and then record its outcome."""
        self._confirm()
        await self._read_outcome(lambda: _read_result(handle, returns))

    async def _read_outcome(self, read: Callable[[], Awaitable[bytes]]) -> None:
        try:
            data = await _retry(read)
        except (errors.TaskError, errors.PayloadLost) as error:
            record(Finished(self.op, type(error).__name__, str(error)))
        else:
            record(Finished(self.op, "succeeded", digest(data)))

    # -- operations on either service

    async def task(self) -> None:
        task = self.rng.choice([self.target.in_loop, self.target.in_thread, self.target.paced])
        await self._finish(await self._with_priority(task).submit(self.op))

    async def file(self) -> None:
        await self._finish(await self._with_priority(self.target.in_process).submit(self.op, self._file()))

    async def inline_file(self) -> None:
        file = File.from_bytes(content(self.op, INLINE_BYTES), "data.bin")
        await self._finish(await self.target.in_process.submit(self.op, file))

    async def batched(self) -> None:
        await self._finish(await self.target.in_batch.submit(self.op))

    async def device(self) -> None:
        await self._finish(await self._with_priority(self.target.on_device).submit(self.op))

    async def steps(self) -> None:
        await self._finish(await self.target.stepped.submit(self.op))

    async def delayed(self) -> None:
        await self._finish(await self.target.in_loop.options(delay_s=DELAY_S).submit(self.op))

    async def limited(self) -> None:
        task = self._with_priority(self.target.exclusive)
        await self._finish(await task.submit(self.op, self._key(), self._file()))

    async def flow(self) -> None:
        first = self.target.in_process.call(self.op, self._file())
        members = [
            self.target.in_process.partial(op=self.op),
            self.target.exclusive.partial(op=self.op, key=self._key()),
        ]
        await self._finish(await chain(first, gather(members, into=self.target.concatenate)).submit())

    async def keyed(self) -> None:
        task = self.target.in_loop.options(idempotency_key=self.op)
        await _retry(lambda: task.submit(self.op))
        await self._finish(await _retry(lambda: task.submit(self.op)))

    async def cancelled(self) -> None:
        handle = await self.target.in_loop.options(delay_s=CANCELLABLE_S).submit(self.op)
        self._confirm()
        await _retry(handle.cancel)
        await self._read_outcome(lambda: _read_result(handle, None))

    async def replayed(self) -> None:
        """Submit a task that fails, and remove the cause. The operator replays its dead letter later."""
        try:
            await self._finish(await self.target.broken.submit(self.op))
        finally:  # A submission that raised an error may still have arrived.
            app.repair_marker(self.op).touch()

    async def event(self) -> None:
        await self.target.service.publish(self.target.event_type, (self.op, content(self.op)))
        self._confirm()

    async def call(self) -> None:
        data = await self.target.reply.call(self.op)
        self._confirm()
        record(Finished(self.op, "succeeded", digest(data)))

    async def tells(self) -> None:
        counter = self.target.Counter.ref(self._key())
        await counter.tell(self.target.Counter.add, f"{self.op} first")
        await counter.tell(self.target.Counter.add, self.op)
        self._confirm()

    async def ask(self) -> None:
        position = await self.target.Counter.ref(self._key()).ask(self.target.Counter.add, self.op)
        self._confirm()
        record(Finished(self.op, "succeeded", str(position)))

    async def workflow(self) -> None:
        await self.target.Workflow.ref(self.op).tell(self.target.Workflow.begin, self._file())
        self._confirm()

    # -- operations on the machine's own service, because signals and streams do not cross an uplink

    async def waits(self) -> None:
        handle = await OWN.waiting.submit(self.op)
        self._confirm()
        await anyio.sleep(self.rng.choice([0, 2 * DELAY_S]))  # The signal arrives before or during the wait.
        with suppress(errors.SignalRejected):  # An attempt whose reply was lost may have delivered the signal.
            await _retry(lambda: handle.signal("data", content(self.op, INLINE_BYTES)))
        await self._read_outcome(lambda: _read_result(handle, None))

    async def stream(self) -> None:
        handle = await OWN.streamed.submit(self.op)
        self._confirm()
        await self._read_outcome(lambda: _read_stream(handle))

    # -- operations at the center

    async def sent_to_site(self) -> None:
        task = app.local.in_process.options(on=self.rng.choice(SITES))
        await self._finish(await task.submit(self.op, self._file()))

    async def transaction(self) -> None:
        task_id = await anyio.to_thread.run_sync(self._save, Session.commit)
        await self._finish(app.hub.handle(task_id), returns=bytes)

    async def rollback(self) -> None:
        await anyio.to_thread.run_sync(self._save, Session.rollback)
        self._confirm()

    def _save(self, finish: Callable[[Session], None]) -> str:
        with Session(app.engine) as session:
            handle = app.outbox.submit(session, app.central.in_loop.call(self.op))
            finish(session)
        return handle.id

    async def celery(self) -> None:
        await anyio.to_thread.run_sync(celery_app.legacy.delay, self.op, content(self.op).hex())
        self._confirm()

    # -- operations at a site

    async def offloaded(self) -> None:
        task = self.rng.choice([app.offloadable, app.repeatable])
        await self._finish(await task.submit(self.op, self._file()))

    async def frame(self) -> None:
        await self._finish(await app.frame.submit(self.op, self._file()))

    async def reading(self) -> None:
        topic = self.rng.choice(["batched", f"sensor/{self._key()}"])
        sent = mqtt.publish(f"{MACHINE}/{topic}", self.op, qos=1)
        await anyio.to_thread.run_sync(sent.wait_for_publish, RESULT_TIMEOUT_S)
        self._confirm()


COMMON = {
    "task": 30,
    "event": 8,
    "tells": 5,
    "file": 4,
    "limited": 4,
    "call": 4,
    "ask": 4,
    "steps": 3,
    "keyed": 3,
    "batched": 6,
    "device": 3,
    "waits": 3,
    "stream": 3,
    "inline_file": 2,
    "delayed": 2,
    "flow": 2,
    "workflow": 2,
    "cancelled": 1,
    "replayed": 0.2,
}
"""The kinds of operations, and their relative frequencies."""
AT_CENTER = COMMON | {"sent_to_site": 4, "celery": 4, "transaction": 2, "rollback": 1}
AT_SITE = COMMON | {"reading": 15, "offloaded": 5, "frame": 5}


async def _read_result(handle: Any, returns: Any) -> bytes:
    result = await handle.result(RESULT_TIMEOUT_S, returns=returns)
    if isinstance(result, File):
        return result.readonly_path.read_bytes()
    return result


async def _read_stream(handle: Any) -> bytes:
    data = b""
    async for item in handle.stream(timeout=RESULT_TIMEOUT_S):
        data = b"" if isinstance(item, StreamRestart) else data + item.value
    return data


async def _retry(action: Callable[[], Awaitable[Any]]) -> Any:
    """Retry an idempotent action until the servers are available."""
    with anyio.fail_after(2 * RESULT_TIMEOUT_S):
        while True:
            with suppress(errors.BusError, errors.StoreError):
                return await action()
            await anyio.sleep(1)


def generate_operations(phase: str) -> Iterator[Operation]:
    frequencies = AT_SITE if MACHINE in SITES else AT_CENTER
    targets = [app.local, app.central] if MACHINE in SITES else [app.central]
    for number in count():
        op = f"{MACHINE}-{phase}-{number}"
        rng = Random(f"choices of {op}")
        [kind] = rng.choices(list(frequencies), list(frequencies.values()))
        yield Operation(op, kind, rng.choice(targets), rng)


async def saturate(operations: Iterator[Operation], seconds: float) -> float:
    """Return the number of operations that finish per second. The first third of the time is a warm-up."""
    stop_at = anyio.current_time() + seconds
    measured_s = seconds * 2 / 3
    finished = 0

    async def perform_operations() -> None:
        nonlocal finished
        while anyio.current_time() < stop_at:
            await next(operations).perform()
            if stop_at - measured_s < anyio.current_time() < stop_at:
                finished += 1

    async with anyio.create_task_group() as group:
        for _ in range(IN_FLIGHT):
            group.start_soon(perform_operations)
    return finished / measured_s


async def send_steadily(operations: Iterator[Operation], seconds: float, rate: float) -> None:
    """Start operations at a fixed rate, whether or not the earlier ones have finished."""
    started_at = anyio.current_time()
    async with anyio.create_task_group() as group:
        for number in range(round(seconds * rate)):
            await anyio.sleep_until(started_at + number / rate)
            group.start_soon(next(operations).perform)


async def release_free_memory() -> None:
    """Periodically release free heap memory, so that the measured usage reflects the memory in use.

    Operations accumulate during an outage, and glibc retains their memory after they finish. The retained memory could
    hide a real leak, or be mistaken for a leak after the longest outage.
    """
    while True:
        await anyio.sleep(TRIM_INTERVAL_S)
        trim_heap()


async def main(phase: str, seconds: str, rate: str = "") -> None:
    mqtt.connect("127.0.0.1", urlsplit(os.environ["SOAK_MQTT_URL"]).port)
    mqtt.loop_start()
    async with app.hub, app.site, anyio.create_task_group() as background:
        background.start_soon(release_free_memory)
        if rate:
            await send_steadily(generate_operations(phase), float(seconds), float(rate))
        else:
            print(await saturate(generate_operations(phase), float(seconds)))
        background.cancel_scope.cancel()


if __name__ == "__main__":
    anyio.run(main, *sys.argv[1:], backend_options={"use_uvloop": True})
