"""fogactors: a task queue and actor system that runs work reliably on fog and edge machines.

This module exports the public API. Each name is imported on first use, so `from fogactors import task` loads only the
task layer in a child process.
"""

lazy from fogactors.contrib.compat.taskqueue import QueueTask, TaskQueue
lazy from fogactors.core import Actor, ActorSystem, ChildSpec, Ref, Stop, SupervisorSpec
lazy from fogactors.errors import (
    AskTimeout,
    BusUnavailable,
    CallLost,
    CallTimeout,
    ConfigError,
    FogError,
    IdempotencyConflict,
    InvalidCursor,
    MailboxFull,
    MessageTooLarge,
    NoSuchService,
    PartiallySubmitted,
    PayloadLost,
    QueueFull,
    RemoteError,
    ResultExpired,
    ResultTimeout,
    SignalRejected,
    SoftTimeLimitExceeded,
    StepsLost,
    StoreFull,
    StoreUnavailable,
    StreamLost,
    TaskArgumentError,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskReplaced,
    UsageError,
    WaitTimeout,
    WireError,
)
lazy from fogactors.features.actors.context import NamedTimer, TurnContext
lazy from fogactors.features.actors.define import Durable, actor_class
lazy from fogactors.features.actors.outcomes import TaskFailure
lazy from fogactors.features.actors.queries import query
lazy from fogactors.features.actors.references import ActorRef, BlockingActorRef
lazy from fogactors.features.actors.store import KeyPage
lazy from fogactors.features.flows.define import Flow, chain, gather
lazy from fogactors.features.flows.handle import FlowHandle
lazy from fogactors.features.flows.results import FlowFailure, FlowOutcome, Outcome, Results
lazy from fogactors.features.history.search import TaskSummary
lazy from fogactors.features.limits.overrides import Override as LimitOverride
lazy from fogactors.features.messaging.event import Event
lazy from fogactors.features.messaging.events import EventBus
lazy from fogactors.features.messaging.rpc_client import RPCClient
lazy from fogactors.features.messaging.rpc_server import RPCServer
lazy from fogactors.features.steps.context import Context
lazy from fogactors.ops.topology import apply_topology
lazy from fogactors.payloads.file import File
lazy from fogactors.payloads.parts import Transfer, track_transfers
lazy from fogactors.roles.background import report_job_problem
lazy from fogactors.runtime.config.settings import Settings
lazy from fogactors.runtime.config.settings import load as load_settings
lazy from fogactors.service import task
lazy from fogactors.service.default import default_service
lazy from fogactors.service.service import Service
lazy from fogactors.tasks.define.batch import BatchTaskDef
lazy from fogactors.tasks.define.decorator import TaskDecorator
lazy from fogactors.tasks.define.devices import Device, current_devices
lazy from fogactors.tasks.define.handle import Handle
lazy from fogactors.tasks.define.limit import SharedLimit
lazy from fogactors.tasks.define.middleware import (
    Execution,
    Failure,
    Middleware,
    Outgoing,
    add_middleware,
    remove_middleware,
)
lazy from fogactors.tasks.define.resources import Resource, use
lazy from fogactors.tasks.define.retry import PermanentError, Retry, RetryableError, RetryPolicy, Skip, Throttled
lazy from fogactors.tasks.define.stream import StreamItem, StreamRestart
lazy from fogactors.tasks.define.task import AsyncTaskDef, PartialCall, SyncTaskDef, TaskCall, TaskDef
lazy from fogactors.tasks.run.process.setup import preload
lazy from fogactors.tasks.run.release_files import release_file
lazy from fogactors.util.tracing import traced, traceparent
lazy from fogactors.wire.operations import Cancellation, TaskStatus, TaskStep
lazy from fogactors.wire.sites import UplinkStatus

__all__ = [
    # actors
    "Actor",
    "ActorSystem",
    "ChildSpec",
    "Ref",
    "Stop",
    "SupervisorSpec",
    # durable actors
    "ActorRef",
    "BlockingActorRef",
    "Durable",
    "KeyPage",
    "TaskFailure",
    "NamedTimer",
    "TurnContext",
    "actor_class",
    "query",
    # tasks
    "Cancellation",
    "Context",
    "Handle",
    "File",
    "Transfer",
    "track_transfers",
    "release_file",
    "PermanentError",
    "Retry",
    "RetryPolicy",
    "RetryableError",
    "Service",
    "SharedLimit",
    "LimitOverride",
    "Skip",
    "Throttled",
    "StreamItem",
    "StreamRestart",
    "TaskCall",
    "PartialCall",
    "TaskDef",
    "AsyncTaskDef",
    "SyncTaskDef",
    "BatchTaskDef",
    "Device",
    "current_devices",
    "TaskDecorator",
    "Resource",
    "TaskStatus",
    "TaskStep",
    "TaskSummary",
    "UplinkStatus",
    "default_service",
    "report_job_problem",
    "task",
    "use",
    # flows
    "Flow",
    "FlowFailure",
    "FlowHandle",
    "FlowOutcome",
    "Outcome",
    "Results",
    "chain",
    "gather",
    # messaging
    "RPCClient",
    "RPCServer",
    "Event",
    "EventBus",
    "QueueTask",
    "TaskQueue",
    # middleware
    "Execution",
    "Failure",
    "Middleware",
    "Outgoing",
    "add_middleware",
    "preload",
    "remove_middleware",
    # tracing
    "traced",
    "traceparent",
    # configuration
    "Settings",
    "apply_topology",
    "load_settings",
    # errors; `fogactors.errors` has the less common ones
    "AskTimeout",
    "BusUnavailable",
    "CallLost",
    "CallTimeout",
    "ConfigError",
    "FogError",
    "IdempotencyConflict",
    "InvalidCursor",
    "MailboxFull",
    "MessageTooLarge",
    "PayloadLost",
    "NoSuchService",
    "PartiallySubmitted",
    "QueueFull",
    "RemoteError",
    "ResultExpired",
    "ResultTimeout",
    "SoftTimeLimitExceeded",
    "StoreFull",
    "StoreUnavailable",
    "StreamLost",
    "TaskArgumentError",
    "TaskCancelled",
    "TaskExpired",
    "TaskFailed",
    "TaskReplaced",
    "SignalRejected",
    "StepsLost",
    "WaitTimeout",
    "UsageError",
    "WireError",
]
