"""The message fields that a site may set.

The gateway copies only these fields, so a field that is added to a message is untrusted until it is listed here. It
then scopes the IDs and keys among them, and converts the times.
"""

from collections.abc import Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import asdict

from fogactors.wire.messages import ActorMessage, EventMessage, RpcRequest, TaskMessage
from fogactors.wire.monitoring import Heartbeat, Load

_TRACING: Final = ("correlation_id", "traceparent", "headers")

ALLOWED: Final[Mapping[type[Struct], frozenset[str]]] = {
    TaskMessage: frozenset(
        (
            *("id", "name", "args", "binary", "fingerprint", "submission", "revocations"),
            *("priority", "level", "tier", "max_attempts", "result_ttl", "offload", "unset"),
            *("cpu", "memory_mb", "time_limit"),  # The executor caps these; see `limit_to_definition`.
            *("attempt", "hops", "generation"),
            *("created", "not_before", "wait_s", "deadline", "discard_expired", "due"),
            *("idempotency_key", "unique_s", "unique_until"),
            *("after", "parameter", "is_optional", "causation_id"),
            *_TRACING,
        )
    ),
    EventMessage: frozenset(("event_id", "event_type", "timestamp", "source", "data", "causation_id", *_TRACING)),
    RpcRequest: frozenset(("service", "args", "causation_id", *_TRACING)),
    ActorMessage: frozenset(("id", "address", "method", "args", "idempotency_key", "delay_ms", "depth", *_TRACING)),
    Heartbeat: frozenset(
        (
            *Load.__struct_fields__,
            *("lag_s", "clock_skew_s", "cpu_percent", "memory_percent", "round_trip_s", "interval_s"),
            *("failing_jobs", "restarting_actors", "process_problems", "resource_problems", "batches"),
        )
    ),
}


def copy_allowed[M: Struct](message: M, **trusted: object) -> M:
    """Return a message with the fields that a site may set, and with the gateway's `trusted` values."""
    kind = type(message)
    allowed = ALLOWED[kind]
    chosen = {name: value for name, value in asdict(message).items() if name in allowed}
    return kind(**chosen | trusted)
