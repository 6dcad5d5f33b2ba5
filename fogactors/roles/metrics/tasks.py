"""Metrics by service and task name, and their histograms of durations and batch sizes.

Each process counts its own tasks, and the sink adds up the increases that it sees in their reports. The number of
series therefore depends only on the number of names, which both sides limit.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Hashable
from itertools import zip_longest
from typing import Final, NamedTuple

from fogactors.wire.monitoring import BATCH_BOUNDS, Histogram, ProcessTotals, TaskTotals

MAX_PROCESS_TASKS: Final = 100
"""The maximum number of task names that a process counts separately."""
MAX_SINK_TASKS: Final = 500
"""The maximum number of task names that the sink exports."""
MAX_NAME: Final = 200
OTHER: Final = ("other", "other")
"""The service and the name under which all remaining tasks are counted."""
FIRST_REPORTS: Final = 3
"""The number of reports for which a process counts as new.

If the first report that the sink receives is a later one, the sink has restarted, so it ignores the counts up to then.
"""
FORGET_S: Final = 3600.0
"""The time in seconds after which the sink forgets the last counts of a silent process."""
MAX_BASELINES: Final = 2000
BOUNDS_S: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)
"""The histogram bucket bounds in seconds, ranging from typical queue latency to the default task time limit.

They are fixed, because quantiles cannot be aggregated across processes.
"""


TaskKey = tuple[str, str]
"""A service and a task name."""


class TaskTable:
    """The totals of at most `limit` task names, and of `OTHER`."""

    def __init__(self, limit: int) -> None:
        self.rows: dict[TaskKey, TaskTotals] = {}
        self._limit = limit

    def add(self, key: TaskKey) -> bool:
        """Start counting a name separately if the limits allow it. Return whether a row was added."""
        if key in self.rows or max(map(len, key)) > MAX_NAME:
            return False
        if len(self.rows) - int(OTHER in self.rows) >= self._limit:
            return False
        self.rows[key] = _no_runs(key)
        return True

    def row(self, key: TaskKey) -> TaskTotals:
        """Return the totals in which a name is counted."""
        if key in self.rows:
            return self.rows[key]
        if OTHER not in self.rows:
            self.rows[OTHER] = _no_runs(OTHER)
        return self.rows[OTHER]


class _Baseline(NamedTuple):
    """The totals of a process that the sums already include, and the time of its last report in seconds."""

    rows: dict[TaskKey, TaskTotals]
    at: float


class TaskSums:
    """The totals of all processes. They never decrease, even if a process exits."""

    def __init__(self) -> None:
        self._table = TaskTable(MAX_SINK_TASKS)
        self._baselines: dict[Hashable, _Baseline] = {}

    def rows(self) -> list[TaskTotals]:
        """Return the totals, whose histograms have the bounds `BOUNDS_S`. This method is thread-safe."""
        return list(self._table.rows.copy().values())

    def take(self, sender: Hashable, process: ProcessTotals, now: float) -> None:
        """Add the increase since the previous report of `sender`, which identifies one incarnation of a process.

        The report must be valid, and newer than the previous one.
        """
        if tuple(process.bounds_s) != BOUNDS_S:
            return
        reported = {(row.service, row.name): row for row in process.tasks}
        added: dict[TaskKey, TaskTotals] = {}
        if sender in self._baselines:
            added = self._baselines.pop(sender).rows
        elif process.seq > FIRST_REPORTS:
            added = reported.copy()

        for key, row in reported.items():
            # A new series stays at 0 until the next report, because `increase()` ignores the first value of a series.
            is_new = self._table.add(key)
            total = self._table.row(key)
            if row.batch_counts and not total.batch_counts:
                total.batch_counts = [0] * len(row.batch_counts)
            if process.stopped or not is_new:
                _add_increase(total, row, added.get(key) or _no_runs(key))
                added[key] = row

        if not process.stopped:
            self._baselines[sender] = _Baseline({key: added[key] for key in added.keys() & reported.keys()}, now)
        self._forget_silent(now)

    def _forget_silent(self, now: float) -> None:
        for sender, baseline in list(self._baselines.items()):  # The oldest report is first.
            if len(self._baselines) <= MAX_BASELINES and now - baseline.at < FORGET_S:
                return
            del self._baselines[sender]


def _no_runs(key: TaskKey) -> TaskTotals:
    service, name = key
    return TaskTotals(service=service, name=name, finished={}, run=new_histogram())


def _add_increase(total: TaskTotals, current: TaskTotals, previous: TaskTotals) -> None:
    for state, count in (Counter(current.finished) - Counter(previous.finished)).items():
        total.finished[state] = total.finished.get(state, 0) + count
    total.retried += max(0, current.retried - previous.retried)
    buckets = zip(total.run.counts, current.run.counts, previous.run.counts, strict=True)
    total.run = Histogram(
        counts=[count + max(0, after - before) for count, after, before in buckets],
        sum_s=total.run.sum_s + max(0.0, current.run.sum_s - previous.run.sum_s),
    )
    sizes = zip_longest(total.batch_counts, current.batch_counts, previous.batch_counts, fillvalue=0)
    total.batch_counts = [count + max(0, after - before) for count, after, before in sizes]
    total.batch_items += max(0, current.batch_items - previous.batch_items)


def new_histogram() -> Histogram:
    """Return an empty histogram."""
    return Histogram(counts=[0] * (len(BOUNDS_S) + 1))


def observe(histogram: Histogram, seconds: float) -> None:
    """Add a duration to a histogram."""
    duration_s = seconds if seconds > 0 else 0.0  # Clock skew between machines can make a duration negative.
    histogram.counts[bisect_left(BOUNDS_S, duration_s)] += 1
    histogram.sum_s += duration_s


def observe_batch(totals: TaskTotals, size: int) -> None:
    """Add a batch to a task's histogram of batch sizes."""
    if not totals.batch_counts:
        totals.batch_counts = [0] * (len(BATCH_BOUNDS) + 1)
    totals.batch_counts[bisect_left(BATCH_BOUNDS, size)] += 1
    totals.batch_items += size
