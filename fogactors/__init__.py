"""fogactors: a task queue and actor system that runs work reliably on fog and edge machines.

This module exports the public API. Each name is imported on first use, so `from fogactors import task` loads only the
task layer in a worker process.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from fogactors.actors.define import ActorRef, Durable
    from fogactors.compat.taskqueue import QueueTask, TaskQueue
    from fogactors.config.settings import Settings
    from fogactors.config.settings import load as load_settings
    from fogactors.core import Actor, ActorSystem, ChildSpec, Ref, Stop, SupervisorSpec
    from fogactors.errors import (
        AskTimeout,
        BusUnavailable,
        CallTimeout,
        ConfigError,
        FogError,
        MailboxFull,
        MessageTooLarge,
        NoSuchService,
        PartiallySubmitted,
        QueueFull,
        RemoteError,
        ResultExpired,
        ResultTimeout,
        StoreFull,
        StoreUnavailable,
        TaskArgumentError,
        TaskCancelled,
        TaskExpired,
        TaskFailed,
    )
    from fogactors.flows.define import Flow, chain, gather
    from fogactors.flows.handle import FlowHandle
    from fogactors.flows.results import FlowFailure, Outcome, Results
    from fogactors.messaging.event import Event
    from fogactors.messaging.events import EventBus
    from fogactors.messaging.rpc_client import RPCClient
    from fogactors.messaging.rpc_server import RPCServer
    from fogactors.ops.topology import apply_topology
    from fogactors.service import task
    from fogactors.service.default import default_service
    from fogactors.service.service import Service
    from fogactors.steps.context import Context
    from fogactors.tasks.client.handle import Handle
    from fogactors.tasks.client.submitter import Submitter
    from fogactors.tasks.client.tracker import Cancellation, TaskStatus
    from fogactors.tasks.middleware import Execution, Failure, Middleware, Outgoing, add_middleware, remove_middleware
    from fogactors.tasks.process.setup import preload
    from fogactors.tasks.resources import use
    from fogactors.tasks.retry import PermanentError, Retry, RetryableError, RetryPolicy, Skip
    from fogactors.tasks.task import TaskCall
    from fogactors.util.tracing import traced, traceparent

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
    "Durable",
    # tasks
    "Cancellation",
    "Context",
    "Handle",
    "PermanentError",
    "Retry",
    "RetryPolicy",
    "RetryableError",
    "Service",
    "Skip",
    "Submitter",
    "TaskCall",
    "TaskStatus",
    "default_service",
    "task",
    "use",
    # flows
    "Flow",
    "FlowFailure",
    "FlowHandle",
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
    "CallTimeout",
    "ConfigError",
    "FogError",
    "MailboxFull",
    "MessageTooLarge",
    "NoSuchService",
    "PartiallySubmitted",
    "QueueFull",
    "RemoteError",
    "ResultExpired",
    "ResultTimeout",
    "StoreFull",
    "StoreUnavailable",
    "TaskArgumentError",
    "TaskCancelled",
    "TaskExpired",
    "TaskFailed",
]

_HOME = {
    "Actor": "core",
    "ActorRef": "actors.define",
    "ActorSystem": "core",
    "Cancellation": "tasks.client.tracker",
    "ChildSpec": "core",
    "Context": "steps.context",
    "Durable": "actors.define",
    "Event": "messaging.event",
    "EventBus": "messaging.events",
    "Execution": "tasks.middleware",
    "Failure": "tasks.middleware",
    "Flow": "flows.define",
    "FlowFailure": "flows.results",
    "FlowHandle": "flows.handle",
    "Handle": "tasks.client.handle",
    "Middleware": "tasks.middleware",
    "Outcome": "flows.results",
    "Outgoing": "tasks.middleware",
    "PermanentError": "tasks.retry",
    "QueueTask": "compat.taskqueue",
    "RPCClient": "messaging.rpc_client",
    "RPCServer": "messaging.rpc_server",
    "Ref": "core",
    "Results": "flows.results",
    "Retry": "tasks.retry",
    "RetryPolicy": "tasks.retry",
    "RetryableError": "tasks.retry",
    "Service": "service.service",
    "Settings": "config.settings",
    "Skip": "tasks.retry",
    "Stop": "core",
    "Submitter": "tasks.client.submitter",
    "SupervisorSpec": "core",
    "TaskCall": "tasks.task",
    "TaskQueue": "compat.taskqueue",
    "TaskStatus": "tasks.client.tracker",
    "add_middleware": "tasks.middleware",
    "apply_topology": "ops.topology",
    "chain": "flows.define",
    "default_service": "service.default",
    "gather": "flows.define",
    "load_settings": "config.settings",
    "preload": "tasks.process.setup",
    "remove_middleware": "tasks.middleware",
    "task": "service",
    "traced": "util.tracing",
    "traceparent": "util.tracing",
    "use": "tasks.resources",
}
"""The module that defines each exported name, other than the errors."""
_DEFINED_AS = {"load_settings": "load"}


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOME.get(name, 'errors')}"), _DEFINED_AS.get(name, name))
