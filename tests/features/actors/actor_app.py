"""A service whose actors misbehave on request. Tests copy this module, so each test has a separate service."""

import asyncio
import os
import signal
import time
from pathlib import Path

from fogactors import Durable, Service, query

service = Service(__name__.rpartition(".")[2])


def record(name: str) -> int:
    """Append this process's ID to a file, and return the number of its lines. A rollback does not undo this."""
    with Path(name).open("a") as file:
        file.write(f"{os.getpid()}\n")
    return len(Path(name).read_text().split())


@service.actor
class Log(Durable):
    lines: list[str] = []

    async def add(self, line: str) -> list[str]:
        self.lines.append(line)
        return self.lines

    async def read(self) -> list[str]:
        return self.lines

    @query
    async def count(self) -> int:
        return len(self.lines)

    async def outlive_crashes(self) -> None:
        await asyncio.sleep(3)  # This is longer than `crash_later` takes.
        self.lines.append("survived")

    async def add_later(self, seconds: float, line: str) -> None:
        self.after(seconds, self.add, line)

    async def hang_once(self, line: str) -> None:
        self.lines.append(line)
        if record(line) == 1:
            await asyncio.sleep(3600)

    async def add_slowly(self, line: str) -> None:
        record(self.key)
        self.lines.append(line)
        await asyncio.sleep(0.05)

    async def block(self, seconds: float) -> None:
        record("blocked")
        self.lines.append("blocked")
        time.sleep(seconds)  # noqa: ASYNC251

    async def kill_worker(self) -> None:
        record("deaths")
        os.kill(os.getpid(), signal.SIGKILL)

    async def announce(self, gate: str) -> str:
        """Publish an event and reply, once the file `gate` exists."""
        record("started")
        while not os.path.exists(gate):  # noqa: ASYNC110, ASYNC240, PTH110
            await asyncio.sleep(0.01)
        self.lines.append("announced")
        await service.publish(f"{service.name}.announced", self.key)
        return "announced"


@service.task(process=True)
def add_from_process(key: str) -> list[str]:
    Log.ref(key).blocking.tell(Log.add, "tell")
    return Log.ref(key).blocking.ask(Log.add, "ask")


@service.task
def add_from_thread(key: str) -> list[str]:
    Log.ref(key).blocking.tell(Log.add, "tell")
    return Log.ref(key).blocking.ask(Log.add, "ask")


@service.task(process=True)
def wait_from_process(key: str) -> int:
    return Log.ref(key).blocking.wait_until(lambda count: count >= 2, Log.count)


@service.task
async def crash_later() -> None:
    await asyncio.sleep(1.5)
    record("crashes")
    os.kill(os.getpid(), signal.SIGKILL)
