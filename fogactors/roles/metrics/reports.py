"""The last report of every process that still reports.

The event loop takes them, and the thread that serves `/metrics` reads them.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Literal, Protocol, get_args

from fogactors.messages import NodeMetrics, ProcessTotals

REPORTING: Final = ("tier-executor", "dlq-reaper", "node-sentinel")
"""The roles whose processes report."""
ALL_ROLES: Final = "up"
"""The role in the report of a process that runs several."""

MAX_PROCESSES: Final = 2000
"""Processes at a time. Anybody may send reports, and each process is a few hundred series."""
MAX_BUCKETS: Final = 50
"""Buckets of a histogram. Their bounds come with the report, and each is a series."""
REPLACED: Final = 8
"""Earlier incarnations of one process id that are remembered while a later one reports."""

_NODE: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}")
_ROLES: Final = frozenset((*REPORTING, ALL_ROLES))

ReportOutcome = Literal["accepted", "stale", "rejected"]


class MetricsServer(Protocol):
    """The server of `/metrics`, which is in `observe`, where Prometheus' library may be used."""

    def close(self) -> None:
        """Stop serving."""


@dataclass(frozen=True, slots=True)
class ReceivedReport:
    """A report, its part on the process, and the time of its arrival in seconds of the sink's clock."""

    report: NodeMetrics
    process: ProcessTotals
    at: float

    @property
    def labels(self) -> tuple[str, str, str]:
        """The labels `node`, `role` and `process`."""
        return self.report.node, self.report.role, str(self.process.id)


class Reports:
    """The last report of each process.

    Args:
        tiers: the names of tiers that reports may have. Names become labels, and a label from an open set would make
            series without end.
        queues: the names of queues that they may have.
        silent_s: seconds without a report after which a process is gone.
        clock: returns seconds.
    """

    def __init__(
        self,
        tiers: Iterable[str],
        queues: Iterable[str],
        *,
        silent_s: float = 30.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._tiers = frozenset(tiers)
        self._queues = frozenset(queues)
        self._silent_s = silent_s
        self._clock = clock
        self._seen: dict[tuple[str, str, int], ReceivedReport] = {}
        self._replaced: dict[tuple[str, str, int], tuple[str, ...]] = {}
        self.counts: dict[ReportOutcome, int] = dict.fromkeys(get_args(ReportOutcome), 0)

    def take(self, report: NodeMetrics) -> ReportOutcome:
        """Take a report, and return what became of it.

        `stale`: a later one is known, as after a redelivery. So is the report of an earlier incarnation, which an
        update lets run until the new one is up: counters would jump between the two. `rejected`: it has unknown names,
        or its parts do not fit together.
        """
        now, process = self._clock(), report.process
        if process is None or not self._is_ours(report, process):
            return self.reject()
        key = (report.node, report.role, process.id)
        alive = {each: seen for each, seen in self._seen.items() if now - seen.at < self._silent_s}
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
        # A new dict instead of a change, because another thread may be reading the old one.
        self._seen = {**alive, key: ReceivedReport(report, process, now)}
        self.counts["accepted"] += 1
        return "accepted"

    def reject(self) -> ReportOutcome:
        """Count a message as refused that is no report, or none that can be used."""
        self.counts["rejected"] += 1
        return "rejected"

    def alive(self) -> list[ReceivedReport]:
        """Return the last report of each process that is not gone, in a fixed order. Any thread may call this."""
        now = self._clock()
        return [seen for _, seen in sorted(self._seen.items()) if now - seen.at < self._silent_s]

    def age_s(self, seen: ReceivedReport) -> float:
        """Return the seconds since a report came."""
        return self._clock() - seen.at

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
            # As written in the label: two bounds that read alike would be one series twice, which spoils the page.
            and len({f"{bound:g}" for bound in process.bounds_s}) == len(process.bounds_s) <= MAX_BUCKETS
            and all(len(histogram.counts) == len(process.bounds_s) + 1 for histogram in histograms)
        )
