"""Purged bodies leave real brokers, and existing brokers get the current policies without losing a message."""

from __future__ import annotations

import base64
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import anyio
import pytest

from fogactors import EventBus
from fogactors.bus.management import Management
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.journal import Journal
from fogactors.errors import BusError
from fogactors.features.deadletters.compaction import Compaction
from fogactors.features.deadletters.stream import publish_update
from fogactors.tasks.deadletter import publish_dead_letter
from fogactors.wire import Binding, Policy, Queue, Topology
from fogactors.wire.messages import DeadLetterUpdate
from fogactors.wire.topology import DLQ_RETENTION_S, DLQ_STREAM, EVENTS, QueueFamily, dlq_stream, fog_topology
from tests.support.fog import Services, connected
from tests.support.polling import eventually

from .test_commands import indexed, letter_of, park, services

__all__ = ["services"]  # a fixture

pytestmark = pytest.mark.asyncio

SECRET = b"a customer's address"
OLD_POLICIES = Topology(
    queues=(dlq_stream(DLQ_RETENTION_S),),
    families=(QueueFamily("events.", Policy(max_length=10, overflow="drop-head")),),
)


async def stream_bodies(services: Services) -> bytes:
    bodies: list[bytes] = []
    async with connected(services) as bus:
        try:
            await bus.consume(DLQ_STREAM, lambda record: bodies.append(record.body), prefetch=1000, offset="first")
        except BusError:
            return b""
        await anyio.sleep(0.5)
    return b"".join(bodies)


@pytest.mark.services
async def test_reaper_erases_a_purged_body_from_rabbitmq(fog):
    await park(fog.services, letter_of("secret", body=SECRET), *(letter_of(f"kept-{n}") for n in range(200)))
    yesterday = datetime.now(UTC) - timedelta(days=1)
    async with connected(fog.services) as bus:
        await publish_update(bus, DeadLetterUpdate(id="secret", state="purged", at=yesterday), timeout=10)
    assert base64.b64encode(SECRET) in await stream_bodies(fog.services)

    await fog.role("dlq-reaper")

    async def is_erased() -> bool:
        bodies = await stream_bodies(fog.services)
        return b"kept-199" in bodies and base64.b64encode(SECRET) not in bodies

    await eventually(is_erased, "the compaction", timeout=60)

    async def can_export() -> bool:
        exported = await fog.run("dlq", "export", "--all")
        return exported.code == 0 and len(exported.out.splitlines()) == 200

    await eventually(can_export, "the new offsets", timeout=60)


@pytest.mark.services
async def test_apply_replaces_old_policies_and_keeps_messages(fog):
    services = fog.services
    queue = Queue("events.old.#")
    async with Management.open(services.management_url, services.vhost) as management:
        await management.apply_policies(OLD_POLICIES)
    async with connected(services) as bus, EventBus(services.amqp_url, source="shop") as events:
        await bus.declare(Topology(queues=(queue,), bindings=(Binding(EVENTS, "#", queue.name),)))
        await park(services, letter_of("old"))
        for number in range(10):
            await events.publish("order.paid", number)

        assert (await fog.run("topology", "apply")).code == 0

        async def grows() -> bool:
            await events.publish("order.paid", 10)
            return (await bus.inspect(queue.name)).ready > 20

        await eventually(grows, "the new policy of the event queue")
    async with Management.open(services.management_url, services.vhost) as management:
        policies = (await management.inventory()).policies
    assert "max-age" not in policies["fog.dlq.parked"]["definition"]
    await fog.role("dlq-reaper")
    await indexed(services, old="parked")


def files_with(folder: Path, data: bytes) -> list[str]:
    return [path.name for path in folder.iterdir() if data in path.read_bytes()]


async def test_compaction_erases_a_body_from_every_file_of_the_journal(tmp_path):
    encoded = base64.b64encode(SECRET)
    async with Journal.open(tmp_path, sync="normal") as journal, MemoryBroker().running() as broker:
        broker.declare(fog_topology())
        broker.keep(journal)
        bus = MemoryBus(broker)
        await bus.open()
        await journal.saved()
        for dead_letter in (letter_of("kept"), letter_of("secret", body=SECRET)):
            await publish_dead_letter(bus, DLQ_STREAM, dead_letter, timeout=10)
        await journal.saved()
        assert files_with(tmp_path, encoded)

        compaction = Compaction(bus, dlq_stream(0), 10.0)
        async with compaction.locked():
            await compaction.replace_stream(await compaction.start(), {"secret": 0})
            await compaction.declare_stream()
            await compaction.restore()
        await journal.saved()
        assert files_with(tmp_path, encoded) == []

    async with Journal.open(tmp_path, sync="normal") as journal, MemoryBroker().running() as broker:
        broker.keep(journal)
        assert [message.type for message in broker.read(DLQ_STREAM)].count("dead_letter") == 1


async def test_journal_of_an_old_version_no_longer_expires_dead_letters(tmp_path):
    for retention_s in (1, 0):
        async with Journal.open(tmp_path, sync="normal") as journal, MemoryBroker().running() as broker:
            broker.declare(fog_topology(retention_s=retention_s))
            broker.keep(journal)
            if not retention_s:
                broker.follow(later_timeline(journal, days=30))
            bus = MemoryBus(broker)
            await bus.open()
            await publish_dead_letter(bus, DLQ_STREAM, letter_of(f"letter-{retention_s}"), timeout=10)
            await journal.saved()
            stored = broker.read(DLQ_STREAM)
    assert len(stored) == 2


def later_timeline(journal: Journal, days: int):
    return SimpleNamespace(now=lambda: journal.timeline.now() + days * 86_400)
