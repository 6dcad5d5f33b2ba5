"""The fault `month`: the clock advances by months while confirmed work waits, and none of that work may be lost.

It follows the other faults, because no client's timeout would survive it. Half of the seeds use every kind of wait. The
others use only one, because any stuck message stops the reaper from reclaiming data, which could hide a bug.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

from fogactors import File, chain
from fogactors.ops.dlq import Operator, Selection
from fogactors.payloads.references import MAX_INLINE_BYTES
from fogactors.runtime.connect import connect
from tests.simulation.app import DAY_S, SITE
from tests.simulation.invariants import Guarantee
from tests.simulation.system import OFFLOAD_WORKER, REAPERS, System
from tests.simulation.workload import Client, retry

MONTH_S = 30 * DAY_S
REVIEW_S = 40.0
"""The time for the processes to reconnect after a month, and for the reaper to delete whatever it considers unused."""
RUN_S = 8.0
FINISH_S = 120.0


class Wait:
    """Work that waits for months. Its job must then run, with its file.

    Attributes:
        needs_outage: Whether the work waits only if the workers are stopped.
    """

    needs_outage = True

    def __init__(self, client: Client) -> None:
        self.app, self.system, self.history = client.app, client.system, client.system.history
        self.job = f"month/{type(self).__name__}"

    @property
    def file(self) -> File:
        return File.from_bytes(self.job.encode().ljust(MAX_INLINE_BYTES + 1), "only-copy")

    async def prepare(self) -> None:
        """Start the work that needs a running worker."""

    async def submit(self) -> None:
        """Submit the work, after the workers have stopped."""

    async def interrupt(self) -> None:
        """Stop any other processes. Unlike the other methods, this one runs outside the client."""

    async def revisit(self) -> None:
        """Act after the months have passed, but before the workers start."""

    def is_done(self) -> bool:
        return any(run.notes.get("content") == self.job for run in self.history.runs_of(self.job))

    def verify(self) -> None:
        self.require(self.is_done(), "it did not run with its file")

    def require(self, condition: object, detail: str) -> None:
        self.history.require(condition, Guarantee.KEPT, self.job, detail)


class Queued(Wait):
    async def submit(self) -> None:
        await self.app.read.submit(self.job, self.file)


class Delayed(Wait):
    needs_outage = False

    async def submit(self) -> None:
        await self.app.read.options(delay_s=45 * DAY_S).submit(self.job, self.file)


class QueuedFlow(Wait):
    async def submit(self) -> None:
        await chain(self.app.read.call("", self.file), self.app.read.call(self.job, self.file)).submit()


class Cancelled(Wait):
    async def submit(self) -> None:
        await (await self.app.read.submit(self.job, self.file)).cancel()

    def is_done(self) -> bool:
        return True

    def verify(self) -> None:
        self.require(not self.history.runs_of(self.job), "it ran although it was cancelled")


class CancelledFlow(Cancelled):
    async def submit(self) -> None:
        await (await chain(self.app.read.call(self.job, self.file)).submit()).cancel()


class Unique(Wait):
    async def submit(self) -> None:
        self.first = await self.app.read_once.submit(self.job, self.file)

    async def revisit(self) -> None:
        second = await retry(lambda: self.app.read_once.submit(self.job, self.file))
        self.require(second.id == self.first.id, "its key expired while it was queued")
        _clear_caches(self.system)


class Limited(Wait):
    async def prepare(self) -> None:
        await self.app.read_daily.submit("", self.file)
        await self.app.read_daily.submit(self.job, self.file)


class Retried(Wait):
    """A task that has saved a step, and is retried after 45 days."""

    needs_outage = False

    async def prepare(self) -> None:
        await self.app.read_after_step.submit(self.job, self.file, 45 * DAY_S)

    def verify(self) -> None:
        super().verify()
        self.require(len(self.history.runs_of(self.job, "step")) == 1, "its saved step ran again")


class DeadLetter(Retried):
    async def prepare(self) -> None:
        self.handle = await self.app.read_after_step.submit(self.job, self.file)

    @property
    def dead_letter_id(self) -> str:
        return self.handle.id

    async def revisit(self) -> None:
        async with connect(self.system.settings(self.system.world.current), "replay") as clients:
            operator = Operator(await clients.open_bus(), clients.store)
            tally = await operator.replay(Selection(ids=(self.dead_letter_id,)))
        self.require(tally.done == 1, "its dead letter could not be replayed")


class FailedFlow(DeadLetter):
    async def prepare(self) -> None:
        first = self.app.read_after_step.call(self.job, File.from_bytes(b"", "empty"))
        self.handle = await chain(first, self.app.read.call(self.job, self.file)).submit()

    @property
    def dead_letter_id(self) -> str:
        return f"{self.handle.id}.1"


class PublishedEvent(Wait):
    async def submit(self) -> None:
        await self.app.service.publish("month.file.sent", (self.job, self.file))


class Message(Wait):
    async def submit(self) -> None:
        await self.app.Reader.ref("message").tell(self.app.Reader.read, self.job, self.file)


class Timer(Wait):
    async def prepare(self) -> None:
        await self.app.Reader.ref("timer").options(delay_s=DAY_S).tell(self.app.Reader.read, self.job, self.file)


class OutboxRow(Wait):
    async def submit(self) -> None:
        await self.app.outbox.commit(self.app.read.call(self.job, self.file))


class SiteBacklog(Wait):
    """A task that the site confirms while the center's gateways are stopped."""

    async def prepare(self) -> None:
        await self.app.command.submit(self.job, "task", self.job.encode() * 50_000, 2 * RUN_S)

    async def interrupt(self) -> None:
        await self.system.stop(REAPERS)
        await asyncio.sleep(2 * RUN_S)
        self.system.stopped -= set(REAPERS)
        await self.system.stop([SITE])

    def is_done(self) -> bool:
        return bool(self.history.runs_of(self.job, "arrived"))


WAITS = (Queued, Delayed, QueuedFlow, Cancelled, CancelledFlow, Unique, Limited, Retried, DeadLetter, FailedFlow)
WAITS += (PublishedEvent, Message, Timer, OutboxRow)


async def pass_months(client: Client, call: Callable[[Awaitable[None]], Awaitable[None]]) -> None:
    """Let work wait for two months. `call` runs a coroutine in the client's process."""
    system = client.system
    rng = system.world.rng("month")
    kinds = (*WAITS, SiteBacklog) if system.has_site else WAITS
    waits = [kind(client) for kind in (kinds if rng.random() < 0.5 else [rng.choice(kinds)])]

    for wait in waits:
        await call(wait.prepare())
    await asyncio.sleep(RUN_S)
    if any(wait.needs_outage for wait in waits):
        await system.stop([*system.workers, OFFLOAD_WORKER])
    for wait in waits:
        await call(wait.submit())
    for wait in waits:
        await wait.interrupt()

    for _ in range(2):
        system.history.add("fault", "", "advance the clock by a month")
        system.world.elapsed_s += MONTH_S
        await asyncio.sleep(REVIEW_S)
        _clear_caches(system)
    for wait in waits:
        await call(wait.revisit())

    system.stopped.clear()
    deadline = system.world.elapsed_s + FINISH_S
    while system.world.elapsed_s < deadline and not all(wait.is_done() for wait in waits):  # noqa: ASYNC110
        await asyncio.sleep(1)
    await asyncio.sleep(2 * RUN_S)
    for wait in waits:
        wait.verify()


def _clear_caches(system: System) -> None:
    """Delete the nodes' copies of files, so that only the payload store has them."""
    for entry in Path(system.caches.name).glob(f"*/{'?' * 32}"):
        shutil.rmtree(entry)
