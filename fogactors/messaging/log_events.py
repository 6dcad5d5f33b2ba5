"""The log events of events and requests on their way to a handler, each a frozen value.

`fogactors.tasks.event_log` describes `level` and `logger`.
"""

from __future__ import annotations

from datetime import datetime
from typing import Literal

from msgspec import Struct

from fogactors.messages import Reason


class QueueEvent(Struct, frozen=True, kw_only=True):
    """A log event of the queue of a subscription."""

    at: datetime
    queue: str

    logger = "fogactors.events"


class DeliveryEvent(QueueEvent, frozen=True, kw_only=True):
    """A log event of one event."""

    event_id: str
    event_type: str
    correlation_id: str | None = None
    traceparent: str | None = None


class EventRetried(DeliveryEvent, frozen=True, kw_only=True):
    """The handler failed, and is called again in `delay_s`. Only the first attempt has a `traceback`: the next mostly
    repeat it."""

    attempt: int
    error: str
    delay_s: float
    traceback: str | None = None

    level = "warning"


class EventUnknown(DeliveryEvent, frozen=True, kw_only=True):
    """The event's data does not match this handler, so it waits up to `timeout_s` seconds for another one in the group.

    Emitted at most once a minute for each subscription.
    """

    mismatch: str
    timeout_s: float

    level = "warning"


class EventDeadLettered(DeliveryEvent, frozen=True, kw_only=True):
    """The event was given up. `kept`: it is a dead letter; without a group it is dropped, because nobody could get it
    back."""

    reason: Reason
    error: str
    kept: bool
    traceback: str | None = None

    level = "error"


class EventGroupFull(QueueEvent, frozen=True, kw_only=True):
    """So many events wait that the oldest are dropped. `total`: how often that was seen; emitted at the 1st, 2nd, 4th,
    8th ... time."""

    ready: int
    total: int

    level = "warning"


class RequestEvent(Struct, frozen=True, kw_only=True):
    """A log event of one request. `path`: the actor that serves it."""

    at: datetime
    path: str
    service: str
    request_id: str
    traceparent: str | None = None

    logger = "fogactors.calls"


class RequestFailed(RequestEvent, frozen=True, kw_only=True):
    """A handler raised, or its answer could not be sent. The caller has been told where there was a way to."""

    error: str
    traceback: str | None = None

    level = "warning"


class RequestDropped(RequestEvent, frozen=True, kw_only=True):
    """Nobody gets an answer; the caller knows, because it had none.

    `expired`: the caller's time was over before the request started; `late`: it was over before the request was done;
    `malformed`: these bytes are no request, or name no place for the answer; `unsent`: the request was carried out, and
    the broker did not take the answer.
    """

    reason: Literal["expired", "late", "malformed", "unsent"]
