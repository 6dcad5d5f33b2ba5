"""Run crash schedules against real RabbitMQ and Redis. The scenes are defined in `tests/tasks/crash_scenes.py`."""

from __future__ import annotations

import os
import random
import signal
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import PIPE
from typing import Any

import anyio
import msgspec
from anyio.abc import Process
from anyio.streams.buffered import BufferedByteReceiveStream
from msgspec.structs import replace
from redis.asyncio import Redis

from fogactors.bus import Bus, Message
from fogactors.store import Store
from fogactors.store.results import result_key
from fogactors.tasks.deadletter import DEAD_LETTER_TYPE
from fogactors.tasks.executor.crashes import CRASHES_ALLOWED
from fogactors.util.clock import utc_now
from fogactors.wire import decode, fog_topology
from fogactors.wire.messages import DeadLetter, TaskResult
from fogactors.wire.topology import DLQ_STREAM, TASKS, Queue, Topology
from tests.support.fog import Services, connected, open_store
from tests.support.polling import eventually
from tests.tasks.crash_points import ROLE_NAMES
from tests.tasks.crash_process import ZERO_BEFORE, Book, Order
from tests.tasks.crash_scenes import GIVEN_UP, SCENES

STEP = 20
"""Factor by which the retry delays are shortened."""
FEEDS = ("results.success", "results.failed", "metrics.node")
"""Queues that have no consumer in these tests."""
LATEST = 40
"""Highest call number at which a random crash can occur."""


def fast_topology() -> Topology:
    def faster(queue: Queue) -> Queue:
        ttl = queue.policy.message_ttl_ms
        return queue if ttl is None else replace(queue, policy=replace(queue.policy, message_ttl_ms=ttl // STEP))

    topology = fog_topology(("light",))
    return replace(topology, queues=tuple(map(faster, topology.queues)))


@asynccontextmanager
async def set_keys(url: str) -> AsyncIterator[AsyncIterator[str]]:
    """Yield an iterator over the keys that are set in Redis from now on, with one item per write."""
    async with Redis.from_url(url, decode_responses=True, socket_timeout=None) as redis, redis.pubsub() as events:
        await redis.config_set("notify-keyspace-events", "E$")
        try:
            await events.psubscribe("__keyevent@*__:set")
            yield (event["data"] async for event in events.listen() if event["type"] == "pmessage")
        finally:
            await redis.config_set("notify-keyspace-events", "")


@dataclass(frozen=True)
class Schedule:
    """The `scenes` to run concurrently, and the sequence of `crashes` for each role."""

    seed: int
    scenes: tuple[str, ...]
    crashes: dict[str, list[dict[str, Any]]]

    @classmethod
    def random(cls, seed: int, scenes: tuple[str, ...]) -> Schedule:
        rng = random.Random(seed)
        chosen = tuple(rng.choices(scenes, k=rng.randint(3, 6)))
        crashes: dict[str, list[dict[str, Any]]] = {role: [] for role in ROLE_NAMES}
        for _ in range(rng.randint(1, 3)):
            number, when = rng.randint(1, LATEST), rng.choice(("before", "after"))
            crashes[rng.choice((*ROLE_NAMES, ROLE_NAMES[0]))].append({"number": number, "when": when})
        return cls(seed, chosen, crashes)


@dataclass
class Stage:
    """The environment that runs schedules. `letters` counts the stream's dead letters by task or by body."""

    services: Services
    bus: Bus
    store: Store
    folder: Path
    sources: dict[str, Source]
    letters: Counter[str] = field(default_factory=Counter[str])
    crashes: int = 0

    @classmethod
    @asynccontextmanager
    async def open(cls, services: Services, folder: Path) -> AsyncIterator[Stage]:
        async with connected(services) as bus, open_store(services) as store, AsyncExitStack() as stack:
            sources = {role: await stack.enter_async_context(Source.open()) for role in ROLE_NAMES}
            stage = cls(services, bus, store, folder, sources)
            await bus.consume(DLQ_STREAM, stage._read, prefetch=1000, offset="first")
            yield stage

    def _read(self, delivery: Any) -> None:
        if delivery.type == DEAD_LETTER_TYPE:
            letter = decode(delivery.body, DeadLetter)
            self.letters[letter.task_id or letter.body.decode()] += 1

    async def play(self, schedule: Schedule) -> list[str]:
        """Run a schedule and return one line for each violated expectation."""
        prefix = f"crash{os.getpid()}x{schedule.seed}"
        scenes = [(SCENES[name], f"{prefix}-{n}") for n, name in enumerate(schedule.scenes)]
        book, written = Book(self.folder / prefix), Counter[str]()
        crashes = self.crashes
        async with set_keys(self.services.redis_url) as keys, anyio.create_task_group() as tasks:

            async def count() -> None:
                async for key in keys:
                    written[key] += 1

            tasks.start_soon(count)
            order = Order(
                role="",
                amqp_url=self.services.amqp_url,
                redis_url=self.services.redis_url,
                book=str(self.folder / prefix),
                zero=utc_now() - ZERO_BEFORE,
                seed=schedule.seed,
            )
            for scene, id_ in scenes:
                await self.bus.publish(TASKS, "normal", Message(scene.body(id_), type="task"))
            for role in ROLE_NAMES:
                points = schedule.crashes.get(role, [])
                tasks.start_soon(self._host, msgspec.structs.replace(order, role=role), points)
            await eventually(lambda: self._ended(scenes), f"the end of {schedule}")
            await eventually(self._empty, f"empty queues after {schedule}")
            tasks.cancel_scope.cancel()
        most = self.crashes - crashes
        lines: list[str] = []
        for scene, id_ in scenes:
            record = await self.store.result(id_)
            runs, attempt = book.runs(id_), book.attempt(id_)
            if record is not None:
                lines += self._faults(scene, id_, record, written[result_key(id_)], most)
            if runs > scene.most + most + scene.setbacks:
                lines.append(f"{id_} ran {runs} times, with {most} crashes")
            if attempt > scene.most:
                lines.append(f"{id_} came to attempt {attempt} of {scene.most}")
        return [f"{schedule}: {line}" for line in lines]

    def _faults(self, scene: Any, id_: str, record: TaskResult, written: int, most: int) -> list[str]:
        lines: list[str] = []
        # A crash counts against every unacked task, and a closed channel counts against deliveries in transit.
        charged = most + scene.setbacks >= CRASHES_ALLOWED
        if record.state not in scene.ends and not (record.state == "worker_lost" and charged):
            lines.append(f"{id_} ended as {record.state}")
        if written != 1:
            lines.append(f"{id_} was recorded {written} times")
        if record.state in GIVEN_UP and not self.letters[id_]:
            lines.append(f"{id_} {record.state}, and there is no dead letter of it")
        return lines

    async def _ended(self, scenes: list[tuple[Any, str]]) -> bool:
        for scene, id_ in scenes:
            if not scene.ends:
                if not self.letters[f"garbage {id_}"]:
                    return False
                continue
            record = await self.store.result(id_)
            if record is None or (record.state in GIVEN_UP and not self.letters[id_]):
                return False
        return True

    async def _empty(self) -> bool:
        queues = [each.name for each in fast_topology().queues if each.type == "quorum" and each.name not in FEEDS]
        return not any([(await self.bus.inspect(queue)).ready for queue in queues])

    async def _host(self, order: Order, points: list[dict[str, Any]]) -> None:
        """Run a role in one process that crashes for each of `points`, and then in one that does not crash."""
        for point in [*points, {}]:
            await self.sources[order.role].run(msgspec.structs.replace(order, **point))
            self.crashes += 1


class Source:
    """A fork server that starts the processes of one role, one at a time."""

    def __init__(self, process: Process) -> None:
        assert process.stdin is not None
        assert process.stdout is not None
        self._orders = process.stdin
        self._answers = BufferedByteReceiveStream(process.stdout)

    @classmethod
    @asynccontextmanager
    async def open(cls) -> AsyncIterator[Source]:
        command = [sys.executable, "-m", "tests.tasks.crash_process"]
        async with await anyio.open_process(command, stdin=PIPE, stdout=PIPE, stderr=None) as process:
            yield cls(process)
            process.kill()

    async def run(self, order: Order) -> None:
        """Run a process until it kills itself. Kill it if this call is cancelled."""
        await self._orders.send(msgspec.json.encode(order) + b"\n")
        pid = int(await self._answers.receive_until(b"\n", 20))
        try:
            code = int(await self._answers.receive_until(b"\n", 20))
        except BaseException:
            with suppress(ProcessLookupError):  # The process may have died before its exit report was read.
                os.kill(pid, signal.SIGKILL)
            with anyio.CancelScope(shield=True):
                await self._answers.receive_until(b"\n", 20)
            raise
        assert code == -signal.SIGKILL, f"{order.role} ended with {code} instead of dying at {order.number}"
