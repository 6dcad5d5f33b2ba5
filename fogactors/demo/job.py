"""Scan a directory, submit up to three tasks for each file, and track the expected tasks and their results."""

from __future__ import annotations

import heapq
import os
import stat
import sysconfig
from array import array
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Literal

import anyio
from msgspec import Raw, Struct
from msgspec.structs import replace

from fogactors.core.scopes import move_on_when
from fogactors.demo import work
from fogactors.demo.work import Compression, Digest, Tokens, Unparsable
from fogactors.errors import BusUnavailable, ConfigError, QueueFull, ResultTimeout, TaskArgumentError
from fogactors.tasks.client.submitter import Handle, Submitter
from fogactors.tasks.task import TaskDef
from fogactors.wire.messages import PRIORITIES, ErrorInfo, Priority, TaskState

Kind = Literal["digest", "compression", "tokens"]

_TASKS: Final[dict[Kind, TaskDef[..., Any]]] = {
    "digest": work.digest,
    "compression": work.compression,
    "tokens": work.tokens,
}
_KINDS: Final = tuple(_TASKS)
_SMALL: Final = 4 * 1024
_LARGE: Final = 32 * 1024
_TOP: Final = 5
_RATIO_FROM: Final = 1024
"""The minimum size in bytes for a file to be ranked by compression ratio.

In smaller files, codec headers skew the ratio.
"""
_IN_FLIGHT: Final = 256
"""The maximum number of tasks in flight.

The value is high enough to build a backlog in which priorities take effect, but far below the queue length limit.
"""
_RETRY_S: Final = 0.5
"""Seconds between attempts to submit a task while the broker is unavailable or a queue is full."""
RESULT_TIMEOUT_S: Final = 3600.0
"""The time in seconds to wait for a result before a task is considered lost.

The value is longer than the combined time limits of all of the task's attempts.
"""


# -- Files


@dataclass(frozen=True, slots=True)
class File:
    """A file's absolute path, and its size in bytes at the time of the scan."""

    path: str
    size: int

    @property
    def kinds(self) -> tuple[Kind, ...]:
        """The tasks to run on this file."""
        return _KINDS if self.path.endswith(".py") else ("digest", "compression")

    @property
    def priority(self) -> Priority:
        """The priority of this file's tasks. Small files run first, so that fast tasks do not wait for slow ones."""
        return "high" if self.size < _SMALL else "low" if self.size >= _LARGE else "normal"


@dataclass(frozen=True, slots=True)
class Found:
    """The files found in a directory tree.

    Attributes:
        left_out: The number of skipped entries, such as symbolic links and sockets.
        unreadable: An error message for each directory that could not be listed.
    """

    root: Path
    files: tuple[File, ...]
    left_out: int
    unreadable: tuple[str, ...]

    def relative(self, file: File) -> str:
        return path_text(os.path.relpath(file.path, self.root))


def scan(path: Path | None, *, limit: int | None = None, leave_out: Collection[Path] = ()) -> Found:
    """Return up to `limit` regular files under `path`, skipping symbolic links and bytecode caches.

    Args:
        path: The directory to scan. `None` selects Python's standard library, excluding installed packages.

    Raises:
        ConfigError: The path is not a directory, cannot be read, or contains no files.
    """
    root = Path(sysconfig.get_path("stdlib")) if path is None else path
    skip = {"__pycache__"} if path is not None else {"__pycache__", "site-packages", "dist-packages"}
    try:
        root = root.resolve(strict=True)
        next(root.iterdir(), None)
    except NotADirectoryError:
        raise ConfigError(f"{path_text(root)} is not a directory; specify a directory that contains files") from None
    except (OSError, RuntimeError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise ConfigError(f"cannot read {path_text(root)}: {reason}") from error
    files: list[File] = []
    unreadable: list[str] = []
    left_out = 0

    def note(error: OSError) -> None:
        unreadable.append(f"{path_text(error.filename)}: {error.strerror}")

    without = {str(each) for each in leave_out}
    for folder, folders, names in os.walk(root, onerror=note):
        left_out += sum(os.path.islink(os.path.join(folder, each)) for each in folders)  # noqa: PTH114, PTH118
        folders[:] = sorted(each for each in folders if each not in skip)
        for name in sorted(names):
            file = os.path.join(folder, name)  # noqa: PTH118 - Creating a million Path objects takes a second.
            size = _regular_size(file)
            if size is None or file in without:
                left_out += 1
                continue
            files.append(File(file, size))
            if len(files) == limit:
                return Found(root, tuple(files), left_out, tuple(unreadable))
    if not files:
        reason = f" (not readable: {unreadable[0]})" if unreadable else ""
        raise ConfigError(f"{path_text(root)} contains no regular files{reason}")
    return Found(root, tuple(files), left_out, tuple(unreadable))


def _regular_size(path: str) -> int | None:
    """Return a file's size in bytes, or `None` if it is not a regular file."""
    try:
        status = os.lstat(path)
    except OSError:
        return 0  # Include the file anyway, so that its tasks report the error.
    return status.st_size if stat.S_ISREG(status.st_mode) else None


def path_text(path: str | Path) -> str:
    """Return a path as encodable text. Bytes that are not valid UTF-8 are escaped, as in `\\xff`."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")


# -- Ledger


class Row(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of one task, which is written as one line of the `--out` file.

    Attributes:
        wait_s: Seconds from submission to start, or `None` if the task never started.
        run_s: The duration of the last attempt in seconds, or `None` if the task never started.
    """

    path: str
    kind: Kind
    tier: str
    priority: Priority
    state: TaskState
    attempts: int
    wait_s: float | None = None
    run_s: float | None = None
    value: Raw | None = None
    error: ErrorInfo | None = None


@dataclass(slots=True)
class Group:
    """The statistics for one tier and priority. `wait` and `run` hold each task's durations in seconds."""

    count: int = 0
    failed: int = 0
    retried: int = 0
    wait: array[float] = field(default_factory=lambda: array("f"))
    run: array[float] = field(default_factory=lambda: array("f"))


@dataclass(slots=True)
class _Source:
    files: int = 0
    lines: int = 0
    code_lines: int = 0
    tokens: int = 0
    unparsable: int = 0


class Ledger:
    """The expected tasks and their results.

    Args:
        found: The files to process. The expected task count depends only on this list, so lost tasks are detected.
        tiers: Tier names from smallest to largest. The three kinds of tasks run on the first, middle and last tier.
    """

    def __init__(self, found: Found, tiers: tuple[str, ...]) -> None:
        self.found = found
        self.tier_of = dict(zip(_KINDS, (tiers[0], tiers[len(tiers) // 2], tiers[-1]), strict=True))
        self.expected_by_tier = Counter(self.tier_of[kind] for _, kind in self.jobs())
        self.expected = self.expected_by_tier.total()
        self.recorded = 0
        self.failed = 0
        self.groups = {(tier, priority): Group() for tier in tiers for priority in PRIORITIES}
        self.failures: list[Row] = []
        """The first few tasks that failed."""
        self.largest: list[tuple[int, str, str]] = []
        """A heap of the largest files, as `(size, path, SHA-256)`."""
        self.densest: list[tuple[float, str, Compression]] = []
        """A heap of the most compressible files, as `(best ratio, path, result)`."""
        self.source = _Source()
        self.unparsable: list[tuple[str, str]] = []
        """The path and error message for each of the first few unparsable source files."""

    @property
    def missing(self) -> int:
        """The number of tasks without a result."""
        return self.expected - self.recorded

    def jobs(self) -> Iterator[tuple[File, Kind]]:
        """Yield the file and kind of each expected task."""
        return ((file, kind) for file in self.found.files for kind in file.kinds)

    def record(self, row: Row, value: Digest | Compression | Tokens | Unparsable | None) -> None:
        """Count a task's result."""
        self.recorded += 1
        group = self.groups[row.tier, row.priority]
        group.count += 1
        group.retried += row.attempts > 1
        if row.wait_s is not None:
            group.wait.append(row.wait_s)
        if row.run_s is not None:
            group.run.append(row.run_s)
        if row.state != "succeeded":
            self.failed += 1
            group.failed += 1
            if len(self.failures) < _TOP:
                self.failures.append(row)
        match value:
            case Digest():
                _keep(self.largest, (value.size, row.path, value.sha256))
            case Compression() if value.size >= _RATIO_FROM:
                _keep(self.densest, (max(value.zlib_ratio, value.bz2_ratio), row.path, value))
            case Tokens():
                self.source.files += 1
                self.source.lines += value.lines
                self.source.code_lines += value.code_lines
                self.source.tokens += value.tokens
            case Unparsable():
                self.source.unparsable += 1
                if len(self.unparsable) < _TOP:
                    self.unparsable.append((row.path, value.reason))
            case _:
                pass


def _keep(heap: list[Any], entry: tuple[float, str, object]) -> None:
    heapq.heappush(heap, entry)
    if len(heap) > _TOP:
        heapq.heappop(heap)


# -- Running the job


class JobRun:
    """One run of the demo job. It submits the ledger's tasks with bounded concurrency and records their results.

    Args:
        on_row: Called with each new row of the ledger.
        result_timeout_s: Seconds to wait for a result before the task is considered lost.
    """

    def __init__(self, ledger: Ledger, on_row: Callable[[Row], None], result_timeout_s: float) -> None:
        self._ledger = ledger
        self._on_row = on_row
        self._result_timeout_s = result_timeout_s
        self._tasks = {
            (kind, priority): _TASKS[kind].options(priority=priority, tier=ledger.tier_of[kind])
            for kind in _KINDS
            for priority in PRIORITIES
        }
        self._jobs = ledger.jobs()
        self._stopping = False

    async def run(self, submitter: Submitter, stop: anyio.Event, *, grace_s: float) -> None:
        """Run until every task has a result.

        Once `stop` is set, no more tasks are submitted, and those already submitted have `grace_s` seconds to finish.
        Errors from `Submitter.submit` are propagated.
        """

        async def grace_period() -> None:
            await stop.wait()
            self._stopping = True
            await anyio.sleep(grace_s)

        async with move_on_when(grace_period), anyio.create_task_group() as workers:
            for _ in range(_IN_FLIGHT):
                workers.start_soon(self._work, submitter)

    async def _work(self, submitter: Submitter) -> None:
        for file, kind in self._jobs:  # All workers share one iterator, so no job runs twice.
            if self._stopping:
                return
            await self._do(file, kind, submitter)

    async def _do(self, file: File, kind: Kind, submitter: Submitter) -> None:
        task = self._tasks[kind, file.priority]
        row = Row(
            path=self._ledger.found.relative(file),
            kind=kind,
            tier=task.settings.tier or "",
            priority=file.priority,
            state="failed",
            attempts=0,
        )
        value = None
        try:
            handle = await self._submit(submitter, task, file.path)
            if handle is None:
                return
            result = await handle.outcome(self._result_timeout_s)
        except TaskArgumentError as error:  # JSON cannot represent a file name that is not valid UTF-8.
            row = replace(row, error=ErrorInfo(type=type(error).__name__, message=str(error)))
        except ResultTimeout:
            return  # The ledger counts the task as missing.
        else:
            error = result.error and ErrorInfo(type=result.error.type, message=result.error.message)
            row = replace(
                row,
                state=result.state,
                attempts=result.attempts,
                wait_s=_seconds(result.created, result.started),
                run_s=_seconds(result.started, result.finished),
                value=result.value,
                error=error,  # The traceback is omitted.
            )
            value = task.decode_result(result.value) if result.value is not None else None
        self._ledger.record(row, value)
        self._on_row(row)

    async def _submit(self, submitter: Submitter, task: TaskDef[..., Any], path: str) -> Handle[Any] | None:
        """Submit a task, retrying until the broker accepts it. Return `None` if the demo is stopped before then.

        Retries reuse the task ID, so the task is counted only once.
        """
        try:
            return await submitter.submit(task, path=path)
        except (BusUnavailable, QueueFull) as error:
            unsent = error.unsent
        while not self._stopping:
            await anyio.sleep(_RETRY_S)
            try:
                return await submitter.resubmit(unsent)
            except (BusUnavailable, QueueFull):
                continue
        return None


def _seconds(since: datetime | None, until: datetime | None) -> float | None:
    return None if since is None or until is None else max(0.0, (until - since).total_seconds())
