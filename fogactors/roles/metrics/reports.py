"""Track the latest metrics report from each live process, and the latest count of problems.

The event loop adds reports, and the thread that serves `/metrics` reads them.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple, Protocol, get_args

from fogactors.roles.metrics.tasks import MAX_SINK_TASKS, TaskSums
from fogactors.util.clock import monotonic
from fogactors.wire.monitoring import BATCH_BOUNDS, LimitBacklog, NodeMetrics, ProcessTotals

REPORTING: Final = ("tier-executor", "dlq-reaper", "node-sentinel")
"""The roles that send reports."""
ALL_ROLES: Final = "up"
"""The role name reported by a process that runs several roles."""

MAX_PROCESSES: Final = 2000
"""The maximum number of processes to track.

The limit is needed because any client can send reports, and each process adds a few hundred time series.
"""
MAX_BUCKETS: Final = 50
"""The maximum number of histogram buckets in a report. Each bucket adds a time series."""
MAX_SILENT_S: Final = 3600.0
"""The maximum time in seconds that a process stays listed because it has a long report interval."""
REPLACED: Final = 8
"""The number of previous incarnations to remember for each process, so that their late reports can be ignored."""

_NODE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
_ROLES: Final = frozenset((*REPORTING, ALL_ROLES))

ReportOutcome = Literal["accepted", "stale", "rejected"]


class MetricsServer(Protocol):
    """The interface of the `/metrics` server. Only `observe` may import Prometheus, so the implementation is there."""

    def close(self) -> None:
        """Stop serving."""


class _Sender(NamedTuple):
    node: str
    role: str
    process_id: int


@dataclass(frozen=True, slots=True)
class ReceivedReport:
    """A received report, with the sender's counters and the arrival time in seconds."""

    report: NodeMetrics
    process: ProcessTotals
    at: float

    @property
    def labels(self) -> tuple[str, str, str]:
        """The values of the `node`, `role` and `process` labels."""
        return self.report.node, self.report.role, str(self.process.id)


class Reports:
    """A collection that holds the latest report from each process.

    Args:
        tiers: The tier names allowed in reports. Names become labels, so arbitrary names would create an unbounded
            number of series.
        queues: The queue names allowed in reports.
        silent_s: The number of seconds without a report after which a process is considered stopped. A process that
            reports less often is allowed three times its report interval.
        clock: Returns the current time in seconds.
        problems: The problem counts to export alongside the reports.

    Attributes:
        tasks: The totals of all processes, by service and task name.
    """

    def __init__(
        self,
        tiers: Iterable[str],
        queues: Iterable[str],
        *,
        silent_s: float = 30.0,
        clock: Callable[[], float] = monotonic,
        problems: ProblemCounts | None = None,
    ) -> None:
        self.problems = problems or ProblemCounts()
        self.tasks = TaskSums()
        self._tiers = frozenset(tiers)
        self._queues = frozenset(queues)
        self._silent_s = silent_s
        self._clock = clock
        self._seen: dict[_Sender, ReceivedReport] = {}
        self._replaced: dict[_Sender, tuple[str, ...]] = {}
        self.counts: dict[ReportOutcome, int] = dict.fromkeys(get_args(ReportOutcome), 0)

    def take(self, report: NodeMetrics) -> ReportOutcome:
        """Process a report and return the outcome.

        The outcome is `stale` if a later report has already been received, for example after a redelivery. It is also
        `stale` if the report comes from an earlier incarnation of the process. During a rolling update, the old and new
        processes run at the same time, and the counters would otherwise alternate between their values.

        The outcome is `rejected` if the report contains unknown names or is inconsistent.
        """
        now = self._clock()
        process = report.process
        if process is None or not self._has_valid_labels(report, process) or not _has_valid_buckets(process):
            return self.reject()
        key = _Sender(report.node, report.role, process.id)
        alive = {sender: seen for sender, seen in self._seen.items() if self._is_alive(seen, now)}
        previous = alive.get(key)
        if previous is None and len(alive) >= MAX_PROCESSES:
            return self.reject()
        if previous is not None:
            is_same_incarnation = previous.process.incarnation == process.incarnation
            replaced = self._replaced.get(key, ())
            if process.incarnation in replaced or (is_same_incarnation and process.seq <= previous.process.seq):
                self.counts["stale"] += 1
                return "stale"
            if not is_same_incarnation:
                self._replaced[key] = (*replaced, previous.process.incarnation)[-REPLACED:]
        self._replaced = {sender: replaced for sender, replaced in self._replaced.items() if sender in alive}
        # Replace the dict instead of mutating it, because another thread may be reading it.
        self._seen = {**alive, key: ReceivedReport(report, process, now)}
        self.tasks.take((key, process.incarnation), process, now)
        self.counts["accepted"] += 1
        return "accepted"

    def reject(self) -> ReportOutcome:
        """Record that a message was rejected because it is not a valid report."""
        self.counts["rejected"] += 1
        return "rejected"

    def alive(self) -> list[ReceivedReport]:
        """Return the latest report of each live process, in a stable order. This is thread-safe."""
        now = self._clock()
        return [seen for _, seen in sorted(self._seen.items()) if self._is_alive(seen, now)]

    def age_s(self, seen: ReceivedReport) -> float:
        """Return the number of seconds since a report arrived."""
        return self._clock() - seen.at

    def _is_alive(self, seen: ReceivedReport, now: float) -> bool:
        return now - seen.at < max(self._silent_s, min(3 * seen.report.interval_s, MAX_SILENT_S))

    def _has_valid_labels(self, report: NodeMetrics, process: ProcessTotals) -> bool:
        """Return whether every name in a report is known, and no series would be repeated."""
        if _NODE.fullmatch(report.node) is None or report.role not in _ROLES:
            return False
        if len(process.tasks) > MAX_SINK_TASKS:
            return False
        tiers = [load.tier for load in report.tiers]
        task_queues = [(queue.tier, queue.priority) for queue in process.queue_totals]
        if len(set(tiers)) < len(tiers) or len(set(task_queues)) < len(task_queues):
            return False
        all_tiers = {*tiers, *(tier for tier, _ in task_queues)}
        return all_tiers <= self._tiers and set(process.queues) <= self._queues


def _has_valid_buckets(process: ProcessTotals) -> bool:
    bounds = process.bounds_s
    if len(bounds) > MAX_BUCKETS or sorted(bounds) != bounds:
        return False
    # Compare the bounds as formatted labels, because a duplicate series would make the scrape invalid.
    if len({f"{bound:g}" for bound in bounds}) < len(bounds):
        return False
    if any(len(task.batch_counts) not in (0, len(BATCH_BOUNDS) + 1) for task in process.tasks):
        return False
    histograms = [histogram for queue in process.queue_totals for histogram in (queue.wait, queue.run)]
    histograms += [task.run for task in process.tasks]
    return all(len(histogram.counts) == len(bounds) + 1 for histogram in histograms)


@dataclass(frozen=True, slots=True)
class Backlogs:
    """The backlogs that `fogactors queues` shows: that of each queue, by name, and those of the limits."""

    queues: Mapping[str, int] = field(default_factory=dict[str, int])
    limits: tuple[LimitBacklog, ...] = ()


class ProblemCounts:
    """The number of problems, by code and severity, and the backlogs, as `fogactors.ops` has last evaluated them.

    The counts expire, so that the system does not appear healthy if an evaluation hangs.
    """

    def __init__(self) -> None:
        self._latest: tuple[Mapping[tuple[str, str], int], Backlogs, float] = ({}, Backlogs(), 0.0)

    def update(self, counts: Mapping[tuple[str, str], int], valid_s: float, backlogs: Backlogs | None = None) -> None:
        """Replace the counts. They expire after `valid_s` seconds."""
        self._latest = (counts, backlogs or Backlogs(), monotonic() + valid_s)

    def clear(self) -> None:
        """Record that the problems are unknown."""
        self.update({}, 0.0)

    def current(self) -> Mapping[tuple[str, str], int]:
        """Return the counts, or an empty mapping if the problems are unknown. This method is thread-safe."""
        counts, _, expires_at = self._latest
        return counts if monotonic() < expires_at else {}

    def backlogs(self) -> Backlogs:
        """Return the backlogs, which are empty if they are unknown. This method is thread-safe."""
        _, backlogs, expires_at = self._latest
        return backlogs if monotonic() < expires_at else Backlogs()
