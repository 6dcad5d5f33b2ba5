"""A searchable copy of the history, in a temporary SQLite database.

The index is built entirely from the store's log, so consoles are stateless and any number of them can run. All times
are Unix times. Queries run in a thread, because in `fogactors up` the broker shares the event loop.
"""

import re
import sqlite3
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import closing
from datetime import datetime
from itertools import accumulate, takewhile
from typing import Annotated, Any, Final, Literal, get_args

import anyio
import anyio.to_thread
import msgspec
from msgspec import Meta, Struct

from fogactors.errors import ConfigError
from fogactors.store.history import Page
from fogactors.tasks.history import Record, State, records_of, redact
from fogactors.tasks.requests import CENTER
from fogactors.util.units import moment
from fogactors.wire.exceptions import brief
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import TaskState, Text
from fogactors.wire.redaction import Redactor

Row = sqlite3.Row

ROWS: Final = 50
"""The number of rows per page."""
WORDS: Final = 8
CUT: Final = "[earlier output was not kept]\n"
MAX_ERROR_LENGTH: Final = 300
BUCKET_S: Final = 5
"""The time resolution of the charts, in seconds."""
TOTALS_S: Final = 24 * 3600
"""The longest period that the charts cover, in seconds."""
FINE_S: Final = 4000
COARSE_S: Final = 240
"""The bucket size in seconds for totals older than `FINE_S`. It matches the resolution of the six-hour chart."""
SETTLE_S: Final = 30.0
"""Seconds to allow for a state change to appear in the history and in the broker's statistics."""

FINAL_STATES: Final[tuple[str, ...]] = (*get_args(TaskState), "discarded")
FAILURES: Final = ("failed", "expired", "worker_lost")
STATES: Final[tuple[str, ...]] = ("scheduled", *get_args(State), "unknown")

_QUOTED: Final = "\"[^\"]*\"|'[^']*'"
_WORD: Final = re.compile(rf"-?(?:\w+=)?(?:{_QUOTED})(?!\S)|\S+")

_SCHEMA: Final = """
PRAGMA journal_mode = MEMORY;
PRAGMA cache_size = -16000;
CREATE TABLE tasks (
    id PRIMARY KEY, name, queue, parent, traceparent, created, position,
    generation, rank, at, state, attempt, worker, due, started, error, args, value, note
);
CREATE INDEX by_time ON tasks (at);
CREATE INDEX by_parent ON tasks (parent) WHERE parent NOT NULL;
CREATE INDEX unfinished ON tasks (state, queue) WHERE rank < 2;
CREATE TABLE attempts (
    id, generation, attempt, state, at, started, wait_s, name, worker, position, error, traceback,
    queue, writer, is_redelivered, output,
    UNIQUE (id, generation, attempt, state, at) ON CONFLICT IGNORE
);
CREATE INDEX by_position ON attempts (position);
CREATE INDEX by_end ON attempts (at);
CREATE INDEX by_writer ON attempts (writer, at);
CREATE INDEX starts ON attempts (at) WHERE state = 'running';
CREATE TABLE totals (
    at, name, queue, state, count, runs, wait_s, max_wait_s, run_s, max_run_s, PRIMARY KEY (at, name, queue, state)
) WITHOUT ROWID;
"""

# Records from different processes arrive in any order. Prefer the newest generation, then a final state, then the
# latest timestamp.
_PUT_TASK: Final = """
INSERT INTO tasks VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, '')
ON CONFLICT DO UPDATE SET (position, generation, rank, at, state, attempt, worker, due, started, error, args, value)
    = (excluded.position, excluded.generation, excluded.rank, excluded.at, excluded.state, excluded.attempt,
       excluded.worker, excluded.due, excluded.started, excluded.error, excluded.args, excluded.value)
WHERE (excluded.generation, excluded.rank, excluded.at) >= (generation, rank, at)
"""
_OR_ADD: Final = """
ON CONFLICT DO UPDATE SET count = count + excluded.count, runs = runs + excluded.runs,
    wait_s = wait_s + excluded.wait_s, max_wait_s = max(max_wait_s, excluded.max_wait_s),
    run_s = run_s + excluded.run_s, max_run_s = max(max_run_s, excluded.max_run_s)
"""
_COUNT: Final = f"""
INSERT INTO totals
SELECT CAST(at / :step AS INTEGER) * :step, name, ifnull(queue, ''), state, count(*),
    count(started), total(wait_s), ifnull(max(wait_s), 0), total(at - started), ifnull(max(at - started), 0)
FROM attempts WHERE position > :after AND state NOT IN ('running', 'handed_back', 'waiting') AND id NOT GLOB '*{FLOW}'
GROUP BY 1, 2, 3, 4
{_OR_ADD}
"""
_OLD: Final = f"FROM totals WHERE at < ? AND at % {COARSE_S}"
_COARSEN: Final = f"""
INSERT INTO totals SELECT at - at % {COARSE_S}, name, queue, state, count, runs, wait_s, max_wait_s, run_s, max_run_s
{_OLD} {_OR_ADD}
"""
_SUMS: Final = f"""
total(count) FILTER (WHERE state = 'succeeded') AS succeeded, total(count) FILTER (WHERE state IN {FAILURES}) AS failed,
total(count) FILTER (WHERE state IN ('retrying', 'crashed')) AS retried, total(runs) AS runs,
sum(wait_s) / sum(runs) AS wait_s, max(max_wait_s) AS max_wait_s,
sum(run_s) / sum(runs) AS run_s, max(max_run_s) AS max_run_s
"""
# Executors do not report running flows. A flow counts as running if one of its steps is unfinished or has finished
# recently.
_RUNNING_FLOWS: Final = f"""
SELECT id FROM tasks AS flow WHERE rank < 2 AND state IN ('running', 'unknown') AND id GLOB '*{FLOW}'
    AND EXISTS (SELECT 1 FROM tasks WHERE parent = flow.id AND state != 'unknown' AND (rank < 2 OR at >= ?))
"""
_IS_STEP: Final = "id GLOB parent || '.[1-9]*'"
# The steps and error handlers of a flow. A handler's number is 0.
# The parameters are the current time and the flow ID, in that order.
_OF_FLOW: Final = """(
SELECT *, CAST(substr(id, length(parent) + 2) AS INTEGER) AS number,
    CASE state WHEN 'running' THEN ? ELSE at END - started AS run_s
FROM tasks WHERE parent = ? AND substr(id, 1, length(parent) + 1) = parent || '.'
)"""
_STEP_GROUPS: Final = f"""
SELECT name, count(*) AS steps, total(state = 'succeeded') AS succeeded, total(state IN {FAILURES}) AS failed,
    total(rank < 2 AND state != 'unknown') AS unfinished, avg(run_s) AS run_s, max(run_s) AS max_run_s,
    min(created) AS created, min(started) AS started, max(at) AS at, max(number) AS last
FROM {_OF_FLOW} WHERE number > 0 GROUP BY name ORDER BY min(created), min(number)
"""
_IS_RUN: Final = f"""
started NOT NULL AND worker != '' AND id NOT GLOB '*{FLOW}'
    AND (:node IN ('', worker) OR substr(worker, 1, length(:node) + 1) = :node || '/')
"""
_RUN: Final = "id, name, worker, writer, queue, state, is_redelivered, started, at"
_FINISHED_RUNS: Final = f"""
SELECT {_RUN} FROM attempts WHERE at >= :since AND started <= :until AND state != 'running' AND {_IS_RUN}
ORDER BY at DESC LIMIT :limit
"""
_OPEN_RUNS: Final = f"""
SELECT {_RUN},
    (SELECT min(ifnull(started, at)) FROM attempts WHERE id = run.id AND ifnull(started, at) > run.started) AS next_at,
    iif(writer, (SELECT max(at) FROM attempts WHERE writer = run.writer), at) AS writer_at
FROM attempts AS run WHERE state = 'running' AND started <= :until AND {_IS_RUN}
    AND NOT EXISTS (SELECT 1 FROM attempts WHERE id = run.id AND started = run.started AND state != 'running')
ORDER BY at DESC LIMIT :limit
"""
_WRITERS: Final = """
SELECT worker, writer, min(at) AS first_at, max(at) AS last_at FROM attempts WHERE writer GROUP BY writer, worker
"""
_AMONG: Final = "IN (SELECT value FROM json_each(?))"
# A flow has no queue, so it is selected by the queues of its steps.
_IN_QUEUES: Final = """EXISTS (
SELECT 1 FROM json_each(?) AS pattern WHERE tasks.queue GLOB pattern.value OR tasks.queue IS NULL
    AND EXISTS (SELECT 1 FROM tasks AS step WHERE step.parent = tasks.id AND step.queue GLOB pattern.value)
)"""


class Paged(Struct, frozen=True, omit_defaults=True):
    """The URL query that selects one page of a list."""

    page: Annotated[int, Meta(ge=1, le=10_000)] = 1


class TaskFilter(Paged, frozen=True):
    """A task search, parsed from a URL query.

    Attributes:
        q: Words that must all appear in the ID, name, arguments, error, worker or trace. `key=value` matches an
            argument with exactly that value, and `-word` excludes tasks that contain the word. Quotes enclose a phrase.
        name, queue: Patterns in which `*` matches any text.
        since, until: Bounds on the time of the last change, in a format that `moment` accepts.
    """

    q: Annotated[str, Meta(max_length=200)] = ""
    name: Text = ""
    queue: Text = ""
    parent: Text = ""
    state: Literal["", "scheduled", State, "unknown"] = ""
    since: Text = ""
    until: Text = ""
    sort: Literal["newest", "oldest", "longest"] = "newest"

    def where(self, now: float) -> tuple[str, list[Any]]:
        """Return the SQL condition and its parameters. Raises `ConfigError` for an invalid time."""
        filters: dict[str, Any] = {
            "name GLOB ?": self.name,
            "queue GLOB ?": self.queue,
            "parent = ?": self.parent,
            "state = ?": self.state,
        }
        if self.since:
            filters["at >= ?"] = moment(self.since, now)
        if self.until:
            filters["at <= ?"] = moment(self.until, now)
        terms = [term for term, value in filters.items() if value != ""]
        values = [filters[term] for term in terms]

        words = _WORD.findall(self.q)
        if len(words) > WORDS:
            raise ConfigError(f"the search has {len(words)} words; use at most {WORDS}")
        for number, word in enumerate(words, 1):
            if word.startswith("-") and word != "-":
                condition, texts = _condition(word[1:])
                terms.append(f"NOT ({condition})")
            else:
                condition, texts = _condition(word, words[number:])
                terms.append(f"({condition})")
            values += texts
        return " AND ".join(terms) or "1", values


class StepFilter(Paged, frozen=True):
    """A selection of the steps of the flow `id`, parsed from a URL query."""

    id: Text = ""
    name: Text = ""
    state: Literal["", "scheduled", State, "unknown"] = ""
    sort: Literal["", "longest"] = ""

    @property
    def numbers(self) -> range | None:
        """The step numbers on this page, or `None` if the steps are filtered or sorted."""
        if self.name or self.state or self.sort:
            return None
        return range((self.page - 1) * ROWS + 1, self.page * ROWS + 1)


def _unquoted(text: str) -> str:
    return text[1:-1] if re.fullmatch(_QUOTED, text) else text


def _condition(word: str, following: Sequence[str] = ()) -> tuple[str, list[str]]:
    """Return the SQL condition and the parameters that match one search word.

    The value in `key=value` may continue in the `following` words, as in `customer=Bob Smith`.
    """
    word = _unquoted(word)
    key, _, value = word.partition("=")
    if key.isidentifier() and value:
        value = _unquoted(value)
        rest = takewhile(lambda other: "=" not in other, following)
        strings = accumulate(rest, "{} {}".format, initial=value)
        # The value is a string, or any other JSON value that ends at a comma or a brace.
        spellings = (*(msgspec.json.encode(string).decode() for string in strings), f"{value},", f"{value}}}")
        pairs = [f'"{key}":{spelling}' for spelling in spellings]
        return " OR ".join(["instr(args, ?)"] * len(pairs)), pairs
    columns = ("id", "name", "args", "error", "worker", "traceparent")
    text = re.sub(r"[%_\\]", r"\\\g<0>", word)
    return " OR ".join(rf"{column} LIKE ? ESCAPE '\'" for column in columns), [f"%{text}%"] * len(columns)


def _open_database() -> sqlite3.Connection:
    """Open a temporary database. It is stored in a file if SQLite can write one, and in memory otherwise."""
    try:
        # Check now that the file is writable. SQLite creates the file only when its cache overflows, so an error could
        # otherwise go unnoticed for days.
        with closing(sqlite3.connect("")) as trial:
            trial.executescript("PRAGMA cache_size = 1; CREATE TABLE trial AS SELECT zeroblob(200000)")
    except sqlite3.OperationalError:
        database = sqlite3.connect(":memory:", check_same_thread=False)
        database.execute("PRAGMA temp_store = MEMORY")
        return database
    return sqlite3.connect("", check_same_thread=False)


class Index:
    """A searchable index of the tasks and attempts in the history.

    Attributes:
        first: The position of the oldest chunk in the log.
        position: The position of the last chunk that was added to the index.
    """

    def __init__(self, redactor: Redactor) -> None:
        self._redactor = redactor
        self._db = _open_database()
        self._db.row_factory = Row
        self._db.executescript(_SCHEMA)
        self._one_thread = anyio.CapacityLimiter(1)
        self.first: int | None = None
        self.position = 0

    async def close(self) -> None:
        """Close the database, which deletes its temporary file."""
        self._db.interrupt()
        await anyio.to_thread.run_sync(self._db.close, limiter=self._one_thread)

    async def _run[T](self, work: Callable[[], T]) -> T:
        def transaction() -> T:
            with self._db:
                return work()

        return await anyio.to_thread.run_sync(transaction, limiter=self._one_thread)

    async def _rows(self, query: str, *values: Any) -> list[Row]:
        return await self._run(lambda: self._db.execute(query, values).fetchall())

    # -- Updates

    async def add(self, page: Page, now: float) -> None:
        """Add the next page of the history log to the index, and delete records that are no longer in the log."""
        await self._run(lambda: self._add(page, now))
        self.first = page.first
        if page.chunks:
            self.position = page.chunks[-1][0]

    def _add(self, page: Page, now: float) -> None:
        run = self._db.execute
        first = page.first or self.position + 1
        records = [(position, record) for position, chunk in page.chunks for record in records_of(chunk)]
        for _, record in records:
            redact(record, self._redactor)
        self._db.executemany(_PUT_TASK, [self._task_row(position, record) for position, record in records])
        notes = [(record.note, record.id) for _, record in records if record.note]
        self._db.executemany("UPDATE tasks SET note = ? WHERE id = ?", notes)
        attempts = [self._attempt_row(position, record) for position, record in records if record.state != "queued"]
        self._db.executemany("INSERT INTO attempts VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", attempts)
        run(_COUNT, {"after": self.position, "step": BUCKET_S})

        run("DELETE FROM tasks WHERE at <= ? AND position < ?", (first / 1e6, first))
        run("DELETE FROM attempts WHERE position < ?", (first,))
        run("DELETE FROM totals WHERE at < ?", (now - TOTALS_S,))
        run(_COARSEN, (now - FINE_S,))
        run(f"DELETE {_OLD}", (now - FINE_S,))

    def _attempt_row(self, position: int, record: Record) -> tuple[Any, ...]:
        """Return the values of the columns of `attempts`."""
        output = record.output
        if record.written > len(record.output):
            output = CUT + output
        return (
            record.id,
            record.generation,
            record.attempt,
            record.reported_state,
            record.at.timestamp(),
            _timestamp(record.started),
            _wait_s(record),
            record.name,
            record.worker,
            position,
            brief(record.error),
            record.error.traceback if record.error else None,
            record.queue,
            record.writer,
            record.is_redelivered,
            output,
        )

    def _task_row(self, position: int, record: Record) -> tuple[Any, ...]:
        """Return the values of the columns of `tasks`, except for `note`."""
        # Cap the timestamp. Otherwise, a task from a node with a fast clock would stay at the top of the list.
        at = min(record.at.timestamp(), position / 1e6)
        return (
            record.id,
            record.name,
            record.queue,
            record.parent,
            record.traceparent or "",
            record.created.timestamp(),
            position,
            record.generation,
            _rank(record.state),
            at,
            record.reported_state,
            record.attempt,
            record.worker,
            _timestamp(record.due),
            _timestamp(record.started),
            brief(record.error)[:MAX_ERROR_LENGTH],
            record.args.decode(errors="replace"),
            record.value.decode(errors="replace"),
        )

    async def mark_cancelled(self, generations: Mapping[str, int]) -> None:
        """Mark queued tasks, and the queued steps of flows, as cancelled in the index.

        This is necessary because the history does not record a cancellation until the task reaches an executor.
        """
        cancel = "UPDATE tasks SET state = 'cancelled', rank = 2 WHERE generation <= ?2 AND rank < 2"

        def mark() -> None:
            self._db.executemany(f"{cancel} AND id = ?1", generations.items())
            flows = (item for item in generations.items() if item[0].endswith(FLOW))
            self._db.executemany(f"{cancel} AND parent = ?1 AND {_IS_STEP}", flows)

        await self._run(mark)

    async def mark_scheduled(self, now: float) -> None:
        """Mark queued tasks as `scheduled` until they are due."""
        change = "UPDATE tasks SET state = ? WHERE rank < 2 AND state = ?"
        await self._rows(f"{change} AND due > ?", "scheduled", "queued", now)
        await self._rows(f"{change} AND due <= ?", "queued", "scheduled", now)

    async def compare(
        self, now: float, running: Collection[str], crowded: Collection[str], empty: Collection[str]
    ) -> None:
        """Mark a task as `unknown` if its last record contradicts what the executors and the broker report.

        This happens when a process is killed before it writes its last records.

        Args:
            running: The IDs of the tasks that executors report as running.
            crowded: The executors whose replies list only some of their running tasks.
            empty: The queues that have no waiting tasks.
        """
        unknown = "UPDATE tasks SET state = 'unknown' WHERE rank < 2 AND max(at, ifnull(due, 0)) < ?"
        before = now - SETTLE_S
        flows = await self._rows(_RUNNING_FLOWS, before)
        ids = _array([*running, *(row["id"] for row in flows)])
        gone = f"state = 'running' AND id NOT {_AMONG} AND worker NOT {_AMONG}"
        await self._rows(f"{unknown} AND {gone}", before, ids, _array(crowded))
        waits = f"state IN ('queued', 'retrying', 'crashed', 'handed_back') AND worker != '{CENTER}' AND queue {_AMONG}"
        await self._rows(f"{unknown} AND {waits}", before, _array(empty))
        await self._rows(f"UPDATE tasks SET state = 'running' WHERE state = 'unknown' AND id {_AMONG}", ids)

    # -- Queries

    async def search(
        self, wanted: TaskFilter, now: float, *, limit: int = ROWS, queues: Sequence[str] = ()
    ) -> list[Row]:
        """Return one page of matching tasks. If `queues` has patterns, a task's queue must match one of them."""
        where, values = wanted.where(now)
        if queues:
            where += f" AND {_IN_QUEUES}"
            values.append(_array(queues))
        order = {"newest": "at DESC", "oldest": "at", "longest": "run_s DESC"}[wanted.sort]
        run_s = "CASE state WHEN 'running' THEN ? ELSE at END - started AS run_s"
        query = f"SELECT *, {run_s} FROM tasks WHERE {where} ORDER BY {order} LIMIT ? OFFSET ?"
        return await self._rows(query, now, *values, limit, (wanted.page - 1) * limit)

    async def counts(self, wanted: TaskFilter, now: float) -> dict[str, int]:
        """Return the number of matching tasks in each state, ignoring any state given in the filter."""
        where, values = msgspec.structs.replace(wanted, state="").where(now)
        rows = await self._rows(f"SELECT state, count(*) FROM tasks WHERE {where} GROUP BY state", *values)
        return {row[0]: row[1] for row in sorted(rows, key=lambda row: STATES.index(row[0]))}

    async def ids(self, wanted: TaskFilter, now: float, states: Sequence[str]) -> list[str]:
        """Return the IDs of all matching tasks that are in one of `states`, oldest first."""
        where, values = wanted.where(now)
        query = f"SELECT id FROM tasks WHERE {where} AND state {_AMONG} ORDER BY at"
        return await self._run(lambda: [id_ for (id_,) in self._db.execute(query, (*values, _array(states)))])

    async def name_pattern(self, text: str) -> str:
        """Return the pattern for a name that a user has typed. Unless a task has that name, it is a part of a name."""
        if not text or "*" in text or await self._rows("SELECT 1 FROM tasks WHERE name GLOB ? LIMIT 1", text):
            return text
        return f"*{text}*"

    async def states(self, ids: Collection[str]) -> list[Row]:
        """Return the `id`, `state` and `generation` of each of these tasks that is in the history."""
        return await self._rows(f"SELECT id, state, generation FROM tasks WHERE id {_AMONG}", _array(ids))

    async def task(self, id_: str) -> Row | None:
        """Return the latest record for a task, or `None` if the task is unknown."""
        rows = await self._rows("SELECT * FROM tasks WHERE id = ?", id_)
        return next(iter(rows), None)

    async def attempts(self, id_: str) -> list[Row]:
        """Return the latest record for each of a task's attempts, oldest first."""
        rows = await self._rows("SELECT * FROM attempts WHERE id = ? ORDER BY at DESC LIMIT 400", id_)
        return list({row["started"] or row["at"]: row for row in reversed(rows)}.values())

    async def last_run_at(self, node: str, now: float) -> float | None:
        """Return the time of the latest record of an attempt on a node, or on any node if `node` is empty."""
        query = f"SELECT at FROM attempts WHERE at <= :now AND {_IS_RUN} ORDER BY at DESC LIMIT 1"
        row = await self._run(lambda: self._db.execute(query, {"node": node, "now": now}).fetchone())
        return row["at"] if row else None

    async def runs(self, node: str, since: float, until: float, limit: int) -> tuple[list[Row], list[Row]]:
        """Return the finished attempts that overlap a period, and the attempts that have no recorded outcome.

        Each list has at most `limit` rows, newest first. An attempt without an outcome also has `next_at`, the time of
        the task's next attempt, and `writer_at`, the time of the last record from its process.
        """
        values = {"node": node, "since": since, "until": until, "limit": limit}

        def read() -> tuple[list[Row], list[Row]]:
            finished = self._db.execute(_FINISHED_RUNS, values).fetchall()
            return finished, self._db.execute(_OPEN_RUNS, values).fetchall()

        return await self._run(read)

    async def redelivered(self, ids: Collection[str]) -> set[str]:
        """Return those of the given tasks whose latest attempt follows a failed delivery, such as after a crash."""
        query = f"SELECT id, is_redelivered, max(at) FROM attempts WHERE id {_AMONG} GROUP BY id"
        return {row["id"] for row in await self._rows(query, _array(ids)) if row["is_redelivered"]}

    async def writers(self) -> list[Row]:
        """Return the `worker` and `writer` of each process in the history, and its `first_at` and `last_at` times."""
        return await self._rows(_WRITERS)

    async def steps(self, wanted: StepFilter, now: float) -> list[Row]:
        """Return one page of a flow's steps."""
        numbers = wanted.numbers
        if numbers:
            query = f"SELECT * FROM {_OF_FLOW} WHERE number BETWEEN ? AND ? ORDER BY number"
            return await self._rows(query, now, wanted.id, numbers[0], numbers[-1])
        where = "number > 0 AND ? IN ('', name) AND ? IN ('', state)"
        order = "run_s DESC," if wanted.sort else ""
        query = f"SELECT * FROM {_OF_FLOW} WHERE {where} ORDER BY {order} number LIMIT {ROWS} OFFSET ?"
        return await self._rows(query, now, wanted.id, wanted.name, wanted.state, (wanted.page - 1) * ROWS)

    async def step_counts(self, wanted: StepFilter, now: float) -> dict[str, int]:
        """Return the number of a flow's matching steps in each state, ignoring any state given in the filter."""
        query = f"SELECT state, count(*) FROM {_OF_FLOW} WHERE number > 0 AND ? IN ('', name) GROUP BY state"
        rows = await self._rows(query, now, wanted.id, wanted.name)
        return {row[0]: row[1] for row in sorted(rows, key=lambda row: STATES.index(row[0]))}

    async def step_groups(self, flow_id: str, now: float) -> list[Row]:
        """Return the counts and times of a flow's steps for each task, earliest first."""
        return await self._rows(_STEP_GROUPS, now, flow_id)

    async def handlers(self, flow_id: str, now: float) -> list[Row]:
        """Return the latest runs of a flow's error handlers, oldest first."""
        query = f"SELECT * FROM {_OF_FLOW} WHERE number = 0 ORDER BY created DESC LIMIT {ROWS}"
        rows = await self._rows(query, now, flow_id)
        return rows[::-1]

    async def outcomes(self, since: float) -> list[Row]:
        """Return the `count` of each `name` and final `state`, as a search since the same time would find them.

        Unlike `totals`, this omits an outcome that a replay has superseded, or that the history no longer has.
        """
        query = "SELECT name, state, count(*) AS count FROM tasks WHERE at >= ? AND rank = 2 GROUP BY name, state"
        return await self._rows(query, since)

    async def totals(
        self, since: float, *, by: Literal["name", "queue", "NULL"] = "NULL", step_s: int = 0
    ) -> list[Row]:
        """Return counts, wait times and run times, grouped by the column `by` and by intervals of `step_s` seconds."""
        query = f"SELECT {by} AS key, at / ? * ? AS time, {_SUMS} FROM totals WHERE at >= ? GROUP BY key, time"
        return await self._rows(query, step_s, step_s, since)


def _rank(state: str) -> int:
    """Return 0 for a queued task, 2 for a finished task, and 1 for any other."""
    if state == "queued":
        return 0
    if state in FINAL_STATES:
        return 2
    return 1


def _timestamp(at: datetime | None) -> float | None:
    return None if at is None else at.timestamp()


def _wait_s(record: Record) -> float | None:
    """Return the time from when an attempt became ready until it started, or `None` if it has not started."""
    if record.started is None:
        return None
    # A replayed task keeps its original submission time, which therefore cannot be used to compute the wait time.
    if record.generation and record.due is None:
        return 0.0
    ready = record.due or record.created
    return max(0.0, record.started.timestamp() - ready.timestamp())


def _array(texts: Collection[str]) -> str:
    return msgspec.json.encode(list(texts)).decode()
