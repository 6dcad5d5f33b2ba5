"""Test migrating queued messages and state from `fogactors up` to real RabbitMQ and Redis."""

from __future__ import annotations

import json
import struct
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal
from uuid import uuid4

import aio_pika
import anyio
import pytest
from msgspec import Raw
from msgspec.structs import replace
from pamqp import commands

from fogactors.bus import Message
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.broker.routing import headers_key
from fogactors.embedded.broker.server.messages import read_message
from fogactors.embedded.journal import Journal
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import BusUnavailable, ConfigError, FogError
from fogactors.features.flows.model import END, FlowHead, FlowNode
from fogactors.features.flows.store import FlowStore
from fogactors.features.limits.store import Suspension
from fogactors.features.schedules.store import ScheduleStore
from fogactors.features.steps.store import StepStore
from fogactors.ops.migrate import BATCH_SIZE, MigrationProgress, MigrationStep, run_step
from fogactors.runtime.config.settings import Settings
from fogactors.store import PAUSED_QUEUES
from fogactors.wire import fog_topology
from fogactors.wire.messages import TaskResult
from fogactors.wire.topology import DLQ_COPY, DLQ_STREAM, TASKS, Binding, Exchange, Queue, Topology, due_queue
from fogactors.wire.work import work_topology
from tests.cli.test_cli import start, wait_line
from tests.features.limits.holder import Holder, entry
from tests.features.schedules.test_store import stored
from tests.support.errors import Mentions, raises
from tests.support.fog import Fog, Services, connected, open_store
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

QUEUE = "tasks.normal"


class Up:
    """The broker and the store of a `fogactors up`, in this process."""

    def __init__(self, broker: MemoryBroker, services: Services) -> None:
        self.broker, self.store, self.services = broker, Keyspace(), services
        self.bus, self.store_client = MemoryBus(broker), local_store(self.store)

    async def move(
        self, part: Literal["store", "queues", "letters"], duration_s: float = 60, **options
    ) -> MigrationProgress:
        step = MigrationStep(
            part=part, to=self.services.amqp_url, store=self.services.redis_url, duration_s=duration_s, **options
        )
        return await run_step(Settings(), self.broker, self.store, step)


@asynccontextmanager
async def running(services: Services) -> AsyncIterator[Up]:
    async with MemoryBroker().running() as broker:
        broker.declare(fog_topology())
        up = Up(broker, services)
        await up.bus.open()
        yield up


async def read(services: Services, queue: str, count: int) -> list[str]:
    """Consume `count` messages from a queue on the new broker and return their bodies."""
    bodies: list[str] = []
    async with connected(services) as bus:
        await bus.consume(queue, lambda each: bodies.append(each.body.decode()), prefetch=2 * count)
        await eventually(lambda: len(bodies) >= count, f"{count} messages in {queue}")
        assert (await bus.inspect(queue)).ready == 0
    return bodies


async def clear(services: Services, *queues: str) -> None:
    async with connected(services) as bus:
        for queue in queues:
            await bus.purge(queue)


async def test_messages_move_once_and_in_order(services):
    await clear(services, QUEUE)
    async with running(services) as up:
        for number in range(1200):
            await up.bus.publish(TASKS, "normal", Message(str(number).encode()))
        moved = await up.move("queues")
        assert (moved.counts, moved.left, moved.held) == ({QUEUE: 1200}, 0, 0)
        assert up.broker.depths()[QUEUE].ready == 0
    assert await read(services, QUEUE, 1200) == [str(number) for number in range(1200)]


async def test_waiting_limited_tasks_move_in_order_and_running_ones_stay(services):
    await clear(services, QUEUE)
    async with running(services) as up:
        holder = Holder(up.store_client, queues=(QUEUE,))
        for number in range(4):
            await holder.add(entry(number, queue=QUEUE), body=str(number).encode())
        await holder.claim()
        moved = await up.move("queues")
        assert (moved.counts, moved.left, moved.held) == ({QUEUE: 3}, 0, 1)
        assert await holder.finish("0") == []
    assert await read(services, QUEUE, 3) == ["1", "2", "3"]


async def test_suspended_task_moves(services):
    await clear(services, QUEUE)
    async with running(services) as up:
        holder = Holder(up.store_client, queues=(QUEUE,))
        await holder.add(entry(0, queue=QUEUE, suspension=Suspension(3600, "sleeping")), body=b"0")
        moved = await up.move("queues")
        assert (moved.counts, moved.left, moved.held) == ({QUEUE: 1}, 0, 0)
    assert await read(services, QUEUE, 1) == ["0"]


async def test_migration_is_blocked_while_flow_is_running(services):
    async with running(services) as up:
        head = FlowHead(id="a-1.flow", name="chain(a)", created=datetime.now(UTC), correlation_id="c")
        await FlowStore(up.store_client).add(head, [FlowNode(number=1, slot=END)], 60)
        with raises(FogError, 1, "a-1.flow"):
            await up.move("queues")


@pytest.mark.slow
async def test_long_queue_on_disk_moves_in_order(services, tmp_path):
    await clear(services, QUEUE)
    async with Journal.open(tmp_path, sync="normal") as journal, running(services) as up:
        up.broker.keep(journal)
        async with anyio.create_task_group() as group:
            for number in range(5_000):
                group.start_soon(up.bus.publish, TASKS, "normal", Message(str(number).encode()))
        counts = 0
        while up.broker.depths()[QUEUE].ready:
            counts += (await up.move("queues")).counts[QUEUE]
        assert counts == 5_000
    assert await read(services, QUEUE, 5_000) == [str(number) for number in range(5_000)]


async def test_interrupted_migration_resumes_without_loss_or_duplicates(services, monkeypatch):
    await clear(services, QUEUE)
    publish, published = aio_pika.Exchange.publish, 0

    async def fail_after_700(self, *args, **kwargs):
        nonlocal published
        published += 1
        if published > 700:
            raise ConnectionResetError
        await publish(self, *args, **kwargs)

    async with running(services) as up:
        for number in range(1000):
            await up.bus.publish(TASKS, "normal", Message(str(number).encode()))
        with monkeypatch.context() as patch:
            patch.setattr(aio_pika.Exchange, "publish", fail_after_700)
            with pytest.raises(BusUnavailable):
                await up.move("queues")
        assert up.broker.depths()[QUEUE].ready == 300
        await up.move("queues")
    assert sorted(await read(services, QUEUE, 1000), key=int) == [str(number) for number in range(1000)]


async def test_full_target_queue_does_not_block_other_queues(services):
    full = f"full-{uuid4().hex[:6]}"
    await clear(services, QUEUE)
    async with running(services) as up, await aio_pika.connect(services.amqp_url) as connection:
        limits = {"x-queue-type": "quorum", "x-max-length": 5, "x-overflow": "reject-publish"}
        await (await connection.channel()).declare_queue(full, durable=True, arguments=limits)
        up.broker.declare(Topology(queues=(Queue(full),), bindings=(Binding(TASKS, full, full),)))
        # The broker detects a full queue only after it has accepted the messages already in flight.
        for number in range(2_000):
            await up.bus.publish(TASKS, full, Message(b"%d" % number))
        await up.bus.publish(TASKS, "normal", Message(b"other"))
        moved = await up.move("queues")
        assert moved.full == (full,)
        assert moved.counts[QUEUE] == 1
        assert moved.counts[full] + moved.left == 2_000


async def test_delayed_message_keeps_remaining_delay(services):
    await clear(services, QUEUE)
    async with running(services) as up, connected(services) as bus:
        began = time.monotonic()
        await up.bus.publish("retry.4", due_queue(QUEUE), Message(b"late"))
        await anyio.sleep(1.5)
        assert (await up.move("queues")).counts == {"retry.4": 1}
        arrived: list[float] = []
        await bus.consume(QUEUE, lambda _: arrived.append(time.monotonic() - began), prefetch=1)
        await eventually(lambda: bool(arrived), "the delayed message")
    assert 3.9 < arrived[0] < 5.4  # restarting the delay would take 5.5 s


async def test_third_party_message_keeps_its_headers(services):
    properties = commands.Basic.Properties(headers={"colour": "blue"}, delivery_mode=2, message_type="paint")
    header = struct.pack(">HHQ", commands.Basic.frame_id, 0, 3) + properties.marshal()
    name = f"paints-{uuid4().hex[:6]}"
    async with running(services) as up:
        up.broker.declare(Topology(queues=(Queue(name),), bindings=(Binding("events.topic", "paint.#", name),)))
        await up.bus.publish("events.topic", "paint.wall", read_message(header, b"red"))
        await up.move("store")
        await up.move("queues")
    async with await aio_pika.connect(services.amqp_url) as connection:
        message = await (await (await connection.channel()).get_queue(name)).get()
    assert (message.body, message.headers["colour"], message.type) == (b"red", "blue", "paint")
    assert message.routing_key == "paint.wall"


async def test_header_and_exchange_bindings_are_migrated(services):
    by_headers, onward, blue = (f"{name}-{uuid4().hex[:6]}" for name in ("by-headers", "onward", "blue"))
    async with running(services) as up:
        up.broker.declare(
            Topology(
                (Exchange(by_headers, "headers"), Exchange(onward, "fanout")),
                (Queue(blue),),
                (Binding(by_headers, headers_key({"colour": "blue"}), blue), Binding(onward, "", by_headers, True)),
            )
        )
        await up.move("store")
    async with await aio_pika.connect(services.amqp_url) as connection:
        channel = await connection.channel()
        exchange = await channel.get_exchange(onward)
        for colour in ("red", "blue"):
            await exchange.publish(aio_pika.Message(colour.encode(), headers={"colour": colour}), "", mandatory=False)
        queue = await channel.get_queue(blue)
        assert (await queue.get()).body == b"blue"
        assert await queue.get(fail=False) is None


async def test_service_queues_are_created_on_new_broker(services):
    async with running(services) as up, connected(services) as bus:
        up.broker.declare(work_topology("bakery"))
        await up.bus.publish("taskqueues.topic", "work.bakery", Message(b"bread"))
        await up.move("store")
        assert (await up.move("queues")).counts == {"work.bakery": 1}
        assert await bus.check(work_topology("bakery")) == []
        assert (await bus.inspect("work.bakery")).ready == 1


async def test_unfinished_compaction_prevents_migration(services):
    async with running(services) as up:
        up.broker.declare(Topology(queues=(Queue(DLQ_COPY),)))
        with raises(FogError, "compacting"):
            await up.move("letters")


async def test_dead_letters_are_copied_incrementally(services):
    async with running(services) as up, connected(services) as bus:
        for number in range(BATCH_SIZE + 1):
            await up.bus.publish(DLQ_STREAM, "task.failed", Message(str(number).encode(), type="dead_letter"))
        first = await up.move("letters", duration_s=0)
        assert (first.counts, first.left) == ({DLQ_STREAM: BATCH_SIZE}, 1)
        last = await up.move("letters", after=first.after)
        assert (last.counts, last.left) == ({DLQ_STREAM: 1}, 0)
        bodies: list[bytes] = []
        await bus.consume(DLQ_STREAM, lambda each: bodies.append(each.body), prefetch=2 * BATCH_SIZE, offset="first")
        await eventually(lambda: len(bodies) > BATCH_SIZE, "the dead letters")
    assert bodies == [b"%d" % number for number in range(BATCH_SIZE + 1)]


async def test_results_cancellations_and_idempotency_keys_are_copied(services):
    one, two, key = (f"{what}-{uuid4().hex}" for what in ("a", "b", "key"))
    now = datetime.now(UTC)
    ended = TaskResult(task_id=one, name="add", state="succeeded", value=Raw(b"3"), finished=now)
    cancelled = TaskResult(task_id=two, name="add", state="cancelled", finished=now)
    async with running(services) as up, open_store(services) as new:
        await up.store_client.record(ended)
        await up.store_client.cancel(cancelled)
        await up.store_client.claim(key, one, ttl_s=60)
        await StepStore(up.store_client).put(one, "charge", "7", 60)
        await up.store_client.confirm(key, one, ttl_s=60)
        await up.move("store")
        result = await new.result(one)
        assert result is not None
        assert (result.state, bytes(result.value or b""), result.finished) == ("succeeded", b"3", now)
        assert (await new.cancelled())[two] == 0
        claim = await new.claim(key, "another", ttl_s=60)
        assert (claim.task_id, claim.confirmed) == (one, True)
        assert await StepStore(new).get(one, "charge") == "7"


async def test_schedules_are_copied_and_not_rewound_on_rerun(services):
    old = stored(f"s{uuid4().hex}/report", "old")
    async with running(services) as up, open_store(services) as new:
        await ScheduleStore(up.store_client).swap(old.id, "", old)
        await up.move("store")
        assert await ScheduleStore(new).swap(old.id, "old", stored(old.id, "later"))
        await up.move("store")
        assert await ScheduleStore(new).get(old.id) == stored(old.id, "later")


async def test_paused_queue_stays_paused(services):
    queue = f"work.s{uuid4().hex}.light"
    async with running(services) as up, open_store(services) as new:
        await up.store_client.join(PAUSED_QUEUES, queue)
        await up.move("store")
        paused = await new.members(PAUSED_QUEUES)
        await new.leave(PAUSED_QUEUES, queue)
    assert queue in paused


async def test_paused_queue_is_not_moved_without_the_store(services):
    async with running(services) as up:
        await up.store_client.join(PAUSED_QUEUES, QUEUE)
        with raises(ConfigError, QUEUE, "--store"):
            await run_step(Settings(), up.broker, up.store, MigrationStep(part="queues", to=services.amqp_url))


async def test_schedule_that_a_new_worker_declared_is_paused(services):
    schedule_id = f"s{uuid4().hex}/report"
    async with running(services) as up, open_store(services) as new:
        await ScheduleStore(up.store_client).swap(schedule_id, "", replace(stored(schedule_id, "old"), is_paused=True))
        await ScheduleStore(new).swap(schedule_id, "", stored(schedule_id, "new"))
        await up.move("store")
        assert (await ScheduleStore(new).get(schedule_id)).is_paused


# -- the command

SHOP = """
from fogactors import Service

shop = Service("{name}")


@shop.task
async def double(number: int) -> int:
    return 2 * number
"""


@pytest.fixture
def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Provide the module of a uniquely named service, and a `fogactors up` to which its worker has connected."""
    name = f"shop{uuid4().hex[:6]}"
    (tmp_path / f"{name}.py").write_text(SHOP.format(name=name))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    process = start("up", f"{name}:shop")
    wait_line(process, f"worker-{name} is up")
    process.terminate()
    process.communicate(timeout=20)
    return name


async def run(*words: str) -> str:
    with anyio.fail_after(30):
        done = await anyio.run_process([sys.executable, "-m", "fogactors", *words], check=False)
    return done.stdout.decode() or done.stderr.decode()


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [pytest.param(True, marks=pytest.mark.slow), False])
async def test_queued_tasks_run_on_new_broker(shop: str, fog: Fog, is_running: bool):
    target = ("--to", fog.services.amqp_url, "--store", fog.services.redis_url, "--json")
    up = start("up")
    try:
        wait_line(up, "the server is up")
        ids = [
            (await run("submit", "-s", f"{shop}:shop", "double", f"number={n}", "--no-wait")).strip() for n in (1, 2)
        ]
        if not is_running:
            up.terminate()
            up.communicate(timeout=20)
        moved = json.loads(await run("migrate", *target))
    finally:
        up.terminate()
        up.communicate(timeout=20)
    assert (moved["moved"][f"work.{shop}"], moved["left"], moved["held"]) == (2, 0, 0)
    (fog.folder / f"{shop}.py").write_text(SHOP.format(name=shop))
    await fog.start("worker", f"{shop}:shop").line("is up")
    async with open_store(fog.services) as store:

        async def have_ended() -> bool:
            results = [await store.result(each) for each in ids]
            return [each and bytes(each.value or b"") for each in results] == [b"2", b"4"]

        await eventually(have_ended, "the results")


async def test_missing_target_topology_prints_one_line_and_exits_2(shop: str, bare: Services):
    text = await run("migrate", "--to", bare.amqp_url, "--store", bare.redis_url)
    assert text == (Mentions("tasks.direct", 58, "fogactors topology apply"))
