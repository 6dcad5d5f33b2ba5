"""The `@task` decorator, which turns a function into a task that can be submitted to workers.

For example::

    @task(priority="high", cpu=2.0, time_limit=30, retry=3)
    async def shrink(source: Path, width: int = 640) -> Path: ...

An `async` function runs in the executor's event loop, and a synchronous function runs in a thread. With `process=True`,
the function runs in a child process. Only a child process can be killed when it exceeds a time or memory limit. The
decorated function can still be called directly, so unit tests do not need a broker.
"""

import re
import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from traceback import walk_stack
from types import FunctionType
from typing import (
    Any,
    Concatenate,
    Final,
    Protocol,
    Unpack,
    cast,
    overload,
)

from fogactors.errors import (
    TaskDefinitionError,
)
from fogactors.tasks.define.devices import parse_needs
from fogactors.tasks.define.limit import Limit, SharedLimit
from fogactors.tasks.define.options import CommonOptions, TaskOptions, check_option_names, is_number, with_options
from fogactors.tasks.define.registry import Registry, process_tasks
from fogactors.tasks.define.retry import MAX_DELAY_S
from fogactors.tasks.define.task import AsyncTaskDef, Mode, SubmitsTasks, SyncTaskDef, TaskDef
from fogactors.util.durations import Duration, to_seconds
from fogactors.wire.signatures import Function
lazy from fogactors.tasks.define.batch import Batching, BatchTaskDef, ItemFunction

_NAME: Final = re.compile(r"\S+")
# The maximum length of a task name, in bytes. The name is part of the routing key `results.failed.<task>`, and AMQP
# limits routing keys to 255 bytes.
_NAME_LIMIT: Final = 200


class DefinitionOptions(CommonOptions, total=False):
    """The keyword arguments of `@task`."""

    name: str | None
    aliases: Sequence[str]
    cpu: float | None
    needs: Mapping[str, float] | None
    process: bool
    soft_time_limit: Duration | None
    at_once: int | None
    rate: str | None
    per: str | None
    fair: str | None
    keep_latest: int | None
    debounce_s: Duration | None
    debounce_max_s: Duration | None
    limit: SharedLimit | None
    registry: Registry | None


# The overloads overlap because an async function also matches the synchronous signature. Type checkers use the first
# overload that matches.
class _Decorator(Protocol):
    @overload
    def __call__[**P, R](  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTaskDef[P, R]: ...
    @overload
    def __call__[**P, R](self, fn: Callable[P, R], /) -> SyncTaskDef[P, R]: ...


class _BatchDecorator(Protocol):
    @overload
    def __call__[T, R](
        self, fn: Callable[Concatenate[list[T], ...], Coroutine[Any, Any, Sequence[R | Exception]]], /
    ) -> BatchTaskDef[T, R]: ...
    @overload
    def __call__[T, R](
        self, fn: Callable[Concatenate[list[T], ...], Sequence[R | Exception]], /
    ) -> BatchTaskDef[T, R]: ...
    @overload
    def __call__[T](
        self, fn: Callable[Concatenate[list[T], ...], Coroutine[Any, Any, None] | None], /
    ) -> BatchTaskDef[T, None]: ...


class TaskDecorator:
    """The type of the `@task` and `@service.task` decorators, which define tasks and add them to a registry."""

    __slots__ = ("_registry", "_service")

    def __init__(self, registry: Registry, service: Callable[[], SubmitsTasks] | None = None) -> None:
        self._registry = registry
        self._service = service

    @overload
    def __call__[**P, R](  # pyright: ignore[reportOverlappingOverload]
        self, fn: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTaskDef[P, R]: ...
    @overload
    def __call__[**P, R](self, fn: Callable[P, R], /) -> SyncTaskDef[P, R]: ...
    @overload
    def __call__(self, /, **options: Unpack[DefinitionOptions]) -> _Decorator: ...
    @overload
    def __call__(
        self, /, *, batch: int, within_s: Duration | None = None, **options: Unpack[DefinitionOptions]
    ) -> _BatchDecorator: ...
    def __call__(
        self,
        fn: Callable[..., Any] | None = None,
        /,
        *,
        batch: int | None = None,
        within_s: Duration | None = None,
        **options: Unpack[DefinitionOptions],
    ) -> Any:
        """Define a task from a function.

        The decorator can be used with or without options::

            @task
            async def notify(user: str) -> None: ...

            @task(priority="high", time_limit=30, retry=3)
            def shrink(source: Path, width: int = 640) -> Path: ...

        An `async` function runs in the worker's event loop. A synchronous function runs in a thread, or in a child
        process if `process` is set. Arguments and results are sent as JSON and decoded according to the annotations.

        Args:
            fn: The function to decorate.
            name: The name that identifies the task in messages. Defaults to `<module>.<qualname>`.
            aliases: The task's former names, oldest first. Work that was submitted under one of them runs with this
                function, and its idempotency keys still apply. The task's limit keeps the oldest name.
            priority: `high`, `normal` (the default) or `low`.
            tier: The name of the resource tier that runs the task. Defaults to the smallest tier that can provide
                `cpu` and `memory_mb`. A service's task that exceeds all tiers runs on any worker that is large enough.
            on: The label that a worker must have to run the task, or the name of a node. Only the tasks of a service
                can have a label. By default, any worker may run the task.
            cpu: The number of CPU cores to reserve for each attempt. A task that specifies no requirements reserves
                the resources of one slot in the lightest tier.
            memory_mb: The memory to reserve for each attempt, in MiB. With `process=True`, this is also a hard limit,
                which covers the child process, its imports and any programs that it starts. A process that exceeds
                the limit is killed, and the attempt fails with the reason `memory_limit`. Without `process=True`,
                the value only determines when the task can start.
            needs: The devices to reserve for each attempt, such as `{"gpu": 1}`. A number below 1 is a share of one
                unit. The task runs only on a worker that provides them. See `current_devices`.
            batch: The maximum number of items to pass to one call, up to 10,000. Callers submit single items. The
                function takes a list of them, and returns a result or an exception for each. If it raises or crashes,
                it is called again with fewer items, so it must be safe to repeat.
            within_s: The maximum time for which an item waits for its batch to fill, in seconds. Defaults to 0.02.
            process: Whether to run the task in a child process. Defaults to `False`.
            time_limit: The maximum duration of each attempt, in seconds. Defaults to the worker's time limit.
            soft_time_limit: The number of seconds after which `SoftTimeLimitExceeded` is raised inside the function,
                so that it can clean up before `time_limit` kills it. It requires `process=True`.
            retry: A `RetryPolicy`, or the maximum number of retries after the first attempt. By default, a failed
                task is not retried.
            deadline_s: The number of seconds after submission within which the task must start. Otherwise, it expires
                without running. By default, there is no deadline.
            discard_expired: Whether expiry is expected, as it is for the frames of a camera. An expired task is then
                counted and discarded with its files, instead of becoming a dead letter. Its handle still raises
                `TaskExpired`. That result is kept for only a minute, unless you set `result_ttl`.
            at_once: The maximum number of concurrent attempts across all workers. Unlimited by default.
            rate: The maximum rate at which attempts start across all workers, such as `10/s`, `5/min`, `300/15min` or
                `2/d`. The starts are evenly spaced. Unlimited by default.
            per: The name of a parameter, or a path to one of its fields, such as `order.customer`. Each distinct value
                is a *key*. Keys take turns, and `at_once`, `rate` and `keep_latest` apply to each key separately.
            fair: Like `per`, except that all keys share one `at_once` and `rate`, and take turns within them.
            keep_latest: The maximum number of waiting tasks. A newer task replaces the oldest one, whose handle raises
                `TaskReplaced`. Unlimited by default.
            debounce_s: The quiet period, in seconds. A key's newest task starts once no other has arrived for this
                long. It replaces the earlier ones, as with `keep_latest=1`.
            debounce_max_s: The maximum time for which new tasks can postpone a key's start. Unlimited by default.
            limit: A `SharedLimit`, which replaces `at_once` and `rate` with a limit that other tasks also use.
            unique: Set to `"args"` to prevent duplicates. Submitting the task again with equal arguments returns the
                handle of the first submission instead of creating a new task, unless the first task has failed or was
                cancelled.
            unique_s: How long a task that has succeeded prevents duplicates, in seconds since its submission. Defaults
                to `[store] idempotency_ttl_s`. An unfinished task prevents duplicates even after that time.
            unique_until: Set to `"finished"` or `"started"` to allow a duplicate as soon as the task has finished or
                started, regardless of `unique_s`.
            result_ttl: How long the result is kept after the task finishes, in seconds. Defaults to
                `[store] result_ttl_s`. The result may be evicted earlier if the store is low on memory.
            offload: Whether a busy edge site may send the task to the center, if it would finish sooner there. This has
                no effect elsewhere, on a member of a flow, or together with `on`.
            repeatable: Whether the task is safe to run twice, even concurrently. If it has been offloaded and the
                center does not respond in time or the run fails there, the site also runs it. The first outcome wins.
            registry: The registry to add the task to. Defaults to the decorator's registry.

        Returns:
            The task, or a decorator that creates the task if `fn` is omitted.

        Raises:
            TaskDefinitionError: The function cannot be used as a task, an option has an invalid value, or another
                task has the same name or alias.
            TypeError: An option is unknown.
        """
        check_option_names("@task", options, DefinitionOptions.__optional_keys__ | {"batch", "within_s"})
        if batch is None and within_s is not None:
            raise TaskDefinitionError("within_s requires batch, such as batch=32")
        batching = None if batch is None else Batching.parse(batch, within_s)

        def decorate(fn: Callable[..., Any]) -> TaskDef[..., Any]:
            definition = _define(fn, options, batching)
            definition.find_service = self._service
            registry = options.get("registry") or self._registry
            registry.add(definition)
            return definition

        return decorate if fn is None else decorate(fn)


def _define(fn: Callable[..., Any], options: DefinitionOptions, batching: Batching | None) -> TaskDef[..., Any]:
    """Create a task from a function and the `@task` options. Raises `TaskDefinitionError`."""
    module = _import_name(getattr(fn, "__module__", ""))
    name = options.get("name") or f"{module}.{getattr(fn, '__qualname__', type(fn).__name__)}"

    process = options.get("process", False)
    common = {key: value for key, value in options.items() if key in CommonOptions.__optional_keys__ or key == "cpu"}
    needs = parse_needs(options.get("needs"))
    settings = with_options(name, TaskOptions(), needs=needs, **common)

    function_class = Function if batching is None else ItemFunction
    function = function_class(fn, f"task {name}", TaskDefinitionError, may_yield=batching is None)
    is_anonymous = not isinstance(fn, FunctionType) or fn.__name__ == "<lambda>"
    if is_anonymous and options.get("name") is None:
        raise function.definition_error("the callable has no name; specify one with @task(name=...)")
    if not _NAME.fullmatch(name) or len(name.encode()) > _NAME_LIMIT:
        raise function.definition_error(f"the name must be at most {_NAME_LIMIT} bytes and contain no whitespace")

    if process:
        module = _registering_module() or module
    mode = _mode(function, module, process)
    task_class: Callable[..., TaskDef[..., Any]] = AsyncTaskDef[..., Any] if mode == "async" else SyncTaskDef[..., Any]
    if batching is not None:
        task_class = partial(BatchTaskDef[Any, Any], batching=batching)
    definition = task_class(function, name, module, mode, settings)
    try:
        definition.aliases = _aliases(options.get("aliases", ()), name)
        # Old and new workers must count toward the same limit while they overlap.
        oldest_name = next(iter(definition.aliases), name)
        definition.limit = Limit.parse(oldest_name, options, function.parameters)
        definition.soft_time_limit = _soft_time_limit(to_seconds(options.get("soft_time_limit")), definition)
    except ValueError as error:
        raise function.definition_error(str(error)) from None
    for resource in definition.resources.values():
        if resource.per_device and not needs:
            raise function.definition_error(
                f"resource {resource.name} takes a Device; add needs={{'gpu': 1}} or similar"
            )
    if process:
        _add_process_task(definition)
        if isinstance(definition, BatchTaskDef):
            _add_process_task(definition.whole)
    return definition


def _aliases(option: object, name: str) -> tuple[str, ...]:
    """Validate the `aliases` option. Raises `ValueError`."""
    if not isinstance(option, list | tuple):
        raise ValueError(f"aliases must be a list of former names, such as ['shop.charge'], not {option!r}")
    aliases = tuple(cast("Sequence[Any]", option))
    for alias in aliases:
        if not isinstance(alias, str) or not _NAME.fullmatch(alias):
            raise ValueError(f"an alias must be a task name, without whitespace, not {alias!r}")
        if alias == name:
            raise ValueError(f"the alias {alias!r} is the task's current name; remove it")
    return aliases


def _add_process_task(definition: TaskDef[..., Any]) -> None:
    existing = process_tasks.get((definition.module, definition.name))
    if existing is not None and existing.qualname != definition.qualname:
        raise TaskDefinitionError(
            f"task {definition.name}: {existing.qualname} in {existing.module} already runs in a child process under "
            f"this name; give {definition.qualname} a different name with @task(name=...)",
            code="duplicate",
        )
    process_tasks[definition.module, definition.name] = definition


def _registering_module() -> str | None:
    """Return the module that defines a task when it is imported. The task's function may come from another module."""
    for frame, _ in walk_stack(None):
        if frame.f_code.co_name == "<module>":
            return _import_name(frame.f_globals.get("__name__", ""))
    return None


def _mode(function: Function, module: str, process: bool) -> Mode:
    """Return where a function runs. Raises `TaskDefinitionError` if it cannot run in the requested child process."""
    if not process:
        return "async" if function.is_async else "thread"
    if function.is_async:
        raise function.definition_error("an async function cannot run in a child process; make it a plain `def`")
    if module == "__main__":
        raise function.definition_error(
            "a child process cannot import a task defined in an interactive session or a piped script; "
            "move the task to a file"
        )
    if not isinstance(function.fn, FunctionType) or not function.name.isidentifier():
        raise function.definition_error(
            f"a child process cannot import {function.name}; define a function at the top level of a module"
        )
    return "process"


def _soft_time_limit(seconds: float | None, task: TaskDef[..., Any]) -> float | None:
    if seconds is None:
        return None
    if task.mode != "process":
        raise ValueError("soft_time_limit requires process=True; an async task is cancelled at its time_limit instead")
    hard_limit_s = task.settings.time_limit or MAX_DELAY_S
    if not (is_number(seconds) and 0 < seconds < hard_limit_s):
        raise ValueError(f"soft_time_limit must be a positive number of seconds below time_limit, not {seconds!r}")
    return seconds


def _import_name(module: str) -> str:
    """Return the name under which other processes import a module.

    Other processes cannot import the main script as `__main__`, so its module name is looked up. Notebooks and
    interactive sessions do not have an importable name.
    """
    if module not in ("__main__", "__mp_main__"):
        return module
    main = sys.modules["__main__"]
    spec = getattr(main, "__spec__", None)
    if spec is not None:  # The program was started with `python -m package.module`.
        return spec.name
    script: str | None = getattr(main, "__file__", None)
    if not script:
        return "__main__"
    for folder in sys.path:
        with suppress(ValueError):  # The script is not in this folder.
            parts = Path(script).resolve().relative_to(Path(folder).resolve()).with_suffix("").parts
            if not any("." in part for part in parts):
                return ".".join(parts)
    return "__main__"
