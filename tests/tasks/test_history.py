"""The records that executors and submitters write to the history."""

from datetime import UTC, datetime

import anyio
import pytest
from msgspec import Raw
from msgspec.structs import replace

from fogactors.bus import Message
from fogactors.embedded.journal import Journal
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import embedded_store, local_store
from fogactors.errors import ChildCrashed, StoreUnavailable
from fogactors.features.client import CLIENT_HOOKS
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.program import Program
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.history import JSON_BYTES, UNWRITTEN_BYTES, WRITE_EVERY_S, HistoryConfig, HistoryWriter, records_of
from fogactors.util.timings import Timings
from fogactors.wire.messages import TaskMessage
from fogactors.wire.topology import DLX
from tests.store.test_contract_history import chunks_in
from tests.support.polling import eventually
from tests.support.up import embedded_settings
from tests.tasks import fog_tasks
from tests.tasks.harness import fog, message
from tests.tasks.payloads.support import limit_disk

pytestmark = pytest.mark.asyncio

AT = datetime(2030, 1, 1, tzinfo=UTC)


async def records(store):
    return [record for chunk in await chunks_in(local_store(store)) for record in records_of(chunk)]


def add(writer, id_, args=b"{}"):
    writer.add(TaskMessage(id=id_, name="t", args=Raw(args), created=AT), "q", "queued", AT)


async def test_each_attempt_is_recorded_with_worker_and_traceback():
    async with fog(history=True) as system:
        system.fail_next(fog_tasks.flaky, ChildCrashed("killed"))
        async with Submitter(
            system.bus, local_store(system.store), system.tiers, CLIENT_HOOKS, history=True
        ) as submitter:
            await (await submitter.submit(fog_tasks.flaky, "a", 1)).result(timeout=10)
    found = {each.state: each for each in await records(system.store) if each.state != "running"}
    assert {state: each.attempt for state, each in found.items()} == {
        "queued": 1,
        "crashed": 1,
        "retrying": 1,
        "succeeded": 2,
    }
    assert "in flaky" in found["retrying"].error.traceback
    end = found["succeeded"]
    assert (end.worker, end.queue, end.args) == ("node/light", "tasks.normal", b'{"name":"a","failures":1}')
    assert end.value == b"2"


async def test_long_task_appears_in_history_while_running():
    async with fog(history=True, drain_s=0.01) as system:
        await system.submit(fog_tasks.hold, "a")

        async def is_written():
            return any(each.state == "running" for each in await records(system.store))

        await eventually(is_written, "a record")
    assert [each.state for each in await records(system.store) if each.worker] == ["running", "handed_back"]


@pytest.mark.virtual_time
async def test_every_write_includes_the_running_tasks():
    async with fog(history=True, drain_s=0.01, timings=Timings(executor_tick_s=10)) as system:
        await system.submit(fog_tasks.hold, "a")
        await anyio.sleep(1.5 * WRITE_EVERY_S)
        assert [record.state for record in await records(system.store) if record.worker] == ["running"]


async def test_newest_records_are_buffered_during_store_outage():
    store = Keyspace()
    writer, count = HistoryWriter(local_store(store)), 2 * UNWRITTEN_BYTES // JSON_BYTES
    for number in range(count):
        add(writer, str(number), b"1" * 2 * JSON_BYTES)
    store.unavailable = True
    with pytest.raises(StoreUnavailable):
        await writer.write()
    store.unavailable = False
    await writer.write()
    found = await records(store)
    assert count / 3 < len(found) <= count / 2
    assert (found[-1].id, len(found[-1].args)) == (str(count - 1), JSON_BYTES)


async def test_unencodable_record_does_not_affect_others():
    store = Keyspace()
    writer = HistoryWriter(local_store(store))
    for id_ in ("a", "\ud800", "b"):
        add(writer, id_)
    await writer.write()
    assert [each.id for each in await records(store)] == ["a", "b"]


async def test_journal_preserves_bounded_history_across_restart(tmp_path):
    for chunk, kept in ((b"a", [b"a"]), (b"b", [b"a", b"b"]), (b"c", [b"b", b"c"])):
        async with Journal.open(tmp_path, sync="normal") as journal:
            keyspace = Keyspace()
            keyspace.keep(journal)
            store = local_store(keyspace)
            await store.history.limit(60, 500)
            await store.history.append(chunk)
            assert await chunks_in(store) == kept


async def test_reaper_sets_history_limits():
    async with Program.start(Settings(history=HistoryConfig(max_mb=1)), ("dlq-reaper",), is_shared=True) as program:
        for _ in range(10):
            await program.context.store.history.append(bytes(200_000))

        async def is_trimmed():
            return len(await chunks_in(program.context.store)) == 5

        await eventually(is_trimmed, "a history of 1 MiB")


@pytest.mark.parametrize(("max_mb", "kept"), [(64, 15), (4, 20)])
async def test_small_disk_reduces_only_the_default_history_size(tmp_path, monkeypatch, max_mb, kept):
    limit_disk(monkeypatch, tmp_path, 200)
    settings = replace(embedded_settings(), history=HistoryConfig(max_mb=max_mb))
    async with (
        Journal.open(tmp_path, sync="normal") as journal,
        Program.start(settings, ("dlq-reaper",), journal=journal, is_shared=True) as program,
    ):
        for _ in range(25):
            await program.context.store.history.append(bytes(200_000))

        async def is_trimmed():
            return len(await chunks_in(program.context.store)) == kept

        await eventually(is_trimmed, "a trimmed history")


async def test_reaper_records_outcome_of_task_dead_lettered_by_broker():
    async with Program.start(Settings(), ("dlq-reaper",), is_shared=True) as program:
        bus = program.context.create_bus("test")
        await bus.open()
        await bus.publish(DLX, "task.failed", Message(message(fog_tasks.add), type="task"))
        await eventually(
            lambda: embedded_store(program.settings.store.url).execute("HLEN", "fog:dlq:letters"), "the dead letter"
        )
    assert [(each.id, each.state) for each in await records(embedded_store(program.settings.store.url))] == [
        ("foreign-1", "failed")
    ]
