"""The event bus and remote procedure calls (RPC). Each connects to the broker through a `Session`."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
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

_EXPORTS = {
    "bus.embedded.registry": ("embedded_broker",),
    "messaging.event": ("Event",),
    "messaging.events": ("EVENT_RETRY", "EventBus"),
    "messaging.rpc_client": ("RPCClient",),
    "messaging.rpc_server": ("RPCServer",),
    "messaging.session": ("Session",),
    "messaging.subscriber": ("EventStats", "Subscription"),
    "tasks.retry": ("PermanentError", "RetryableError"),
    "util.tracing": ("correlated", "correlation_id"),
}
"""The exported names that each module defines, other than the log events."""
_HOME = {name: module for module, names in _EXPORTS.items() for name in names}


def __getattr__(name: str) -> Any:
    """Import a name on first use, because a client that only submits tasks needs only `session`."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = import_module(f"fogactors.{_HOME.get(name, 'messaging.log_events')}")
    return globals().setdefault(name, getattr(module, name))


def __dir__() -> list[str]:
    return [*globals(), *__all__]
