"""The immutable telemetry events that subscriptions and RPC servers emit.

See `fogactors.tasks.logs.events` for the `level` and `logger` class attributes.
"""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from msgspec import Struct

from fogactors.wire.messages import Reason


class QueueEvent(Struct, frozen=True, kw_only=True):
    """The base class for telemetry events about a subscription's queue.

    Attributes:
        at: The time at which the telemetry event was emitted, in UTC.
        queue: The name of the subscription's queue.
    """

    at: datetime
    queue: str

    logger = "fogactors.events"


class DeliveryEvent(QueueEvent, frozen=True, kw_only=True):
    """The base class for telemetry events about the delivery of one application event.

    Attributes:
        event_id: The ID of the application event.
        event_type: The type of the application event.
        correlation_id: The ID that related messages share, if any.
        traceparent: The W3C trace context, if any.
    """

    event_id: str
    event_type: str
    correlation_id: str | None = None
    traceparent: str | None = None


class EventRetried(DeliveryEvent, frozen=True, kw_only=True):
    """An event handler failed and will be retried.

    Attributes:
        attempt: The number of the attempt that failed, starting at 1.
        error: A summary of the error.
        delay_s: The delay before the retry, in seconds.
        traceback: The traceback. It is included only for the first attempt, because later ones usually repeat it.
    """

    attempt: int
    error: str
    delay_s: float
    traceback: str | None = None

    level = "warning"


class EventUnknown(DeliveryEvent, frozen=True, kw_only=True):
    """An event's data does not match the handler's data type.

    The event waits up to `timeout_s` seconds for another process in the group to accept it.

    This warning is emitted at most once a minute for each subscription.
    """

    mismatch: str
    timeout_s: float

    level = "warning"


class EventDeadLettered(DeliveryEvent, frozen=True, kw_only=True):
    """An event failed permanently and will not be retried.

    Attributes:
        reason: The reason for the failure, such as `failed` or `time_limit`.
        error: A summary of the error.
        kept: Whether the event was stored as a dead letter. A subscription without a group drops the event instead,
            because it has no durable queue to which the event could be replayed.
        traceback: The traceback, if there is one.
    """

    reason: Reason
    error: str
    kept: bool
    traceback: str | None = None

    level = "error"


class EventGroupFull(QueueEvent, frozen=True, kw_only=True):
    """A subscription's queue is full, so the broker is dropping its oldest events.

    To limit log volume, this warning is emitted only when `total` reaches a power of two (1, 2, 4, 8 and so on).

    Attributes:
        ready: The number of events in the queue.
        total: The number of times that the queue has been found full.
    """

    ready: int
    total: int

    level = "warning"


class RequestEvent(Struct, frozen=True, kw_only=True):
    """The base class for telemetry events about an RPC request.

    Attributes:
        at: The time at which the telemetry event was emitted, in UTC.
        path: The path of the server's actor.
        service: The name of the RPC service.
        request_id: The ID of the request.
        traceparent: The W3C trace context, if any.
    """

    at: datetime
    path: str
    service: str
    request_id: str
    traceparent: str | None = None

    logger = "fogactors.calls"


class RequestFailed(RequestEvent, frozen=True, kw_only=True):
    """An RPC handler raised an exception, or its reply could not be sent.

    The server reports the error to the caller if possible.

    Attributes:
        error: A summary of the error.
        traceback: The traceback, if the handler raised an exception.
    """

    error: str
    traceback: str | None = None

    level = "warning"


class RequestDropped(RequestEvent, frozen=True, kw_only=True):
    """An RPC request was dropped without a reply. The caller is not notified.

    Attributes:
        reason: `expired` if the caller's timeout elapsed before the handler started, `late` if it elapsed before the
            handler finished, `malformed` if the message is not a valid request or has no reply address, or `unsent` if
            the handler ran but the broker did not accept the reply.
    """

    reason: Literal["expired", "late", "malformed", "unsent"]
