"""OpenTelemetry tracing for tasks, events and remote calls. Install the `[otel]` extra, then call `instrument()`.

Names and attributes follow the semantic conventions for messaging and RPC
(https://opentelemetry.io/docs/specs/semconv/). Only the API is used: the application chooses the SDK and the exporter.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial
from typing import Final, Literal

from fogactors.calls import brief, error_info
from fogactors.messages import ErrorInfo, RpcRequest, TaskMessage
from fogactors.tasks.tracing import NO_SPAN, Span, Traceable, Tracer, install, parse

try:
    from opentelemetry import context, trace
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ImportError as error:
    raise ImportError("cannot record spans: OpenTelemetry is not installed; install the [otel] extra") from error

__all__ = ["instrument", "uninstrument"]

_Operation = Literal["send", "process"]

_W3C: Final = TraceContextTextMapPropagator()
"""The W3C trace context propagator.

It is used instead of the application's propagator, because all publishers and consumers must use the same format.
"""

_INTERNAL: Final = "fogactors."
"""The name prefix of internal RPC calls, such as the periodic queue statistics requests to `fogactors up`."""


def instrument(tracer_provider: trace.TracerProvider | None = None) -> None:
    """Record spans for all tasks, events and remote calls in this process.

    Call this function at import time in the module that defines your service, so that it also runs in workers and their
    child processes.

    Args:
        tracer_provider: The tracer provider to use. Defaults to the global provider, which you can set later.
    """
    install(_SpanTracer(trace.get_tracer("fogactors", tracer_provider=tracer_provider)))


def uninstrument() -> None:
    """Stop recording spans. Messages still propagate their `traceparent`."""
    install(Tracer())


class _SpanTracer(Tracer):
    """A tracer that stores the current trace in the OpenTelemetry context.

    Spans that the application creates therefore become part of the same trace.
    """

    def __init__(self, tracer: trace.Tracer) -> None:
        self._tracer = tracer

    def current(self) -> str | None:
        headers: dict[str, str] = {}
        _W3C.inject(headers)
        return headers.get("traceparent")

    @contextmanager
    def traced(self, parent: str | None) -> Generator[None]:
        token = context.attach(_context_of(parent))
        try:
            yield
        finally:
            context.detach(token)

    def sending(self, message: Traceable, destination: str) -> Span:
        if _is_internal(message):
            return NO_SPAN
        parent = _context_of(message.traceparent) if parse(message.traceparent) else context.get_current()
        return self._span("send", message, destination, parent)

    def handling(self, message: Traceable, destination: str) -> Span:
        if _is_internal(message):
            return NO_SPAN
        return self._span("process", message, destination, _context_of(message.traceparent))

    @contextmanager
    def _span(
        self, operation: _Operation, message: Traceable, destination: str, parent: context.Context
    ) -> Generator[Callable[[ErrorInfo], None]]:
        name, kind, attributes = _describe(operation, message, destination)
        span = self._tracer.start_span(name, parent, kind, attributes)
        token = context.attach(trace.set_span_in_context(span, parent))
        try:
            # If the message has no trace, add it to this trace, so that its logs and result include the trace context.
            if operation == "send" or parse(message.traceparent) is None:
                message.traceparent = self.current()
            yield partial(_record_error, span)
        except Exception as error:
            _record_error(span, error_info(error))
            raise
        finally:
            context.detach(token)
            span.end()


def _is_internal(message: Traceable) -> bool:
    return isinstance(message, RpcRequest) and message.service.startswith(_INTERNAL)


def _context_of(parent: str | None) -> context.Context:
    """Return a context that contains only the given remote span, or an empty context if `parent` is invalid."""
    return _W3C.extract({"traceparent": parse(parent) or ""}, context.Context())


def _describe(
    operation: _Operation, message: Traceable, destination: str
) -> tuple[str, trace.SpanKind, dict[str, str | int]]:
    """Return a span's name, kind and attributes. Arguments and data are omitted, because they may contain secrets."""
    if isinstance(message, RpcRequest):
        kind = trace.SpanKind.CLIENT if operation == "send" else trace.SpanKind.SERVER
        return message.service, kind, {"rpc.system.name": "fogactors", "rpc.method": message.service}
    name, id_ = (
        (message.name, message.id) if isinstance(message, TaskMessage) else (message.event_type, message.event_id)
    )
    attributes: dict[str, str | int] = {
        "messaging.system": "fogactors",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": destination,
        "messaging.message.id": id_,
        "messaging.message.conversation_id": message.correlation_id or id_,
    }
    # The semantic conventions name a span after its destination queue. That is not specific enough here, because many
    # different tasks share each queue.
    if operation == "send":
        return f"send {name}", trace.SpanKind.PRODUCER, attributes
    return f"process {name}", trace.SpanKind.CONSUMER, {**attributes, "fogactors.attempt": message.attempt}


def _record_error(span: trace.Span, error: ErrorInfo) -> None:
    # `record_exception` cannot be used, because it needs an exception object and errors from child processes arrive in
    # serialized form.
    stack = {"exception.stacktrace": error.traceback} if error.traceback else {}
    span.add_event("exception", {"exception.type": error.type, "exception.message": error.message, **stack})
    span.set_attribute("error.type", error.type)
    span.set_status(trace.StatusCode.ERROR, brief(error))
