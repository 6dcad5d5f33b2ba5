"""The API for integrations with other libraries. Applications rarely need it.

Most integrations need only `Middleware` and `Service.background`, from `fogactors`. This module adds what a database
outbox, a source of external messages and a tracing library need. Each name is imported on first use.
"""

from typing import Any

lazy from fogactors.core.scopes import background
lazy from fogactors.features.messaging.event import check_event_type
lazy from fogactors.payloads.references import has_attachments, iter_untrusted
lazy from fogactors.service.blocking.handle import BlockingFlowHandle, BlockingHandle
lazy from fogactors.service.outbox.publisher import OutboxPublisher
lazy from fogactors.service.outbox.table import TABLE_NAME, LeasedRow, Queries, RowLease, RunQueries
lazy from fogactors.service.outbox.writer import OutboxWriter, Row
lazy from fogactors.tasks.define.task import TaskDef
lazy from fogactors.tasks.define.unawaited import must_await
lazy from fogactors.util.tracing import TraceVariable, store_trace_in
lazy from fogactors.wire.aliases import expand_aliases
lazy from fogactors.wire.exceptions import brief, displayed, error_info
lazy from fogactors.wire.values import codec_for

__all__ = [
    # outboxes
    "OutboxWriter",
    "Row",
    "OutboxPublisher",
    "RunQueries",
    "Queries",
    "RowLease",
    "LeasedRow",
    "TABLE_NAME",
    "BlockingHandle",
    "BlockingFlowHandle",
    "must_await",
    # sources of messages
    "TaskDef",
    "background",
    "check_event_type",
    "expand_aliases",
    "from_untrusted_json",
    # tracing and error reporting
    "TraceVariable",
    "store_trace_in",
    "error_info",
    "displayed",
    "brief",
]


def from_untrusted_json(data: bytes, annotation: Any) -> Any:
    """Decode JSON from an external sender, which must not be able to refer to the files of other messages.

    Args:
        data: The JSON document.
        annotation: The type of the value, as in the signature of a task.

    Returns:
        The value.

    Raises:
        ValueError: The data is not valid JSON, does not match the type, or imitates a reference to a file.
    """
    may_have_reference = b"$payload:" in data or b"\\u" in data
    if may_have_reference and (any(iter_untrusted(data)) or has_attachments(data)):
        raise ValueError("a string imitates a payload reference")
    return codec_for(annotation).decode(data, allows_subset=True)
