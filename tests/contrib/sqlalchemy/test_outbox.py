"""Test the outbox on SQLite, with the test kit. The asynchronous engine covers what both kinds of engine share."""

import sys
import time
from collections.abc import AsyncIterator, Generator
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any

import anyio
import anyio.to_thread
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import scoped_session, sessionmaker

from fogactors import (
    Context,
    Execution,
    Flow,
    Middleware,
    Outgoing,
    Service,
    TaskFailed,
    add_middleware,
    chain,
    gather,
    remove_middleware,
)
from fogactors.contrib.sqlalchemy import AsyncOutbox, Outbox
from fogactors.embedded.store.registry import local_store
from fogactors.errors import ConfigError, NoTierFits, TaskDefinitionError, UsageError
from fogactors.payloads.index import OUTBOXES
from fogactors.service.client.direct import DirectClient
from fogactors.service.outbox.publisher import OutboxPublisher
from fogactors.service.outbox.table import new_row_id
from fogactors.util.clock import unix_time, utc_now
from fogactors.util.timings import Timings
from tests.ops.test_problems import told
from tests.support.errors import Mentions, raises
from tests.support.polling import TIMEOUT_S, eventually

pytestmark = pytest.mark.asyncio
KINDS = pytest.mark.parametrize("wrap", [lambda call: call, chain], ids=["task", "flow"])


class App:
    """A service with an outbox. `runs` lists the arguments that `echo` has received."""

    def __init__(self, path: Path, metadata: sa.MetaData, name: str = "shop") -> None:
        self.service = Service(name)
        self.service.internals.connection.timings = Timings(outbox_sweep_s=0.02)
        self.engine = create_async_engine(f"sqlite+aiosqlite:///{path}", poolclass=sa.NullPool)
        self.sync_engine = sa.create_engine(f"sqlite:///{path}", poolclass=sa.NullPool)
        self.sessions = async_sessionmaker(self.engine)
        self.outbox = AsyncOutbox(self.service, self.engine, metadata)
        self.table = self.outbox.table
        metadata.create_all(self.sync_engine)
        self.runs: list[str] = []

        @self.service.task
        async def echo(text: str) -> str:
            self.runs.append(text)
            return text

        self.echo = echo

    async def commit(self, work: Any) -> Any:
        async with self.sessions.begin() as session:
            return await self.outbox.submit(session, work)

    async def execute(self, statement: sa.Executable) -> None:
        async with self.engine.begin() as connection:
            await connection.execute(statement)

    async def rows(self) -> list[Any]:
        async with self.engine.connect() as connection:
            return list(await connection.execute(self.table.select()))

    async def is_empty(self) -> bool:
        return not await self.rows()


@pytest.fixture
def app(tmp_path: Path) -> App:
    return App(tmp_path / "shop.db", sa.MetaData())


@KINDS
async def test_client_publishes_after_commit_without_a_sweeper(app: App, wrap):
    async with app.service.testing(background=False):
        handle = await app.commit(wrap(app.echo.call("a")))
        assert await handle.result(TIMEOUT_S) == "a"
    assert await app.is_empty()


@KINDS
async def test_worker_publishes_rows_of_an_unconnected_client(app: App, wrap):
    handle = await app.commit(wrap(app.echo.call("a")))
    assert [row.task_id for row in await app.rows()] == [handle.id]
    async with app.service.testing():
        assert await handle.result(TIMEOUT_S) == "a"


@pytest.mark.usefixtures("in_memory")
@pytest.mark.parametrize("uses_kit", [False, True], ids=["in process", "kit"])
async def test_process_in_memory_leaves_the_rows_of_other_processes(app: App, uses_kit: bool):
    await app.commit(app.echo.call("other"))
    await app.execute(app.table.update().values(id="0" * 32))
    async with app.service.testing() if uses_kit else app.service:
        handle = await app.commit(app.echo.call("own"))
        await handle.result(TIMEOUT_S)
    assert app.runs == ["own"]
    assert [(row.id, row.attempts) for row in await app.rows()] == [("0" * 32, 0)]


async def test_site_leaves_the_rows_that_the_center_has_written(app: App, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("FOGACTORS_BUS__URL", "amqp://127.0.0.1:1")
        patch.setenv("FOGACTORS_STORE__URL", "redis://127.0.0.1:1")
        patch.setattr(OutboxPublisher, "wake", lambda _: None)
        central = await app.commit(app.echo.call("central"))
    monkeypatch.setattr(DirectClient, "is_forwarded", True)
    async with app.service.testing():
        await (await app.commit(app.echo.call("local"))).result(TIMEOUT_S)
    assert app.runs == ["local"]
    assert [(row.task_id, row.attempts) for row in await app.rows()] == [(central.id, 0)]


async def test_only_committed_work_runs(app: App):
    async with app.service.testing(background=False) as fog, app.sessions() as session:
        await app.outbox.submit(session, app.echo.call("rolled back"))
        await session.rollback()
        await app.outbox.submit(session, app.echo.call("outer"))
        savepoint = await session.begin_nested()
        await app.outbox.submit(session, app.echo.call("savepoint rolled back"))
        await savepoint.rollback()
        async with session.begin_nested():
            last = await app.outbox.submit(session, app.echo.call("savepoint released"))
        await (await app.echo.submit("meanwhile")).result(TIMEOUT_S)
        assert app.runs == ["meanwhile"]
        await session.commit()
        await last.result(TIMEOUT_S)
        await fog.wait_idle()
    assert sorted(app.runs) == ["meanwhile", "outer", "savepoint released"]


async def test_connection_can_replace_a_session(app: App):
    async with app.service.testing():
        async with app.engine.begin() as connection:
            handle = await app.outbox.submit(connection, app.echo.call("a"))
        assert await handle.result(TIMEOUT_S) == "a"


@KINDS
async def test_synchronous_session_publishes_after_commit(app: App, wrap):
    outbox = Outbox(app.service, app.sync_engine, app.table.metadata)

    def submit() -> str:
        session = scoped_session(sessionmaker(app.sync_engine))
        handle = outbox.submit(session, wrap(app.echo.call("a")))
        session.commit()
        return handle.result(TIMEOUT_S)

    async with app.service.testing(background=False):
        assert await anyio.to_thread.run_sync(submit) == "a"


@KINDS
async def test_row_that_is_published_again_runs_once(app: App, wrap):
    handle = await app.commit(wrap(app.echo.call("a")))
    [row] = await app.rows()
    async with app.service.testing() as fog:
        await handle.result(TIMEOUT_S)
        await eventually(app.is_empty)
        await app.execute(app.table.insert().values(row._asdict()))
        await eventually(app.is_empty)
        await fog.wait_idle()
    assert app.runs == ["a"]


@KINDS
async def test_work_can_be_cancelled_before_it_is_published(app: App, wrap):
    async with app.service.testing() as fog:
        async with app.sessions.begin() as session:
            handle = await app.outbox.submit(session, wrap(app.echo.call("a")))
            await handle.cancel()
        await eventually(app.is_empty)
        await fog.wait_idle()
        assert (await handle.outcome(TIMEOUT_S)).state == "cancelled"
    assert app.runs == []


async def test_duplicate_key_resolves_to_the_first_result(app: App):
    keyed = app.echo.options(idempotency_key="key")
    async with app.service.testing():
        await keyed.submit("first")
        second = await app.commit(keyed.call("first"))
        assert await second.result(TIMEOUT_S) == "first"
        assert app.runs == ["first"]


async def test_worker_tells_the_reaper_that_it_sweeps_the_outbox(app: App):
    app.service.internals.connection.timings = Timings(outbox_sweep_s=0.02, horizon_s=0)
    async with app.service.testing() as fog:
        await eventually(lambda: fog.store.execute("HGET", OUTBOXES, "swept shop"), "the mark")


async def test_key_of_a_different_request_becomes_a_dead_letter(app: App):
    keyed = app.echo.options(idempotency_key="key")
    async with app.service.testing() as fog:
        await (await keyed.submit("first")).result(TIMEOUT_S)
        second = await app.commit(keyed.call("second"))
        with pytest.raises(TaskFailed, match="IdempotencyConflict"):
            await second.result(TIMEOUT_S)
        assert (await fog.dead_letters.wait_for()).id == second.id
        assert app.runs == ["first"]


async def test_task_may_return_a_flow(app: App):
    @app.service.task
    async def twice(text: str) -> Flow[list[str]]:
        return gather([app.echo.call(text), app.echo.call(text)])

    async with app.service.testing():
        assert await (await app.commit(twice.call("a"))).result(TIMEOUT_S) == ["a", "a"]


async def test_empty_flow_needs_no_row(app: App):
    assert await (await app.commit(gather([]))).result(TIMEOUT_S) == []
    assert await app.is_empty()


async def test_delay_is_kept(app: App):
    earliest = utc_now() + timedelta(seconds=599)
    handle = await app.commit(app.echo.options(delay_s=600).call("a"))
    async with app.service.testing():
        assert (await handle.outcome(TIMEOUT_S)).finished >= earliest


async def test_deadline_includes_the_time_in_the_outbox(app: App):
    handle = await app.commit(app.echo.options(deadline_s=0.05).call("a"))
    await anyio.sleep(0.1)
    async with app.service.testing():
        assert (await handle.outcome(TIMEOUT_S)).state == "expired"


@KINDS
async def test_headers_come_from_the_submitter(app: App, wrap):
    tenant = "submitter"
    seen: list[str] = []

    class Tenants(Middleware):
        @contextmanager
        def submit(self, outgoing: Outgoing) -> Generator[None]:
            outgoing.headers["tenant"] = tenant
            yield

        @asynccontextmanager
        async def execute_async(self, execution: Execution) -> AsyncIterator[None]:
            seen.append(execution.headers["tenant"])
            yield

    middleware = Tenants()
    add_middleware(middleware)
    try:
        handle = await app.commit(wrap(app.echo.call("a")))
        tenant = "sweeper"
        async with app.service.testing():
            await handle.result(TIMEOUT_S)
    finally:
        remove_middleware(middleware)
    assert seen == ["submitter"]


@KINDS
async def test_work_from_a_task_keeps_its_correlation_id(app: App, wrap):
    @app.service.task
    async def child(ctx: Context = Context()) -> str:
        return ctx.correlation_id

    @app.service.task
    async def parent() -> str:
        return await (await app.commit(wrap(child.call()))).result(TIMEOUT_S)

    async with app.service.testing():
        handle = await parent.submit()
        assert await handle.result(TIMEOUT_S) == handle.id


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
async def test_unawaited_submission_fails_the_task(app: App):
    @app.service.task
    async def forget() -> None:
        async with app.sessions.begin() as session:
            _ = app.outbox.submit(session, app.echo.call("a"))

    async with app.service.testing():
        with raises(TaskFailed, "NotAwaited"):
            await (await forget.submit()).result(TIMEOUT_S)


async def test_rejected_publish_is_retried(app: App):
    async with app.service.testing() as fog:
        fog.broker.faults.reject("work.shop", times=2)
        assert await (await app.commit(app.echo.call("a"))).result(TIMEOUT_S) == "a"


async def test_unreadable_rows_are_kept_and_do_not_block_others(app: App):
    row = {"service": "shop", "task_id": "", "body": b'{"type":"newer"}', "created": 0}
    await app.execute(app.table.insert().values([{"id": new_row_id(), **row} for _ in range(110)]))
    async with app.service.testing(background=False):
        assert await (await app.commit(app.echo.call("a"))).result(TIMEOUT_S) == "a"
    assert [row.error for row in await app.rows()] == [Mentions("newer")] * 110


@pytest.mark.parametrize(
    ("due_in_s", "is_published"), [(-1, True), (80, False), (3600, True)], ids=["expired", "held", "clock set back"]
)
async def test_leased_row_is_skipped_until_its_lease_expires(app: App, due_in_s: float, is_published: bool):
    await app.commit(app.echo.call("leased"))
    await app.execute(app.table.update().values(due=unix_time() + due_in_s))
    async with app.service.testing():
        await (await app.commit(app.echo.call("new"))).result(TIMEOUT_S)
    assert await app.is_empty() == is_published


async def test_services_can_share_a_table(app: App, tmp_path: Path):
    other = App(tmp_path / "shop.db", app.table.metadata, "other")
    await other.commit(other.echo.call("b"))
    async with app.service.testing():
        await (await app.commit(app.echo.call("a"))).result(TIMEOUT_S)
    assert [row.service for row in await app.rows()] == ["other"]
    assert len(app.table.indexes) == 1


@pytest.mark.parametrize("damage", ["UPDATE fogactors_outbox SET body = x'00'", "DROP TABLE fogactors_outbox"])
async def test_status_reports_outbox_that_is_not_draining(app: App, damage: str):
    async def is_reported() -> bool:
        return Mentions("database_outbox_stalled", "shop") in told(processes=await local_store(fog.store).heartbeats())

    await app.commit(app.echo.call("a"))
    await app.execute(sa.text(damage))
    async with app.service.testing(roles=("heartbeat",)) as fog:
        await eventually(is_reported)


@KINDS
@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"tier": "none"}, NoTierFits),
        ({"idempotency_key": "k" * 201}, TaskDefinitionError),
        ({"delay_s": 60, "deadline_s": 5}, TaskDefinitionError),
    ],
)
async def test_invalid_work_is_rejected_in_the_transaction(app: App, wrap, options, error):
    with pytest.raises(error):
        await app.commit(wrap(app.echo.options(**options).call("a")))


@KINDS
async def test_work_of_another_service_is_rejected(app: App, wrap, tmp_path: Path):
    other = App(tmp_path / "other.db", sa.MetaData(), "other")
    with raises(TaskDefinitionError, "service other"):
        await app.commit(wrap(other.echo.call("a")))


async def test_session_of_another_engine_is_rejected(app: App, tmp_path: Path):
    app.sessions = App(tmp_path / "other.db", sa.MetaData(), "other").sessions
    with raises(UsageError, "engine"):
        await app.commit(app.echo.call("a"))


async def test_session_with_binds_must_bind_the_table(app: App):
    app.sessions = async_sessionmaker()
    with raises(UsageError, "outbox.table", "binds"):
        await app.commit(app.echo.call("a"))
    app.sessions = async_sessionmaker(binds={app.table: app.engine})
    await app.commit(app.echo.call("a"))
    assert len(await app.rows()) == 1


@pytest.mark.slow
@pytest.mark.system
async def test_forked_process_does_not_inherit_pooled_connections(tmp_path: Path):
    program = """
import os, sqlalchemy as sa
from fogactors import Service
from fogactors.contrib.sqlalchemy import Outbox
engine = sa.create_engine("sqlite:///shop.db")
outbox = Outbox(Service("shop"), engine, sa.MetaData())
engine.connect().close()
if os.fork():
    os.wait()
print(engine.pool.checkedin())
"""
    done = await anyio.run_process([sys.executable, "-c", program], cwd=tmp_path)
    assert done.stdout.split() == [b"0", b"1"]


async def test_row_is_not_saved_in_the_schema_of_a_tenant(app: App):
    tenant_engine = app.engine.execution_options(schema_translate_map={None: "tenant"})
    async with tenant_engine.begin() as connection:
        await connection.execute(sa.text("ATTACH ':memory:' AS tenant"))
        await connection.run_sync(app.table.create)
        app.sessions = async_sessionmaker(connection)
        handle = await app.commit(app.echo.call("a"))
    assert [row.task_id for row in await app.rows()] == [handle.id]


async def test_in_memory_database_is_rejected(app: App):
    with raises(ConfigError, "file"):
        Outbox(app.service, sa.create_engine("sqlite://"), sa.MetaData())


async def test_handle_waits_while_the_commit_is_connecting_the_service(app: App):
    service = Service("script", url="memory://")
    outbox = Outbox(service, app.sync_engine, app.table.metadata)
    echo = service.task(app.echo.fn)

    def submit() -> str:
        with sessionmaker(app.sync_engine).begin() as session:
            handle = outbox.submit(session, echo.call("a"))
        deadline = time.monotonic() + TIMEOUT_S
        while service.internals.connection.pinned_loop is None:  # The workers start after this point.
            assert time.monotonic() < deadline
            time.sleep(0)
        try:
            return handle.result(TIMEOUT_S)
        finally:
            service.blocking.disconnect()

    assert await anyio.to_thread.run_sync(submit) == "a"


@KINDS
async def test_row_that_outlives_its_result_does_not_run_again(app: App, wrap):
    handle = await app.commit(wrap(app.echo.call("a")))
    [row] = await app.rows()
    async with app.service.testing() as fog:
        await handle.result(TIMEOUT_S)
        await eventually(app.is_empty)
        fog.store.expire_now("results")
        fog.store.delete("fog:flow:*")
        await app.execute(app.table.insert().values(row._asdict() | {"attempts": 1}))  # Its deletion has failed.
        await eventually(app.is_empty)
        await (await app.echo.submit("b")).result(TIMEOUT_S)
        await fog.wait_idle()
    assert app.runs == ["a", "b"]
