"""Find tasks in the history by name, state, time and text."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

import anyio
import msgspec

from fogactors.errors import ConfigError, StoreRejected
from fogactors.features.history.index import STATES, Index, Row, TaskFilter
from fogactors.store import Store
from fogactors.util.durations import to_seconds
from fogactors.wire.redaction import Redactor

MAX_LIMIT: Final = 10_000
CLOSE_S: Final = 3.0

Moment = datetime | timedelta | float | str
"""A time, an age (in seconds, if it is a number), or either of them as text, such as `2h`."""


@dataclass(frozen=True, kw_only=True, slots=True)
class TaskSummary:
    """The latest record of a task or a flow in the history, as returned by `Service.find_tasks`.

    Attributes:
        id: The ID of the task, which you can pass to `Service.handle`.
        name: The name of the task.
        state: `scheduled`, `queued`, `running`, `waiting` (suspended), `retrying`, `crashed`, `handed_back` (requeued
            by its worker), or a final state: `succeeded`, `failed`, `cancelled`, `expired`, `worker_lost` or
            `discarded`.
        attempt: The number of the latest attempt, starting at 1.
        run_s: The duration of that attempt in seconds, or `None` if it has not started.
        worker: The worker, as `node/tier`, or an empty string if no worker has reported the task.
        queue: The task's queue, or `None` for a flow.
        at: The time of the record, in UTC.
        due: The earliest start time of the attempt in UTC, or `None` if it was not delayed.
        args: The arguments as JSON, truncated to 4 KiB, and without the values that `[console] hide` lists.
        error: The type and message of the attempt's exception, or an empty string.
    """

    id: str
    name: str
    state: str
    attempt: int
    run_s: float | None
    worker: str
    queue: str | None
    at: datetime
    due: datetime | None
    args: str
    error: str


def task_filter(name: str, state: str, since: Moment | None, until: Moment | None, text: str) -> TaskFilter:
    """Validate the options of `Service.find_tasks`, and return the corresponding filter. Raises `ConfigError`."""
    if state and state not in STATES:
        raise ConfigError(f"unknown state {state!r}; the states are: {', '.join(STATES)}")
    fields = {"name": name, "state": state, "since": _as_text(since), "until": _as_text(until), "q": text}
    try:
        wanted = msgspec.convert(fields, TaskFilter)
    except msgspec.ValidationError as error:
        raise ConfigError(f"invalid search: {error}") from None
    wanted.where(now=0)  # This checks the times and the words.
    return wanted


def _as_text(moment: Moment | None) -> str:
    if isinstance(moment, timedelta | int | float):
        return f"{to_seconds(moment):.0f}s"
    if isinstance(moment, datetime):
        if moment.tzinfo is None:
            raise ConfigError(f"the time {moment} has no time zone; use a value such as datetime.now(UTC)")
        return moment.isoformat()
    return moment or ""


class TaskSearch:
    """A client that searches the history. It reads the whole history once, and afterward only the new records.

    Args:
        store: The store client. Its user must have the role `operator`.
        hidden: The patterns of the arguments to redact. See `Redactor`.
    """

    def __init__(self, store: Store, hidden: Sequence[str]) -> None:
        self._store = store
        self._index = Index(Redactor(hidden))
        self._updating = anyio.Lock()

    async def aclose(self) -> None:
        """Delete the index."""
        with anyio.move_on_after(CLOSE_S, shield=True):
            await self._index.close()

    async def find(
        self, wanted: TaskFilter, now: datetime, limit: int, queues: Sequence[str] = ()
    ) -> list[TaskSummary]:
        """Return the matching tasks, most recently updated first. See `Index.search` for `queues`."""
        await self._update(now.timestamp())
        rows = await self._index.search(wanted, now.timestamp(), limit=limit, queues=queues)
        return [_summary(row) for row in rows]

    async def name_pattern(self, text: str, now: datetime) -> str:
        """Return the pattern for a name that a user has typed. See `Index.name_pattern`."""
        await self._update(now.timestamp())
        return await self._index.name_pattern(text)

    async def count(self, wanted: TaskFilter, now: datetime) -> int:
        """Return the number of matching tasks as of the latest call to `find`."""
        counts = await self._index.counts(wanted, now.timestamp())
        if wanted.state:
            return counts.get(wanted.state, 0)
        return sum(counts.values())

    async def _update(self, now: float) -> None:
        async with self._updating:
            try:
                await self._read_new_records(now)
                cancelled = await self._store.cancelled()
            except StoreRejected as error:
                text = f"cannot search the history, which requires a store user with the role `operator`: {error}"
                raise StoreRejected(text, code=error.code) from error
            await self._index.mark_cancelled(cancelled)
            await self._index.mark_scheduled(now)

    async def _read_new_records(self, now: float) -> None:
        # Stop at the current time, because a busy system can write records faster than they are indexed.
        end = self._store.clock.now().timestamp() * 1e6
        while True:
            page = await self._store.history.read(self._index.position)
            await self._index.add(page, now)
            if not page.chunks or self._index.position > end:
                return


def _summary(row: Row) -> TaskSummary:
    due = None
    if row["due"] is not None:
        due = datetime.fromtimestamp(row["due"], UTC)
    return TaskSummary(
        id=row["id"],
        name=row["name"],
        state=row["state"],
        attempt=row["attempt"],
        run_s=row["run_s"],
        worker=row["worker"],
        queue=row["queue"],
        at=datetime.fromtimestamp(row["at"], UTC),
        due=due,
        args=row["args"],
        error=row["error"],
    )
