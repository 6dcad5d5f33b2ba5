"""The telemetry events that workers emit, and utilities for the standard `logging` module."""

from fogactors.tasks.event_log import Log
from fogactors.tasks.events import (
    ConsumerStalled,
    DeadLetterReplayed,
    DeadLetterStored,
    DuplicateResult,
    FlowDelayed,
    LimitsUnavailable,
    PermitLost,
    QueueUnavailable,
    ResultStoreRecovered,
    ResultStoreUnavailable,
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
)
from fogactors.tasks.logs import JsonFormatter, TextFormatter, add_ids

__all__ = [
    # logging
    "JsonFormatter",
    "Log",
    "TextFormatter",
    "add_ids",
    # worker events
    "ConsumerStalled",
    "DeadLetterReplayed",
    "DeadLetterStored",
    "DuplicateResult",
    "FlowDelayed",
    "LimitsUnavailable",
    "PermitLost",
    "QueueUnavailable",
    "ResultStoreRecovered",
    "ResultStoreUnavailable",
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
]
