"""Tests of the journal's contents and broker recovery after a restart, a full disk or file corruption."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import anyio
import pytest

from fogactors.bus import Message
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.journal import NAME, VERSION, Journal, copy, redo
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.errors import BusError, ConfigError
from fogactors.features.steps.store import StepStore
from fogactors.wire import Binding, Exchange, Policy, Queue, Topology
from fogactors.wire.topology import QueueFamily
from tests.bus.support import Inbox
from tests.features.limits.holder import Holder, entry
from tests.support.errors import raises
from tests.support.polling import eventually

pytestmark = pytest.mark.asyncio

OURS = Topology((Exchange("x", "direct"),), (Queue("q"),), (Binding("x", "k", "q"),))


class Life:
    """One run of a broker that uses the journal in the given directory."""

    def __init__(self, folder: Path, ours: Topology = OURS) -> None:
        self._folder = folder
        self._ours = ours

    async def __aenter__(self) -> Life:
        self._journal = Journal.open(self._folder, sync="normal")
        self.journal = await self._journal.__aenter__()
        self.broker = MemoryBroker(dead_letter_retry_s=0.05)
        self.broker.declare(self._ours)
        self.broker.keep(self.journal)
        self._running = self.broker.running()
        await self._running.__aenter__()
        self.bus = MemoryBus(self.broker)
        await self.bus.open()
        return self

    async def __aexit__(self, *error: Any) -> None:
        await self._running.__aexit__(None, None, None)
        await self._journal.__aexit__(None, None, None)

    async def take(self, queue: str, count: int) -> Any:
        inbox = Inbox()
        await self.bus.consume(queue, inbox, prefetch=100)
        return await inbox.take(count)


async def test_restart_preserves_message_order_and_properties(tmp_path):
    async with Life(tmp_path) as life:
        for number in range(5):
            await life.bus.publish("x", "k", Message(b"%d" % number, type="t", correlation_id="c", priority=number % 2))
    async with Life(tmp_path) as life:
        found = await life.take("q", 5)
        assert [each.body for each in found] == [b"1", b"3", b"0", b"2", b"4"]
        assert {(each.type, each.correlation_id, each.redelivered) for each in found} == {("t", "c", False)}


@pytest.mark.slow
@pytest.mark.system
async def test_long_queue_keeps_order_and_priorities_across_restarts(tmp_path):
    def key(body: bytes) -> tuple[int, int]:
        return -(int(body) % 2), int(body)

    numbers = [b"%d" % number for number in range(7_000)]
    async with Life(tmp_path) as life, anyio.create_task_group() as group:
        for number in numbers:
            group.start_soon(life.bus.publish, "x", "k", Message(number, priority=int(number) % 2))
    expected = sorted(numbers, key=key)
    async with Life(tmp_path) as life:
        assert (await life.bus.inspect("q")).ready == len(numbers)
        inbox = Inbox()
        await life.bus.consume("q", inbox, prefetch=10)
        for number in expected[:3_000]:
            [got] = await inbox.take(1)
            assert got.body == number
            await got.ack()
    async with Life(tmp_path) as life:
        inbox = Inbox()
        await life.bus.consume("q", inbox, prefetch=100)
        rest = list[bytes]()
        while len(rest) < 4_000:
            [got] = await inbox.take(1)
            rest.append(got.body)
            await got.ack()
        assert rest == expected[3_000:]


@pytest.mark.system
async def test_long_queue_can_be_purged(tmp_path):
    async with Life(tmp_path) as life:
        async with anyio.create_task_group() as group:
            for _ in range(5_000):
                group.start_soon(life.bus.publish, "x", "k", Message(b"old"))
        inbox = Inbox()
        await life.bus.consume("q", inbox, prefetch=1)
        assert await life.bus.purge("q") == 4_999
        await life.bus.publish("x", "k", Message(b"new"))
        [old] = await inbox.take(1)
        await old.ack()
        assert (await inbox.take(1))[0].body == b"new"
    async with Life(tmp_path) as life:
        assert (await life.bus.inspect("q")).ready == 1


async def test_restart_redelivers_only_unacknowledged_messages(tmp_path):
    async with Life(tmp_path) as life:
        for body in (b"done", b"held", b"waiting"):
            await life.bus.publish("x", "k", Message(body))
        inbox = Inbox()
        await life.bus.consume("q", inbox, prefetch=2)
        done, _ = await inbox.take(2)
        await done.ack()
        await inbox.take(1)
    async with Life(tmp_path) as life:
        found = await life.take("q", 2)
        assert [(each.body, each.redelivered, each.delivery_count) for each in found] == [
            (b"held", True, 1),
            (b"waiting", True, 1),
        ]


async def test_message_published_after_a_restart_does_not_replace_a_held_one(tmp_path):
    async with Life(tmp_path) as life:
        await life.bus.publish("x", "k", Message(b"held"))
        inbox = Inbox()
        await life.bus.consume("q", inbox, prefetch=1)
        await inbox.take(1)
    async with Life(tmp_path) as life:
        await life.bus.publish("x", "k", Message(b"new"))
    async with Life(tmp_path) as life:
        assert [each.body for each in await life.take("q", 2)] == [b"held", b"new"]


async def test_delays_and_dead_lettering_resume_after_restart(tmp_path):
    delay = Queue("delay", policy=Policy(message_ttl_ms=300, dead_letter_exchange="", dead_letter_routing_key="q"))
    async with Life(tmp_path) as life:
        await life.bus.declare(Topology(queues=(delay,), bindings=(Binding("x", "later", "delay"),)))
        await life.bus.publish("x", "later", Message(b"late"))
    async with Life(tmp_path) as life:
        inbox = Inbox()
        await life.bus.consume("q", inbox, prefetch=100)
        [late] = await inbox.take(1)
        assert (late.body, late.queue) == (b"late", "q")
        await life.bus.publish("x", "later", Message(b"declared by a client, and still bound"))
        assert (await inbox.one()).body == b"declared by a client, and still bound"


async def test_restart_restores_exchange_bindings_but_not_auto_delete_queues(tmp_path):
    second = Exchange("second", "direct")
    async with Life(tmp_path) as life:
        life.broker.declare(Topology((second,), bindings=(Binding("second", "k", "x", to_exchange=True),)))
        life.broker.declare(Topology(queues=(Queue("gone"),)), auto_delete=True)
        life.broker.declare(Topology(bindings=(Binding("second", "k", "gone"),)))
        await life.bus.publish("second", "k", Message(b"one"))
        assert life.broker.depths()["gone"].ready == 1
    async with Life(tmp_path) as life:
        await life.bus.publish("second", "k", Message(b"two"))
        assert [each.body for each in await life.take("q", 2)] == [b"one", b"two"]
        assert "gone" not in life.broker.depths()


async def test_messages_survive_removal_of_queue_from_topology(tmp_path):
    async with Life(tmp_path) as life:
        await life.bus.declare(Topology(queues=(Queue("other"),), bindings=(Binding("x", "other", "other"),)))
        await life.bus.publish("x", "k", Message(b"one"))
    async with Life(tmp_path, Topology()) as life:
        [one] = await life.take("q", 1)
        assert one.body == b"one"


async def test_restored_queue_gets_the_current_policy_of_its_family(tmp_path):
    def limited(length: int) -> Topology:
        return Topology(families=(QueueFamily("audit.", Policy(max_length=length)),))

    async with Life(tmp_path, limited(7)) as life:
        await life.bus.declare(Topology(queues=(Queue("audit.all"),)))
    async with Life(tmp_path, limited(9)) as life:
        assert life.broker.depths()["audit.all"].max_length == 9


async def test_stream_offsets_survive_restart(tmp_path):
    log = Topology(queues=(Queue("log", "stream"),), bindings=(Binding("x", "log", "log"),))
    async with Life(tmp_path) as life:
        await life.bus.declare(log)
        for number in range(3):
            await life.bus.publish("x", "log", Message(b"%d" % number))
    async with Life(tmp_path) as life:
        await life.bus.publish("x", "log", Message(b"3"))
        inbox = Inbox()
        await life.bus.consume("log", inbox, prefetch=10, offset=1)
        assert [(each.offset, each.body) for each in await inbox.take(3)] == [(1, b"1"), (2, b"2"), (3, b"3")]


async def test_full_disk_fails_publishes_until_space_is_available(tmp_path):
    async with Life(tmp_path) as life:
        await life.bus.publish("x", "k", Message(b"before"))
        connection: sqlite3.Connection = life.journal._connection
        pages = connection.execute("PRAGMA page_count").fetchone()[0]
        connection.execute(f"PRAGMA max_page_count = {pages + 2}")
        with raises(BusError, "database or disk is full"):
            await life.bus.publish("x", "k", Message(b"x" * redo.MAX_BYTES))
        with pytest.raises(BusError, match="disk is full"):
            await life.bus.publish("x", "k", Message(b"refused at once"))
        [before, _] = await life.take("q", 2)  # Consumers are unaffected.
        await before.ack()
        connection.execute("PRAGMA max_page_count = 100000")
        with anyio.fail_after(10):
            while life.journal.last_error:  # noqa: ASYNC110
                await anyio.sleep(0.05)
        await life.bus.publish("x", "k", Message(b"after"))
    async with Life(tmp_path) as life:
        assert {each.body[:5] for each in await life.take("q", 2)} == {b"xxxxx", b"after"}


async def test_file_shrinks_after_purge(tmp_path):
    def size() -> int:
        return sum(file.stat().st_size for file in tmp_path.iterdir())

    async with Life(tmp_path) as life:
        async with anyio.create_task_group() as group:
            for _ in range(1_000):
                group.start_soon(life.bus.publish, "x", "k", Message(b"x" * 10_000))
        await life.bus.purge("q")
        await eventually(lambda: (tmp_path / NAME).stat().st_size < 1_000_000, "a small file")
    assert size() < 1_000_000


async def test_permits_and_steps_survive_restart(tmp_path):
    for holder in ("1", "2"):
        async with Life(tmp_path) as life:
            keyspace = Keyspace()
            keyspace.keep(life.journal)
            store = local_store(keyspace)
            claimed = await Holder(store, holder).claim(entries=[entry(holder)])
            assert bool(claimed) == (holder == "1")
            assert await StepStore(store).put("task", "charge", holder, 60) == "1"


async def test_unencodable_key_raises_without_affecting_later_writes(tmp_path):
    async with Life(tmp_path) as life:
        keyspace = Keyspace()
        keyspace.keep(life.journal)
        store = local_store(keyspace)
        with pytest.raises(UnicodeEncodeError):
            await store.claim("caf\udce9.txt", "one", ttl_s=60)
        with anyio.fail_after(5):
            assert (await store.claim("cafe.txt", "one", ttl_s=60)).task_id == "one"


async def test_backup_of_damaged_journal_fails_and_leaves_no_copy(tmp_path):
    async with Life(tmp_path / "data") as life:
        await life.bus.publish("x", "k", Message(b"intact"))
    file = tmp_path / "data/fogactors.db"
    file.write_bytes(file.read_bytes().replace(b"intact", b"broken"))
    with raises(ConfigError, "damaged", "salvage"):
        copy(tmp_path / "data", tmp_path / "copy")
    assert list((tmp_path / "copy").iterdir()) == []


async def test_backup_of_open_journal_contains_all_messages(tmp_path):
    async with Life(tmp_path / "data") as life:
        await life.bus.publish("x", "k", Message(b"one"))
        assert copy(tmp_path / "data", tmp_path / "copy") > 0
        with raises(ConfigError, code="duplicate"):
            copy(tmp_path / "data", tmp_path / "copy")
    async with Life(tmp_path / "copy") as life:
        assert [each.body for each in await life.take("q", 1)] == [b"one"]


async def test_locked_journal_is_rejected(tmp_path):
    async with Journal.open(tmp_path):
        with raises(ConfigError, code="in_use"):
            await Journal.open(tmp_path).__aenter__()


@pytest.mark.parametrize("version", [5, VERSION + 1])
async def test_journal_of_another_version_is_not_mistaken_for_damaged(tmp_path, version):
    with closing(sqlite3.connect(tmp_path / NAME)) as connection:
        connection.executescript(f"CREATE TABLE other (value); PRAGMA user_version = {version}")
    unreadable = (tmp_path / NAME).read_bytes()[:4096].ljust(8192, b"\xff")
    (tmp_path / NAME).write_bytes(unreadable)
    with raises(ConfigError, f"format {version}", f"format {VERSION}"):
        await Journal.open(tmp_path).__aenter__()
    assert {path.name: path.read_bytes() for path in tmp_path.glob(f"{NAME}*")} == {NAME: unreadable}
