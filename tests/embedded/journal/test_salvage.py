"""Tests that damage a data file, and check what `fogactors up` salvages and reports."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import shutil
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import anyio
import pytest

from fogactors import Durable, Service, gather
from fogactors.embedded.journal import NAME, Journal, SavedMessage, files, redo
from fogactors.embedded.journal.records import PAGE_BYTES, TABLES, Row
from fogactors.embedded.store.registry import local_store
from fogactors.errors import FogError, StoreUnavailable
from fogactors.features.flows.store import FlowStore
from fogactors.runtime.embedded import embedded_servers
from tests.support.errors import Mentions, raises
from tests.support.up import embedded_settings, running_up

LEAF_TYPES, TABLE_INTERIOR = (10, 13), 5

shop, bank = Service("shop"), Service("bank")


@shop.task
async def measure(number: int) -> int:
    return number


@shop.task
async def total(numbers: list[int]) -> int:
    return sum(numbers)


@bank.actor
class Account(Durable):
    balance: int = 0

    async def add(self, amount: int) -> int:
        self.balance += amount
        return self.balance


def up(directory: Path, worker: Service):
    return running_up(directory, worker, bank if worker is shop else shop)


def records(path: Path) -> dict[str, set[Row]]:
    with closing(sqlite3.connect(path)) as connection:
        return {table.name: set(table.select(connection)) for table in TABLES}


@dataclass
class Sample:
    """The data file of a stopped `up`, with 2,000 waiting tasks, 200 actors and a flow."""

    content: bytes
    records: dict[str, set[Row]]
    flow_id: str

    def page(self, number: int) -> bytes:
        return self.content[number * PAGE_BYTES :][:PAGE_BYTES]

    def page_of(self, text: bytes) -> int:
        return self.content.index(text) // PAGE_BYTES

    def write(self, directory: Path, offset: int, replacement: bytes) -> Path:
        """Return a data directory in which a part of the file is overwritten."""
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir()
        (directory / NAME).write_bytes(self.content[:offset] + replacement + self.content[offset + len(replacement) :])
        return directory

    def without_page(self, directory: Path, number: int) -> Path:
        return self.write(directory, number * PAGE_BYTES, bytes(PAGE_BYTES))


@pytest.fixture(scope="module")
def sample(tmp_path_factory: pytest.TempPathFactory) -> Sample:
    directory = tmp_path_factory.mktemp("sample")

    async def fill() -> str:
        async with up(directory, bank):
            await asyncio.gather(*(Account.ref(f"key-{each:03}").ask(Account.add, 1000 + each) for each in range(200)))
            await shop.submit_many(measure.call(number) for number in range(2000))
            return (await shop.submit(gather([measure.call(each) for each in range(20)], into=total))).id

    flow_id = asyncio.run(fill())
    found = records(directory / NAME)
    assert sum(row[1].startswith("work.shop") for row in found["messages"]) == 2020
    return Sample((directory / NAME).read_bytes(), found, flow_id)


async def check_salvage(sample: Sample, directory: Path) -> dict[str, set[Row]]:
    """Salvage a damaged copy of the sample, check for changes and silent losses, and return the lost records."""
    files.open_database(directory / NAME).close()
    found = records(directory / NAME)
    found["entries"] = {row for row in found["entries"] if row[0] != files.LOSS}
    assert not [row for name, rows in found.items() for row in rows - sample.records[name]]
    lost = {name: sample.records[name] - rows for name, rows in found.items() if rows != sample.records[name]}

    async with Journal.open(directory, sync="normal") as journal:
        assert {table for loss in journal.losses for table in loss.gaps} >= lost.keys()
        async with embedded_servers(embedded_settings(), journal) as (_, keyspace):
            store = local_store(keyspace)
            damage, kinds = await store.damage.read(), {row[0] for row in lost.get("entries", ())}
            assert damage.reports or not lost
            if any(kind.startswith("hash:fog:actor:state:") for kind in kinds):
                assert damage.classes in (("bank/Account",), ("*",))
            if any(sample.flow_id in kind and ":fog:flow:" in kind for kind in kinds):
                assert await FlowStore(store).state(sample.flow_id) is None
                assert (result := await store.result(sample.flow_id)) is None or result.error.type == "FlowLost"
    return lost


def is_on(page: bytes, table: str, row: Row) -> bool:
    """Return whether a page contains the start of a record."""
    if table == "entries":
        return (row[0] + row[1]).encode() in page
    return max((value for value in row if isinstance(value, bytes)), key=len, default=b"")[:100] in page


async def sweep(sample: Sample, directory: Path, pages: Iterable[int]) -> None:
    for number in pages:
        lost, page = await check_salvage(sample, sample.without_page(directory, number)), sample.page(number)
        if page[0] in LEAF_TYPES:
            assert all(is_on(page, table, row) for table, rows in lost.items() for row in rows), number
        elif page[0] == TABLE_INTERIOR or number < 2:  # The header and the pointer map have no records either.
            assert not lost, number
        elif page[0] == 0:  # An overflow page continues one record.
            assert sum(map(len, lost.values())) <= 1, number


@pytest.mark.asyncio
@pytest.mark.system
@pytest.mark.parametrize("stride", [25, pytest.param(1, marks=pytest.mark.slow)])
async def test_damaged_page_costs_only_its_records(sample, tmp_path, stride):
    pages = range(0, len(sample.content) // PAGE_BYTES, stride)
    await sweep(sample, tmp_path / "data", sorted({*range(8), *pages}))


@pytest.mark.asyncio
@pytest.mark.system
@pytest.mark.parametrize("count", [12, pytest.param(400, marks=pytest.mark.slow)])
async def test_flipped_bit_never_changes_a_record(sample, tmp_path, count):
    rng, pages = random.Random(count), len(sample.content) // PAGE_BYTES
    for _ in range(count):  # Half of the flips hit a page header or the cell pointers.
        offset = rng.randrange(pages) * PAGE_BYTES + rng.randrange(rng.choice((24, PAGE_BYTES)))
        flipped = bytes([sample.content[offset] ^ 1 << rng.randrange(8)])
        await check_salvage(sample, sample.write(tmp_path / "data", offset, flipped))


@pytest.mark.asyncio
@pytest.mark.system
async def test_records_survive_the_loss_of_the_header_and_all_root_pages(sample, tmp_path):
    lost = await check_salvage(sample, sample.write(tmp_path / "data", 0, bytes(6 * PAGE_BYTES)))
    assert "messages" not in lost
    assert all(is_on(sample.content[: 6 * PAGE_BYTES], "entries", row) for row in lost["entries"])


@pytest.mark.asyncio
@pytest.mark.system
async def test_actor_that_lost_its_state_waits_for_the_operator(sample, tmp_path):
    directory = sample.without_page(tmp_path / "data", sample.page_of(b"bank/Accountkey-100"))
    async with up(directory, bank) as store:
        assert await Account.ref("key-199").ask(Account.add, 0) == 1199
        with pytest.raises(FogError):
            await Account.ref("key-100").options(timeout=1).ask(Account.add, 0)
    async with up(directory, bank) as store:
        assert (await store.damage.read()).classes == ("bank/Account",)
        await store.damage.acknowledge()
        assert await Account.ref("key-101").ask(Account.add, 0) == 0


@pytest.mark.asyncio
@pytest.mark.system
async def test_flow_finishes_although_the_messages_of_its_steps_were_lost(sample, tmp_path):
    record = next(row[4] for row in sample.records["messages"] if f"{sample.flow_id}.10".encode() in row[4])
    directory = sample.without_page(tmp_path / "data", sample.page_of(record))
    async with up(directory, shop) as store:
        assert (await store.damage.read()).reports[0].detail == Mentions("lost queued messages in 1 place")
        assert await shop.flow(sample.flow_id).result(timeout=60) == sum(range(20))


async def fill(directory: Path, count: int = 3) -> None:
    async with Journal.open(directory) as journal:
        for number in range(1, count + 1):
            journal.add(SavedMessage(number, "q", number, None, b"message %d" % number, 4))
            await journal.saved()


@pytest.mark.asyncio
@pytest.mark.parametrize("content", [b"", b"this is no database" * 1000])
async def test_unreadable_file_is_kept_and_reported(tmp_path, content):
    (tmp_path / NAME).write_bytes(content)
    async with Journal.open(tmp_path) as journal:
        [loss] = journal.losses
    assert ((tmp_path / loss.file).read_bytes(), set(loss.gaps)) == (content, {table.name for table in TABLES})


@pytest.mark.asyncio
async def test_loss_is_remembered_until_it_has_been_reported(tmp_path):
    (tmp_path / NAME).write_bytes(b"")
    async with Journal.open(tmp_path):
        pass
    async with Journal.open(tmp_path) as journal, embedded_servers(embedded_settings(), journal) as (_, keyspace):
        assert len((await local_store(keyspace).damage.read()).reports) == 1
    async with Journal.open(tmp_path) as journal:
        assert journal.losses == []


@pytest.mark.asyncio
async def test_damaged_version_number_is_not_mistaken_for_another_format(tmp_path):
    await fill(tmp_path)
    with (tmp_path / NAME).open("r+b") as file:
        file.seek(62)
        file.write(b"\x01")
    async with Journal.open(tmp_path) as journal:
        assert (journal.last_id, journal.losses[0].gaps) == (3, {})


@pytest.mark.asyncio
async def test_deleted_records_are_not_salvaged(tmp_path):
    async with Journal.open(tmp_path, sync="normal") as journal:
        for number in range(1, 1001):
            journal.add(SavedMessage(number, "q", number, None, b"x" * 200, 4))
        await journal.saved()
        for number in range(1, 901):
            journal.remove(number)
    with (tmp_path / NAME).open("r+b") as file:
        file.seek(2 * PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))
    async with Journal.open(tmp_path) as journal:
        assert list(journal.waiting["q", 4]) == list(range(901, 1001))


@pytest.mark.asyncio
async def test_unreadable_sector_counts_as_damage(tmp_path, monkeypatch):
    await fill(tmp_path)
    files.mark_damaged(tmp_path / NAME)
    pread = os.pread

    def failing(descriptor: int, size: int, offset: int) -> bytes:
        if offset == 3 * PAGE_BYTES:
            raise OSError(errno.EIO, "Input/output error")
        return pread(descriptor, size, offset)

    monkeypatch.setattr(os, "pread", failing)
    async with Journal.open(tmp_path) as journal:
        assert (journal.last_id, journal.losses[0].gaps) == (3, {"delivered": 1})


@pytest.mark.asyncio
@pytest.mark.parametrize("renames", range(3))
async def test_interrupted_salvage_is_completed_at_the_next_start(tmp_path, monkeypatch, renames):
    await fill(tmp_path)
    files.mark_damaged(tmp_path / NAME)
    remaining, rename = [None] * renames, files.replace_durably

    def crashing(draft: Path, path: Path) -> None:
        if draft.exists():
            remaining.pop()
        rename(draft, path)

    with monkeypatch.context() as patch, pytest.raises(IndexError):  # noqa: PT012
        patch.setattr(files, "replace_durably", crashing)
        files.open_database(tmp_path / NAME)
    async with Journal.open(tmp_path) as journal:
        assert (journal.last_id, (tmp_path / journal.losses[0].file).exists()) == (3, True)


async def crash_image(directory: Path, target: Path, commits: int, suffix: str = "-wal") -> Path:
    """Copy the files of an open journal, as a power failure would leave them. Return the log with the commits."""
    async with Journal.open(directory) as journal:
        await journal.saved()
        for number in range(1, commits + 1):
            journal.add(SavedMessage(number, "q", number, None, b"message %d" % number, 4))
            if suffix == "-wal":
                journal.remove_queue("other", 0)  # This commit bypasses the redo log.
            await journal.saved()
        shutil.copytree(directory, target, ignore=shutil.ignore_patterns("*-shm"))
    return target / f"{NAME}{suffix}"


@pytest.mark.asyncio
@pytest.mark.parametrize("block", [0, 3])
async def test_commits_after_damage_in_the_log_are_salvaged(tmp_path, block):
    log = await crash_image(tmp_path / "data", tmp_path / "crashed", 10)
    with log.open("r+b") as file:
        file.seek(block * PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))
    async with Journal.open(log.parent) as journal:
        assert (list(journal.waiting["q", 4]), journal.losses[0].is_stale) == (list(range(1, 11)), True)


@pytest.mark.asyncio
@pytest.mark.parametrize("lost", [1, 5])
async def test_redo_log_damage_loses_only_one_commit(tmp_path, lost):
    log = await crash_image(tmp_path / "data", tmp_path / "crashed", 9, redo.SUFFIX)
    log.write_bytes(log.read_bytes().replace(b"message %d" % lost, b"message X"))
    async with Journal.open(log.parent) as journal:
        assert list(journal.waiting["q", 4]) == [number for number in range(1, 10) if number != lost]
        assert journal.losses[0].is_stale


@pytest.mark.asyncio
@pytest.mark.parametrize("suffix", ["-wal", redo.SUFFIX])
async def test_interrupted_last_commit_is_not_damage(tmp_path, suffix):
    log = await crash_image(tmp_path / "data", tmp_path / "crashed", 10, suffix)
    log.write_bytes(b"message XX".join(log.read_bytes().rsplit(b"message 10", 1)))
    async with Journal.open(log.parent) as journal:
        assert (journal.last_id, journal.losses) == (9, [])


@pytest.mark.asyncio
async def test_redo_log_survives_damage_in_the_database(tmp_path):
    log = await crash_image(tmp_path / "data", tmp_path / "crashed", 10, redo.SUFFIX)
    files.mark_damaged(log.parent / NAME)
    async with Journal.open(log.parent) as journal:
        assert (list(journal.waiting["q", 4]), journal.losses[0].is_stale) == (list(range(1, 11)), False)


@pytest.mark.asyncio
async def test_damage_found_at_run_time_is_signaled_and_not_delivered(tmp_path):
    async with Journal.open(tmp_path) as journal:
        journal.put("string", "result", b"100777123" * 200)
    async with Journal.open(tmp_path) as journal:
        with (tmp_path / NAME).open("r+b") as file:
            file.seek((tmp_path / NAME).read_bytes().rindex(b"100777123"))  # This page is not rewritten at startup.
            file.write(b"9")
        with raises(StoreUnavailable, "checksum"):
            journal.read_string("result")
        with anyio.fail_after(10):
            await journal.damaged.wait()


@pytest.mark.asyncio
async def test_expiry_time_of_a_lost_collection_is_ignored(tmp_path):
    async with Journal.open(tmp_path) as journal:
        journal.put("expiry", "fog:lost", b"1.0")
    async with Journal.open(tmp_path) as journal, embedded_servers(embedded_settings(), journal) as (_, keyspace):
        assert not await local_store(keyspace).damage.read()
