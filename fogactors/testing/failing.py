"""Wrappers for the registry and the process pool that raise an injected error instead of running a task."""

import copy
import functools
from collections import deque
from collections.abc import Callable
from typing import Any, cast

from fogactors.tasks.define.batch import WHOLE_SUFFIX, BatchTaskDef, ItemResult, WholeBatch
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.retry import PermanentError
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.run.process.pool import IdleLimit, Outcome, ProcessPool
from fogactors.util.timings import Timings


class Failures:
    """The errors to inject into each task's upcoming attempts.

    An error is consumed just before the task's function would be called. No error is consumed if the task is requeued,
    cancelled or not yet due.
    """

    def __init__(self) -> None:
        self._armed: dict[str, deque[Exception | type[Exception]]] = {}
        self.replaced_resources: set[str] = set()
        """The names of the resources that the test has replaced, which a child process must not open."""

    def arm(self, name: str, error: Exception | type[Exception], times: int) -> None:
        """Make the next `times` attempts of a task raise `error`. Raises `ValueError` if `times` is less than 1."""
        if times < 1:
            raise ValueError(f"times must be at least 1, not {times}")
        self._armed.setdefault(name, deque()).extend([error] * times)

    def raise_next(self, name: str) -> None:
        """Raise the next injected error for a task, if there is one. This method is thread-safe."""
        try:
            error = self._armed[name].popleft()
        except KeyError, IndexError:
            return
        if isinstance(error, Exception):
            # Reset the traceback, which would otherwise grow each time the same exception is raised.
            raise error.with_traceback(None)
        raise error

    def wrap(self, name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that raises the next injected error for an actor's method, or else calls the method."""

        def failing(**resources: Any) -> Any:
            self.raise_next(name)
            return call(**resources)

        return failing

    def unused(self) -> dict[str, int]:
        """Return the number of injected errors that have not been raised yet, keyed by task name."""
        return {name: len(errors) for name, errors in self._armed.items() if errors}


class FailingRegistry(Registry):
    """A registry wrapper that checks for an injected failure before calling each task function."""

    def __init__(self, registry: Registry, failures: Failures) -> None:
        super().__init__()
        self._tasks = registry._tasks  # Share the dict, because later imports may register more tasks.
        self._failures = failures

    def get(self, name: str) -> TaskDef[..., Any]:
        definition = super().get(name)
        if definition.mode == "process":
            return definition  # `FailingPool` injects the failures for these tasks.
        failing = copy.copy(definition)
        if definition.batching is not None:
            cast("BatchTaskDef[Any, Any]", failing).whole = _FailingBatch(definition, self._failures)
            return failing
        raise_next = self._failures.raise_next
        fn = definition.fn
        name = definition.name  # The message may have a former name.

        @functools.wraps(fn)
        async def in_loop(*args: Any, **kwargs: Any) -> Any:
            raise_next(name)
            return await fn(*args, **kwargs)

        @functools.wraps(fn)
        def in_thread(*args: Any, **kwargs: Any) -> Any:
            raise_next(name)
            return fn(*args, **kwargs)

        failing.fn = in_loop if definition.mode == "async" and not definition.is_generator else in_thread
        return failing


class _FailingBatch(WholeBatch):
    """A batch in which each injected failure replaces the result of one item."""

    def __init__(self, item: TaskDef[..., Any], failures: Failures) -> None:
        super().__init__(item)
        self._failures = failures

    def _result_of(self, value: object, *, inline: bool) -> ItemResult:
        try:
            self._failures.raise_next(self._item.name)
        except Exception as error:
            value = error
        return super()._result_of(value, inline=inline)


class FailingPool(ProcessPool):
    """A process pool that checks for an injected failure before it runs a task."""

    def __init__(self, size: int, idle_limit: IdleLimit, failures: Failures, *, timings: Timings) -> None:
        super().__init__(size, idle_limit, timings=timings)
        self._failures = failures

    async def run(self, module: str, name: str, args: bytes, **options: Any) -> Outcome:
        self._failures.raise_next(name.removesuffix(WHOLE_SUFFIX))
        for resource in self._failures.replaced_resources.intersection(options.get("resources", ())):
            raise PermanentError(
                f"the test has replaced resource {resource}, but task {name} has process=True and would open the real "
                "one; call the task's function directly, and pass the replacement as an argument"
            )
        return await super().run(module, name, args, **options)
