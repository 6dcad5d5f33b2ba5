"""Synchronous versions of the event bus, task queue and RPC classes, for code that does not use `await`.

Methods block, and handlers are synchronous functions that run in threads. Each class wraps the asynchronous class of
the same name, which runs on an event loop in a background thread. See docs/reference/messaging.md.
"""

from fogactors.blocking.handle import BlockingHandle as Handle
from fogactors.compat.blocking.client import MessageQueueClient
from fogactors.compat.blocking.events import BlockingSubscription as Subscription
from fogactors.compat.blocking.events import EventBus
from fogactors.compat.blocking.program import run
from fogactors.compat.blocking.rpc import RPCClient, RPCServer
from fogactors.compat.blocking.taskqueue import TaskQueue
from fogactors.compat.task import CompatTask as Task
from fogactors.compat.task import TaskStatus
from fogactors.compat.taskqueue import QueueTask
from fogactors.messaging.event import Event
from fogactors.tasks.retry import PermanentError, Retry, RetryableError, RetryPolicy, Skip
from fogactors.util.tracing import correlated, correlation_id

__all__ = [
    "Event",
    "EventBus",
    "Handle",
    "PermanentError",
    "QueueTask",
    "RPCClient",
    "RPCServer",
    "Retry",
    "RetryPolicy",
    "RetryableError",
    "Skip",
    "Subscription",
    "TaskQueue",
    "correlated",
    "correlation_id",
    "run",
    # The following names support programs written for the older messaging library.
    "MessageQueueClient",
    "Task",
    "TaskStatus",
]
