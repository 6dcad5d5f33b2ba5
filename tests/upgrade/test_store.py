"""The conversion of the store entries of journal version 2."""

from __future__ import annotations

import json
import signal
import sqlite3
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import anyio
import pytest

from fogactors.errors import ConfigError
from fogactors.journal import NAME, Journal
from fogactors.store import AttemptStart, Keyspace, Store, local_store
from fogactors.store.embedded.upgrade import upgrade
from fogactors.store.flows import START
from fogactors.store.limits import Permit
from tests.upgrade.fixture import IDS, restore

pytestmark = pytest.mark.asyncio

DELETE_CONFIRMS = "DELETE FROM entries WHERE kind = 'flow' AND CAST(value AS TEXT) LIKE '%confirmed%'"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    restore(tmp_path)
    return tmp_path


def sql(data: Path, statement: str, *parameters) -> list[tuple]:
    with closing(sqlite3.connect(data / NAME)) as journal, journal:
        return journal.execute(statement, parameters).fetchall()


def put(data: Path, kind: str, key: str, value: object) -> None:
    sql(data, "REPLACE INTO entries VALUES (?, ?, NULL, ?)", kind, key, json.dumps(value).encode())


def contents(data: Path) -> list[list[tuple]]:
    return [sql(data, each) for each in ("PRAGMA user_version", "SELECT * FROM entries", "SELECT * FROM history")]


def load(journal: Journal) -> Keyspace:
    keyspace = Keyspace()
    keyspace.keep(journal)
    return keyspace


@asynccontextmanager
async def upgraded(data: Path) -> AsyncIterator[Store]:
    """Upgrade and then reopen the journal, so that the tests see only what was saved."""
    async with Journal.open(data) as journal:
        await upgrade(journal, load(journal))
    async with Journal.open(data) as journal:
        yield local_store(load(journal))


async def test_upgrade_is_logged_and_sets_the_version(data, caplog):
    async with upgraded(data):
        assert sql(data, "PRAGMA user_version") == [(3,)]  # Earlier versions reject anything above 2.
    assert str(data) in caplog.text


async def test_obsolete_entries_are_deleted(data):
    async with upgraded(data):
        assert sql(data, "SELECT * FROM entries WHERE kind IN ('result', 'flow') OR key = 'rpc.fogactors.store'") == []


@pytest.mark.parametrize(
    ("kind", "prefix"),
    [("result", "result"), ("claim", "once"), ("steps", "steps"), ("attempt", "attempt"), ("limit", "limit:state")],
)
async def test_expiry_time_is_preserved(data, kind, prefix):
    expires = time.time() + 500
    sql(data, "UPDATE entries SET expires = ? WHERE kind = ?", expires, kind)
    [(key,), *_] = sql(data, "SELECT key FROM entries WHERE kind = ?", kind)
    async with upgraded(data) as store:
        before = time.time()
        left_s = await store.transport.command("test", "PTTL", f"fog:{prefix}:{key}") / 1000
        assert before - 1 < expires - left_s < time.time() + 1


async def test_cancellation_is_preserved(data):
    async with upgraded(data) as store:
        assert await store.cancelled() == {IDS["cancelled"]: 0}


async def test_crash_count_is_preserved(data):
    [(value,)] = sql(data, "SELECT value FROM entries WHERE kind = 'attempt'")
    async with upgraded(data) as store:
        assert await store.start_attempt(AttemptStart(**json.loads(value)[0] | {"start": "new"}), ttl_s=60) == 2


async def test_rate_limit_is_preserved(data):
    async with upgraded(data) as store:
        wait = await store.limits.acquire(Permit("shop shop.daily ", "channel", "ticket", "holder", 1, 86_400, 15))
    assert 86_000 < wait.rate_s < 86_400


async def test_held_permit_is_preserved(data):
    put(data, "limit", "key", {"permits": {"old": time.time() + 500}, "next_start": 0.0})
    async with upgraded(data) as store:
        assert not await store.limits.renew(Permit("key", "channel", "ticket", "new", 1, 0, 15))
        assert await store.limits.renew(Permit("key", "channel", "ticket", "old", 1, 0, 15))


async def test_history_beyond_the_default_limits_is_preserved(data):
    sql(data, "UPDATE history SET position = position - ?", 30 * 86_400 * 10**6)
    chunks = sql(data, "SELECT * FROM history")
    async with upgraded(data) as store:
        await store.history.append(b"new")
        assert (await store.history.read(0)).chunks[:-1] == chunks
        await store.history.limit(3600, 10**6)
        assert len(sql(data, "SELECT * FROM history")) == 1


async def test_upgrading_a_flow_does_not_restore_expired_task_results(data):
    sql(data, "DELETE FROM entries WHERE kind = 'result'")
    async with upgraded(data) as store:
        assert await store.result(f"{IDS['flow']}.1") is None
        assert await store.flows.results(IDS["flow"], 1, 0) is not None


async def test_confirmed_step_is_not_published_again(data):
    async with upgraded(data) as store:
        taken = await store.flows.take(IDS["flow"], 10, 60)
    assert (taken.steps, taken.in_flight) == ((), 1)


async def test_unconfirmed_step_is_republished_and_marked_as_a_repeat(data):
    sql(data, DELETE_CONFIRMS)
    async with upgraded(data) as store:
        taken = await store.flows.take(IDS["flow"], 10, 60)
    assert [(each.number, each.is_repeat) for each in taken.steps] == [(4, True)]


async def test_abandoned_flow_stays_finished(data):
    sql(data, DELETE_CONFIRMS)
    put(data, "flow", f"{IDS['flow']} 0000000099", {"type": "abandoned"})
    async with upgraded(data) as store:
        assert (await store.flows.state(IDS["flow"])).end == START
        assert {each.state for each in await store.flows.steps(IDS["flow"], 4)} == {"cancelled"}


async def test_invalid_entry_leaves_the_journal_unchanged(data):
    put(data, "claim", "broken-key", [])
    before = contents(data)
    async with Journal.open(data) as journal:
        with pytest.raises(ConfigError, match="broken-key"):
            await upgrade(journal, load(journal))
    assert contents(data) == before


async def test_full_disk_leaves_the_journal_unchanged(data):
    put(data, "steps", "task", {"large": "x" * 100_000})
    before = contents(data)
    async with Journal.open(data) as journal:
        journal._connection.execute("PRAGMA max_page_count = 1")
        with pytest.raises(ConfigError, match="disk is full"):
            await upgrade(journal, load(journal))
        assert contents(data) == before
        journal._connection.execute("PRAGMA max_page_count = 100000")  # Otherwise closing retries for ten seconds.


KILLED = """
import asyncio, os, pathlib, sys
from fogactors.journal import Journal
from fogactors.store import Keyspace
from fogactors.store.embedded.upgrade import upgrade

async def main():
    seen = []
    def kill_before_last_commit(statement):
        seen.append(statement)
        if statement == "COMMIT" and any("user_version" in each for each in seen):
            os.kill(os.getpid(), 9)
    async with Journal.open(pathlib.Path(sys.argv[1])) as journal:
        journal._connection.execute("PRAGMA cache_size = 1")  # Uncommitted pages reach the disk.
        journal._connection.set_trace_callback(kill_before_last_commit)
        keyspace = Keyspace()
        keyspace.keep(journal)
        await upgrade(journal, keyspace)

asyncio.run(main())
"""


async def test_kill_during_upgrade_leaves_journal_unchanged(data):
    before = contents(data)
    process = await anyio.run_process([sys.executable, "-c", KILLED, data], check=False, stderr=None)
    assert process.returncode == -signal.SIGKILL
    assert contents(data) == before
