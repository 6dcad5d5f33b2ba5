"""Cumulative counters and gauges that describe this process.

All values are derived from events.
"""

import os
from collections import Counter
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from fogactors.core import ActorExited, ActorStarted
from fogactors.features.actors.events import TurnsCommitted
from fogactors.features.schedules.rules import RunsMissed, RunsSkipped
from fogactors.roles.dlq.budget_keeper import ActorsMeasured, LimitsMeasured, NodesMeasured, StoreMemoryMeasured
from fogactors.roles.heartbeat import LoopBlocked
from fogactors.roles.metrics.tasks import BOUNDS_S, MAX_PROCESS_TASKS, TaskTable, new_histogram, observe, observe_batch
from fogactors.roles.sentinel.state import BrokerExited, ClusterChanged
from fogactors.store.outage import StoreOutageEnded, StoreOutageStarted
from fogactors.tasks.events import (
    BatchStarted,
    DeadLetterStored,
    DuplicateResult,
    MessageDeadLettered,
    MessageRetried,
    TaskEvent,
    TaskFinished,
    TaskRejected,
    TaskRequeued,
    TaskStarted,
    WorkerCrashed,
)
from fogactors.util.entropy import random_hex
from fogactors.wire.messages import PRIORITIES, Priority
from fogactors.wire.monitoring import ClusterCondition, ProcessTotals, QueueTotals

_EXECUTOR: Final = "/executor"
_WATCHER: Final = "/node-sentinel/watcher"
_HEARTBEAT: Final = "/heartbeat/beat"


class Totals:
    """The counters of one process. Pass the `count` method to `Events.subscribe`.

    Memory use depends on the number of tiers, priorities, reasons and task names, but not on the number of tasks.
    This object is kept when the reporter actor restarts, because its incarnation ID must stay the same for the life of
    the process.

    Args:
        tiers: The tiers whose tasks the process runs. The first report includes their counters with a value of 0.
            Prometheus's `increase()` ignores the first value of a series, so an alert would otherwise miss the first
            event.
    """

    def __init__(self, tiers: Iterable[str] = ()) -> None:
        self.queue_totals: dict[tuple[str, Priority], QueueTotals] = {
            (tier, priority): _no_tasks(tier, priority) for tier in tiers for priority in PRIORITIES
        }
        self._tasks = TaskTable(MAX_PROCESS_TASKS)
        self._counts = ProcessTotals(id=os.getpid(), incarnation=random_hex(4), seq=0, bounds_s=list(BOUNDS_S))
        self.store_unavailable: set[str] = set()
        """The workers that currently cannot record results. The set also contains `_HEARTBEAT` if heartbeats fail."""
        self._cluster: set[tuple[ClusterCondition, str, str]] = set()

    def next(self) -> ProcessTotals:
        """Return the totals for the next report.

        The result refers to the live counters instead of copying them, so the caller must encode it immediately.
        """
        self._counts.seq += 1
        return replace(
            self._counts,
            store_unavailable=bool(self.store_unavailable),
            cluster=dict(Counter(what for what, _, _ in self._cluster)),
            queue_totals=list(self.queue_totals.values()),
            tasks=list(self._tasks.rows.values()),
        )

    def count(self, event: object) -> None:
        """Update the totals for an event. Unrelated events are ignored."""
        match event:
            case TaskEvent():
                self._count_task(event)
            case MessageRetried(kind="task", queue_tier=str(tier), priority=str(priority)):
                self._totals_for(tier, priority).retried += 1
                self._tasks.row((event.service or "", event.name)).retried += 1
            case ActorExited():
                self._forget_state_of(event.path)
            case _:
                self._update_counters(event)
                self._update_gauges(event)

    def _count_task(self, event: TaskEvent) -> None:
        match event:
            case TaskStarted():
                queue = self._totals_for(event.queue_tier, event.priority)
                queue.started += 1
                observe(queue.wait, event.wait_s)
                # Only a task that this process defines can start, so senders cannot add names of their choice.
                self._tasks.add((event.service or "", event.name))
            case BatchStarted():
                observe_batch(self._tasks.row((event.service or "", event.name)), event.size)
            case TaskFinished():
                queue = self._totals_for(event.queue_tier, event.priority)
                for totals in (queue, self._tasks.row((event.service or "", event.name))):
                    totals.finished[event.state] = totals.finished.get(event.state, 0) + 1
                    observe(totals.run, event.run_s)
            case TaskRejected():
                queue = self._totals_for(event.queue_tier, event.priority)
                for totals in (queue, self._tasks.row((event.service or "", event.name))):
                    totals.finished["failed"] = totals.finished.get("failed", 0) + 1
            case TaskRequeued():
                self._totals_for(event.queue_tier, event.priority).requeued += 1
            case WorkerCrashed():
                self._totals_for(event.queue_tier, event.priority).crashed += 1
            case DuplicateResult():
                self._counts.duplicates += 1
            case _:
                pass

    def _update_counters(self, event: object) -> None:
        counts = self._counts
        match event:
            case TurnsCommitted():
                counts.turns += sum(event.turns.values())
            case MessageRetried(kind="actor"):
                counts.turns_retried += 1
            case MessageDeadLettered(kind="actor"):
                counts.turns_dead_lettered += 1
            case DeadLetterStored():
                # Dead letters are counted by the reaper, because event subscribers and task queues do not send reports.
                counts.dead_letters[event.reason] = counts.dead_letters.get(event.reason, 0) + 1
            case LoopBlocked():
                counts.loop_blocks += 1
            case RunsMissed():
                counts.runs_missed += event.dropped
            case RunsSkipped():
                counts.runs_skipped += event.dropped
            case BrokerExited():
                counts.broker_exits += 1
            case ActorStarted(incarnation=number) if number > 1:
                counts.restarts += 1
            case _:
                pass

    def _update_gauges(self, event: object) -> None:
        match event:
            case ActorsMeasured():
                self._counts.actors = event.types
            case StoreMemoryMeasured():
                self._counts.store_memory = event.memory
            case LimitsMeasured():
                self._counts.limits = event.backlogs
            case NodesMeasured():
                self._counts.nodes = event.nodes
            case StoreOutageStarted(component="results" | "heartbeat"):  # An idle process has only its heartbeat.
                self.store_unavailable.add(_source_of(event))
            case StoreOutageEnded(component="results" | "heartbeat"):
                self.store_unavailable.discard(_source_of(event))
            case ClusterChanged(active=True):
                self._cluster.add((event.condition, event.member, event.detail))
            case ClusterChanged():
                self._cluster.discard((event.condition, event.member, event.detail))
            case _:
                pass

    def _forget_state_of(self, path: str) -> None:
        """Clear the problems that an actor reported before it exited, because its successor cannot clear them."""
        if path.endswith(_EXECUTOR):
            tier = path.removesuffix(_EXECUTOR).rpartition("tier-executor-")[2]
            self.store_unavailable = {worker for worker in self.store_unavailable if worker.rpartition("/")[2] != tier}
        elif path.endswith(_HEARTBEAT):
            self.store_unavailable.discard(_HEARTBEAT)
        elif path.endswith(_WATCHER):
            self._cluster.clear()  # The restarted watcher reports the active conditions again.

    def _totals_for(self, tier: str, priority: Priority) -> QueueTotals:
        key = tier, priority
        if key not in self.queue_totals:
            self.queue_totals[key] = _no_tasks(tier, priority)
        return self.queue_totals[key]


def _source_of(event: StoreOutageStarted | StoreOutageEnded) -> str:
    if event.component == "heartbeat":
        return _HEARTBEAT
    return event.worker or ""


def _no_tasks(tier: str, priority: Priority) -> QueueTotals:
    return QueueTotals(tier=tier, priority=priority, finished={}, wait=new_histogram(), run=new_histogram())
