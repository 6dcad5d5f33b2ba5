"""Dead letters stay within a budget until they are handled, and are erased afterward."""

from contextlib import asynccontextmanager
from datetime import timedelta

import anyio
import pytest

from fogactors.bus import Message
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.store.registry import local_store
from fogactors.errors import BusUnavailable, QueueFull
from fogactors.features.deadletters.compaction import Compaction
from fogactors.features.deadletters.compactor import DeadLettersErased
from fogactors.features.deadletters.policy import DlqConfig
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.ops.dlq import Operator, Selection
from fogactors.tasks.deadletter import DEAD_LETTER_KEY
from fogactors.wire.messages import DeadLetterUpdate
from fogactors.wire.topology import DLQ, DLQ_COPY, DLQ_LOCK, DLQ_STREAM, DLX, dlq_stream, fog_topology
from tests.support.polling import eventually

from .test_indexer import letter, park, reaper, table, timings

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]

DAY_S = 86_400
SECRET = b"a customer's address"
LARGE = bytes(200_000)


@asynccontextmanager
async def running(**options):
    intervals = timings(index_poll_s=0.2, index_sweep_s=1.0, retry_s=0.1)
    async with reaper(skip_delays=False, timings=intervals, **options) as system:
        yield system


def operator(system):
    return Operator(system.bus, local_store(system.store))


async def store(system, *ids, exchange=DLQ_STREAM, **fields):
    now = system.now()
    await park(system, *(letter(id_, **{"first": now, "last": now} | fields) for id_ in ids), exchange=exchange)
    await anyio.sleep(1)


async def purge(system, *ids):
    assert (await operator(system).purge(Selection(ids=ids))).done == len(ids)


async def bodies(system):
    """Return the body of each listed dead letter, as the commands would read it."""
    await anyio.sleep(2)
    return {id_: (await operator(system).read(entry)).body for id_, entry in (await table(system)).items()}


async def test_unhandled_dead_letter_is_kept_for_years():
    async with running() as system:
        await store(system, "a")
        system.advance(1000 * DAY_S)
        await store(system, "b")
        assert await bodies(system) == {"a": b"x", "b": b"x"}


async def test_purged_body_is_erased_within_a_day():
    async with running() as system:
        await store(system, "secret", body=SECRET)
        await store(system, "kept")
        await purge(system, "secret")
        system.advance(DAY_S)
        await system.recorder.wait_for(DeadLettersErased, count=1)
        assert [each.id for each in system.dead_letters] == ["kept"]
        assert await bodies(system) == {"kept": b"x"}
        assert not {DLQ_COPY, DLQ_LOCK} & system.broker.queues.keys()


async def test_stream_without_handled_dead_letters_is_not_compacted():
    async with running() as system:
        await store(system, "a")
        system.advance(30 * DAY_S)
        await anyio.sleep(10)
        assert not system.recorder.of(DeadLettersErased)


async def test_expired_body_is_erased_from_a_quiet_stream():
    async with running(dlq=DlqConfig(retention_s=60)) as system:
        await store(system, "old")
        system.advance(130)
        await store(system, "new")
        await system.recorder.wait_for(DeadLettersErased)
        assert [each.id for each in system.dead_letters] == ["new"]


async def test_replayed_dead_letter_is_erased_after_a_week():
    async with running() as system:
        await store(system, "replayed", "purged")
        await park(system, DeadLetterUpdate(id="replayed", state="replayed", at=system.now()))
        await purge(system, "purged")
        system.advance(6 * DAY_S)
        await system.recorder.wait_for(DeadLettersErased)
        await anyio.sleep(2)
        assert (await table(system))["replayed"].state == "replayed"
        system.advance(2 * DAY_S)
        await eventually(lambda: not system.dead_letters)
        assert await table(system) == {}


async def test_failed_replay_outlives_the_replayed_generation():
    async with running() as system:
        await store(system, "a", "purged")
        await park(system, DeadLetterUpdate(id="a", state="replayed", at=system.now()))
        await store(system, "a", generation=1, body=b"again")
        await purge(system, "purged")
        system.advance(30 * DAY_S)
        await system.recorder.wait_for(DeadLettersErased)
        assert await bodies(system) == {"a": b"again"}


async def test_unreadable_record_survives_a_compaction():
    async with running() as system:
        await system.bus.publish(DLQ_STREAM, DEAD_LETTER_KEY, Message(b"from a newer version", type="unknown"))
        await store(system, "purged")
        await purge(system, "purged")
        system.advance(DAY_S)
        await system.recorder.wait_for(DeadLettersErased)
        assert b"from a newer version" in [message.body for message in system.broker.read(DLQ_STREAM)]


@pytest.mark.parametrize("steps", [1, 2, 3])
async def test_reaper_finishes_an_interrupted_compaction(steps):
    async with running() as system:
        await store(system, "a", "b")
        compaction = Compaction(system.bus, dlq_stream(0), 1.0)
        async with compaction.locked():
            marker = await compaction.start()
            if steps >= 2:
                await compaction.replace_stream(marker, {})
            if steps >= 3:
                await compaction.declare_stream()
            await store(system, "meanwhile")
        await eventually(lambda: DLQ_COPY not in system.broker.queues)
        assert await bodies(system) == {"a": b"x", "b": b"x", "meanwhile": b"x"}


async def test_stream_is_kept_if_its_copy_is_incomplete():
    async with running() as system:
        await store(system, "a")
        compaction = Compaction(system.bus, dlq_stream(0), 1.0)
        async with compaction.locked():
            marker = await compaction.start()
            await system.bus.purge(DLQ_COPY)
            with pytest.raises(BusUnavailable):
                await compaction.replace_stream(marker, {})
        assert await bodies(system) == {"a": b"x"}


async def test_reading_during_a_compaction_is_a_temporary_error():
    async with running() as system:
        await store(system, "a")
        compaction = Compaction(system.bus, dlq_stream(0), 1.0)
        async with compaction.locked():
            await compaction.replace_stream(await compaction.start(), {})
            with pytest.raises(BusUnavailable):
                await bodies(system)


async def test_full_index_finds_its_dead_letters_after_a_compaction():
    async with running() as system:
        await store(system, "purged", "kept")
        await purge(system, "purged")
        system.store.max_memory = 1
        system.advance(DAY_S)
        await system.recorder.wait_for(DeadLettersErased)
        assert await bodies(system) == {"kept": b"x"}


@pytest.mark.parametrize("restarts", [False, True])
async def test_task_that_reuses_a_purged_id_gets_a_dead_letter(restarts):
    async with running() as system:
        await store(system, "nightly", exchange=DLX, task_id="nightly")
        await purge(system, "nightly")
        system.advance(60)
        if restarts:
            system.kill("dlq-reaper")
        await store(system, "nightly", exchange=DLX, task_id="nightly", body=b"second")
        assert list((await bodies(system)).values()) == [b"second"]


async def test_redelivered_dead_letter_keeps_its_id():
    async with running() as system:
        created = system.now() - timedelta(seconds=1)
        for _ in range(2):
            await store(system, "a", exchange=DLX, task_id="a", first=created)
        assert list(await table(system)) == ["a"]


# -- the budget


async def test_usage_is_high_at_half_of_the_budget():
    async with running(dlq=DlqConfig(max_mb=1)) as system:
        index = DeadLetterIndex(local_store(system.store))
        await store(system, "a", body=LARGE)
        assert not (await index.usage()).is_high
        await store(system, "b", body=LARGE)
        assert (await index.usage()).is_high


async def test_new_dead_letter_waits_until_the_budget_has_space():
    async with running(dlq=DlqConfig(max_mb=1)) as system:
        await store(system, *"abcd", body=LARGE)
        await store(system, "waiting", exchange=DLX)
        assert list(await table(system)) == [*"abcd"]
        await purge(system, "a")
        await anyio.sleep(5)
        assert sorted(await bodies(system)) == [*"bcd", "waiting"]


async def test_full_dlq_queue_rejects_new_dead_letters():
    async with MemoryBroker().running() as broker:
        broker.declare(fog_topology(dlq_max_mb=1))
        broker.publish(DLX, DEAD_LETTER_KEY, Message(bytes(2 << 20)), mandatory=True)
        with pytest.raises(QueueFull):
            broker.publish(DLX, DEAD_LETTER_KEY, Message(b"x"), mandatory=True)
        assert broker.depths()[DLQ].ready == 1
