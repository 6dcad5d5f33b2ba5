"""The trace and the correlation ID of the current work, which messages inherit from the code that publishes them.

The trace is a `traceparent` of W3C Trace Context (https://www.w3.org/TR/trace-context/). Tasks, events and calls are
published inside `sending` and run inside `handling`. By default these only propagate the `traceparent`;
`fogactors.contrib.otel` installs a tracer that records spans. Worker processes import this module when they start, so
it imports little.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final

from fogactors.messages import ErrorInfo, EventMessage, RpcRequest, TaskMessage

Traceable = TaskMessage | EventMessage | RpcRequest
Span = AbstractContextManager[Callable[[ErrorInfo], None]]
"""One operation on a message. It yields a function that records a failure which is not raised."""

NO_SPAN: Final[Span] = nullcontext(lambda _: None)

_FORMAT: Final = re.compile(r"(?!ff)([0-9a-f]{2})-((?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2})(-.*)?")
"""The version; trace id, parent id and flags; the fields of later versions."""

_current: ContextVar[str | None] = ContextVar("fogactors traceparent", default=None)

_correlation: ContextVar[tuple[str | None, str | None]] = ContextVar("fogactors conversation", default=(None, None))


class Tracer:
    """The default tracer: it passes a valid `traceparent` on unchanged, and records nothing."""

    def current(self) -> str | None:
        return _current.get()

    @contextmanager
    def traced(self, parent: str | None) -> Generator[None]:
        token = _current.set(parse(parent))
        try:
            yield
        finally:
            _current.reset(token)

    def sending(self, message: Traceable, destination: str) -> Span:
        message.traceparent = message.traceparent or _current.get()
        return NO_SPAN

    def handling(self, message: Traceable, destination: str) -> Span:
        # A consumer that was started inside a trace has inherited it, and must leave it for each message.
        if message.traceparent is None and _current.get() is None:
            return NO_SPAN
        return self._propagating(message.traceparent)

    @contextmanager
    def _propagating(self, parent: str | None) -> Generator[Callable[[ErrorInfo], None]]:
        with self.traced(parent), NO_SPAN as record_error:
            yield record_error


_tracer = Tracer()


def install(tracer: Tracer) -> None:
    """Replace the tracer of this process."""
    global _tracer
    _tracer = tracer


def traceparent() -> str | None:
    """Return the `traceparent` of the current work, e.g. for an HTTP header; `None` outside of any trace."""
    return _tracer.current()


def traced(parent: str | None) -> AbstractContextManager[None]:
    """Continue a trace in a `with` block: all that is submitted, published or called inside belongs to it.

    Args:
        parent: a `traceparent`, `00-<32 hex digits>-<16 hex digits>-<2 hex digits>`. With `None` or an invalid one the
            block is outside of any trace.
    """
    return _tracer.traced(parent)


def sending(message: Traceable, destination: str) -> Span:
    """Return the span in which to encode and publish a message; it sets the message's `traceparent`.

    A message that has one stays in that trace. `destination`: a task's queue, an event's exchange, a call's name.
    """
    return _tracer.sending(message, destination)


def handling(message: Traceable, destination: str) -> Span:
    """Return the span of one attempt to handle a message, in that message's trace. `destination`: its source."""
    return _tracer.handling(message, destination)


def parse(text: str | None) -> str | None:
    """Return a `traceparent` in version 00, or `None` if it is invalid."""
    found = _FORMAT.fullmatch(text.strip(" \t")) if text else None
    if found is None or (found[1] == "00" and found[3]):
        return None
    return f"00-{found[2]}"


def trace_id(parent: str | None) -> str | None:
    """Return the trace id of a `traceparent`, 32 hex digits, or `None` if it is invalid."""
    valid = parse(parent)
    return valid and valid.split("-")[1]


def correlation_id() -> str | None:
    """Return the correlation id of the current conversation; `None` outside of any handler."""
    return _correlation.get()[0]


def causation_id() -> str | None:
    """Return the id of the message that is handled now; `None` outside of any handler."""
    return _correlation.get()[1]


def join(id: str, cause: str) -> None:  # noqa: A002
    """Join a conversation for the rest of this asyncio task."""
    _correlation.set((id, cause))


@contextmanager
def correlated(id: str | None, cause: str | None = None) -> Generator[None]:  # noqa: A002
    """Join a conversation inside a `with` block.

    Args:
        id: the correlation id for everything that is published, called or submitted inside.
        cause: the id of the message that is handled inside.
    """
    token = _correlation.set((id, cause))
    try:
        yield
    finally:
        _correlation.reset(token)
