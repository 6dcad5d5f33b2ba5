"""The answers of an executor to the commands `inspect` and `describe`: what it runs now, and which tasks it knows.

With them the console needs none of an application's code.
"""

from __future__ import annotations

import inspect
from typing import Any, Final, Literal

import msgspec.inspect as types
import psutil
from msgspec import Struct, field

from fogactors.messages import AttemptCount, Count, Number, Priority, Seconds, Text
from fogactors.tasks.executor.run_queue import Load
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.tasks.task import TaskDef

MAX_REPORTED_RUNNING: Final = 100
"""Running tasks that an executor names."""


class Machine(Struct, frozen=True):
    """The use of a machine. `load`: processes that ran or waited for a core in the last minute."""

    cores: Count
    load: Number
    memory_used_mb: Count
    memory_mb: Count


class Inspection(Struct, frozen=True):
    """An executor at this moment.

    Attributes:
        pause_reason: why it accepts no tasks, such as `paused`; `None`: it accepts them.
        running: its oldest running tasks, by id.
    """

    worker: Text
    load: Load
    pause_reason: Text | None = field(name="refuses")
    running: dict[Text, HeldTaskStatus]
    machine: Machine


def machine() -> Machine:
    """Return the use of this machine."""
    memory = psutil.virtual_memory()
    used_mb, total_mb = (memory.total - memory.available) >> 20, memory.total >> 20
    return Machine(psutil.cpu_count() or 1, psutil.getloadavg()[0], used_mb, total_mb)


Kind = Literal["text", "integer", "number", "boolean", "json"]
_KINDS: Final[dict[type, Kind]] = {
    types.IntType: "integer",
    types.FloatType: "number",
    types.BoolType: "boolean",
    **dict.fromkeys((types.StrType, types.DateTimeType, types.DateType, types.UUIDType, types.DecimalType), "text"),
}


class ParameterInfo(Struct, frozen=True):
    """A parameter of a task. Its default is not told, because it may be a secret."""

    name: Text
    annotation: str
    kind: Kind
    is_required: bool


class Signature(Struct, frozen=True, kw_only=True):
    """A task, with all that is needed to submit it. An empty `service`: it uses the queues of the tiers."""

    service: Text
    name: Text
    summary: str
    parameters: list[ParameterInfo]
    priority: Priority
    tier: Text | None
    cpu: Number | None
    memory_mb: Count | None
    max_attempts: AttemptCount
    time_limit: Seconds | None
    deadline_s: Seconds | None


def signature_of(task: TaskDef[..., Any], service: str) -> Signature:
    """Return the signature of a task. Raises `TaskDefinitionError`."""
    return Signature(
        service=service,
        name=task.name,
        summary=(task.__doc__ or "").strip().partition("\n")[0],
        parameters=[_parameter(name, *each) for name, each in task.parameters.items()],
        deadline_s=task.settings.deadline_s,
        **task.settings.message_fields(),
    )


def _parameter(name: str, hint: Any, is_required: bool) -> ParameterInfo:
    info, annotation = types.type_info(hint), inspect.formatannotation(hint)
    if isinstance(info, types.StructType | types.DataclassType | types.TypedDictType):
        annotation += f" with {', '.join(field.encode_name for field in info.fields)}"
    return ParameterInfo(name, annotation, _KINDS.get(type(info), "json"), is_required)
