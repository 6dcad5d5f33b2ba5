"""Test the redo log: what a crash or a power failure keeps, and how often the disk is written."""

from __future__ import annotations

import asyncio
import errno
import os
import random
import shutil
import sqlite3
import sys
import threading
from contextlib import closing
from pathlib import Path

import anyio
import pytest

from fogactors.embedded.broker.broker import MemoryBroker
from fogactors.embedded.journal import NAME, Journal, SavedMessage, redo
from fogactors.wire.topology import Queue, Topology
from tests.support.polling import eventually

pytestmark = pytest.mark.asyncio


@pytest.fixture
def syncs(monkeypatch, tmp_path) -> list[bytes]:
    """Return a list that receives the content of the redo log at each sync."""
    contents = list[bytes]()
    monkeypatch.setattr(redo, "sync_file", lambda _: contents.append(next(tmp_path.rglob("*-redo")).read_bytes()))
    return contents


def add(journal: Journal, record: bytes = b"message", queue: str = "q") -> int:
    journal.add(SavedMessage(journal.last_id + 1, queue, 0, None, record, 4))
    return journal.last_id


async def written(journal: Journal) -> None:
    """Wait for the pending changes to be committed, without requesting a sync."""
    done = asyncio.get_running_loop().create_future()
    journal.on_saved(done.set_result, sync=False)
    assert await done == ""


def crash(journal: Journal, target: Path) -> Path:
    """Return a data directory with the files that a killed process would leave."""
    shutil.copytree(journal.path.parent, target, ignore=shutil.ignore_patterns("*-shm"))
    return target


async def waiting_in(folder: Path) -> list[int]:
    async with Journal.open(folder) as journal:
        assert journal.losses == []
        return list(journal.waiting.get(("q", 4), ()))


async def test_small_commits_do_not_write_to_the_database(tmp_path):
    async with Journal.open(tmp_path) as journal:
        await journal.saved()
        before = (tmp_path / f"{NAME}-wal").read_bytes()
        for _ in range(50):
            add(journal)
            await journal.saved()
        assert (tmp_path / f"{NAME}-wal").read_bytes() == before


async def test_acknowledgment_survives_a_crash_without_a_sync(tmp_path, syncs, monkeypatch):
    monkeypatch.setattr("fogactors.embedded.journal.journal.SYNC_S", 600)
    async with Journal.open(tmp_path / "data") as journal:
        first, second = add(journal), add(journal)
        await journal.saved()
        syncs.clear()
        journal.remove(first)
        await written(journal)
        assert syncs == []
        assert await waiting_in(crash(journal, tmp_path / "crashed")) == [second]


async def test_waiting_syncs_the_earlier_commits(tmp_path, syncs):
    async with Journal.open(tmp_path) as journal:
        await journal.saved()
        syncs.clear()
        add(journal)
        await written(journal)
        await journal.saved()
        assert [b"message" in each for each in syncs] == [True]


@pytest.mark.parametrize("asking", range(3))
async def test_group_commit_is_synced_if_any_member_asks(tmp_path, syncs, monkeypatch, asking):
    monkeypatch.setattr("fogactors.embedded.journal.journal.SYNC_S", 600)
    is_paused = threading.Event()
    is_queued = threading.Event()
    process = Journal.process

    def process_when_queued(journal: Journal, wait_s: float | None) -> None:
        is_paused.set()
        is_queued.wait(60)
        process(journal, wait_s)

    async with Journal.open(tmp_path) as journal:
        await journal.saved()
        # Pause the writer thread after one more commit, so that the next three form a group.
        monkeypatch.setattr(Journal, "process", process_when_queued)
        add(journal)
        await eventually(is_paused.is_set)
        for number in range(3):
            add(journal, b"member %d" % number)
            journal.on_saved(lambda _: None, sync=number == asking)
            await asyncio.sleep(0)
        is_queued.set()
        await written(journal)
        assert any(b"member %d" % asking in content for content in syncs)


async def test_commit_is_synced_eventually_if_no_caller_waits(tmp_path, syncs, monkeypatch):
    monkeypatch.setattr("fogactors.embedded.journal.journal.SYNC_S", 0.01)
    async with Journal.open(tmp_path) as journal:
        await journal.saved()
        add(journal)
        await eventually(lambda: any(b"message" in each for each in syncs))


async def test_gap_in_unsynced_commits_discards_the_later_ones(tmp_path, monkeypatch):
    monkeypatch.setattr("fogactors.embedded.journal.journal.SYNC_S", 600)
    async with Journal.open(tmp_path / "data") as journal:
        await journal.saved()
        for record in (b"first", b"second", b"third"):
            add(journal, record)
            await written(journal)
        log = crash(journal, tmp_path / "crashed") / f"{NAME}{redo.SUFFIX}"
    log.write_bytes(log.read_bytes().replace(b"second", bytes(6)))
    assert await waiting_in(log.parent) == [1]


async def test_applied_commits_are_not_replayed(tmp_path):
    async with Journal.open(tmp_path / "data") as journal:
        await journal.saved()
        first = add(journal)
        await journal.saved()
        journal.remove(first)
        second = add(journal, bytes(redo.MAX_BYTES))
        await journal.saved()
        assert await waiting_in(crash(journal, tmp_path / "crashed")) == [second]


async def test_unwritable_log_falls_back_to_the_database(tmp_path, monkeypatch):
    def fail(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    async with Journal.open(tmp_path / "data") as journal:
        await journal.saved()
        monkeypatch.setattr(os, "pwrite", fail)
        add(journal)
        assert await journal.saved() == ""
        assert await waiting_in(crash(journal, tmp_path / "crashed")) == [1]


async def test_message_removed_after_a_failed_commit_stays_removed(tmp_path):
    async with Journal.open(tmp_path) as journal:
        await journal.saved()
        journal._connection.execute("PRAGMA max_page_count = 1").fetchall()
        first = add(journal, bytes(redo.MAX_BYTES))
        assert await journal.saved()
        journal.remove(first)
        assert await journal.saved() == ""
    assert await waiting_in(tmp_path) == []


@pytest.mark.system
async def test_journal_opens_with_its_log_if_the_disk_is_full(tmp_path):
    async with Journal.open(tmp_path / "data") as journal:
        *removed, kept = [add(journal, bytes(20_000)) for _ in range(300)]
        await journal.saved()
        for id_ in removed:
            journal.remove(id_)
        added = add(journal)
        await journal.saved()
        # Use a separate connection, because the writer thread may be using the journal's connection.
        with closing(sqlite3.connect(journal.path)) as connection:
            is_busy, *_ = connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()
        assert not is_busy
        folder = crash(journal, tmp_path / "crashed")
    script = f"""
import asyncio, os, pathlib, resource
from fogactors.embedded.journal import Journal
async def main():
    async with Journal.open(pathlib.Path({str(folder)!r})) as journal:
        print(list(journal.waiting["q", 4]), bool(await journal.saved()), flush=True)
        os._exit(0)
resource.setrlimit(resource.RLIMIT_FSIZE, (40_000, 40_000))
asyncio.run(main())
"""
    done = await anyio.run_process([sys.executable, "-B", "-c", script])
    assert done.stdout.decode().strip() == f"{[kept, added]} True"
    assert await waiting_in(folder) == [kept, added]


async def test_log_is_salvaged_if_the_database_loses_its_last_transaction(tmp_path):
    async with Journal.open(tmp_path / "data") as journal:
        add(journal, b"large".ljust(redo.MAX_BYTES))
        await journal.saved()
        small = add(journal)
        await journal.saved()
        log = crash(journal, tmp_path / "crashed") / f"{NAME}-wal"
    log.write_bytes(log.read_bytes()[:-20] + b"?" * 20)
    async with Journal.open(log.parent) as journal:
        assert (list(journal.waiting["q", 4]), journal.losses[0].is_stale) == ([small], True)


async def test_truncated_log_is_reported(tmp_path):
    async with Journal.open(tmp_path / "data") as journal:
        for _ in range(10):
            add(journal, bytes(100))
            await journal.saved()
        log = crash(journal, tmp_path / "crashed") / f"{NAME}{redo.SUFFIX}"
    os.truncate(log, 1000)
    async with Journal.open(log.parent) as journal:
        assert journal.losses[0].is_stale


async def test_clean_shutdown_leaves_only_the_database(tmp_path):
    async with Journal.open(tmp_path) as journal:
        await journal.saved()
        add(journal)
        await journal.saved()
    assert [each.name for each in tmp_path.glob(f"{NAME}*")] == [NAME]


@pytest.mark.parametrize("seed", range(3))
async def test_repeated_crashes_keep_every_commit(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(redo, "MAX_BYTES", 1000)
    rng, folder = random.Random(seed), tmp_path / "data"
    messages, values = dict[int, bytes](), dict[str, bytes]()
    for life in range(8):
        async with Journal.open(folder, sync="normal") as journal:
            found = [*journal.read_now(journal.waiting.get(("q", 4), ())), *journal.returned]
            assert {each.id: each.record for each in found} == messages
            assert {key: value for key, (_, value) in journal.entries.get("string", {}).items()} == values
            for _ in range(40):
                key, content, id_ = str(rng.randrange(5)), rng.randbytes(20), rng.choice([*messages] or [0])
                match rng.choices(range(6), (8, 3, 5, 3, 2, 0.3))[0]:
                    case 0:
                        messages[add(journal, content)] = content
                    case 1 if id_:
                        journal.mark_delivered(id_, 0)
                    case 2 if id_:
                        journal.remove(id_)
                        del messages[id_]
                    case 3:
                        journal.put("string", key, content)
                        values[key] = content
                    case 4:
                        journal.drop("string", key)
                        values.pop(key, None)
                    case 5:
                        journal.remove_queue("q", journal.last_id)
                        messages.clear()
                    case _:
                        pass
                if rng.random() < 0.7:
                    await journal.saved()
                    assert {key: journal.read_string(key) for key in values} == values
            await journal.saved()
            folder = crash(journal, tmp_path / str(life))


async def test_temporary_queue_writes_nothing(tmp_path, syncs):
    async with Journal.open(tmp_path) as journal:
        (broker := MemoryBroker()).keep(journal)
        await journal.saved()
        syncs.clear()
        broker.declare(Topology(queues=(Queue("replies"),)), auto_delete=True)
        broker.delete_queue("replies")
        await journal.saved()
        assert syncs == []
