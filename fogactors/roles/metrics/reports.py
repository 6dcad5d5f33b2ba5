"""Track the latest metrics report from each live process.

The event loop adds reports, and the thread that serves `/metrics` reads them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Literal, Protocol, get_args

from fogactors.util.clock import monotonic
from fogactors.wire.messages import NodeMetrics, ProcessTotals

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
    """

    def __init__(
        self,
        tiers: Iterable[str],
        queues: Iterable[str],
        *,
        silent_s: float = 30.0,
        clock: Callable[[], float] = monotonic,
    ) -> None:
        self._tiers = frozenset(tiers)
        self._queues = frozenset(queues)
        self._silent_s = silent_s
        self._clock = clock
        self._seen: dict[tuple[str, str, int], ReceivedReport] = {}
        self._replaced: dict[tuple[str, str, int], tuple[str, ...]] = {}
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
        if process is None or not self._is_ours(report, process):
            return self.reject()
        key = (report.node, report.role, process.id)
        alive = {each: seen for each, seen in self._seen.items() if self._is_alive(seen, now)}
        known = alive.get(key)
        if known is None and len(alive) >= MAX_PROCESSES:
            return self.reject()
        if known is not None:
            again = known.process.incarnation == process.incarnation
            before = self._replaced.get(key, ())
            if process.incarnation in before or (again and process.seq <= known.process.seq):
                self.counts["stale"] += 1
                return "stale"
            if not again:
                self._replaced[key] = (*before, known.process.incarnation)[-REPLACED:]
        self._replaced = {each: before for each, before in self._replaced.items() if each in alive}
        # Replace the dict instead of mutating it, because another thread may be reading it.
        self._seen = {**alive, key: ReceivedReport(report, process, now)}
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

    def _is_ours(self, report: NodeMetrics, process: ProcessTotals) -> bool:
        tiers = [each.tier for each in report.tiers]
        queue_totals = [(queue.tier, queue.priority) for queue in process.queue_totals]
        histograms = [histogram for queue in process.queue_totals for histogram in (queue.wait, queue.run)]
        return (
            _NODE.fullmatch(report.node) is not None
            and report.role in _ROLES
            and {*tiers, *(tier for tier, _ in queue_totals)} <= self._tiers
            and set(process.queues) <= self._queues
            and len(set(tiers)) == len(tiers)
            and len(set(queue_totals)) == len(queue_totals)
            and sorted(process.bounds_s) == process.bounds_s
            # Compare the bounds as formatted labels, because a duplicate series would make the scrape invalid.
            and len({f"{bound:g}" for bound in process.bounds_s}) == len(process.bounds_s) <= MAX_BUCKETS
            and all(len(histogram.counts) == len(process.bounds_s) + 1 for histogram in histograms)
        )
