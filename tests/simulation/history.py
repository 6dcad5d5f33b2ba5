"""The record of one run: what the application did, which faults occurred, and which guarantees were violated."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from tests.simulation.world import Process, World

Kind = Literal["fault", "process", "work", "log", "violation"]


class Entry(NamedTuple):
    """A line of the timeline. `job` identifies the operation that the line belongs to, if any."""

    at: float
    process: Process
    kind: Kind
    job: str
    text: object

    def __str__(self) -> str:
        text = self.text.getMessage() if isinstance(self.text, logging.LogRecord) else self.text
        return f"{self.at:8.3f}  {self.process!s:<16}{self.kind:<10}{self.job and f'{self.job}: '}{text}"


@dataclass(eq=False)
class Run:
    """One call of the application's code in a worker.

    Attributes:
        number: A value that is unique to this run.
        returned: Whether the code returned, rather than failing or being interrupted.
    """

    name: str
    job: str
    number: int
    process: Process
    started: float
    task_id: str = ""
    attempt: int = 1
    notes: dict[str, Any] = field(default_factory=dict)
    returned: bool = False
    exited: float = math.inf

    def __str__(self) -> str:
        return f"{self.name} (run {self.number} on {self.process} at {self.started:.3f})"

    @property
    def stopped(self) -> float:
        return min(self.exited, self.process.exited_at)


class Violation(NamedTuple):
    guarantee: str
    job: str
    detail: str


class History(logging.Handler):
    """The record of one run. It is also the log handler of all simulated processes."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.world = world
        self.entries: list[Entry] = []
        self.runs: list[Run] = []
        self.violations: list[Violation] = []
        self.ids: defaultdict[str, set[str]] = defaultdict(set)
        """The task and flow IDs of each job."""
        self.last_exit: dict[Process, float] = {}
        """The time at which each process last finished a run."""
        self._runs_by_job: defaultdict[str, list[Run]] = defaultdict(list)
        self.on_run: Callable[[Run], None] = lambda _: None
        self._outages: defaultdict[tuple[str, str], list[tuple[float, float]]] = defaultdict(list)

    def add(self, kind: Kind, job: str, text: object) -> None:
        # A process that was killed during a write still finishes its event loop iteration, which must have no effect.
        if self.world.current.is_alive or kind == "fault":
            self.entries.append(Entry(self.world.elapsed_s, self.world.current, kind, job, text))

    def emit(self, record: logging.LogRecord) -> None:
        self.add("log", "", record)

    def require(self, condition: object, guarantee: str, job: str, detail: str) -> bool:
        """Record a violation unless `condition` is true, and return the condition."""
        if not condition and self.world.current.is_alive:
            self.violations.append(Violation(guarantee, job, detail))
            self.add("violation", job, detail)
        return bool(condition)

    @contextmanager
    def running(self, name: str, job: str, task_id: str = "", attempt: int = 1) -> Generator[Run]:
        """Record a run of the application's code."""
        run = Run(name, job, len(self.runs), self.world.current, self.world.elapsed_s, task_id, attempt)
        if run.process.is_alive:
            self.runs.append(run)
            self._runs_by_job[job].append(run)
            self.ids[job].add(task_id or job)
        self.add("work", job, f"{name} started (run {run.number}, attempt {attempt})")
        self.on_run(run)
        try:
            yield run
        except BaseException as error:
            self.add("work", job, f"{name} raised {type(error).__name__} (run {run.number})")
            raise
        else:
            run.returned = run.process.is_alive
            self.add("work", job, f"{name} returned (run {run.number})")
        finally:
            run.exited = self.last_exit[run.process] = self.world.elapsed_s

    def runs_of(self, job: str, name: str = "") -> list[Run]:
        return [each for each in self._runs_by_job[job] if name in ("", each.name)]

    def add_outage(self, node: str, resource: str, seconds: float, earlier_s: float = 0.0) -> None:
        """Record that a node cannot use the `broker`, the `store` or its `cpu`.

        The outage starts `earlier_s` seconds in the past and lasts until `seconds` from now.
        """
        self._outages[node, resource].append((self.world.elapsed_s - earlier_s, self.world.elapsed_s + seconds))

    def outages(self, node: str, resources: Iterable[str], since: float, until: float) -> int:
        """Count a node's outages of the given resources that overlap a period."""
        return sum(start <= until and end >= since for each in resources for start, end in self._outages[node, each])

    def unknown_downtime_s(self, since: float = 0.0) -> float:
        """Return the total downtime of `up` since the given time, after which it booted with a wrong clock."""
        return sum(end - start for start, end in self._outages["up", "clock"] if end >= since)

    def timeline(self, job: str | None = None) -> list[str]:
        """Return all entries, or only one job's entries and the faults that occurred during or shortly before it."""
        if job is None:
            return [str(each) for each in self.entries]
        names = self.ids[job] - {job}

        def is_related(entry: Entry) -> bool:
            if entry.kind == "log":
                return any(name in str(entry) for name in names)
            return entry.job == job and entry.kind in ("work", "violation")

        related = {at for at, entry in enumerate(self.entries) if is_related(entry)}
        first, last = self.entries[min(related)].at - 30, self.entries[max(related)].at
        return [
            str(entry)
            for at, entry in enumerate(self.entries)
            if at in related or (entry.kind in ("fault", "process") and first <= entry.at <= last)
        ]
