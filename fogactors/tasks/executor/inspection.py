"""An executor's reports about its load, its running tasks and the signatures of the tasks that it can run.

The console requests them with the `inspect` and `describe` commands, so it does not need to import application code.
"""

import inspect
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from pathlib import PurePath
from typing import Any, Final, Literal, cast

import msgspec.inspect as types
from msgspec import Struct, field

from fogactors.bus.commands import process_name
from fogactors.tasks.define.context import progress_of
from fogactors.tasks.define.devices import needs_label
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext
from fogactors.tasks.executor.passed_on import PassedOn
from fogactors.tasks.executor.state import STARTED, WAITING, WorkerState
from fogactors.tasks.history import JSON_BYTES
from fogactors.tasks.requests import Activity, HeldTaskStatus
from fogactors.wire.messages import AttemptCount, Count, Number, Priority, Seconds, Text
from fogactors.wire.monitoring import DeviceUsage, Load
from fogactors.wire.notes import without_contents
from fogactors.wire.secrets import Secrets

MAX_REPORTED_RUNNING: Final = 100
"""The maximum number of running tasks to list in an `Inspection`."""
MAX_CANCELLED: Final = 1_000
"""The maximum number of cancelled tasks whose statuses are kept for a later `cancel` command."""


class Inspection(Struct, frozen=True):
    """A snapshot of an executor.

    Attributes:
        pause_reason: The reason why it accepts no tasks, such as `paused`, or `None` if it accepts them.
        running: Its longest-running tasks, by ID.
        paused_queues: The queues that it would consume if an operator had not paused them.
        started: The number of attempts that it has started, by task name.
        process: The `process_name` of its process.
    """

    worker: Text
    load: Load
    pause_reason: Text | None = field(name="refuses")
    running: dict[Text, HeldTaskStatus]
    paused_queues: tuple[Text, ...] = ()
    started: dict[Text, Count] = {}
    process: Text = ""


class Inspector:
    """The part of an executor that replies to requests about its load and its tasks."""

    def __init__(
        self,
        executor: ExecutorContext,
        state: WorkerState[HeldTask],
        passed_on: PassedOn,
        started: Mapping[str, int],
        clock: Callable[[], float],
    ) -> None:
        self._state = state
        self._config = executor.config
        self._tier = executor.config.tiers_in(executor.tiers)[-1].name
        self._store = executor.guarded
        self._registry = executor.registry
        self._passed_on = passed_on
        self._started = started
        self._clock = clock
        self._cancelled: dict[str, HeldTaskStatus] = {}

    @property
    def has_tasks(self) -> bool:
        return bool(self._state.tasks or self._state.stuck)

    def load(self) -> Load:
        state = self._state
        size = state.budget.size
        used = state.budget.owned - state.budget.free
        too_large = self._passed_on.too_large(self._clock())
        devices = self._config.devices
        needs = {name: self._registry.get(name).settings.needs for name in too_large if name in self._registry}
        missing = {name: needs_label(need) for name, need in needs.items() if need and not devices.slots(need)}
        isolated = (state.suspect.task.name,) if state.suspect else ()
        return Load(
            tier=self._tier,
            cpu=size.cpu,
            memory_mb=int(size.memory_mb),
            cpu_used=round(used.cpu, 3),
            memory_used_mb=round(used.memory_mb),
            running=sum(_is_running(held) for held in self._all_tasks()),
            waiting=sum(held.stage in WAITING or held.stage == "preparing" for held in state.tasks),
            unrecorded=self._store.unrecorded,
            unknown=self._passed_on.unknown_names(self._clock()),
            stuck=dict(Counter(held.task.name for held in state.stuck)),
            quarantined=tuple(source.queue for source in state.sources if source.is_quarantined),
            too_large={name: (need.cpu, need.memory_mb) for name, need in too_large.items()},
            isolated=isolated,
            devices=tuple(DeviceUsage(each.kind, each.name, round(used, 3)) for each, used in devices.usage().items()),
            missing_devices=missing,
        )

    def inspect(self) -> Inspection:
        now = self._config.now()
        oldest = [held for held in self._all_tasks() if _is_running(held)]
        oldest.sort(key=lambda held: held.started or now)
        running = {held.task.id: self._status(held) for held in oldest[:MAX_REPORTED_RUNNING]}
        return Inspection(
            worker=self._config.worker,
            load=self.load(),
            pause_reason=self._state.block_reason,
            running=running,
            paused_queues=tuple(source.queue for source in self._state.sources if source.is_paused),
            started=dict(self._started),
            process=process_name(),
        )

    def status_of(self, task_id: str) -> HeldTaskStatus | None:
        """Return a task's status, or `None` if this executor does not have it. A running copy takes precedence."""
        if held := self._running_copy(task_id):
            return self._status(held)
        for held in self._all_tasks():
            if held.task.id == task_id and held.outcome is None:
                return self._status(held)
        return self._passed_on.status_of(task_id, self._clock())

    def remember_cancelled(self, held: HeldTask) -> None:
        """Save the status of a started task for the reply to a later `cancel` command.

        If the executor reads the cancellation from the store first, the task may stop before the command arrives.
        """
        if held.stage in STARTED and held.outcome is None:
            self._cancelled[held.task.id] = self._status(held)
            if len(self._cancelled) > MAX_CANCELLED:
                del self._cancelled[next(iter(self._cancelled))]

    def pop_cancelled(self, task_id: str) -> HeldTaskStatus | None:
        return self._cancelled.pop(task_id, None)

    async def examine(self, task_id: str, stack_of: Callable[[HeldTask], Awaitable[str]] | None) -> Activity | None:
        """Return what a task is doing, or `None` if it is not running here."""
        held = self._running_copy(task_id)
        if held is None:
            return None

        task = held.task
        output, written = held.output.read() if held.output else ("", 0)
        stack = ""
        if stack_of is not None:
            stack = await stack_of(held)
        secrets = Secrets(task.name, task.args)
        return Activity(
            status=self._status(held),
            generation=task.generation,
            args=secrets.json(without_contents(bytes(task.args))[:JSON_BYTES]),
            output=secrets.output(output),
            written=written,
            stack=secrets.text(stack),
        )

    def statuses(
        self, known: Mapping[str, HeldTaskStatus], min_age_s: float, *, review_suspended: bool
    ) -> dict[str, HeldTaskStatus]:
        """Return the statuses of all tasks by ID, with the same precedence as `status_of`.

        Args:
            known: The statuses that were returned previously.
            min_age_s: The minimum time since a task was delivered. Newer tasks are omitted unless they are in `known`.
                A running task needs only a quarter of that time, so that it appears sooner.
            review_suspended: Whether to update the known statuses of suspended tasks, instead of reusing them.
        """
        now = self._clock()
        waiting = self._passed_on.statuses(now)
        running: dict[str, HeldTaskStatus] = {}
        for held in self._all_tasks():
            task_id = held.task.id
            previous = known.get(task_id)
            if previous is None and now - held.since < (min_age_s / 4 if _is_running(held) else min_age_s):
                continue
            if previous is not None and held.stage == "suspended" and not review_suspended:
                running.setdefault(task_id, previous)
            elif _is_running(held):
                running.setdefault(task_id, self._status(held))
            elif not held.outcome:
                waiting[task_id] = self._status(held)
        return waiting | running

    def _all_tasks(self) -> Iterable[HeldTask]:
        """Return the tasks that the executor holds, including the settled ones that have stuck threads."""
        return self._state.tasks | self._state.stuck

    def _running_copy(self, task_id: str) -> HeldTask | None:
        for held in self._all_tasks():
            if held.task.id == task_id and _is_running(held):
                return held
        return None

    def _status(self, held: HeldTask) -> HeldTaskStatus:
        if held.received is None:
            held.received = self._config.now() - timedelta(seconds=self._clock() - held.since)
        progress, note = progress_of(held.task.id)
        if note:
            note = Secrets(held.task.name, held.task.args).text(note)
        state = "running" if _is_running(held) else "waiting"
        return HeldTaskStatus(
            state=state,
            name=held.task.name,
            attempt=held.task.attempt,
            since=held.started or held.received,
            mode=held.definition.mode,
            worker=self._config.worker,
            progress=progress,
            note=note,
        )


def _is_running(held: HeldTask) -> bool:
    if held.stage == "running" or held.stuck_threads > 0:
        return True
    return held.started is not None and held.stage != "orphaned"


Kind = Literal["text", "integer", "number", "boolean", "json"]
_KINDS: Final[dict[type, Kind]] = {
    types.IntType: "integer",
    types.FloatType: "number",
    types.BoolType: "boolean",
    **dict.fromkeys((types.StrType, types.UUIDType, types.DecimalType, types.EnumType, types.LiteralType), "text"),
    **dict.fromkeys((types.DateTimeType, types.DateType, types.TimeType, types.TimeDeltaType), "text"),
}


class ParameterInfo(Struct, frozen=True):
    """A parameter of a task. The default value is omitted, because it may be a secret."""

    name: Text
    annotation: str
    kind: Kind
    is_required: bool


class Signature(Struct, frozen=True, kw_only=True):
    """The information needed to submit a task. `service` is empty if the task does not belong to a service."""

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
    result_ttl: Seconds | None = None
    discard_expired: bool = False
    offload: bool = False
    repeatable: bool = False
    aliases: tuple[Text, ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        """The task's current and former names."""
        return self.name, *self.aliases


def signature_of(task: TaskDef[..., Any], service: str) -> Signature:
    """Return the signature of a task. Raises `TaskDefinitionError`."""
    fields = task.settings.message_fields()
    del fields["unset"]
    return Signature(
        service=service,
        name=task.name,
        aliases=task.aliases,
        summary=(task.__doc__ or "").strip().partition("\n")[0],
        parameters=[_parameter(name, hint, is_required) for name, (hint, is_required) in task.parameters.items()],
        deadline_s=task.settings.deadline_s,
        **fields,
    )


def _parameter(name: str, hint: Any, is_required: bool) -> ParameterInfo:
    info = None
    with suppress(TypeError):  # Only pydantic supports the annotation.
        info = types.type_info(hint)
    annotation = inspect.formatannotation(hint).replace("payloads.file.", "")
    if isinstance(info, types.StructType | types.DataclassType | types.TypedDictType):
        annotation += f" with {', '.join(field.encode_name for field in info.fields)}"
    for member in _members(info):
        if isinstance(member, types.EnumType):
            annotation += f", one of {', '.join(str(choice.value) for choice in member.cls)}"
    return ParameterInfo(name, annotation, _kind_of(info), is_required)


def kind_of(hint: Any) -> Kind:
    """Return the kind of form field that suits an annotation."""
    return _parameter("", hint, is_required=False).kind


def _members(info: types.Type | None) -> list[types.Type | None]:
    """Return the members of a union except for `None`, or else the type itself."""
    if isinstance(info, types.Metadata):
        return _members(info.type)
    if isinstance(info, types.UnionType):
        return [member for member in info.types if not isinstance(member, types.NoneType)]
    return [info]


def _kind_of(info: types.Type | None) -> Kind:
    first, *others = _members(info)
    if others:
        return "json"
    if isinstance(first, types.CustomType) and issubclass(cast("Any", first).cls, str | PurePath):
        return "text"
    kind = _KINDS.get(type(first), "json")
    if kind == "boolean" and isinstance(info, types.UnionType):  # A choice of true or false would rule out `None`.
        return "json"
    return kind
