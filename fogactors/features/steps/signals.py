"""Send a signal to a task, and check it against the type that the task is waiting for."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

from msgspec import json
lazy from jsonschema import Draft202012Validator
lazy from referencing import Registry
lazy from referencing.exceptions import Unresolvable

from fogactors.errors import ResultExpired, SignalRejected
from fogactors.features.steps.store import REJECTION, TIMED_OUT, VALUE, WAIT, StepStore, Wait, check_name, field_of
from fogactors.payloads.references import has_references
from fogactors.store import Store
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import TaskResult

MAX_SIGNAL_BYTES: Final = 1 << 16

type Peek = Callable[[str], Awaitable[TaskResult | None]]


@lru_cache(maxsize=256)
def schema_of(kind: Any) -> dict[str, Any]:
    """Return the JSON schema of a type. It accepts any value for the parts that cannot be described."""

    def describe(custom: Any) -> dict[str, Any]:
        return custom.model_json_schema(by_alias=False) if hasattr(custom, "model_json_schema") else {}

    with suppress(Exception):  # The task still checks the value when it decodes it.
        return json.schema(kind, schema_hook=describe)
    return {}


def _mismatch(schema: dict[str, Any], value: bytes) -> str:
    """Describe how a value differs from a schema, or return an empty string if it matches."""
    validator: Any = Draft202012Validator(schema, registry=Registry())  # An empty registry prevents downloads.
    with suppress(Unresolvable):
        for error in validator.iter_errors(json.decode(value)):
            return f"{error.message:.200} at {error.json_path}"
    return ""


async def send_signal(store: Store, peek: Peek, task_id: str, name: str, value: bytes) -> None:
    """Store a signal, and resume its task. Raises `SignalRejected` and `StoreError`."""
    check_name(name)
    subject = f"signal {name!r} for {task_id}"
    if task_id.endswith(FLOW):
        raise SignalRejected(f"{subject}: a flow cannot receive it; send it to one of the tasks that steps() lists")
    if has_references(value) or len(value) > MAX_SIGNAL_BYTES:
        raise SignalRejected(f"{subject}: the value must not contain files or exceed 64 KiB; send a reference instead")

    steps = StepStore(store)
    fields = await steps.outline(task_id)
    round_ = 0
    while field_of(REJECTION, round_, "signal", name) in fields:
        round_ += 1
    field = field_of(VALUE, round_, "signal", name)
    if field in fields:
        stored = await steps.get(task_id, field)
    else:
        await _check_unfinished(peek, task_id, subject)
        wait = json.decode(fields.get(field_of(WAIT, round_, "signal", name), b"{}"), type=Wait)
        if wait.schema and (mismatch := _mismatch(wait.schema, value)):
            raise SignalRejected(f"{subject}: the value does not match the type that the task waits for: {mismatch}")
        stored = None
    if stored is None:
        stored = await steps.signal(task_id, field, value.decode())

    if stored == TIMED_OUT:
        raise SignalRejected(f"{subject}: the wait has timed out")
    if stored != value.decode():
        raise SignalRejected(f"{subject}: the task has already received another value; use a new name for each signal")


async def _check_unfinished(peek: Peek, task_id: str, subject: str) -> None:
    try:
        result = await peek(task_id)
    except ResultExpired:
        raise SignalRejected(f"{subject}: the task has already finished") from None
    if result is not None and result.code == "duplicate":
        raise SignalRejected(f"{subject}: the task is a duplicate; send the signal to {result.see}")
    if result is not None:
        raise SignalRejected(f"{subject}: the task has already finished ({result.state})")
