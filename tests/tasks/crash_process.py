"""A process that runs one role and kills itself, as if by SIGKILL, at a given broker or store call.

`python -m tests.tasks.crash_process` is the fork server for these processes. It has imported everything and has
no threads or event loop, so it can fork in milliseconds. It reads one JSON order per line from standard input. For each
order, it prints the child's process ID and, after the child exits, its exit code.
"""

from __future__ import annotations

import ctypes
import os
import random
import signal
import sys
from datetime import datetime, timedelta
from pathlib import Path

import anyio
import msgspec

from fogactors.bus import Bus
from fogactors.bus.amqp import AmqpBus
from fogactors.core import ActorSystem, Events
from fogactors.roles.registry import ROLES
from fogactors.store.connect import create_store
from fogactors.tasks.events import TaskStarted
from fogactors.util.clock import utc_now
from tests.support.crash import Call, Mortal, When, crash_at
from tests.tasks import crash_tasks
from tests.tasks.crash_points import EPOCH, context_of

DELAYS_S = (0.0, 0.0, 0.002, 0.02)
"""Delays inserted before a call, so that the interleaving varies with the seed."""


class Order(msgspec.Struct, kw_only=True):
    """An instruction to run `role` and crash at call `number`, or never if `number` is 0.

    If `name` is set, only calls with that name are counted. `zero` is the real time that corresponds to `EPOCH` in task
    timestamps. `book` is the file in which tasks record their runs, one per line.
    """

    role: str
    amqp_url: str
    redis_url: str
    book: str
    zero: datetime
    number: int = 0
    name: str = ""
    when: When = "before"
    seed: int = 0


class Book:
    """A log file that survives SIGKILL. Each line is written atomically."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def note(self, *words: object) -> None:
        with self._path.open("a") as file:
            file.write(" ".join(map(str, words)) + "\n")

    def lines(self) -> list[list[str]]:
        return [line.split() for line in self._path.read_text().splitlines()] if self._path.exists() else []

    def runs(self, name: str) -> int:
        return self.lines().count(["run", name])

    def attempt(self, name: str) -> int:
        """Return the highest attempt number recorded for `name`."""
        return max((int(line[2]) for line in self.lines() if line[:2] == ["attempt", name]), default=0)


async def live(order: Order) -> None:
    book, rng = Book(Path(order.book)), random.Random(order.seed)
    dies = crash_at(order.number, order.when, name=order.name)

    async def plan(call: Call) -> When | None:
        when = await dies(call)
        await anyio.sleep(rng.choice(DELAYS_S))
        return when

    def began(name: str) -> int:
        book.note("run", name)
        return book.runs(name)

    def see(event: object) -> None:
        if isinstance(event, TaskStarted):
            book.note("attempt", event.task_id, event.attempt)

    def create_bus(name: str) -> Bus:
        return process.bus(name, AmqpBus(order.amqp_url, name=name))

    process = Mortal(plan, lambda: os.kill(os.getpid(), signal.SIGKILL))
    crash_tasks.here = crash_tasks.Here(process.point, began)
    events = Events()
    events.subscribe(see)
    context = context_of(
        process.store(create_store(order.redis_url, "test")), create_bus, now=lambda: EPOCH + (utc_now() - order.zero)
    )
    async with ActorSystem(events=events) as actors:
        for tree in ROLES[order.role].trees(context, ("light",)):
            await actors.start(tree)
        await anyio.sleep_forever()


def die_with_parent() -> None:
    """Exit when the parent does, so that a killed test run leaves no orphan processes."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(1, ctypes.c_ulong(signal.SIGKILL), 0, 0, 0)


def serve() -> None:
    die_with_parent()
    for line in sys.stdin:
        order = msgspec.json.decode(line, type=Order)
        pid = os.fork()
        if pid == 0:
            try:
                die_with_parent()
                anyio.run(live, order)
            finally:
                os._exit(1)  # the child must not return to the parent's loop
        print(pid, flush=True)  # noqa: T201 - the parent process reads this
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)  # noqa: T201


ZERO_BEFORE = timedelta(seconds=4)
"""Task time already elapsed when a schedule starts. A task that is due at 6 s therefore runs after 2 s."""

if __name__ == "__main__":
    serve()
