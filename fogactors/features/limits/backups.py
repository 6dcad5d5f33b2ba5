"""Keep a copy of the fair queues in the broker, so that no task is lost if the store loses its data.

A worker acknowledges the tasks that it has moved only after it has published their *backup*, which is one compressed
message. Backups wait in a queue that has no consumer. Periodically, and as soon as the store has lost data,
one worker *sweeps* the queue. It compares each backup with the store, and republishes the unfinished tasks.

The script that adds a batch also adds its backup's ID to `fog:limit:backups`. A task that is missing from the store has
therefore finished if the store has that ID, and was lost otherwise. This also detects a rollback to an older state.
"""

import asyncio
import logging
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

import anyio
from msgspec import Struct, msgpack

from fogactors.bus.base import MAX_BODY, Bus, Delivery, Message
from fogactors.bus.consuming import CLOSE_S
from fogactors.errors import BusError
from fogactors.features.limits.store import BATCH, MAX_SWEEP_S, MIN_SWEEP_S, Entry, Finding, LimitStore
from fogactors.store import Store
from fogactors.store.breaker import within
from fogactors.tasks.declaration import Declaration, RestorationReporter
from fogactors.util.clock import loop_time
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.topology import Binding, Exchange, Queue, Topology
from fogactors.wire.work import backup_queue

BACKUP_BYTES: Final = 256 * 1024
"""The total size of messages that fills a backup."""
PREFETCH: Final = 100
TIMEOUT_S: Final = 10.0
"""The timeout for each store request and each delivery during a sweep, in seconds."""
MARGIN_S: Final = 60.0
"""The age in seconds up to which a backup's ID is kept when a sweep starts, since the sweep may miss that backup."""


def _warn(message: str, *arguments: object) -> None:
    # A logger that is created at import time would be disabled by the application's `dictConfig`.
    logging.getLogger("fogactors.tasks").warning(message, *arguments)


class SavedTask(Struct, frozen=True, array_like=True):
    """A task and its message."""

    entry: Entry
    body: bytes


class Backup(Struct, frozen=True):
    """The content of a message in a backup queue. It is encoded with MessagePack, and compressed with zlib."""

    id: str
    tasks: Sequence[SavedTask]


class Backups:
    """The backup queue of one service.

    Attributes:
        declaration: The queue, and the exchange with the same name. Any user who may declare them can also use them.
    """

    def __init__(
        self, bus: Bus, store: Store, service: str, emit: Callable[[object], None], max_body: int = MAX_BODY
    ) -> None:
        queue = backup_queue(service)
        topology = Topology((Exchange(queue, "fanout"),), (Queue(queue),), (Binding(queue, "", queue),))
        self.declaration = Declaration(bus, topology, RestorationReporter(store, emit))
        self._queue = queue
        self._bus = bus
        self._store = LimitStore(store)
        self._service = service
        self._batch_bytes = min(BACKUP_BYTES, max_body // 2)
        self._is_failing = False

    def batch_length(self, tasks: Iterable[SavedTask]) -> int:
        """Return how many of the tasks fit in one backup."""
        count = 0
        size = 0
        for task in tasks:
            size += len(task.body)
            if count == BATCH or (count and size > self._batch_bytes):
                break
            count += 1
        return count

    async def declare(self) -> None:
        """Declare the queue, unless this process has already done so. Raises `BusError`."""
        if not self.declaration.should_exist:
            await self.declaration.declare()

    async def publish(self, backup_id: str, tasks: Sequence[SavedTask]) -> None:
        """Publish a backup, unless it would be empty. Raises `BusError`."""
        if not tasks:
            return
        body = zlib.compress(msgpack.encode(Backup(backup_id, tasks)), level=1)
        try:
            await self._bus.publish(self._queue, "", Message(body, type="backup", content_type="application/zlib"))
        except BusError as error:
            if self._bus.is_open and not self._is_failing:
                _warn("limited tasks are delayed, because they cannot be backed up: %s", error)
            self._is_failing = True
            raise
        self._is_failing = False

    async def sweep(self, on_unfinished: Callable[[Entry], None] = lambda _: None) -> None:
        """Restore the lost tasks, and discard the copies of the finished ones. Raises `BusError` and `StoreError`."""
        started = loop_time()
        findings: Counter[Finding] = Counter()
        remaining = (await self._bus.inspect(self._queue)).ready
        if remaining:
            inbox: asyncio.Queue[Delivery] = asyncio.Queue()
            consumer = await self._bus.consume(self._queue, inbox.put_nowait, prefetch=min(remaining, PREFETCH))
            try:
                while remaining and (deliveries := await _receive(inbox, min(remaining, PREFETCH))):
                    findings += await self._replace(deliveries, on_unfinished)
                    remaining -= len(deliveries)
            finally:
                with anyio.move_on_after(CLOSE_S, shield=True):
                    await consumer.close()
        if findings["restored"]:
            _warn("restored %d limited tasks that the store had lost", findings["restored"])

        if not remaining:
            interval_s = MIN_SWEEP_S if findings["lost"] else MAX_SWEEP_S
            await within(TIMEOUT_S, self._store.end_sweep(self._service, loop_time() - started + MARGIN_S, interval_s))

    async def _replace(self, deliveries: list[Delivery], on_unfinished: Callable[[Entry], None]) -> Counter[Finding]:
        """Merge backups into as few new backups as possible, keeping only the unfinished tasks."""
        readable: list[Delivery] = []
        pending: list[tuple[str, SavedTask]] = []
        findings: Counter[Finding] = Counter()
        for delivery in deliveries:
            try:
                backup = msgpack.decode(zlib.decompress(delivery.body), type=Backup)
            except (zlib.error, *BAD_VALUE):
                await delivery.reject()  # The message becomes a dead letter.
                continue
            readable.append(delivery)
            pending += [(backup.id, task) for task in backup.tasks]
            while (count := self.batch_length(task for _, task in pending)) < len(pending):
                findings.update(await self._review(pending[:count], on_unfinished))
                del pending[:count]
        if pending:
            findings.update(await self._review(pending, on_unfinished))
        for delivery in readable:
            await delivery.ack()
        return findings

    async def _review(
        self, batch: list[tuple[str, SavedTask]], on_unfinished: Callable[[Entry], None]
    ) -> list[Finding]:
        ids = [backup_id for backup_id, _ in batch]
        tasks = [task for _, task in batch]
        review = partial(self._store.review_backups, self._service, [task.entry for task in tasks], ids)
        new_id, findings = await within(TIMEOUT_S, review([b""] * len(tasks)))
        if "lost" in findings:
            new_id, findings = await within(TIMEOUT_S, review([task.body for task in tasks]))

        stored: dict[str, SavedTask] = {}
        lost: list[SavedTask] = []
        for task, finding in zip(tasks, findings, strict=True):
            if finding == "lost":
                lost.append(task)
            elif finding != "finished":
                # Only a copy that has waited can detect that its steps are lost.
                if task.entry.has_waited or not stored.get(task.entry.id, task).entry.has_waited:
                    stored[task.entry.id] = task
                on_unfinished(task.entry)
        await self.publish(new_id, list(stored.values()))
        await self.publish("", lost)  # The store does not know this ID, so the next sweep tries again.
        return findings


async def _receive(inbox: asyncio.Queue[Delivery], count: int) -> list[Delivery]:
    """Return `count` deliveries, or fewer if another consumer has taken the others."""
    deliveries: list[Delivery] = []
    with anyio.move_on_after(TIMEOUT_S):
        while len(deliveries) < count:
            deliveries.append(await inbox.get())
    return deliveries
