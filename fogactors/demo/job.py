"""Find the files, submit three tasks for each, and keep a ledger of what is expected and what came back."""

from __future__ import annotations

import heapq
import os
import stat
import sysconfig
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path
from typing import Any, Final, Literal

import anyio
from msgspec import Raw, Struct
from msgspec.structs import replace

from fogactors.demo import work
from fogactors.demo.work import Compression, Digest, Tokens, Unparsable
from fogactors.errors import BusUnavailable, ConfigError, QueueFull, ResultTimeout, TaskArgumentError
from fogactors.messages import PRIORITIES, ErrorInfo, Priority, TaskState
from fogactors.observe.snapshot import Progress
from fogactors.observe.stats import Sketch
from fogactors.tasks.client.submitter import Handle, Submitter
from fogactors.tasks.task import TaskDef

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
"""Bytes from which files are compared by their compression: in smaller ones the codec's header dominates."""
_IN_FLIGHT: Final = 256
"""Submitted tasks without a result: enough to use priorities, and far fewer than a queue holds."""
_RETRY_S: Final = 0.5
"""The time between two attempts to submit while the broker is unavailable or a queue is full."""
RESULT_S: Final = 3600.0
"""Seconds without a result after which a task counts as lost: longer than all attempts may take."""


# -- the files


@dataclass(frozen=True, slots=True)
class File:
    """A file with its absolute path, and its size in bytes when the folder was read."""

    path: str
    size: int

    @property
    def is_source(self) -> bool:
        return self.path.endswith(".py")

    @property
    def priority(self) -> Priority:
        """Small files come first, so that quick results do not wait for slow ones."""
        return "high" if self.size < _SMALL else "low" if self.size >= _LARGE else "normal"


@dataclass(frozen=True, slots=True)
class Found:
    """The files below a folder. `left_out` counts links, sockets and the like; `unreadable` has an error for each
    folder that cannot be listed."""

    root: Path
    files: tuple[File, ...]
    left_out: int
    unreadable: tuple[str, ...]

    def relative(self, file: File) -> str:
        return path_text(os.path.relpath(file.path, self.root))


def scan(path: Path | None, *, limit: int | None = None, leave_out: Collection[Path] = ()) -> Found:
    """Return the regular files below `path`, at most `limit`. Links are not followed, and caches of byte code are left
    out.

    Args:
        path: None: Python's standard library, without installed packages.

    Raises:
        ConfigError: The path is no folder, cannot be read or has no files.
    """
    root = Path(sysconfig.get_path("stdlib")) if path is None else path
    skip = {"__pycache__"} if path is not None else {"__pycache__", "site-packages", "dist-packages"}
    try:
        root = root.resolve(strict=True)
        next(root.iterdir(), None)
    except NotADirectoryError:
        raise ConfigError(f"{path_text(root)} is not a folder; name one that holds files") from None
    except (OSError, RuntimeError) as error:
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise ConfigError(f"{path_text(root)} cannot be read: {reason}") from error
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
            file = os.path.join(folder, name)  # noqa: PTH118 - a Path for each of a million files takes a second
            size = _regular_size(file)
            if size is None or file in without:
                left_out += 1
                continue
            files.append(File(file, size))
            if len(files) == limit:
                return Found(root, tuple(files), left_out, tuple(unreadable))
    if not files:
        reason = f" (not readable: {unreadable[0]})" if unreadable else ""
        raise ConfigError(f"{path_text(root)} holds no regular file{reason}")
    return Found(root, tuple(files), left_out, tuple(unreadable))


def _regular_size(path: str) -> int | None:
    """Return a file's size; None: it is not a regular file."""
    try:
        status = os.lstat(path)
    except OSError:
        return 0  # its tasks will report the error
    return status.st_size if stat.S_ISREG(status.st_mode) else None


def path_text(path: str | Path) -> str:
    """Return a path as text that can be encoded: bytes that are not UTF-8 become `\\xff`."""
    return os.fsencode(path).decode("utf-8", "backslashreplace")


# -- the ledger


@dataclass(frozen=True, slots=True)
class Job:
    """A task: a file, by its index in the list, and what to do with it."""

    index: int
    file: File
    kind: Kind


class Row(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The outcome of one task; a line of `--out`. `wait_s` is from submit to start, `run_s` the last attempt. Tasks
    that never started have neither."""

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
    """The figures of one tier and priority."""

    count: int = 0
    failed: int = 0
    wait: Sketch = field(default_factory=Sketch)
    run: Sketch = field(default_factory=Sketch)


@dataclass(slots=True)
class _Source:
    files: int = 0
    lines: int = 0
    code_lines: int = 0
    tokens: int = 0
    unparsable: int = 0


class Ledger:
    """The expected tasks and their results. The expectation comes from the files alone, so a lost task cannot lower
    it."""

    def __init__(self, found: Found) -> None:
        self.found = found
        # A byte for each file with a bit for each kind, because there may be millions of tasks.
        self._open = bytearray(0b111 if file.is_source else 0b011 for file in found.files)
        self.expected = self.missing
        self.recorded = 0
        self.failed = 0
        self.groups: dict[tuple[str, Priority], Group] = {}
        self.failures: list[Row] = []
        """The first few."""
        self.largest: list[tuple[int, str, str]] = []
        """A heap of size, path and SHA-256."""
        self.densest: list[tuple[float, str, Compression]] = []
        """A heap of the best ratio, the path and all figures."""
        self.source = _Source()
        self.unparsable: list[tuple[str, str]] = []
        """The path and error message for each of the first few unparsable source files."""

    @property
    def missing(self) -> int:
        """The number of tasks without a result."""
        return sum(bits.bit_count() for bits in self._open)

    def jobs(self) -> Iterator[Job]:
        """Yield the tasks without a result."""
        for index, file in enumerate(self.found.files):
            yield from (Job(index, file, kind) for kind in _KINDS if self._open[index] & _bit(kind))

    def record(self, job: Job, row: Row, value: Digest | Compression | Tokens | Unparsable | None) -> None:
        """Enter a result. Raises `ValueError` for a second result of a task, and for one of an unexpected task."""
        if not self._open[job.index] & _bit(job.kind):
            raise ValueError(f"there is no open entry for {job.kind} of {row.path}")
        self._open[job.index] ^= _bit(job.kind)
        self.recorded += 1
        group = self.groups.setdefault((row.tier, row.priority), Group())
        group.count += 1
        if row.wait_s is not None:
            group.wait.add(row.wait_s)
        if row.run_s is not None:
            group.run.add(row.run_s)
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


def _bit(kind: Kind) -> int:
    return 1 << _KINDS.index(kind)


def _keep(heap: list[Any], entry: tuple[float, str, object]) -> None:
    heapq.heappush(heap, entry)
    if len(heap) > _TOP:
        heapq.heappop(heap)


# -- the run


class JobRun:
    """Submits the tasks that a ledger expects, a bounded number at a time, and enters their results.

    Args:
        tiers: Names from small to large. The three kinds of tasks go to the smallest, the middle and the largest.
        on_row: Called with each new row of the ledger.
    """

    def __init__(
        self, ledger: Ledger, tiers: tuple[str, ...], *, on_row: Callable[[Row], None] = lambda _: None
    ) -> None:
        self._ledger = ledger
        self._on_row = on_row
        homes = dict(zip(_KINDS, (tiers[0], tiers[len(tiers) // 2], tiers[-1]), strict=True))
        self._tasks = {
            (kind, priority): _TASKS[kind].options(priority=priority, tier=homes[kind])
            for kind in _KINDS
            for priority in PRIORITIES
        }
        self._jobs = ledger.jobs()
        self._started_at = 0.0
        self._finished_at: float | None = None
        self._stopping = False

    async def run(self, submitter: Submitter, stop: anyio.Event, *, grace_s: float) -> None:
        """Run until each task has its result. After `stop` nothing more is submitted, and submitted tasks have
        `grace_s` seconds to finish. Raises what `Submitter.submit` raises."""
        self._started_at = anyio.current_time()
        with anyio.CancelScope() as scope:
            async with anyio.create_task_group() as group:

                async def watch() -> None:
                    await stop.wait()
                    self._stopping = True
                    scope.deadline = anyio.current_time() + grace_s

                async with anyio.create_task_group() as workers:
                    group.start_soon(watch)
                    for _ in range(_IN_FLIGHT):
                        workers.start_soon(self._work, submitter)
                group.cancel_scope.cancel()
        self._finished_at = anyio.current_time()

    @property
    def elapsed_s(self) -> float:
        return (anyio.current_time() if self._finished_at is None else self._finished_at) - self._started_at

    def progress(self) -> Progress:
        return Progress(self._ledger.recorded, self._ledger.expected, self._ledger.failed)

    async def _work(self, submitter: Submitter) -> None:
        for job in self._jobs:  # one iterator for all workers: each takes the next job
            if self._stopping:
                return
            await self._do(job, submitter)

    async def _do(self, job: Job, submitter: Submitter) -> None:
        task = self._tasks[job.kind, job.file.priority]
        row = Row(
            path=self._ledger.found.relative(job.file),
            kind=job.kind,
            tier=task.needs.tier or "",
            priority=job.file.priority,
            state="failed",
            attempts=0,
        )
        value = None
        try:
            handle = await self._submit(submitter, task, job.file.path)
            if handle is None:
                return
            result = await handle.outcome(RESULT_S)
        except TaskArgumentError as error:  # JSON cannot hold a name that is not UTF-8
            row = replace(row, error=ErrorInfo(type=type(error).__name__, message=str(error)))
        except ResultTimeout:
            return  # the ledger's entry stays open: the task is lost
        else:
            error = result.error and ErrorInfo(type=result.error.type, message=result.error.message)
            row = replace(
                row,
                state=result.state,
                attempts=result.attempts,
                wait_s=_seconds(result.created, result.started),
                run_s=_seconds(result.started, result.finished),
                value=result.value,
                error=error,  # without the traceback
            )
            value = task.decode_result(result.value) if result.value is not None else None
        self._ledger.record(job, row, value)
        self._on_row(row)

    async def _submit(self, submitter: Submitter, task: TaskDef[..., Any], path: str) -> Handle[Any] | None:
        """Submit until the broker has the task, always with the same id, so that it counts once. Returns None after a
        stop."""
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
