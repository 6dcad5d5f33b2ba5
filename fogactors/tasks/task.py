"""`@task`: a function that can be submitted.

    @task(priority="high", cpu=2.0, time_limit=30, retry=3)
    async def shrink(source: Path, width: int = 640) -> Path: ...

An `async` function runs in the executor's event loop, a plain one in a thread, and one with `process=True` (or
`cpu=True`) in a worker process. Only a worker process can be killed at a limit of time or memory. The decorated
function can still be called directly, so a unit test needs no broker.
"""

from __future__ import annotations

import copy
import math
import re
import sys
from collections.abc import Collection, Mapping
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import FunctionType
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Generic,
    Literal,
    ParamSpec,
    Protocol,
    TypedDict,
    TypeVar,
    cast,
    overload,
)

from msgspec import MsgspecError, Raw, Struct
from msgspec.structs import replace

from fogactors.calls import BAD_VALUE, Arguments, Decoder, Function, Parameter, fingerprint, from_json, is_json, reason
from fogactors.errors import (
    ConfigError,
    TaskArgumentError,
    TaskDefinitionError,
    TaskResultError,
    UnknownTask,
    WireError,
)
from fogactors.messages import PRIORITIES
from fogactors.tasks.context import AttemptInfo, Context, step_decoder
from fogactors.tasks.resources import Use, with_resources
from fogactors.tasks.retry import MAX_DELAY_S, RetryPolicy

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterable
    from datetime import datetime
    from typing import Self, Unpack

    from fogactors.messages import Priority, TaskMessage
    from fogactors.tasks.client.handle import Handle, TaskClient
    from fogactors.tasks.flows.define import Flow
    from fogactors.tasks.flows.handle import FlowHandle


P = ParamSpec("P")
R = TypeVar("R")

Mode = Literal["async", "thread", "process"]
"""Where a task runs: in the event loop, in a thread, in a worker process."""

_NAME: Final = re.compile(r"\S+")
_NAME_LIMIT: Final = 200
# Bytes. The name is part of the routing key `results.failed.<task>`, which AMQP limits to 255.

LEASE_S: Final = 15.0
"""How long the permit of a crashed worker stays taken by default."""

_UNITS_S: Final = {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}
_RATE: Final = re.compile(rf"(\d{{1,9}}(?:\.\d{{1,3}})?)/([1-9]\d{{0,3}})?({'|'.join(_UNITS_S)})")


class Limit(Struct, frozen=True):
    """The limit of one task, across all workers.

    Attributes:
        at_once: how many attempts may run at the same time; 0: any number.
        interval_s: seconds between two starts; 0: any rate.
        per: a parameter and the fields within it. Each value there has a limit of its own.
    """

    at_once: int
    interval_s: float
    per: tuple[str, ...]

    @classmethod
    def parse(cls, options: DefinitionOptions, parameters: Collection[str]) -> Limit | None:
        """Return the limit that the options of `@task` describe, if any. Raises `ValueError`."""
        at_once, rate, per = options.get("at_once"), options.get("rate"), options.get("per")
        if at_once is None and rate is None:
            if per is not None:
                raise ValueError("per needs a limit to apply; add at_once=1 or rate='10/s'")
            return None
        if at_once is not None and (type(at_once) is not int or at_once < 1):
            raise ValueError(f"at_once must be a whole number of at least 1, not {at_once!r}")
        path = () if per is None else tuple(str(per).split("."))
        if path and (path[0] not in parameters or not all(path)):
            known = ", ".join(parameters) or "it has none"
            raise ValueError(f"per must name a parameter ({known}) or a field of one, as in 'a.b', not {per!r}")
        return cls(at_once or 0, 0.0 if rate is None else _interval_s(rate), path)

    def key(self, arguments: Mapping[str, Any]) -> str:
        """Return a hash of the value that `per` names, so that no argument gets into the store. Raises `ValueError`."""
        value: Any = arguments
        for name in self.per:
            try:
                value = cast("Any", value[name]) if isinstance(value, Mapping) else getattr(value, name)
            except (KeyError, AttributeError):
                raise ValueError(f"the argument has no field {name!r}") from None
        return fingerprint(value)


def _interval_s(rate: object) -> float:
    found = _RATE.fullmatch(str(rate))
    if found is None or not float(found[1]):
        raise ValueError(f"rate must be a number above 0 per s, min, h or d, as in '10/s' or '300/15min', not {rate!r}")
    return int(found[2] or 1) * _UNITS_S[found[3]] / float(found[1])


class _CommonOptions(TypedDict, total=False):
    priority: Priority
    tier: str | None
    memory_mb: int | None
    time_limit: float | None
    retry: RetryPolicy | int | None
    deadline_s: float | None
    unique: Literal["args"] | None
    unique_s: float | None


class DefinitionOptions(_CommonOptions, total=False):
    """The keyword arguments of `@task`."""

    name: str | None
    cpu: float | Literal[True] | None
    process: bool
    at_once: int | None
    rate: str | None
    per: str | None
    registry: Registry | None


class SubmitOptions(_CommonOptions, total=False):
    """The keyword arguments of `TaskDef.options`."""

    cpu: float | None
    delay_s: float | None
    not_before: datetime | None
    idempotency_key: str | None


class TaskOptions(Struct, frozen=True, kw_only=True):
    """The settings with which a task is submitted. `TaskDef.options` changes them, and describes them.

    Raises `TaskDefinitionError` for an invalid value.
    """

    priority: Priority = "normal"
    tier: str | None = None
    cpu: float | None = None
    memory_mb: int | None = None
    time_limit: float | None = None
    retry: RetryPolicy = RetryPolicy()
    deadline_s: float | None = None
    delay_s: float | None = None
    not_before: datetime | None = None
    idempotency_key: str | None = None
    unique: Literal["args"] | None = None
    unique_s: float | None = None

    def __post_init__(self) -> None:
        if self.priority not in PRIORITIES:
            raise TaskDefinitionError(f"priority must be one of {', '.join(PRIORITIES)}, not {self.priority!r}")
        for field in ("cpu", "memory_mb", "time_limit"):
            amount = cast("float | None", getattr(self, field))
            if amount is not None and not 0 < amount < math.inf:
                raise TaskDefinitionError(f"{field} must be a number above 0, not {amount!r}")
        if (
            self.deadline_s is not None and not 0 < self.deadline_s <= MAX_DELAY_S
        ):  # it is added to a datetime, which has a last date
            raise TaskDefinitionError(
                f"deadline_s must be above 0 and at most {MAX_DELAY_S:.0f} seconds, not {self.deadline_s!r}"
            )
        if self.delay_s is not None and not 0 <= self.delay_s <= MAX_DELAY_S:
            raise TaskDefinitionError(f"delay_s must be from 0 to {MAX_DELAY_S:.0f} seconds, not {self.delay_s!r}")
        if self.not_before is not None and self.not_before.tzinfo is None:
            raise TaskDefinitionError("not_before must have a time zone, as in datetime.now(UTC)")
        if self.not_before is not None and self.delay_s is not None:
            raise TaskDefinitionError("not_before and delay_s say the same thing; give one of them")
        if self.unique not in (None, "args"):
            raise TaskDefinitionError(f"unique must be 'args' or None, not {self.unique!r}")
        if self.unique_s is not None and not (type(self.unique_s) in (int, float) and 0 < self.unique_s <= MAX_DELAY_S):
            raise TaskDefinitionError(
                f"unique_s must be above 0 and at most {MAX_DELAY_S:.0f} seconds, not {self.unique_s!r}"
            )

    def message_fields(self) -> dict[str, Any]:
        """Return the fields of a `TaskMessage` that are the same for every call. `tier` may still be `None`."""
        return {
            "priority": self.priority,
            "tier": self.tier,
            "cpu": self.cpu,
            "memory_mb": self.memory_mb,
            "max_attempts": self.retry.attempts,
            "time_limit": self.time_limit,
        }


class SubmitsTasks(Protocol):
    """The method that a task or a flow needs of its service."""

    @overload
    async def submit(self, task: Flow[R], /) -> FlowHandle[R]: ...
    @overload
    async def submit(self, task: TaskDef[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]: ...


class TaskDef(Generic[P, R]):
    """A function that can be submitted as a task. Immutable: `options` returns a copy.

    `R` is the type of its result; for an `async` function that of the awaited one.

    Attributes:
        fn: the function.
        name: the task's name in messages.
        module: the module from which a worker process imports it.
        qualname: the name of the function in its module.
        mode: where it runs.
        settings: its validated options.
    """

    service: SubmitsTasks | None = None
    """The service to which `submit` publishes the task."""
    limit: Limit | None = None
    """What `at_once`, `rate` and `per` say."""
    _args_shape: Any = dict
    """The JSON type of well-formed arguments."""

    def __init__(self, function: Function, name: str, module: str, mode: Mode, settings: TaskOptions) -> None:
        self.fn: Callable[P, Any] = function.fn
        self.name = name
        self.module = module
        self.qualname = function.name
        self.mode: Mode = mode
        self.settings = settings
        self._contexts = tuple(function.pop_injected(Context))
        self._uses = function.pop_injected(Use)
        if self._uses and mode == "process":
            raise function.definition_error("a worker process has no resources; open what it needs in the function")
        self._arguments = Arguments(function)
        self._result = Decoder(function, lambda: function.typed("the result", function.hint(function.returns)))
        # As functools.update_wrapper does, so that help() and inspect.signature() show the function.
        self.__name__: str = getattr(self.fn, "__name__", function.name)
        self.__doc__ = self.fn.__doc__
        self.__wrapped__ = self.fn

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R | Coroutine[Any, Any, R]:
        """Call the function directly, without a broker."""
        return self.fn(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<task {self.name} ({self.mode})>"

    def key_for(self, raw: Raw) -> str | None:
        """Return the idempotency key of a call: the given one, or that of `unique`. Raises `TaskArgumentError`."""
        if self.settings.unique is None or self.settings.idempotency_key is not None:
            return self.settings.idempotency_key
        try:
            return f"args:{self._arguments.fingerprint(raw)}"
        except BAD_VALUE as error:
            raise TaskArgumentError(f"task {self.name}: unique='args': {reason(error)}") from error

    def call(self, *args: P.args, **kwargs: P.kwargs) -> TaskCall[R]:
        """Return a call that is ready to submit, for `Service.submit_many`.

        Raises:
            TaskArgumentError: the arguments do not fit.
        """
        raw = self.encode_args(*args, **kwargs)
        if self.limit is not None:
            self.limit_key(raw)  # the caller should hear of a missing field, not the dead letters
        return TaskCall(self, raw)

    def partial(self, /, **kwargs: Any) -> PartialCall[R]:
        """Return a step of a flow with some of its arguments. The result before it fills the first of the others.

        Raises:
            TaskArgumentError: the arguments do not fit.
        """
        try:
            args = self._arguments.encode_partial(kwargs)
        except ValueError as error:
            raise TaskArgumentError(f"task {self.name}: {error}") from error
        return PartialCall(self, args, tuple(name for name in self.parameters if name not in kwargs))

    @step_decoder(lambda self, stored, _: self.restore_handle(from_json(stored, str), self.service))
    async def submit(self, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Publish a call of the task to its service, and return when the broker has confirmed it.

        Raises:
            TaskDefinitionError: the task belongs to no service.
            FogError: what `Service.submit` raises.
        """
        if self.service is None:
            raise TaskDefinitionError(
                f"task {self.name} belongs to no service; define it with `@service.task`, or use a `Submitter`"
            )
        return await self.service.submit(self, *args, **kwargs)

    def restore_handle(self, task_id: str, submitter: TaskClient) -> Handle[R]:
        """Return the handle of an earlier call of this task, for `Context.step`."""
        from fogactors.tasks.client.handle import Handle  # Worker processes start without it.

        return Handle(task_id, self, submitter, name=self.name)

    def options(self, **options: Unpack[SubmitOptions]) -> Self:
        """Return a copy with other settings: `await client.submit(shrink.options(priority="high"), path)`.

        Settings that are not given stay; `None` removes one.

        Args:
            priority: `high`, `normal` or `low`.
            tier: the resource tier.
            cpu: cores of one attempt.
            memory_mb: MiB of one attempt.
            time_limit: seconds of one attempt.
            retry: a policy, or how many attempts may follow the first.
            deadline_s: seconds from the submit in which the first attempt must start.
            delay_s: seconds from the submit to the earliest start.
            not_before: the earliest start, as a time with a time zone.
            idempotency_key: a second submit with this key makes no second task.
            unique: `args`: the arguments are the key, unless one is given.
            unique_s: seconds for which the key is remembered; by default `[store] idempotency_ttl_s`.

        Raises:
            TaskDefinitionError: a value is invalid.
        """
        derived = copy.copy(self)
        derived.settings = _changed(self.name, self.settings, **options)
        return derived

    def ready(self) -> None:
        """Resolve the annotations of the function. Raises `TaskDefinitionError`.

        This happens after the import of the module or at the first use, because a type may be defined below the task.
        """
        self._arguments.ready()
        self._result.ready()

    @property
    def parameters(self) -> Mapping[str, Parameter]:
        """The parameters that a submitter fills, by name."""
        self._arguments.ready()
        return self._arguments.parameters

    @property
    def returns(self) -> Any:
        """The type of its result."""
        return self._result.ready()

    def encode_args(self, *args: P.args, **kwargs: P.kwargs) -> Raw:
        """Return the arguments of a call as a JSON object, by parameter name. Raises `TaskArgumentError`."""
        try:
            return self._arguments.encode(args, kwargs)
        except ValueError as error:
            raise TaskArgumentError(f"task {self.name}: {error}") from error

    def decode_args(self, raw: Raw | bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return `(args, kwargs)` for `fn`, decoded by its annotations. Raises `TaskArgumentError`."""
        try:
            return self._arguments.decode(raw)
        except ValueError as error:
            raise TaskArgumentError(f"task {self.name}: {error}") from error

    def mismatch(self, raw: Raw | bytes) -> str | None:
        """Return the reason why well-formed arguments do not match this version of the task, or `None`.

        Another version may accept them. Malformed arguments match no version, so the attempt reports them instead.
        """
        try:
            self.decode_args(raw)
        except TaskArgumentError as error:
            return str(error) if is_json(raw, self._args_shape) else None
        except BaseException:  # A user's validator failed or exited. The attempt reports that with its traceback.
            return None
        return None

    def limit_key(self, raw: Raw) -> str:
        """Return the text that calls under the same limit share; empty without `per`. Raises `TaskArgumentError`."""
        if self.limit is None or not self.limit.per:
            return ""
        try:
            return self.limit.key(self._arguments.by_name(raw))
        except Exception as error:  # a property of an argument may raise any error
            raise TaskArgumentError(f"task {self.name}: per={'.'.join(self.limit.per)!r}: {reason(error)}") from error

    def bind(self, task: TaskMessage) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return `(args, kwargs)` for one attempt, with its context and resources. Raises `TaskArgumentError`."""
        if not self._contexts and not self._uses:
            return self.decode_args(task.args)
        args, kwargs = self.fill(task.args, AttemptInfo.of(task))
        kwargs.update(with_resources(self._uses))
        return args, kwargs

    def fill(self, raw: Raw | bytes, about: AttemptInfo) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the same without resources. A worker process has none, and knows only the data in `about`."""
        args, kwargs = self.decode_args(raw)
        if self._contexts:
            kwargs.update(dict.fromkeys(self._contexts, Context.of(about, self.name)))
        return args, kwargs

    def encode_result(self, value: object) -> Raw:
        """Return a result as JSON. Raises `TaskResultError` if it cannot be encoded or would change when decoded."""
        try:
            return Raw(self._result.encode_result(value))
        except Exception as error:  # a method of the value may raise any error
            raise TaskResultError(reason(error)) from error

    def decode_result(self, raw: Raw | bytes) -> R:
        """Return the result, decoded by the return annotation. Raises `WireError`."""
        try:
            return cast("R", self._result.decode(raw))
        except MsgspecError as error:
            raise WireError(f"task {self.name}: its result is not what its annotation says: {error}") from error


class TaskCall(Generic[R]):
    """A call of a task that is not submitted yet: the task with its options, and the arguments as JSON."""

    __slots__ = ("args", "task")

    def __init__(self, task: TaskDef[..., R], args: Raw) -> None:
        self.task = task
        self.args = args

    def __repr__(self) -> str:
        return f"<call of {self.task.name}>"


class PartialCall(Struct, Generic[R], frozen=True):
    """A task with some of its arguments, as JSON, and the names of the parameters that are still `open`."""

    task: TaskDef[..., R]
    args: Raw
    open: tuple[str, ...]


class AsyncTaskDef(TaskDef[P, R]):
    """A task whose function is `async`."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        return self.fn(*args, **kwargs)


class SyncTaskDef(TaskDef[P, R]):
    """A task whose function blocks, so it runs in a thread or in a worker process."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self.fn(*args, **kwargs)


# -- the decorator ----------------------------------------------------------------------------------------------------


class Registry:
    """Tasks by name. `@task` uses `default_registry`, and a test may have its own."""

    def __init__(self) -> None:
        self._tasks: dict[str, TaskDef[..., Any]] = {}

    def add(self, definition: TaskDef[..., Any]) -> None:
        """Register a task. The same function replaces its earlier definition, so that a module can be reloaded.

        Raises `TaskDefinitionError` if another function has the name.
        """
        known = self._tasks.get(definition.name)
        if known is not None and (known.module, known.qualname) != (definition.module, definition.qualname):
            raise TaskDefinitionError(
                f"task {definition.name}: {known.module}.{known.qualname} has this name already; "
                f"give {definition.module}.{definition.qualname} another one with @task(name=...)",
                code="duplicate",
            )
        self._tasks[definition.name] = definition

    def get(self, name: str) -> TaskDef[..., Any]:
        """Return a task. Raises `UnknownTask` with the most similar names."""
        try:
            return self._tasks[name]
        except KeyError:
            raise self._unknown(name) from None

    def definitions(self) -> tuple[TaskDef[..., Any], ...]:
        """Return all tasks, sorted by name."""
        return tuple(self._tasks[name] for name in self.names())

    def names(self) -> tuple[str, ...]:
        """Return all names, sorted."""
        return tuple(sorted(self._tasks))

    def import_modules(self, names: Iterable[str]) -> None:
        """Import the modules that define tasks, and resolve the types of all tasks.

        Raises:
            ConfigError: a module cannot be imported.
            TaskDefinitionError: the annotations of a task are invalid.
        """
        for name in names:
            try:
                import_module(name)
            except (Exception, SystemExit) as error:  # a script without a main guard may call sys.exit()
                reason = f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
                raise ConfigError(f"cannot import the task module {name!r}: {reason}") from error
        for definition in self.definitions():
            definition.ready()

    def _unknown(self, name: str) -> UnknownTask:
        from difflib import get_close_matches  # for a message only, and worker processes start without it

        # By the function's name alone: a missing module is the most likely mistake, and full names of one module are
        # all similar.
        short = {known: known.rpartition(".")[2] for known in self.names()}
        alike = get_close_matches(name.rpartition(".")[2], short.values(), n=3)
        near = [known for word in alike for known in short if short[known] == word] or get_close_matches(name, short)
        hint = f" (did you mean {' or '.join(near[:3])}?)" if near else ""
        return UnknownTask(f"no task is named {name!r}{hint}; name its module with --import or in [tasks] modules")


default_registry = Registry()
"""The registry that `@task` uses."""


# The overloads overlap because a coroutine is a value, too. Type checkers take the first one that fits.
class _Decorator(Protocol):
    @overload
    def __call__(  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTaskDef[P, R]: ...
    @overload
    def __call__(self, fn: Callable[P, R], /) -> SyncTaskDef[P, R]: ...


class TaskDecorator:
    """The decorator `@task`, or `@shop.task` of a service. It makes functions tasks of one registry."""

    __slots__ = ("_registry", "_service")

    def __init__(self, registry: Registry, service: SubmitsTasks | None = None) -> None:
        self._registry = registry
        self._service = service

    @overload
    def __call__(  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTaskDef[P, R]: ...
    @overload
    def __call__(self, fn: Callable[P, R], /) -> SyncTaskDef[P, R]: ...
    @overload
    def __call__(self, /, **options: Unpack[DefinitionOptions]) -> _Decorator: ...
    def __call__(self, fn: Callable[..., Any] | None = None, /, **options: Unpack[DefinitionOptions]) -> Any:
        """Make a function a task, bare (`@task`) or with settings (`@task(priority="high")`).

        Args:
            name: the task's name in messages; by default `<module>.<qualname>`.
            priority: `high`, `normal` or `low`.
            tier: the resource tier; by default the smallest that holds `cpu` and `memory_mb`.
            cpu: cores of one attempt. If no need is stated, it gets an equal share of the lightest tier.
            memory_mb: MiB of one attempt. With `process=True` it is a limit: a worker process that uses more, together
                with its imports and the programs that it starts, is killed, and the attempt fails with the reason
                `memory_limit`. Otherwise it only decides when the task may start.
            process: run the task in a worker process; `cpu=True` means the same.
            time_limit: seconds of one attempt.
            retry: a policy, or how many attempts may follow the first.
            deadline_s: seconds after the submit; a task that has not started by then does not run.
            at_once: how many attempts may run at the same time, across all workers.
            rate: how many attempts may start, evenly spaced, across all workers: `10/s`, `5/min`, `300/15min`, `2/d`.
            per: a parameter or a field of one, such as `order.customer`. Each value has its own `at_once` and `rate`.
            unique: `args`: a second submit with equal arguments makes no second task, and returns the first handle.
            unique_s: for how many seconds after the first submit; by default `[store] idempotency_ttl_s`.

        Raises:
            TaskDefinitionError: the function cannot be a task, or another one has its name.
            TypeError: an option is unknown.
        """
        if unknown := options.keys() - DefinitionOptions.__optional_keys__:
            raise TypeError(f"@task got an unexpected keyword argument {min(unknown)!r}")
        name, cpu = options.get("name"), options.get("cpu")
        common = {key: value for key, value in options.items() if key in _CommonOptions.__optional_keys__}

        def define(fn: Callable[..., Any]) -> TaskDef[..., Any]:
            module = _import_name(getattr(fn, "__module__", ""))
            called = name or f"{module}.{getattr(fn, '__qualname__', type(fn).__name__)}"
            settings = _changed(called, TaskOptions(), cpu=None if isinstance(cpu, bool) else cpu, **common)
            function = Function(fn, f"task {called}", TaskDefinitionError)
            if name is None and (not isinstance(fn, FunctionType) or fn.__name__ == "<lambda>"):
                raise function.definition_error("it has no name of its own; give it one with @task(name=...)")
            mode = _mode(called, function, module, options.get("process") or cpu is True)
            kind = cast("type[TaskDef[..., Any]]", AsyncTaskDef if mode == "async" else SyncTaskDef)
            definition = kind(function, called, module, mode, settings)
            definition.service = self._service
            try:
                definition.limit = Limit.parse(options, function.parameters)
            except ValueError as error:
                raise function.definition_error(str(error)) from None
            (options.get("registry") or self._registry).add(definition)
            return definition

        return define if fn is None else define(fn)


task: Final = TaskDecorator(default_registry)


def _mode(name: str, function: Function, module: str, process: bool) -> Mode:
    if not _NAME.fullmatch(name) or len(name.encode()) > _NAME_LIMIT:
        raise function.definition_error(f"the name must have no white space and at most {_NAME_LIMIT} bytes")
    if not process:
        return "async" if function.is_async else "thread"
    if function.is_async:
        raise function.definition_error("an async function cannot run in a worker process; make it a plain `def`")
    if module == "__main__":
        raise function.definition_error("a worker process cannot import what was typed in or piped; put it into a file")
    if not isinstance(function.fn, FunctionType) or not function.name.isidentifier():
        raise function.definition_error(
            f"a worker process cannot import {function.name}; define a function at the top level of a module"
        )
    return "process"


def _import_name(module: str) -> str:
    """Return the name under which other processes import a module.

    For the started script that is not `__main__`. A notebook or a prompt has no other name.
    """
    if module not in ("__main__", "__mp_main__"):
        return module
    main = sys.modules["__main__"]
    if (spec := getattr(main, "__spec__", None)) is not None:  # python -m package.module
        return spec.name
    script: str = getattr(main, "__file__", None) or ""
    for folder in sys.path if script else ():
        with suppress(ValueError):  # not in this folder
            parts = Path(script).resolve().relative_to(Path(folder).resolve()).with_suffix("").parts
            if not any("." in part for part in parts):
                return ".".join(parts)
    return "__main__"


def _changed(name: str, settings: TaskOptions, /, **given: Any) -> TaskOptions:
    try:
        if "retry" in given and not isinstance(given["retry"], RetryPolicy):
            given["retry"] = RetryPolicy(attempts=1 + (given["retry"] or 0))
        return replace(settings, **given)
    except TaskDefinitionError as error:
        raise TaskDefinitionError(f"task {name}: {error}") from None
