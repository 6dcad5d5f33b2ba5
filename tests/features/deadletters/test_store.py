"""The contract of every dead-letter index."""

from datetime import UTC, datetime, timedelta, timezone

import anyio
import pytest
from msgspec import structs

from fogactors.features.deadletters.store import DeadLetterEntry, DeadLetterIndex
from fogactors.wire.messages import DeadLetterUpdate

pytestmark = pytest.mark.asyncio

AT = datetime(2026, 3, 1, 12, 30, 15, 250_000, tzinfo=UTC)
LATER = AT + timedelta(minutes=5)


def letter(which: str = "a", offset: int = 0, **fields) -> DeadLetterEntry:
    return DeadLetterEntry(**{"id": which, "offset": offset, "reason": "failed", "first": AT, "last": AT} | fields)


def fate(state: str, which: str = "a", generation: int = 0, at: datetime = LATER, by: str = "me") -> DeadLetterUpdate:
    return DeadLetterUpdate(id=which, generation=generation, state=state, at=at, by=by)


def replayed(known: DeadLetterEntry) -> DeadLetterEntry:
    return structs.replace(known, **REPLAYED)


REPLAYED = {"state": "replayed", "since": LATER, "by": "me"}


async def all_of(index: DeadLetterIndex, batch: int = 1000) -> list[DeadLetterEntry]:
    with anyio.fail_after(30):
        return [each async for found in index.scan(batch) for each in found]


async def build(index: DeadLetterIndex, *records: DeadLetterEntry | DeadLetterUpdate) -> None:
    """Apply the records one by one."""
    after = await index.position()
    for upto, record in enumerate(records, start=0 if after is None else after + 1):
        assert await index.apply(after, [record], upto) == upto
        after = upto


@pytest.fixture
def index(store) -> DeadLetterIndex:
    return DeadLetterIndex(store)


@pytest.fixture
def second(other) -> DeadLetterIndex:
    """The index of another client."""
    return DeadLetterIndex(other)


async def test_new_index_is_empty(index):
    assert isinstance(index, DeadLetterIndex)
    assert await index.position() is None
    assert await index.get("a") is None
    assert await all_of(index) == []


async def test_dead_letter_is_returned_unchanged(index, second):
    full = letter(
        name="größe.task",
        task_id="me-1",
        generation=2,
        revision=1,
        queue="tasks.normal",
        error='ValueError: "no"\tno',
        attempts=3,
        worker="n1",
        size=4711,
        first=AT.astimezone(timezone(timedelta(hours=2))),
        correlation_id="c",
        traceparent="00-1-2-01",
        reason="worker_lost",
    )
    assert await index.apply(None, [full, letter("b", 1)], 1) == 1
    assert await second.get("a") == full
    assert await all_of(second) == [full, letter("b", 1)]


async def test_mutating_a_dead_letter_does_not_change_the_stored_copy(index):
    given = letter()
    await index.apply(None, [given], 0)
    given.error = "changed"
    (await index.get("a")).error = "changed"
    (await all_of(index))[0].error = "changed"
    assert await index.get("a") == letter()


# -- the position


async def test_applying_records_at_the_current_position_advances_the_index(index, second):
    assert await index.apply(None, [letter("a", 3)], 5) == 5
    assert await second.position() == 5
    assert await second.apply(5, [letter("b", 6)], 6) == 6
    assert await second.apply(6, [], 9) == 9  # None of these records affect the index.
    assert await index.position() == 9


@pytest.mark.parametrize("after", [None, 0, 4, 6])
async def test_records_are_not_applied_if_expected_index_position_is_wrong(index, second, after):
    await index.apply(None, [letter("a", 5)], 5)
    assert await second.apply(after, [letter("b", 7), fate("purged")], 7) == 5
    assert await second.get("b") is None
    assert await second.get("a") == letter("a", 5)


async def test_repeated_apply_changes_nothing(index):
    records = [letter("a", 0), fate("replayed"), letter("b", 2)]
    for _ in range(3):
        assert await index.apply(None, records, 2) == 2
    assert await all_of(index) == [replayed(letter("a", 0)), letter("b", 2)]


async def test_lost_index_can_be_rebuilt(index, harness):
    records = [letter("a", 0), fate("replayed"), letter("b", 2), letter("c", 3), fate("purged", "b"), letter("b", 5)]
    await build(index, *records)
    before = await all_of(index)
    assert [each.id for each in before] == ["a", "c"]
    await harness.wipe()
    assert await index.apply(5, [letter("d", 6)], 6) is None
    assert await all_of(index) == []
    assert await index.apply(None, [*records, letter("d", 6)], 6) == 6
    assert await all_of(index) == [*before, letter("d", 6)]


async def test_several_indexers_apply_each_record_once(index, second):
    """Each indexer reads from the index's position, and rereads if another indexer has advanced it."""
    applied: list[int] = []

    async def keep_up(mine: DeadLetterIndex) -> None:
        with anyio.fail_after(15):
            while (at := await mine.position()) != 99:
                start = 0 if at is None else at + 1
                ends = min(start + 6, 99)
                records = [letter(f"l{n}", n) for n in range(start, ends + 1)]
                if await mine.apply(at, records, ends) == ends:
                    applied.append(ends)

    async with anyio.create_task_group() as group:
        for mine in (index, second, index, second):
            group.start_soon(keep_up, mine)
    assert [each.id for each in await all_of(index)] == [f"l{n}" for n in range(100)]
    assert max(applied) == 99


# -- update rules


async def test_newer_generation_replaces_dead_letter_and_resets_its_state(index):
    await build(index, letter("a", 0), fate("replayed"), letter("a", 2, generation=1, error="again"))
    assert await all_of(index) == [letter("a", 2, generation=1, error="again")]


async def test_newer_revision_replaces_dead_letter_and_keeps_state(index):
    await build(index, letter("a", 0), fate("replayed"), letter("a", 2, revision=1, name="edited"))
    assert await all_of(index) == [replayed(letter("a", 2, revision=1, name="edited"))]


@pytest.mark.parametrize(
    ("generation", "revision"),
    [pytest.param(0, 9, id="older generation"), pytest.param(1, 1, id="older revision")],
)
async def test_older_dead_letter_is_ignored(index, generation, revision):
    known = letter("a", 0, generation=1, revision=2)
    await build(index, known, letter("a", 1, generation=generation, revision=revision, error="old"))
    assert await all_of(index) == [known]


async def test_reindexing_identical_dead_letter_updates_only_its_offset(index):
    await build(index, letter("a", 0), letter("b", 1), fate("replayed"), letter("a", 3))
    assert await index.get("a") == replayed(letter("a", 3))
    assert [each.id for each in await all_of(index)] == ["b", "a"]
    assert len(await all_of(index)) == 2


async def test_generations_and_revisions_are_compared_as_numbers(index):
    await build(index, letter("a", 0, generation=9), letter("a", 1, generation=10), letter("a", 2, generation=9))
    assert (await index.get("a")).generation == 10
    await build(index, letter("b", 3, revision=9), letter("b", 4, revision=10), letter("b", 5, revision=9))
    assert (await index.get("b")).revision == 10


async def test_new_dead_letter_is_indexed_with_the_initial_state(index):
    await build(index, letter("a", 0, **REPLAYED))
    assert await index.get("a") == letter("a", 0)


@pytest.mark.parametrize("how", ["apply", "mark"])
@pytest.mark.parametrize("generation", [0, 2])
async def test_dead_letter_update_for_another_generation_is_ignored(index, how, generation):
    known = letter("a", 0, generation=1)
    await build(index, known)
    for state in ("replayed", "purged"):
        if how == "mark":
            await index.mark(fate(state, generation=generation))
        else:
            await build(index, fate(state, generation=generation))
    assert await all_of(index) == [known]


async def test_replayed_dead_letter_can_return_to_parked_state(index):
    await build(index, letter("a", 0), fate("replayed"), fate("parked", at=LATER, by="reaper"))
    assert await index.get("a") == letter("a", 0, since=LATER, by="reaper")


@pytest.mark.parametrize("copy", [{}, {"revision": 1}], ids=["the same", "a newer revision"])
async def test_copies_of_purged_dead_letter_are_ignored(index, copy):
    await build(index, letter("a", 0), letter("b", 1), fate("purged"))
    assert await index.get("a") is None
    assert [each.id for each in await all_of(index)] == ["b"]
    await build(index, letter("a", 3, **copy), fate("replayed"), letter("a", 5, **copy))
    assert await index.get("a") is None
    assert len(await all_of(index)) == 1


async def test_newer_generation_of_a_purged_dead_letter_is_indexed_as_a_new_entry(index):
    again = letter("a", 2, generation=1)
    await build(index, letter("a", 0), fate("purged"), again)
    assert await all_of(index) == [again]
    await build(index, letter("a", 3))
    assert await all_of(index) == [again]


async def test_update_applies_to_dead_letter_indexed_later(index):
    await build(index, fate("purged", "a"), fate("replayed", "b"), letter("a", 2), letter("b", 3))
    assert await all_of(index) == [replayed(letter("b", 3))]


async def test_marking_a_dead_letter_takes_effect_immediately_and_is_idempotent(index, second):
    await build(index, letter("a", 0), letter("b", 1))
    for _ in range(2):
        await index.mark(fate("replayed"))
        await index.mark(fate("purged", "b"))
    assert await second.get("a") == replayed(letter("a", 0))
    assert await second.get("b") is None
    assert await second.position() == 1
    await build(second, fate("replayed"), fate("replayed", "b"), fate("purged", "b"))
    assert await all_of(index) == [replayed(letter("a", 0))]


# -- scanning


@pytest.mark.parametrize("batch", [1, 7, 10, 1000])
async def test_scan_yields_dead_letters_in_offset_order(index, batch):
    offsets = [(7 * n) % 25 for n in range(25)]
    await index.apply(None, [letter(f"l{offset}", offset) for offset in offsets], 25)
    batches = [found async for found in index.scan(batch)]
    assert [each.offset for found in batches for each in found] == list(range(25))
    assert max(map(len, batches)) == min(batch, 25)


async def test_scan_yields_all_dead_letters_with_same_offset(index):
    """Offsets repeat if the stream was deleted and recreated."""
    await index.apply(None, [letter(f"{n}-{offset}", offset) for offset in (1, 2) for n in range(5)], 2)
    found = await all_of(index, 3)
    assert sorted(each.id for each in found) == sorted(f"{n}-{offset}" for offset in (1, 2) for n in range(5))
    assert [each.offset for each in found] == [1] * 5 + [2] * 5


async def test_large_offsets_are_exact(index):
    large = 2**53 - 3
    await index.apply(None, [letter("a", large), letter("b", large + 1)], large + 1)
    assert await index.position() == large + 1
    assert [each.offset for each in await all_of(index, 1)] == [large, large + 1]


async def test_changes_during_scan_neither_repeat_nor_skip_entries(index, second):
    await index.apply(None, [letter(f"l{n}", n) for n in range(10)], 9)
    seen: list[str] = []
    async for found in index.scan(2):
        seen += [each.id for each in found]
        if len(seen) == 4:
            await second.apply(9, [letter("l0", 10), fate("purged", "l1"), fate("purged", "l6"), letter("l8", 13)], 13)
    assert sorted(seen) == [f"l{n}" for n in range(10) if n != 6]


# -- sweeping


async def test_sweep_deletes_only_old_dead_letters(index, second):
    letters = [letter(f"l{n}", n, last=AT + timedelta(microseconds=n)) for n in range(5)]
    await index.apply(None, letters, 4)
    await index.mark(fate("replayed", "l0"))
    assert await second.sweep(AT + timedelta(microseconds=3)) == 3
    assert await second.sweep(AT + timedelta(microseconds=3)) == 0
    assert await all_of(index) == letters[3:]
    assert await index.get("l0") is None
    assert await index.position() == 4
    await build(index, letter("l0", 5))  # The sweep also deleted its earlier state.
    assert await index.get("l0") == letter("l0", 5)


async def test_sweep_deletes_more_than_one_batch(index):
    for start in range(0, 1200, 400):
        at = await index.position()
        await index.apply(at, [letter(f"l{n}", n) for n in range(start, start + 400)], start + 399)
    assert await index.sweep(LATER) == 1200
    assert len(await all_of(index)) == 0


async def test_dead_letter_age_is_based_on_latest_revision(index):
    await build(index, letter("a", 0), letter("a", 1, revision=1, last=LATER))
    assert await index.sweep(LATER) == 0
    assert len(await all_of(index)) == 1


async def test_purge_marker_expiry_is_measured_from_time_of_purge(index):
    await build(index, letter("a", 0), fate("purged", at=LATER))
    assert await index.sweep(LATER) == 0
    await build(index, letter("a", 2))
    assert await index.get("a") is None
    assert await index.sweep(LATER + timedelta(microseconds=1)) == 0
    await build(index, letter("a", 3))
    assert await index.get("a") == letter("a", 3)
