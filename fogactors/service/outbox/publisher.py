"""Publish the committed rows of an outbox, and delete them.

A client drains the table after each commit, and workers drain it periodically. Both read the rows on a separate
connection, so they see only committed rows, even if a savepoint was rolled back.

A publisher leases its rows instead of keeping them locked. A lock would keep a transaction open during a broker outage,
which on SQLite blocks every writer. If a publisher crashes, its rows are published again under the same task IDs, and
workers treat them like any other redelivery.

A process whose broker is in memory publishes only the rows that it has saved itself. Other rows were committed for a
durable broker, and would be lost when the process exits.
"""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from typing import Final

from msgspec import json

from fogactors.core.loops import every
from fogactors.errors import BusUnavailable, ConfigError, FogError, IdempotencyConflict, StoreError, UsageError
from fogactors.roles.background import OUTBOX_JOB
from fogactors.service.background import CLEANUP_S, BackgroundJob
from fogactors.service.client.direct import DirectClient
from fogactors.service.outbox.table import (
    CENTRAL_SUFFIX,
    LeasedRow,
    Queries,
    RowLease,
    RunQueries,
    SavedFlow,
    SavedTask,
    SavedWork,
    own_prefix,
)
from fogactors.service.service import Service
from fogactors.tasks.define.placement import check_label
from fogactors.util.bridge import in_event_loop
from fogactors.util.clock import loop_time, unix_time
from fogactors.util.entropy import random_hex
from fogactors.util.forks import current_process
from fogactors.util.tracing import correlated
from fogactors.wire.exceptions import brief, error_info
from fogactors.wire.ids import is_generated

BATCH: Final = 100
"""The maximum number of rows that are published concurrently."""
QUERY_S: Final = 30.0
"""The timeout for a database transaction, in seconds."""
FINISH_S: Final = 3.0
"""The time in seconds for which a process continues to publish after it is asked to stop."""
STALLED_ATTEMPTS: Final = 3
STALLED_S: Final = 300.0
"""The number of attempts, or the age in seconds, at which a row is reported as stalled."""
SWEEPS_PER_CHECK: Final = 5
GUEST_SWEEPS: Final = 2
"""The age of a row, in sweep intervals, at which the workers of other services publish it."""

_log: Final = logging.getLogger("fogactors.outbox")
_decoder: Final = json.Decoder(SavedWork)


class OutboxPublisher:
    """The part of an outbox that runs after the commit. Creating it adds its background jobs to the service.

    Args:
        service: The service whose rows to publish.
        run_queries: The function that runs queries on the table.
        on: The label or node name that a worker must have to sweep the table, or `None` for every worker.

    Raises:
        ConfigError: The service is the default service, or the label is invalid.
    """

    def __init__(self, service: Service, run_queries: RunQueries, on: str | None) -> None:
        if not service.name:
            raise ConfigError("the workers of the default service cannot sweep an outbox; create a `Service`")
        if on is not None:
            check_label(on)
        self._service = service
        self._connection = service.internals.connection
        self._run_queries = run_queries
        self._drains: dict[asyncio.AbstractEventLoop, asyncio.Task[Exception | None]] = {}
        self._woken: set[asyncio.AbstractEventLoop] = set()
        self._connecting: threading.Thread | None = None
        self._has_read_table = False
        self._is_worker = False

        self._connection.before_close.append(self._finish)
        _add_jobs(service.internals.background_jobs, on, sweeper=self._sweep, monitor=self._monitor)
        _add_jobs(service.internals.guest_jobs, on, sweeper=self._sweep_as_guest, monitor=self._monitor_as_guest)

    # -- after a commit

    def wake(self) -> None:
        """Start publishing in the background. This never raises an error, because the transaction has committed."""
        if self._service.internals.is_relayed or current_process().is_preloading:
            return  # This process cannot publish in the background, so its rows wait for the next sweep.
        if in_event_loop():
            self._start()
        elif self._service.blocking.is_connected or self._connection.pinned_loop is not None:
            self._start_from_thread()
        elif self._connecting is None or not self._connecting.is_alive():
            # The caller must not wait for the connection, because the broker may be unavailable.
            thread = threading.Thread(target=self._start_from_thread, name="fogactors outbox", daemon=True)
            self._connecting = thread
            thread.start()

    def _start_from_thread(self) -> None:
        async def start(_service: Service) -> None:
            self._start()

        try:
            self._service.blocking.run_in_loop(start)
        except Exception as error:
            self._log_failure(error)

    # -- background jobs
    #
    # `fogactors status` reports the outbox if either job keeps failing. They are separate jobs, so that a stalled
    # row, which causes the monitor to restart, does not delay the sweeps of the other rows.

    async def _sweep(self) -> None:
        try:
            await every(self._connection.timings.outbox_sweep_s, self._sweep_once)
        finally:
            await self._finish()

    async def _monitor(self) -> None:
        marked_at = loop_time()
        while True:
            await asyncio.sleep(SWEEPS_PER_CHECK * self._connection.timings.outbox_sweep_s)
            if stalled := await self._count_stalled(STALLED_S):
                raise FogError(f"the outbox cannot publish {stalled} of its rows; see the table's error column")
            if loop_time() - marked_at >= self._connection.timings.horizon_s:
                marked_at = loop_time()
                with suppress(FogError):  # The reaper keeps the rows' files for longer.
                    await self._connection.run(_mark_swept)

    async def _sweep_once(self) -> None:
        self._is_worker = True
        error = await asyncio.shield(self._start())
        if error is not None:
            raise error

    async def _count_stalled(self, age_s: float) -> int:
        query = self._query(lambda table: table.count_stalled(STALLED_ATTEMPTS, unix_time(), age_s))
        counting = asyncio.create_task(query)
        try:
            return await asyncio.shield(counting)
        finally:
            await _stop(counting)

    # -- background jobs in the workers of other services
    #
    # The service may have no worker that can reach this database, as at an edge site. However, a worker may also have
    # imported the outbox only for the service's task definitions. It therefore leaves new rows to the service's
    # workers, does not connect the service until it finds older rows, and ignores a table that it has never read.

    async def _sweep_as_guest(self) -> None:
        sweep_s = self._connection.timings.outbox_sweep_s
        await self._wait_for_table()
        try:
            while True:
                if await self._count_stalled(GUEST_SWEEPS * sweep_s):
                    await self._sweep_once()
                await asyncio.sleep(sweep_s)
        finally:
            await self._finish()

    async def _monitor_as_guest(self) -> None:
        await self._wait_for_table()
        await self._monitor()

    async def _wait_for_table(self) -> None:
        """Wait until this process has read the table at least once."""
        timings = self._connection.timings
        delay_s = timings.outbox_sweep_s
        while not self._has_read_table:
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, timings.outbox_lease_s)
            try:
                await self._count_stalled(STALLED_S)
            except Exception as error:
                _log.debug("cannot read the outbox of service %s: %s", self._service.name, brief(error_info(error)))
            else:
                self._has_read_table = True

    # -- draining

    def _start(self) -> asyncio.Task[Exception | None]:
        """Ensure that the table is read again, and return the task that does so. Each event loop has at most one."""
        loop = asyncio.get_running_loop()
        self._woken.add(loop)
        if loop not in self._drains:
            context = Context().run(self._connection.lend)  # Do not inherit the caller's trace or turn.
            self._drains[loop] = loop.create_task(self._drain(loop), name="outbox", context=context)
        return self._drains[loop]

    async def _finish(self) -> None:
        """Wait briefly for the current drain, so that its rows do not have to wait for their lease to expire."""
        drain = self._drains.get(asyncio.get_running_loop())
        if drain is not None:
            await _stop(drain)

    async def _drain(self, loop: asyncio.AbstractEventLoop) -> Exception | None:
        """Publish the available rows. Return any error instead of raising it, because only sweeps await this task."""
        try:
            while loop in self._woken:
                self._woken.discard(loop)
                if await self._publish_batch():
                    self._woken.add(loop)
        except Exception as error:
            self._log_failure(error)
            return error
        finally:
            self._woken.discard(loop)
            del self._drains[loop]
        return None

    async def _publish_batch(self) -> bool:
        """Publish one batch of rows, and return whether to continue with another."""
        timings = self._connection.timings
        now = await self._connection.run(_store_time)
        prefix = await self._connection.run(_row_prefix)
        until = now + timings.outbox_lease_s
        horizon = until + 2 * QUERY_S
        excluded = CENTRAL_SUFFIX if self._connection.is_forwarded else ""
        lease = RowLease(random_hex(16), now, until, horizon, BATCH, prefix, excluded)
        rows = await self._query(lambda table: table.lease(lease))
        if not rows:
            return False

        publishes = (self._connection.run(partial(_publish, row, is_worker=self._is_worker)) for row in rows)
        errors = await asyncio.gather(*publishes, return_exceptions=True)
        failed = {row: error for row, error in zip(rows, errors, strict=True) if error is not None}
        finished = await self._connection.run(_store_time)

        def settle(table: Queries) -> None:
            table.delete([row.id for row in rows if row not in failed])
            for row, error in failed.items():
                text = brief(error_info(error)).replace("\0", r"\x00")  # PostgreSQL rejects NUL in text.
                table.postpone(row.id, finished + self._retry_delay_s(row), text)

        await self._query(settle)
        if failed:
            self._log_failure(next(iter(failed.values())))
        is_outage = any(isinstance(error, BusUnavailable) for error in errors)
        return len(rows) == BATCH and not is_outage

    def _retry_delay_s(self, row: LeasedRow) -> float:
        timings = self._connection.timings
        return min(timings.outbox_sweep_s * row.attempts**2, timings.outbox_lease_s)

    async def _query[T](self, function: Callable[[Queries], T]) -> T:
        async with asyncio.timeout(QUERY_S):
            return await self._run_queries(function)

    def _log_failure(self, error: BaseException) -> None:
        # A client may choose not to connect, and leave its rows to the workers.
        level = logging.DEBUG if isinstance(error, UsageError) else logging.WARNING
        text = "cannot publish from the outbox of service %s: %s; a worker will retry"
        _log.log(level, text, self._service.name, brief(error_info(error)))


def _add_jobs(jobs: dict[str, BackgroundJob], on: str | None, **functions: Callable[[], Awaitable[None]]) -> None:
    for role, function in functions.items():
        prefix = f"{OUTBOX_JOB}{role}-"
        number = 1 + sum(name.startswith(prefix) for name in jobs)
        job = BackgroundJob(f"{prefix}{number}", function, {}, on, CLEANUP_S, is_exclusive=False)
        jobs[job.name] = job


async def _stop(task: asyncio.Task[object]) -> None:
    """Cancel a task unless it finishes soon. Some drivers leak a connection if they are cancelled while opening it."""
    try:
        await asyncio.wait([task], timeout=FINISH_S)
    finally:
        task.cancel()


async def _store_time(client: DirectClient) -> float:
    """Return the time on the clock that all publishers share."""
    return client.store.clock.now().timestamp()


async def _mark_swept(client: DirectClient) -> None:
    await client.payloads.index.mark_outbox(client.service, "swept", await _store_time(client))


async def _row_prefix(client: DirectClient) -> str:
    """Return the prefix of the rows that a client may publish."""
    return own_prefix() if client.session.bus.is_in_process else ""


async def _has_expired(work: SavedWork, client: DirectClient) -> bool:
    """Return whether work has already finished, and no longer has the result that would prevent a second run."""
    work_id = work.task.id if isinstance(work, SavedTask) else work.outline.id
    if not is_generated(work_id):  # The finished task may be an earlier one with the same custom ID.
        return False
    with suppress(StoreError):  # Plain tasks can be published during a store outage.
        return bool(await client.store.expired([work_id]))
    return False


async def _publish(row: LeasedRow, client: DirectClient, *, is_worker: bool) -> None:
    work: SavedWork = _decoder.decode(row.body)
    if row.attempts > 1 and await _has_expired(work, client):
        return
    match work:
        case SavedTask():
            try:
                await client.publish_task(work.task)
            except IdempotencyConflict as conflict:
                if not is_worker:  # A client may not publish dead letters, so it leaves the row to a sweep.
                    raise
                await client.submitter.dead_letter(work.task, conflict)
        case SavedFlow():
            with correlated(work.correlation_id):
                await client.publish_flow(work.outline)
