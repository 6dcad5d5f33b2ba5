"""The event bus and remote procedure calls (RPC). Each connects to the broker through a `Session`."""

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
    "PermanentError",
    "RPCClient",
    "RPCServer",
    "RequestDropped",
    "RequestFailed",
    "RetryableError",
    "Session",
    "Subscription",
    "correlated",
    "correlation_id",
    "embedded_broker",
]
