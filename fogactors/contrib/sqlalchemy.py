"""Submit tasks and flows as part of a SQLAlchemy transaction. This module requires the `sqlalchemy` extra."""

from collections.abc import Callable
from functools import partial
from typing import Final, overload
from weakref import WeakSet

import anyio.to_thread
import sqlalchemy as sa
from sqlalchemy import event
from sqlalchemy.exc import UnboundExecutionError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from fogactors import Flow, FlowHandle, Handle, Service, TaskCall
from fogactors.errors import ConfigError, UsageError
from fogactors.extend import (
    TABLE_NAME,
    BlockingFlowHandle,
    BlockingHandle,
    LeasedRow,
    OutboxPublisher,
    OutboxWriter,
    Queries,
    Row,
    RowLease,
    must_await,
)
from fogactors.util.forks import at_fork

__all__ = ["AsyncOutbox", "Outbox"]

_Transaction = Session | scoped_session[Session] | sa.Connection
_AsyncTransaction = AsyncSession | async_scoped_session[AsyncSession] | AsyncConnection

_HAS_ROWS: Final = "fogactors.outbox"
"""The key in `Session.info` for the publishers to wake after the next commit."""
_background_engines: Final[WeakSet[sa.Engine]] = WeakSet()
"""The engines that publishers use in background threads."""


def _forget_connections() -> None:
    """Keep a forked process from using its parent's connections.

    Disposing of an engine before the fork is not enough, because a publisher may open another connection afterward.
    """
    for engine in _background_engines:
        engine.dispose(close=False)


at_fork(after_in_child=_forget_connections)


class Outbox:
    """A transactional outbox for a synchronous engine.

    Create it in the module that defines the service, so that workers publish any rows that a client has left behind.
    The pattern is described in Chris Richardson's *Microservices Patterns*.

    Args:
        service: The service whose tasks to submit.
        engine: The engine that the application's sessions use.
        metadata: The collection to which the table `fogactors_outbox` is added, such as `Base.metadata`. Create the
            table like your other tables. Several services can share it.
        on: The label or node name that a worker must have to sweep the table. By default, every worker sweeps it.

    Attributes:
        table: The table.

    Raises:
        ConfigError: The engine is asynchronous or cannot open a second connection, the service is the default service,
            or the label is invalid.
    """

    def __init__(self, service: Service, engine: sa.Engine, metadata: sa.MetaData, *, on: str | None = None) -> None:
        if not isinstance(engine, sa.Engine):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ConfigError(f"Outbox takes an Engine, not {type(engine).__name__}; AsyncOutbox takes an AsyncEngine")
        _check_pool(engine)
        self.table = _define_table(metadata)
        self._service = service.name
        self._engine = engine
        self._writer = OutboxWriter(service)
        publisher = OutboxPublisher(service, self._run_queries, on)
        self._insert = partial(_insert, engine, self.table, publisher)
        _background_engines.add(engine)

    @overload
    def submit[R](self, session: _Transaction, work: Flow[R], /) -> BlockingFlowHandle[R]: ...
    @overload
    def submit[R](self, session: _Transaction, work: TaskCall[R], /) -> BlockingHandle[R]: ...
    def submit[R](self, session: _Transaction, work: TaskCall[R] | Flow[R], /) -> BlockingHandle[R]:
        """Submit a task or a flow if, and only if, the session's transaction commits.

        The broker and the store are not contacted, unless the arguments contain a `File` or exceed 1 MiB.

        Args:
            session: A session or a connection of the outbox's engine.
            work: A flow, or a task with its arguments, such as `charge.call("order-7")`.

        Returns:
            The handle. You can save its ID in the same transaction, but must commit before you wait for its result.

        Raises:
            UsageError: The session does not belong to the outbox's engine.
            FogError: The work is invalid, or its payloads cannot be uploaded. See `Service.submit`.
        """
        if isinstance(session, scoped_session):
            session = session()
        _check_type(session, Session, sa.Connection)
        return self._writer.write_blocking(work, partial(self._insert, session))

    async def _run_queries[T](self, function: Callable[[Queries], T]) -> T:
        # The default limiter may be exhausted by threads that are waiting for the results of these rows.
        limiter = anyio.CapacityLimiter(1)
        return await anyio.to_thread.run_sync(self._transact, function, abandon_on_cancel=True, limiter=limiter)

    def _transact[T](self, function: Callable[[Queries], T]) -> T:
        with self._engine.connect() as connection, _begin(connection):
            return function(_Queries(connection, self.table, self._service))


class AsyncOutbox:
    """A transactional outbox for an asynchronous engine. See `Outbox` for details.

    Args:
        service: The service whose tasks to submit.
        engine: The engine that the application's sessions use.
        metadata: The collection to which the table `fogactors_outbox` is added, such as `Base.metadata`.
        on: The label or node name that a worker must have to sweep the table. By default, every worker sweeps it.

    Attributes:
        table: The table.

    Raises:
        ConfigError: The engine is synchronous or cannot open a second connection, the service is the default service,
            or the label is invalid.
    """

    def __init__(self, service: Service, engine: AsyncEngine, metadata: sa.MetaData, *, on: str | None = None) -> None:
        if not isinstance(engine, AsyncEngine):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise ConfigError(f"AsyncOutbox takes an AsyncEngine, not {type(engine).__name__}; Outbox takes an Engine")
        _check_pool(engine.sync_engine)
        self.table = _define_table(metadata)
        self._service = service.name
        self._engine = engine
        self._writer = OutboxWriter(service)
        publisher = OutboxPublisher(service, self._run_queries, on)
        self._insert = partial(_insert, engine.sync_engine, self.table, publisher)

    @overload
    async def submit[R](self, session: _AsyncTransaction, work: Flow[R], /) -> FlowHandle[R]: ...
    @overload
    async def submit[R](self, session: _AsyncTransaction, work: TaskCall[R], /) -> Handle[R]: ...
    @must_await()
    async def submit[R](self, session: _AsyncTransaction, work: TaskCall[R] | Flow[R], /) -> Handle[R]:
        """Submit a task or a flow if, and only if, the session's transaction commits.

        The service does not have to be connected, unless the arguments contain a `File` or exceed 1 MiB.

        Args:
            session: A session or a connection of the outbox's engine.
            work: A flow, or a task with its arguments, such as `charge.call("order-7")`.

        Returns:
            The handle. You can save its ID in the same transaction, but must commit before you wait for its result.

        Raises:
            UsageError: The session does not belong to the outbox's engine.
            FogError: The work is invalid, or its payloads cannot be uploaded. See `Service.submit`.
        """
        if isinstance(session, async_scoped_session):
            session = session()
        _check_type(session, AsyncSession, AsyncConnection)
        return await self._writer.write(work, lambda row: session.run_sync(self._insert, row))

    async def _run_queries[T](self, function: Callable[[Queries], T]) -> T:
        def run(connection: sa.Connection) -> T:
            with _begin(connection):
                return function(_Queries(connection, self.table, self._service))

        async with self._engine.connect() as connection:
            return await connection.run_sync(run)


def _begin(connection: sa.Connection) -> sa.RootTransaction:
    """Start a publisher's transaction. The pool restores the application's isolation level afterward."""
    # At a stricter level, publishers abort each other, and MySQL locks the gaps into which the application inserts.
    if connection.dialect.name in ("postgresql", "mysql", "mariadb"):
        connection.execution_options(isolation_level="READ COMMITTED")
    return connection.begin()


def _check_pool(engine: sa.Engine) -> None:
    if isinstance(engine.pool, (sa.StaticPool, sa.SingletonThreadPool)):
        raise ConfigError(
            f"an outbox reads committed rows on a separate connection, which {type(engine.pool).__name__} cannot "
            "provide; with SQLite, use a file instead of an in-memory database"
        )


def _check_type(session: object, *expected: type) -> None:
    if not isinstance(session, expected):
        names = " or ".join(kind.__name__ for kind in expected)
        raise UsageError(f"the first argument of submit must be of type {names}, not {type(session).__name__}")


def _define_table(metadata: sa.MetaData) -> sa.Table:
    return sa.Table(
        TABLE_NAME,
        metadata,
        sa.Column("id", sa.String(32), primary_key=True),
        sa.Column("service", sa.String(50), nullable=False),
        sa.Column("task_id", sa.String(200), nullable=False),
        sa.Column("body", sa.LargeBinary(2**32 - 1), nullable=False),  # Without a length, MySQL allows only 64 KiB.
        sa.Column("created", sa.Double, nullable=False),
        sa.Column("due", sa.Double, nullable=False, default=0.0),
        sa.Column("lease", sa.String(32), nullable=False, default=""),
        sa.Column("attempts", sa.Integer, nullable=False, default=0),
        sa.Column("error", sa.Text, nullable=False, default=""),
        sa.Index("fogactors_outbox_due", "service", "due", "created"),
        keep_existing=True,
    )


def _insert(
    engine: sa.Engine, table: sa.Table, publisher: OutboxPublisher, session: Session | sa.Connection, row: Row
) -> None:
    """Insert a row in the caller's transaction, and wake the publisher when that transaction commits."""
    statement = table.insert()
    if _pool_for(statement, session) is not engine.pool:
        raise UsageError(
            f"the session does not use the outbox's engine for the table {TABLE_NAME}; create the outbox with the "
            "session's engine or, if the session has several, add `outbox.table: engine` to its `binds`"
        )
    # The session may use the schema of a tenant, which no publisher reads.
    schemas = engine.get_execution_options().get("schema_translate_map")
    session.execute(statement, row, execution_options={"schema_translate_map": schemas})

    # A `Connection` has no after-commit event, so its rows wait for the next sweep.
    if isinstance(session, Session):
        if _HAS_ROWS not in session.info:
            session.info[_HAS_ROWS] = set()
            event.listen(session, "after_commit", _wake_publishers)
        session.info[_HAS_ROWS].add(publisher)


def _pool_for(statement: sa.Insert, session: Session | sa.Connection) -> sa.Pool | None:
    """Return the pool of the engine that would execute a statement, or `None` if the session has no engine for it."""
    if isinstance(session, sa.Connection):
        return session.engine.pool
    try:
        return session.get_bind(clause=statement).engine.pool
    except UnboundExecutionError:
        return None


def _wake_publishers(session: Session) -> None:
    if session.in_nested_transaction():  # Only a savepoint was released.
        return
    publishers = session.info.get(_HAS_ROWS)
    while publishers:
        publishers.pop().wake()


class _Queries:
    """The implementation of `Queries` within one transaction."""

    def __init__(self, connection: sa.Connection, table: sa.Table, service: str) -> None:
        self._connection = connection
        self._table = table
        self._is_own = table.c.service == service

    def lease(self, lease: RowLease) -> list[LeasedRow]:
        columns = self._table.c
        is_available = self._is_own & ~columns.due.between(lease.now, lease.horizon)
        if lease.prefix:
            is_available &= columns.id.startswith(lease.prefix)
        if lease.excluded_suffix:
            is_available &= ~columns.id.endswith(lease.excluded_suffix)
        first = sa.select(columns.id).where(is_available).order_by(columns.due, columns.created).limit(lease.limit)
        row_ids = self._connection.scalars(first.with_for_update(skip_locked=True)).all()
        if not row_ids:
            return []

        # SQLite has no row locks, so another publisher may have leased some of these rows in the meantime.
        is_selected = columns.id.in_(row_ids)
        update = self._table.update().where(is_selected, is_available)
        self._connection.execute(update.values(due=lease.until, lease=lease.token, attempts=columns.attempts + 1))
        leased = sa.select(columns.id, columns.body, columns.attempts).where(is_selected, columns.lease == lease.token)
        return [LeasedRow(*row) for row in self._connection.execute(leased.order_by(columns.created))]

    def delete(self, row_ids: list[str]) -> None:
        self._connection.execute(self._table.delete().where(self._table.c.id.in_(row_ids)))

    def postpone(self, row_id: str, due: float, error: str) -> None:
        self._connection.execute(self._table.update().where(self._table.c.id == row_id).values(due=due, error=error))

    def count_stalled(self, attempts: int, now: float, age_s: float) -> int:
        columns = self._table.c
        is_stalled = (columns.attempts >= attempts) | ~columns.created.between(now - age_s, now + age_s)
        return self._connection.execute(sa.select(sa.func.count()).where(self._is_own, is_stalled)).scalar_one()
