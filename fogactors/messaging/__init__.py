"""The event bus, task queues and remote procedure calls (RPC). Each connects to the broker through a `Session`."""

from fogactors.bus.embedded.registry import embedded_broker
from fogactors.messaging.event import Event
from fogactors.messaging.events import EVENT_RETRY, EventBus
from fogactors.messaging.log_events import (
    EventDeadLettered,
    EventGroupFull,
    EventRetried,
    RequestDropped,
    RequestFailed,
)
from fogactors.messaging.rpc_client import RPCClient
from fogactors.messaging.rpc_server import RPCServer
from fogactors.messaging.session import Session
from fogactors.messaging.subscriber import EventStats, Subscription
from fogactors.messaging.taskqueue import TASK_RETRY, QueueTask, TaskQueue
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.retry import PermanentError, RetryableError
from fogactors.util.tracing import correlated, correlation_id

__all__ = [
    "EVENT_RETRY",
    "Event",
    "EventBus",
    "EventDeadLettered",
    "EventGroupFull",
    "EventRetried",
    "EventStats",
    "Handle",
    "PermanentError",
    "QueueTask",
    "RPCClient",
    "RPCServer",
    "RequestDropped",
    "RequestFailed",
    "RetryableError",
    "Session",
    "Subscription",
    "TASK_RETRY",
    "TaskQueue",
    "correlated",
    "correlation_id",
    "embedded_broker",
]
