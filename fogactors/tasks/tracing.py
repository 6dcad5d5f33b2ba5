"""The current trace context and correlation ID, which are propagated to every message that is published.

The trace is a W3C Trace Context `traceparent` (https://www.w3.org/TR/trace-context/). Tasks, events and calls are
published inside `sending` and run inside `handling`. By default, these only propagate the `traceparent`;
`fogactors.contrib.otel` installs a tracer that records spans. Worker processes import this module at startup, so keep
its imports to a minimum.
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
"""A context manager that traces one operation on a message.

It yields a function that records an error on the span without raising an exception.
"""

NO_SPAN: Final[Span] = nullcontext(lambda _: None)

_FORMAT: Final = re.compile(r"(?!ff)([0-9a-f]{2})-((?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2})(-.*)?")
"""The `traceparent` pattern. It captures (1) the version, (2) the IDs and flags, and (3) any additional fields."""

_current: ContextVar[str | None] = ContextVar("fogactors traceparent", default=None)

_correlation: ContextVar[tuple[str | None, str | None]] = ContextVar("fogactors conversation", default=(None, None))


class Tracer:
    """The default tracer, which propagates a valid `traceparent` unchanged and records no spans."""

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
        # A consumer that was started inside a trace inherits that trace. Clear it so that unrelated messages do not
        # become part of it.
        if message.traceparent is None and _current.get() is None:
            return NO_SPAN
        return self._propagating(message.traceparent)

    @contextmanager
    def _propagating(self, parent: str | None) -> Generator[Callable[[ErrorInfo], None]]:
        with self.traced(parent), NO_SPAN as record_error:
            yield record_error


_tracer = Tracer()


def install(tracer: Tracer) -> None:
    """Set the tracer for this process, replacing the current one."""
    global _tracer
    _tracer = tracer


def traceparent() -> str | None:
    """Return the W3C `traceparent` of the current trace, for example to send in an HTTP header.

    Returns:
        The `traceparent`, or `None` outside a trace.
    """
    return _tracer.current()


def traced(parent: str | None) -> AbstractContextManager[None]:
    """Continue an existing trace inside a `with` block.

    Every task, event and call that is sent inside the block becomes part of the trace::

        with traced(request.headers.get("traceparent")):
            await charge.submit(order)

    Args:
        parent: A W3C `traceparent`, in the form `00-<32 hex digits>-<16 hex digits>-<2 hex digits>`. If it is `None`
            or invalid, the block runs outside any trace.

    Returns:
        A context manager that restores the previous trace on exit.
    """
    return _tracer.traced(parent)


def sending(message: Traceable, destination: str) -> Span:
    """Return a tracing span for encoding and publishing a message. The span sets the message's `traceparent`.

    A message that already has a `traceparent` stays in that trace. `destination` is the queue name for a task, the
    exchange name for an event, or the function name for a remote call.
    """
    return _tracer.sending(message, destination)


def handling(message: Traceable, destination: str) -> Span:
    """Return a tracing span for one attempt to handle a message. The span continues the message's trace."""
    return _tracer.handling(message, destination)


def parse(text: str | None) -> str | None:
    """Normalize a `traceparent` to version 00, or return `None` if it is invalid."""
    found = _FORMAT.fullmatch(text.strip(" \t")) if text else None
    if found is None or (found[1] == "00" and found[3]):
        return None
    return f"00-{found[2]}"


def trace_id(parent: str | None) -> str | None:
    """Return the 32-digit hexadecimal trace ID of a `traceparent`, or `None` if the `traceparent` is invalid."""
    valid = parse(parent)
    return valid and valid.split("-")[1]


def correlation_id() -> str | None:
    """Return the current correlation ID, or `None` outside a handler."""
    return _correlation.get()[0]


def causation_id() -> str | None:
    """Return the ID of the message that is being handled, or `None` outside a handler."""
    return _correlation.get()[1]


def join(id: str, cause: str) -> None:  # noqa: A002
    """Set the correlation ID and the causation ID for the rest of the current asyncio task."""
    _correlation.set((id, cause))


@contextmanager
def correlated(id: str | None, cause: str | None = None) -> Generator[None]:  # noqa: A002
    """Set the correlation ID and the causation ID inside a `with` block.

    Args:
        id: The correlation ID for every task, event and call that is sent inside the block.
        cause: The ID of the message that is being handled inside the block.
    """
    token = _correlation.set((id, cause))
    try:
        yield
    finally:
        _correlation.reset(token)
