"""A backend for the tasks framework of Django 6.0 and later: tasks are written and enqueued as Django documents it.

    TASKS = {
        "default": {
            "BACKEND": "fogactors.contrib.django.FogactorsBackend",
            "OPTIONS": {"service": "mysite"},
        }
    }

`fogactors worker fogactors.contrib.django:default` runs the tasks of `TASKS["default"]`, with the variable
`DJANGO_SETTINGS_MODULE` set. Without a broker's URL the process that enqueues a task runs it too.
"""
# pyright: basic, reportMissingImports=false
# Django 6 needs a newer Python than fogactors does, and has no types.

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final

import django
import msgspec
from anyio import CancelScope, from_thread
from django.apps import apps
from django.conf import settings
from django.db import close_old_connections
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TaskError
from django.tasks.exceptions import InvalidTaskBackend, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.asyncio import async_unsafe
from django.utils.json import normalize_json
from django.utils.module_loading import autodiscover_modules, import_string
from msgspec import Raw, Struct

from fogactors import Context, RetryPolicy, Service, messages, use
from fogactors.blocking.facade import Facade
from fogactors.calls import brief, error_info, from_json, read_signature, to_json
from fogactors.config.settings import Settings
from fogactors.errors import StoreError, TaskCancelled, TaskExpired, TaskFailed, WorkerLost
from fogactors.messages import Priority
from fogactors.roundtrip import check_unchanged
from fogactors.runtime.connect import connect
from fogactors.store import Store
from fogactors.tasks.task import TaskDef

QUEUED_TTL_S: Final = 7 * 24 * 3600.0
"""How long the state of a task is kept that waits, from the time on at which it may run."""

_log: Final = logging.getLogger("fogactors.django")


class Options(Struct, frozen=True, forbid_unknown_fields=True):
    """What `OPTIONS` in `TASKS` may hold.

    Attributes:
        service: the name of the site's `Service`; its workers run the tasks. Sites on one broker need different names.
        url: of the broker, as for `Service`.
        store: of Redis, as for `Service`.
        retry: how many runs may follow the first, when a task fails.
        time_limit: seconds of one run.
    """

    service: str
    url: str | None = None
    store: str | None = None
    retry: int = 0
    time_limit: float | None = None


class State(Struct, kw_only=True, omit_defaults=True):
    """A call of a task and how far it is: what a `TaskResult` of Django's holds. It travels as the task's argument."""

    args: list[Any]
    kwargs: dict[str, Any]
    priority: int
    queue_name: str
    backend: str
    run_after: datetime | None = None
    enqueued_at: datetime
    status: str = "READY"
    started_at: datetime | None = None
    last_attempted_at: datetime | None = None
    errors: list[dict[str, str]] = []
    worker_ids: list[str] = []

    def _finished_at(self, outcome: messages.TaskResult) -> datetime:
        finished = outcome.finished if settings.USE_TZ else timezone.make_naive(outcome.finished)
        # The start time comes from the worker's clock, which may be ahead of the store's.
        return max(finished, self.last_attempted_at or finished, key=_aware)

    def result(self, task: Task, id: str, outcome: messages.TaskResult | None = None) -> TaskResult:  # noqa: A002
        """Return it as Django's. `outcome`: the record of the task's end."""
        status, errors = TaskResultStatus(self.status), self.errors
        if outcome is not None:
            status = TaskResultStatus.SUCCESSFUL if outcome.state == "succeeded" else TaskResultStatus.FAILED
            if status == TaskResultStatus.FAILED != self.status:  # the function could not say so itself
                kinds = {"cancelled": TaskCancelled, "expired": TaskExpired, "worker_lost": WorkerLost}
                kind = kinds.get(outcome.state, TaskFailed)
                errors = [*errors, _failure(kind, brief(outcome.error) or outcome.state)]
        result = TaskResult(
            task=replace(
                task,
                priority=self.priority,
                queue_name=self.queue_name,
                backend=self.backend,
                run_after=self.run_after,
            ),
            id=id,
            status=status,
            enqueued_at=self.enqueued_at,
            started_at=self.started_at,
            finished_at=outcome and self._finished_at(outcome),
            last_attempted_at=self.last_attempted_at,
            args=self.args,
            kwargs=self.kwargs,
            backend=self.backend,
            errors=[TaskError(**each) for each in errors],
            worker_ids=self.worker_ids,
        )
        if outcome is not None and outcome.value is not None:
            object.__setattr__(result, "_return_value", from_json(outcome.value))  # as Django's own backends do
        return result


def _failure(kind: type[BaseException], traceback: str) -> dict[str, str]:
    """Return the fields of a `TaskError`."""
    return {"exception_class_path": f"{kind.__module__}.{kind.__qualname__}", "traceback": traceback}


def _aware(time: datetime) -> datetime:
    """Return a time with its zone, which it lacks where `USE_TZ` is off."""
    return timezone.make_aware(time) if timezone.is_naive(time) else time


class States:
    """The states of tasks in the store, each beside the record of the task's end."""

    def __init__(self, store: Store, settings: Settings) -> None:
        self._store = store
        self._finished_ttl_s = settings.store.result_ttl_s
        self._running_ttl_s = settings.bus.max_time_limit_s + self._finished_ttl_s
        self.worker = settings.node.name

    async def keep(self, task: Task, id: str, state: State) -> None:  # noqa: A002
        """Keep a state in place of earlier ones. Only logs that the store is unavailable: the task matters more."""
        keep_s = {"READY": QUEUED_TTL_S, "RUNNING": self._running_ttl_s}.get(state.status, self._finished_ttl_s)
        if state.run_after is not None and state.status == "READY":
            keep_s += max(0.0, (_aware(state.run_after) - datetime.now(UTC)).total_seconds())
        record = messages.TaskResult(
            task_id=f"{id}.django",
            name=task.module_path,
            state="succeeded",
            generation=2 * len(state.worker_ids) - (state.status == "RUNNING"),  # what comes late replaces no later one
            value=Raw(to_json(state)),
            finished=self._store.clock.now(),
        )
        try:
            # A cancelled thread must get past this to close its database connections. The store has its own timeout.
            with CancelScope(shield=True):
                await self._store.record(record, ttl_s=keep_s)
        except StoreError as error:
            _log.warning("task %s goes on, but get_result() may not know how far it is: %s", id, error)

    async def find(self, id: str) -> tuple[str, State, messages.TaskResult | None] | None:  # noqa: A002
        """Return the path of a task, its state, and the record of its end. Raises `StoreError`."""
        record = await self._store.result(f"{id}.django")
        if record is None or record.value is None:
            return None
        return record.name, from_json(record.value, State), await self._store.result(id)


class Site(Facade[States]):
    """The service of a site, and the way to it for every thread: Django makes a backend for each of them."""

    def __init__(self, name: str, url: str | None, store: str | None) -> None:
        super().__init__()
        self.service = Service(name, url=url, store=store)
        self._states = self.service.resource(self._open_states)
        self._tasks: dict[str, TaskDef[..., Any]] = {}

    def __repr__(self) -> str:
        return f"service {self.service.name}"

    async def _open_states(self) -> AsyncIterator[States]:
        async with connect(await self.service.settings(), f"{self.service.name}-django") as clients:
            yield States(clients.store, clients.settings)

    @asynccontextmanager
    async def _create(self) -> AsyncIterator[States]:
        async with self.service, asynccontextmanager(self._open_states)() as states:
            yield states

    def define(self, task: Task) -> TaskDef[..., Any]:
        """Return a task of Django's as one of the service."""
        if task.module_path not in self._tasks:

            def run(state: State, ctx: Context = Context(), states: States = use(self._states)) -> Any:
                return _run(task, state, ctx, states)

            run.__annotations__["state"] = _state_type(task)
            self._tasks[task.module_path] = self.service.task(name=task.module_path)(run)
        return self._tasks[task.module_path]


def _state_type(task: Task) -> type[State]:
    """Return a `State` that can only be decoded if its arguments match the task's signature."""
    signature = read_signature(task.func, follow_wrapped=False)  # A decorator may supply some of the arguments.
    context = [None] if task.takes_context else []

    class MatchingState(State):
        def __post_init__(self) -> None:
            signature.bind(*context, *self.args, **self.kwargs)

    return MatchingState


def _as_json(name: str, value: Any) -> Any:
    """Return arguments as the task will receive them. Raises `TypeError` if that would change them."""
    try:
        received = from_json(to_json(normalize_json(value)))
        check_unchanged(name, value, received)
    except ValueError as error:
        raise TypeError(f"{error} (Django tasks ignore annotations, so only JSON types arrive unchanged)") from error
    return received


def _run(task: Task, state: State, ctx: Context, states: States) -> Any:
    """Run a task in this thread, as Django's own backends do: signals, connections to databases, an event loop for an
    `async` function."""

    close_old_connections()
    with suppress(StoreError):
        if ctx.attempt > 1 and (earlier := from_thread.run(states.find, ctx.id)) is not None:
            state = earlier[1]
    state.status, state.last_attempted_at = "RUNNING", timezone.now()
    state.started_at = state.started_at or state.last_attempted_at
    state.worker_ids += [states.worker] * (ctx.attempt - len(state.worker_ids))
    from_thread.run(states.keep, task, ctx.id, state)
    result = state.result(task, ctx.id)
    task_started.send_robust(FogactorsBackend, task_result=result)
    outcome = messages.TaskResult(task_id=ctx.id, name=task.module_path, state="failed", finished=datetime.now(UTC))
    try:
        context = [TaskContext(task_result=result)] if task.takes_context else []
        value = normalize_json(task.call(*context, *result.args, **result.kwargs))
        outcome.value = Raw(to_json(value))
        outcome.state, state.status = "succeeded", "SUCCESSFUL"
    except BaseException as error:
        state.errors.append(_failure(type(error), error_info(error).traceback or str(error)))
        is_last = ctx.attempt >= ctx.max_attempts or not RetryPolicy().retries(error)
        state.status = "FAILED" if is_last else "READY"
        raise
    finally:
        from_thread.run(states.keep, task, ctx.id, state)
        if state.status != "READY":
            outcome.finished = datetime.now(UTC)
            task_finished.send_robust(FogactorsBackend, task_result=state.result(task, ctx.id, outcome))
        close_old_connections()
    return value


_site: Final = cache(Site)


class FogactorsBackend(BaseTaskBackend):
    """Django's tasks on RabbitMQ and Redis, or inside of this process. `Options` says what `OPTIONS` may hold.

    A task above priority 0 is of high priority, one below of low. Its `queue_name` is the resource tier that runs it;
    `default` is the smallest.
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        try:
            self._options = msgspec.convert(self.options, Options)
        except msgspec.ValidationError as error:
            raise InvalidTaskBackend(f"OPTIONS of TASKS[{alias!r}]: {error}") from error
        self.site = _site(self._options.service, self._options.url, self._options.store)

    def validate_task(self, task: Task) -> None:
        """Refuse what cannot be a task, and make it known to the workers: Django calls this at its definition."""
        super().validate_task(task)
        self.site.define(task)

    @async_unsafe("enqueue() would block this event loop; use `await task.aenqueue(...)`")
    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Publish a call of a task; returns when the broker has it, whether or not a transaction is open.

        Raises:
            TypeError: an argument is not JSON serializable, or would change when decoded.
            TaskArgumentError: the arguments do not match the function's parameters.
            BusUnavailable, QueueFull, MessageTooLarge: the broker does not take it.
        """
        self.validate_task(task)
        state = State(
            args=_as_json("args", args),
            kwargs=_as_json("kwargs", kwargs),
            priority=task.priority,
            queue_name=task.queue_name,
            backend=self.alias,
            run_after=task.run_after,
            enqueued_at=timezone.now(),
        )
        priority: Priority = "high" if task.priority > 0 else "low" if task.priority < 0 else "normal"
        definition = self.site.define(task).options(
            priority=priority,
            tier=None if task.queue_name == "default" else task.queue_name,
            not_before=task.run_after and _aware(task.run_after),
            retry=self._options.retry,
            time_limit=self._options.time_limit,
        )

        async def submit(states: States) -> str:
            handle = await self.site.service.submit(definition, state)
            await states.keep(task, handle.id, state)
            return handle.id

        result = state.result(task, self.site.ask(submit))
        task_enqueued.send_robust(type(self), task_result=result)
        return result

    @async_unsafe("get_result() would block this event loop; use `await task.aget_result(...)`")
    def get_result(self, result_id: str) -> TaskResult:
        """Return how far a task is, whoever enqueued it.

        Raises:
            TaskResultDoesNotExist: there is no such task, or it ended longer than `[store] result_ttl_s` ago.
            StoreUnavailable: Redis cannot be reached.
        """
        found = self.site.ask(lambda states: states.find(result_id))
        if found is None:
            raise TaskResultDoesNotExist(result_id)
        path, state, outcome = found
        if outcome is None and state.status in ("SUCCESSFUL", "FAILED"):
            state.status = "RUNNING"  # its end is being recorded
        return state.result(import_string(path), result_id, outcome)


def __getattr__(name: str) -> Service:
    """Find the service of `TASKS[name]` for `fogactors worker fogactors.contrib.django:<name>`."""
    if name.startswith("_") or name not in task_backends.settings:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if not apps.ready:
        django.setup()  # pyright: ignore[reportCallIssue] - it takes this module for Django
    autodiscover_modules("tasks")
    backend = task_backends[name]
    if not isinstance(backend, FogactorsBackend):
        raise InvalidTaskBackend(f"TASKS[{name!r}] has another BACKEND than fogactors.contrib.django.FogactorsBackend")
    if not backend.site.service.registry.names():
        raise InvalidTaskBackend(f"no app in INSTALLED_APPS has a module `tasks` with a @task for TASKS[{name!r}]")
    return backend.site.service
