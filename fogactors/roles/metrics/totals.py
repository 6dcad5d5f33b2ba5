"""Cumulative counters and gauges that describe this process.

All values are derived from events. Durations use histograms with fixed bounds, because quantiles cannot be aggregated
across processes.
"""

from __future__ import annotations

import os
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from typing import Final

from fogactors.actors.events import TurnDeadLettered, TurnRetried, TurnsCommitted
from fogactors.core import ActorExited, ActorStarted
from fogactors.entropy import random_hex
from fogactors.roles.dlq.budget_keeper import ActorsMeasured, LimitsMeasured, NodesMeasured, StoreMemoryMeasured
from fogactors.roles.heartbeat import HeartbeatLost, HeartbeatRecovered, LoopBlocked
from fogactors.roles.sentinel.state import BrokerExited, ClusterChanged
from fogactors.schedules.rules import RunsMissed, RunsSkipped
from fogactors.tasks.events import (
    DeadLetterStored,
    DuplicateResult,
    ResultStoreRecovered,
    ResultStoreUnavailable,
    TaskEvent,
    TaskFinished,
    TaskRejected,
    TaskRequeued,
    TaskRetried,
    TaskStarted,
    WorkerCrashed,
)
from fogactors.wire.messages import (
    PRIORITIES,
    ActorCounts,
    ClusterCondition,
    Histogram,
    LimitBacklog,
    NodeState,
    Priority,
    ProcessTotals,
    QueueTotals,
    Reason,
    StoreMemory,
)

BOUNDS_S: Final = (0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 300.0, 1800.0)
"""The histogram bucket bounds in seconds, ranging from typical queue latency to the default task time limit."""

_EXECUTOR: Final = "/executor"
_WATCHER: Final = "/node-sentinel/watcher"
_HEARTBEAT: Final = "/heartbeat/beat"


class Totals:
    """The counters of one process. Pass the `count` method to `Events.subscribe`.

    Memory use depends on the number of tiers, priorities and reasons, but not on the number of tasks. This object is
    kept when the reporter actor restarts, because its incarnation ID must stay the same for the life of the process.

    Args:
        tiers: The tiers whose tasks the process runs. The first report includes their counters with a value of 0.
            Prometheus's `increase()` ignores the first value of a series, so an alert would otherwise miss the first
            event.
    """

    def __init__(self, tiers: Iterable[str] = ()) -> None:
        self.queue_totals: dict[tuple[str, Priority], QueueTotals] = {
            (tier, priority): _no_tasks(tier, priority) for tier in tiers for priority in PRIORITIES
        }
        self.dead_letters: Counter[Reason] = Counter()
        self.duplicates = 0
        self.restarts = 0
        """The number of actor restarts."""
        self.loop_blocks = 0
        self.runs_missed = 0
        self.runs_skipped = 0
        self.turns = 0
        self.turns_retried = 0
        self.turns_dead_lettered = 0
        self.store_unavailable: set[str] = set()
        """The workers that currently cannot record results. The set also contains `_HEARTBEAT` if heartbeats fail."""
        self._incarnation = random_hex(4)
        self._cluster: set[tuple[ClusterCondition, str, str]] = set()
        self._broker_exits = 0
        self._store_memory: StoreMemory | None = None
        self._limits: tuple[LimitBacklog, ...] = ()
        self._nodes: tuple[NodeState, ...] = ()
        self._actors: dict[str, ActorCounts] = {}
        self._seq = 0

    def next(self) -> ProcessTotals:
        """Return the totals for the next report.

        The result refers to the live counters instead of copying them, so the caller must encode it immediately.
        """
        self._seq += 1
        return ProcessTotals(
            id=os.getpid(),
            incarnation=self._incarnation,
            seq=self._seq,
            store_unavailable=bool(self.store_unavailable),
            restarts=self.restarts,
            loop_blocks=self.loop_blocks,
            runs_missed=self.runs_missed,
            runs_skipped=self.runs_skipped,
            turns=self.turns,
            turns_retried=self.turns_retried,
            turns_dead_lettered=self.turns_dead_lettered,
            actors=self._actors,
            duplicates=self.duplicates,
            dead_letters=self.dead_letters,
            cluster=dict(Counter(what for what, _, _ in self._cluster)),
            broker_exits=self._broker_exits,
            store_memory=self._store_memory,
            limits=self._limits,
            nodes=self._nodes,
            bounds_s=list(BOUNDS_S),
            queue_totals=list(self.queue_totals.values()),
        )

    def count(self, event: object) -> None:
        """Update the totals for an event. Unrelated events are ignored."""
        match event:
            case TaskStarted():
                queue = self._totals_for(event)
                queue.started += 1
                _add(queue.wait, event.wait_s)
            case TaskFinished():
                queue = self._totals_for(event)
                queue.finished[event.state] = queue.finished.get(event.state, 0) + 1
                _add(queue.run, event.run_s)
            case TaskRejected():
                queue = self._totals_for(event)
                queue.finished["failed"] = queue.finished.get("failed", 0) + 1
            case TaskRetried():
                self._totals_for(event).retried += 1
            case TaskRequeued():
                self._totals_for(event).requeued += 1
            case WorkerCrashed():
                self._totals_for(event).crashed += 1
            case TurnsCommitted():
                self.turns += sum(event.turns.values())
            case TurnRetried():
                self.turns_retried += 1
            case TurnDeadLettered():
                self.turns_dead_lettered += 1
            case ActorsMeasured():
                self._actors = event.types
            case DeadLetterStored():
                # Dead letters are counted by the reaper, because event subscribers and task queues do not send reports.
                self.dead_letters[event.reason] += 1
            case DuplicateResult():
                self.duplicates += 1
            case ResultStoreUnavailable():
                self.store_unavailable.add(event.worker)
            case ResultStoreRecovered():
                self.store_unavailable.discard(event.worker)
            case HeartbeatLost():  # An idle process detects a store outage only through its heartbeat.
                self.store_unavailable.add(_HEARTBEAT)
            case HeartbeatRecovered():
                self.store_unavailable.discard(_HEARTBEAT)
            case StoreMemoryMeasured():
                self._store_memory = event.memory
            case LimitsMeasured():
                self._limits = event.backlogs
            case NodesMeasured():
                self._nodes = event.nodes
            case LoopBlocked():
                self.loop_blocks += 1
            case RunsMissed():
                self.runs_missed += event.dropped
            case RunsSkipped():
                self.runs_skipped += event.dropped
            case ClusterChanged():
                condition = (event.condition, event.member, event.detail)
                (self._cluster.add if event.active else self._cluster.discard)(condition)
            case BrokerExited():
                self._broker_exits += 1
            case ActorStarted(incarnation=number) if number > 1:
                self.restarts += 1
            case ActorExited(path=path) if path.endswith(_EXECUTOR):
                # The restarted executor does not know about the outage, so it would never report the recovery.
                tier = path.removesuffix(_EXECUTOR).rpartition("tier-executor-")[2]
                self.store_unavailable = {each for each in self.store_unavailable if each.rpartition("/")[2] != tier}
            case ActorExited(path=path) if path.endswith(_HEARTBEAT):
                # A restarted heartbeat actor does not know about the outage, so it would never report the recovery.
                self.store_unavailable.discard(_HEARTBEAT)
            case ActorExited(path=path) if path.endswith(_WATCHER):
                self._cluster.clear()  # The restarted watcher reports the active conditions again.
            case _:
                pass

    def _totals_for(self, event: TaskEvent) -> QueueTotals:
        key = event.queue_tier, event.priority
        if key not in self.queue_totals:
            self.queue_totals[key] = _no_tasks(*key)
        return self.queue_totals[key]


def _no_tasks(tier: str, priority: Priority) -> QueueTotals:
    return QueueTotals(tier=tier, priority=priority, finished={}, wait=_histogram(), run=_histogram())


def _histogram() -> Histogram:
    return Histogram(counts=[0] * (len(BOUNDS_S) + 1))


def _add(histogram: Histogram, seconds: float) -> None:
    inside = seconds if seconds > 0 else 0.0  # Clock skew between machines can make a duration negative.
    histogram.counts[bisect_left(BOUNDS_S, inside)] += 1
    histogram.sum_s += inside
