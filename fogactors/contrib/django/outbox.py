"""Submit tasks and flows as part of a Django transaction."""
# pyright: basic, reportMissingImports=false, reportAttributeAccessIssue=false

from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from typing import Any, overload

import anyio.to_thread
from django.apps import apps
from django.db import connections, transaction
from django.db.models import F, Q

from fogactors import Flow, Service, TaskCall
from fogactors.errors import ConfigError, UsageError
from fogactors.extend import (
    BlockingFlowHandle,
    BlockingHandle,
    LeasedRow,
    OutboxPublisher,
    OutboxWriter,
    Queries,
    Row,
    RowLease,
)


class Outbox:
    """A transactional outbox in one of the project's databases.

    Create it in the module that defines the service, so that workers publish any rows that a client has left behind.
    To create its table, add `fogactors.contrib.django` to `INSTALLED_APPS` and run `manage.py migrate`.
    The pattern is described in Chris Richardson's *Microservices Patterns*.

    Args:
        service: The service whose tasks to submit.
        using: The alias of the database.
        on: The label or node name that a worker must have to sweep the table. By default, every worker sweeps it.

    Raises:
        ConfigError: The service is the default service, or the label is invalid.
    """

    def __init__(self, service: Service, *, using: str = "default", on: str | None = None) -> None:
        self._service = service.name
        self._using = using
        self._database_name: object = None
        self._writer = OutboxWriter(service)
        self._publisher = OutboxPublisher(service, self._run_queries, on)

    @overload
    def submit[R](self, work: Flow[R], /) -> BlockingFlowHandle[R]: ...
    @overload
    def submit[R](self, work: TaskCall[R], /) -> BlockingHandle[R]: ...
    def submit[R](self, work: TaskCall[R] | Flow[R], /) -> BlockingHandle[R]:
        """Submit a task or a flow if, and only if, the current transaction commits.

        Outside a transaction, the work is committed immediately. The broker and the store are not contacted, unless the
        arguments contain a `File` or exceed 1 MiB.

        Args:
            work: A flow, or a task with its arguments, such as `charge.call("order-7")`.

        Returns:
            The handle. You can save its ID in the same transaction, but must commit before you wait for its result.

        Raises:
            ConfigError: `fogactors.contrib.django` is not in `INSTALLED_APPS`. The commit also raises this error if the
                database is an in-memory SQLite database.
            FogError: The work is invalid, or its payloads cannot be uploaded. See `Service.submit`.
        """
        return self._writer.write_blocking(work, self._insert)

    def _insert(self, row: Row) -> None:
        database = connections[self._using]
        self._database_name = database.settings_dict["NAME"]
        _all_rows(self._using).create(**row)
        if database.in_atomic_block or database.get_autocommit():  # A manual transaction has no commit hooks.
            transaction.on_commit(self._publish, using=self._using)

    def _publish(self) -> None:
        if _is_in_memory(self._using):
            raise ConfigError(
                "an outbox publishes on a separate connection, which would lock the tables of the in-memory database "
                f'{self._using}; set the database\'s "TEST": {{"NAME": ...}} to a file path'
            )
        self._publisher.wake()

    async def _run_queries[T](self, function: Callable[[Queries], T]) -> T:
        def run() -> T:
            database = connections[self._using]
            self._check_database(database.settings_dict["NAME"])
            try:
                database.set_autocommit(True)  # With `AUTOCOMMIT = False`, even `atomic` does not commit.
                with _transaction(self._using):
                    return function(_Queries(self._using, self._service))
            finally:
                database.close()  # Connections belong to threads, and the next query may run in another thread.

        # The default limiter may be exhausted by threads that are waiting for the results of these rows.
        return await anyio.to_thread.run_sync(run, abandon_on_cancel=True, limiter=anyio.CapacityLimiter(1))

    def _check_database(self, name: object) -> None:
        """Prevent a test process from leasing real rows after Django has switched back from the test database."""
        if self._database_name not in (None, name):
            raise UsageError(f"database {self._using} has been replaced; disconnect the service when the tests finish")
        self._database_name = name


def _all_rows(using: str) -> Any:
    """Return a queryset for the table. The model cannot be imported earlier, because Django may not be set up."""
    if not apps.is_installed("fogactors.contrib.django"):
        raise ConfigError('an outbox needs a table; add "fogactors.contrib.django" to INSTALLED_APPS and run migrate')
    return apps.get_model("fogactors", "OutboxRow").objects.using(using)


def _is_in_memory(using: str) -> bool:
    database = connections[using]
    return database.vendor == "sqlite" and database.is_in_memory_db()


@contextmanager
def _transaction(using: str) -> Generator[None]:
    """Open a transaction, except on SQLite, which fails instead of waiting if a transaction reads before it writes."""
    database = connections[using]
    with transaction.atomic(using) if database.features.has_select_for_update else nullcontext():
        # At a stricter level, publishers abort each other, and MySQL locks the gaps into which the application inserts.
        if database.vendor in ("postgresql", "mysql"):
            with database.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
        yield


class _Queries:
    """The implementation of `Queries` on the current thread's connection."""

    def __init__(self, using: str, service: str) -> None:
        self._using = using
        self._rows = _all_rows(using).filter(service=service)
        if _is_in_memory(using):  # Even a read would make the concurrent writes of a test fail instead of wait.
            self._rows = self._rows.none()

    def lease(self, lease: RowLease) -> list[LeasedRow]:
        available = self._rows.exclude(due__range=(lease.now, lease.horizon))
        if lease.prefix:
            available = available.filter(id__startswith=lease.prefix)
        if lease.excluded_suffix:
            available = available.exclude(id__endswith=lease.excluded_suffix)
        first = available.select_for_update(skip_locked=True).order_by("due", "created")
        row_ids = list(first.values_list("id", flat=True)[: lease.limit])
        if not row_ids:
            return []

        # SQLite has no row locks, so another publisher may have leased some of these rows in the meantime.
        available.filter(id__in=row_ids).update(due=lease.until, lease=lease.token, attempts=F("attempts") + 1)
        leased = self._rows.filter(id__in=row_ids, lease=lease.token).order_by("created")
        return [LeasedRow(row.id, bytes(row.body), row.attempts) for row in leased]

    def delete(self, row_ids: list[str]) -> None:
        self._rows.filter(id__in=row_ids).delete()

    def postpone(self, row_id: str, due: float, error: str) -> None:
        self._rows.filter(id=row_id).update(due=due, error=error)

    def count_stalled(self, attempts: int, now: float, age_s: float) -> int:
        return self._rows.filter(Q(attempts__gte=attempts) | ~Q(created__range=(now - age_s, now + age_s))).count()
