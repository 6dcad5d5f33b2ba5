"""The index of dead letters follows their stream, and is rebuilt from it if either is lost."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from fogactors.bus import Message
from fogactors.core import ActorExited, ActorStarted
from fogactors.embedded.store.registry import local_store
from fogactors.features.deadletters.indexer import PREFETCH, DeadLetterIndexReset, DeadLetterRecordSkipped
from fogactors.features.deadletters.policy import DlqConfig, DlqPolicy
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.features.deadletters.stream import entry_of, publish_update
from fogactors.features.steps.store import StepStore
from fogactors.store import RESULT_TTL_S
from fogactors.store.outage import StoreOutageEnded, StoreOutageStarted
from fogactors.tasks.deadletter import DEAD_LETTER_KEY, publish_dead_letter
from fogactors.testing.kit import eventually
from fogactors.util.timings import Timings
from fogactors.wire.messages import DeadLetter, DeadLetterUpdate
from fogactors.wire.topology import DLQ_STREAM, DLX
from tests.support.outages import outages
from tests.tasks.harness import fog, hang

pytestmark = pytest.mark.asyncio

INDEXER = "fogactors/dlq-reaper/indexer"
NOW = datetime.now(UTC)


timings = partial(Timings, index_poll_s=0.02, index_verify_s=0.1)


def reaper(**options):
    return fog(roles=("dlq-reaper",), **{"timings": timings()} | options)


def letter(id_="a-1", **fields):
    return DeadLetter(id=id_, **({"reason": "failed", "body": b"x", "first": NOW, "last": NOW} | fields))


async def park(system, *records, exchange=DLQ_STREAM):
    for record in records:
        if isinstance(record, DeadLetter):
            await publish_dead_letter(system.bus, exchange, record, timeout=1)
        else:
            await publish_update(system.bus, record, timeout=1)


async def table(system):
    return {entry.id: entry async for batch in DeadLetterIndex(local_store(system.store)).scan() for entry in batch}


async def indexed(system, offset):
    await eventually(
        lambda: system.store.execute("GET", "fog:dlq:position") == b"%d" % offset, f"indexed up to {offset}"
    )


async def test_stored_dead_letter_is_indexed_with_details():
    async with reaper() as system:
        await park(system, letter(name="t", origin="tasks.normal", attempts=3, worker="w"), exchange=DLX)
        await indexed(system, 0)
        entry = (await table(system))["a-1"]
        assert (entry.offset, entry.state, entry.reason, entry.name, entry.queue) == (
            0,
            "parked",
            "failed",
            "t",
            "tasks.normal",
        )
        assert (entry.attempts, entry.worker, entry.size, entry.last) == (3, "w", 1, NOW)


async def test_dead_letter_updates_are_applied_to_index():
    async with reaper() as system:
        replayed = DeadLetterUpdate(id="a-1", state="replayed", at=NOW, by="fogactors dlq")
        await park(system, letter(), letter("b-1"), replayed, DeadLetterUpdate(id="b-1", state="purged", at=NOW))
        await indexed(system, 3)
        assert {id_: (entry.state, entry.by) for id_, entry in (await table(system)).items()} == {
            "a-1": ("replayed", "fogactors dlq")
        }


async def test_wiped_index_is_rebuilt_from_stream():
    async with reaper() as system:
        count = 3 * PREFETCH
        await park(
            system, *(letter(f"a-{n}") for n in range(count)), DeadLetterUpdate(id="a-0", state="purged", at=NOW)
        )
        await indexed(system, count)
        before = await table(system)
        assert len(before) == count - 1
        system.store.delete("fog:dlq:*")
        await indexed(system, count)
        assert (await table(system)) == before
        event = await system.recorder.wait_for(DeadLetterIndexReset)
        assert (event.position, event.previous, event.worker) == (None, count, "node/dlq-reaper")
        assert not system.recorder.of(ActorExited)


async def test_wiped_index_is_detected_when_next_dead_letter_arrives():
    async with reaper(timings=timings(index_poll_s=60)) as system:
        await park(system, letter("a-1"), letter("a-2"))
        await indexed(system, 1)
        system.store.delete("fog:dlq:*")
        await park(system, letter("a-3"))
        await indexed(system, 2)
        assert list(await table(system)) == ["a-1", "a-2", "a-3"]


async def test_indexing_resumes_at_index_position():
    async with reaper() as system:
        await park(system, letter("a-1"), letter("a-2"))
        await indexed(system, 1)
        system.store.delete("fog:dlq:*")
        await DeadLetterIndex(local_store(system.store)).apply(None, [], 0)
        await indexed(system, 1)
        assert list(await table(system)) == ["a-2"]


async def test_indexer_skips_records_that_another_indexer_has_already_applied():
    async with reaper(timings=timings(index_poll_s=60)) as system:
        await park(system, letter("a-1"))
        await indexed(system, 0)
        # Another indexer has already processed the next records.
        await DeadLetterIndex(local_store(system.store)).apply(
            0, [entry_of(letter("a-2"), 1), entry_of(letter("a-3"), 2)], 2
        )
        await park(system, letter("a-2"), letter("a-3"), letter("a-4"))
        await indexed(system, 3)
        assert [entry.offset for entry in (await table(system)).values()] == [0, 1, 2, 3]
        assert not system.recorder.of(DeadLetterIndexReset)


async def test_redeclared_stream_is_read_from_its_start():
    """The index has the position of the old stream, which the new one may not reach for years."""
    async with reaper() as system:
        await park(system, letter("a-1"))
        await indexed(system, 0)
        await DeadLetterIndex(local_store(system.store)).apply(0, [], 1000)
        system.actors.ref(INDEXER).kill()
        await system.recorder.wait_for(ActorStarted, path=INDEXER, incarnation=2)
        await indexed(system, 0)
        await park(system, letter("a-2"))
        await indexed(system, 1)
        assert set(await table(system)) == {"a-1", "a-2"}
        event = await system.recorder.wait_for(DeadLetterIndexReset)
        assert (event.position, event.previous) == (None, 1000)


async def test_recreated_stream_that_passed_the_old_position_is_read_from_its_start():
    async with reaper() as system:
        await park(system, *(letter(f"new-{n}") for n in range(3)))
        await indexed(system, 2)
        system.actors.ref(INDEXER).kill()
        system.store.delete("fog:dlq:*")
        await DeadLetterIndex(local_store(system.store)).apply(None, [entry_of(letter("old"), 1)], 1, "another record")
        await index_holds(system, "old", "new-0", "new-1", "new-2")


async def test_restarted_indexer_does_not_reread_the_same_stream():
    async with reaper(timings=timings(index_verify_s=60)) as system:
        await park(system, letter("a-1"), letter("a-2"))
        await indexed(system, 1)
        system.actors.ref(INDEXER).kill()
        await system.recorder.wait_for(ActorStarted, path=INDEXER, incarnation=2)
        await park(system, letter("a-3"))
        await indexed(system, 2)
        assert not system.recorder.of(DeadLetterIndexReset)


@pytest.mark.parametrize("how", ["away", "hangs"])
async def test_dead_letters_are_stored_during_store_outage_and_indexed_later(how, monkeypatch):
    if how == "hangs":
        hang(monkeypatch, DeadLetterIndex, "apply", "position")
    async with reaper(timings=timings(index_timeout_s=0.05)) as system:
        system.store.unavailable = how == "away"
        away = await system.recorder.wait_for(StoreOutageStarted, component="dead-letter index")
        assert away.error
        await park(system, *(letter(f"a-{n}") for n in range(5)), exchange=DLX)
        await eventually(lambda: system.ready(DLQ_STREAM) == 5, "parked all the same")
        system.store.unavailable = False
        monkeypatch.undo()
        await indexed(system, 4)
        assert len(await table(system)) == 5
        assert (
            len(outages(system.recorder, "dead-letter index"))
            == len(outages(system.recorder, "dead-letter index", StoreOutageEnded))
            == 1
        )
        assert not system.recorder.of(ActorExited)


async def test_reading_pauses_while_batch_cannot_be_applied():
    async with reaper() as system:
        await park(system, letter())
        await indexed(system, 0)
        system.store.unavailable = True
        await park(system, *(letter(f"b-{n}") for n in range(3 * PREFETCH)))
        await system.recorder.wait_for(StoreOutageStarted, component="dead-letter index")
        await eventually(lambda: system.broker.depths()[DLQ_STREAM].unsettled == PREFETCH, "one batch is held")
        system.store.unavailable = False
        await indexed(system, 3 * PREFETCH)
        await eventually(lambda: system.broker.depths()[DLQ_STREAM].unsettled == 0, "all settled")


@pytest.mark.parametrize("kind", ["dead_letter", "dead_letter_fate", "", "something"])
async def test_unreadable_record_is_skipped_and_counted(kind):
    async with reaper() as system:
        for _ in range(2):
            await system.bus.publish(DLQ_STREAM, DEAD_LETTER_KEY, Message(b"garbage", kind))
        await park(system, letter())
        await indexed(system, 2)
        assert list(await table(system)) == ["a-1"]
        assert [(event.offset, event.total) for event in system.recorder.of(DeadLetterRecordSkipped)] == [
            (0, 1),
            (1, 2),
        ]
        assert not system.recorder.of(ActorExited)


# -- a full index


async def rebuild_beyond_share(system, state, handled):
    """Rebuild an index that has memory for only some of 200 dead letters, with `handled` of them in `state`."""
    updates = [DeadLetterUpdate(id=f"a-{n}", state=state, at=NOW) for n in range(handled)]
    await park(system, *(letter(f"a-{n}") for n in range(200)), *updates)
    await indexed(system, 199 + handled)
    system.store.max_memory = 256 << 10
    system.store.delete("fog:dlq:*")
    await system.recorder.wait_for(StoreOutageStarted, component="dead-letter index")


@pytest.mark.expensive
async def test_purged_dead_letters_do_not_fill_a_rebuilt_index():
    async with reaper() as system:
        await rebuild_beyond_share(system, "purged", 198)
        await index_holds(system, "a-198", "a-199")


@pytest.mark.expensive
async def test_replayed_dead_letters_stay_replayed_in_a_full_rebuilt_index():
    async with reaper() as system:
        await rebuild_beyond_share(system, "replayed", 200)

        async def are_all_replayed():
            return {entry.state for entry in (await table(system)).values()} == {"replayed"}

        await eventually(are_all_replayed, "the replays")
        await eventually(lambda: system.broker.depths()[DLQ_STREAM].unsettled == PREFETCH, "the end of the stream")
        assert not outages(system.recorder, "dead-letter index", StoreOutageEnded)
        # The dead letters that fit after a purge are never listed as parked.
        for id_ in await table(system):
            await DeadLetterIndex(local_store(system.store)).mark(DeadLetterUpdate(id=id_, state="purged", at=NOW))
        await eventually(partial(table, system), "more dead letters")
        assert await are_all_replayed()


# -- retention


async def index_holds(system, *ids):
    """Wait until the index contains exactly these IDs.

    Waiting for a specific offset is unreliable, because consecutive sweeps can repeat a purge.
    """

    async def matches():
        return set(await table(system)) == set(ids)

    await eventually(matches, f"an index with only {ids}")


async def test_dead_letters_are_purged_after_per_reason_retention():
    config = DlqConfig(expired=DlqPolicy(retention_s=60))
    async with reaper(skip_delays=False, dlq=config, timings=timings(index_sweep_s=0.02)) as system:
        now = system.now()
        await park(
            system,
            letter("old", reason="expired", last=now - timedelta(seconds=61)),
            letter("young", reason="expired", last=now),
            letter("kept", last=now - timedelta(seconds=61)),
        )
        await index_holds(system, "young", "kept")
        system.advance(61)
        await index_holds(system, "kept")
        system.store.delete("fog:dlq:*")
        await index_holds(system, "kept")  # The rebuilt index matches.


async def test_purge_by_policy_frees_the_steps_of_the_task():
    config = DlqConfig(failed=DlqPolicy(retention_s=60))
    async with reaper(dlq=config, timings=timings(index_sweep_s=0.02)) as system:
        await StepStore(local_store(system.store)).put("a-1", "charge", "1", 86_400)
        await park(system, letter(task_id="a-1", last=system.now() - timedelta(seconds=61)))
        await eventually(lambda: system.store.execute("TTL", "fog:steps:a-1") <= RESULT_TTL_S, "the shorter TTL")


async def test_dead_letters_expired_from_stream_are_removed_from_index():
    config = DlqConfig(retention_s=7 * 24 * 3600)
    async with reaper(skip_delays=False, dlq=config, timings=timings(index_sweep_s=0.02)) as system:
        await park(system, letter("a-1", last=system.now()), letter("a-2", last=system.now() + timedelta(days=1)))
        await indexed(system, 1)
        system.advance(7 * 24 * 3600 + 1)
        await eventually(lambda: system.store.execute("ZRANGE", "fog:dlq:order", 0, -1) == [b"a-2"], "swept")
