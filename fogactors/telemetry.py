"""The telemetry events that workers emit, and utilities for the standard `logging` module."""

from fogactors.actors.events import (
    ActorBlocked,
    ActorMessagesMissing,
    ActorTimersDelayed,
    AskFailed,
    TurnDeadLettered,
    TurnRetried,
    TurnsCommitted,
)
from fogactors.flows.events import FlowDelayed, FlowLost
from fogactors.limits.limiter import PermitLost
from fogactors.logs.events import Log
from fogactors.logs.records import JsonFormatter, TextFormatter, add_ids
from fogactors.store.outage import StoreOutageEnded, StoreOutageStarted
from fogactors.tasks.events import (
    CancellationsUnknown,
    ConsumerStalled,
    DeadLetterReplayed,
    DeadLetterStored,
    DuplicateResult,
    QuarantineEnded,
    QueueUnavailable,
    ResultsDelayed,
    ResultsNotHeld,
    StoreDataLost,
    TaskDeadLettered,
    TaskEvent,
    TaskFinished,
    TaskIsolated,
    TaskRejected,
    TaskRequeued,
    TaskRetried,
    TaskStarted,
    TaskUnknown,
    ThreadAbandoned,
    WorkerCrashed,
    WorkerEvent,
    WorkerQuarantined,
    WorkerStuck,
)

__all__ = [
    # logging
    "JsonFormatter",
    "Log",
    "TextFormatter",
    "add_ids",
    # worker events
    "CancellationsUnknown",
    "ConsumerStalled",
    "DeadLetterReplayed",
    "DeadLetterStored",
    "DuplicateResult",
    "FlowDelayed",
    "FlowLost",
    "StoreDataLost",
    "StoreOutageEnded",
    "StoreOutageStarted",
    "PermitLost",
    "QueueUnavailable",
    "ResultsDelayed",
    "ResultsNotHeld",
    "TaskDeadLettered",
    "TaskEvent",
    "TaskFinished",
    "TaskIsolated",
    "TaskRejected",
    "TaskRequeued",
    "TaskRetried",
    "TaskStarted",
    "TaskUnknown",
    "ThreadAbandoned",
    "WorkerCrashed",
    "WorkerEvent",
    "QuarantineEnded",
    "WorkerQuarantined",
    "WorkerStuck",
    # durable actor events
    "ActorBlocked",
    "ActorMessagesMissing",
    "ActorTimersDelayed",
    "AskFailed",
    "TurnDeadLettered",
    "TurnRetried",
    "TurnsCommitted",
]
