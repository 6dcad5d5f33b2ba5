"""`Context`, which adds steps and waits to the context of a running task."""

import math
from collections.abc import Awaitable, Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, overload

from fogactors.errors import TaskDefinitionError, UsageError
from fogactors.tasks.define.context import AttemptContext
from fogactors.tasks.define.unawaited import must_await
from fogactors.util.durations import Duration, to_seconds
lazy from fogactors.features.steps.step import Step, is_in_step, reserving, step_client
lazy from fogactors.features.steps.store import check_name
lazy from fogactors.features.steps.suspender import Pending, Suspender
lazy from fogactors.features.steps.waits import Waits
lazy from fogactors.tasks.define.options import is_number
lazy from fogactors.tasks.define.retry import MAX_DELAY_S
lazy from fogactors.tasks.define.task import Work, call_advice
lazy from fogactors.tasks.slot import offloadable_task
lazy from fogactors.util.bridge import in_event_loop


class Context(AttemptContext):
    """Information about the current attempt of a task, with methods for reporting progress, running steps and waiting.

    To receive the context, give the task function a parameter whose default is `Context()`::

        @shop.task(retry=3)
        async def charge(order: str, ctx: Context = Context()) -> None:
            ctx.log.info("Starting attempt %d of %d", ctx.attempt, ctx.max_attempts)
            ctx.progress(0.5, "Contacting the bank")

    Callers omit this parameter, and the worker supplies it. When the function is called directly, as in a unit test,
    it receives the default context.

    Attributes:
        id: The ID of the task, or an empty string if the function was called directly.
        attempt: The number of this attempt, starting at 1.
        max_attempts: The maximum number of attempts, including the first.
        correlation_id: An ID shared by related tasks, events and calls. Everything that this task publishes or
            submits inherits it.
        due: The time in UTC at which a scheduled run was due, even if it started late. `None` if the task was not
            started by a schedule.
        origin: The verified name of the edge site that submitted the task, or `None` if it was submitted locally.
        node: The name of the node that is running this attempt, or an empty string if the function was called directly.
        log: A standard logger named after the task. Its records appear in the worker's log along with the task's IDs.
    """

    __slots__ = ("_suspender",)

    @overload
    async def step[**P, R](
        self, name: str, fn: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...

    @overload
    async def step[**P, R](self, name: str, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R: ...

    @must_await("ctx.blocking_step(...)")
    async def step(self, name: str, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function and store its result, so that later attempts of the task can skip the call.

        If an earlier attempt has already completed this step, its stored result is returned and `fn` is not called.
        In this example, a failure to send the receipt does not charge the card again::

            payment = await ctx.step("charge", charge_card, order)
            await ctx.step("receipt", send_receipt, payment)

        A step can still run twice if the worker crashes after calling `fn` but before storing the result. Nothing is
        stored when the task function is called directly.

        Steps can run concurrently, and a deploy can add, remove or reorder them. Exceptions are not stored. Steps and
        any wait for the store count toward the attempt's time limit. If the attempt is interrupted while a step runs in
        a thread, the task's slot stays in use until `fn` returns, and the result is still stored.

        Args:
            name: A name of up to 200 characters that is unique within the task.
            fn: The function to call. A synchronous function runs in a thread.
            *args: Positional arguments for `fn`.
            **kwargs: Keyword arguments for `fn`.

        Returns:
            The step's result, decoded from JSON according to the return annotation of `fn`. If `fn` is a `submit`
            method, the result is the handle of the submitted task.

        Raises:
            TaskDefinitionError: The name is invalid or already in use.
            TaskResultError: The result cannot be encoded as JSON, is too large, or does not match the annotation.
            StoreError: The store rejected the request or was unavailable for a minute. If the task does not catch
                the timeout error, it is requeued without using an attempt.
        """
        with self._running():
            return await self._step(name, fn, args, kwargs).run()

    def blocking_step[**P, R](self, name: str, fn: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run a step from a synchronous task. This is the blocking equivalent of `step`.

        Args:
            name: A name of up to 200 characters that is unique within the task.
            fn: The synchronous function to call. It runs in the task's thread.
            *args: Positional arguments for `fn`.
            **kwargs: Keyword arguments for `fn`.

        Returns:
            The step's result, decoded from JSON according to the return annotation of `fn`.

        Raises:
            TaskDefinitionError: The name is invalid or already in use, or `fn` or the task is `async`.
            TaskResultError: The result cannot be encoded as JSON, is too large, or does not match the annotation.
            StoreError: The store rejected the request or was unavailable for a minute. See `step`.
        """
        with self._running():
            return self._step(name, fn, args, kwargs).run_blocking()

    @must_await("ctx.blocking_sleep(...)")
    async def sleep(self, name: str, duration: Duration) -> None:
        """Wait for a time, without occupying a worker.

        Like every wait, this *suspends* the task: the function is interrupted, and later runs again from the top,
        skipping its finished steps and waits. A suspension uses no attempt and none of the time limit.

        Args:
            name: A name that is unique among the task's steps and waits.
            duration: The time in seconds, up to one year, counted from when the task first reaches this wait.

        Raises:
            TaskDefinitionError: The name is invalid or already in use, or the wait is inside a step.
            UsageError: The task is not running on a worker, or has `offload=True`.
        """
        await self._wait(name, Waits.sleep, _seconds(name, duration))

    @overload
    async def wait_for[T](self, name: str, kind: type[T], /, *, timeout: Duration) -> T: ...
    @overload
    async def wait_for(self, name: str, kind: Any = Any, /, *, timeout: Duration) -> Any: ...
    @must_await("ctx.blocking_wait_for(...)")
    async def wait_for(self, name: str, kind: Any = Any, /, *, timeout: Duration) -> Any:
        """Wait for a value from `Handle.signal`. See `sleep` for how a task waits.

        Args:
            name: The name of the signal, which is unique among the task's steps and waits.
            kind: The type of the signal's value. By default, any value is accepted.
            timeout: The maximum time in seconds, counted from when the task first reaches this wait.

        Returns:
            The value of the signal.

        Raises:
            WaitTimeout: The signal did not arrive in time. This is a subclass of `TimeoutError`.
        """
        return await self._wait(name, Waits.signal, kind, _seconds(name, timeout))

    @overload
    async def run[R](self, name: str, work: Work[Work[R]], /, *, timeout: Duration | None = None) -> R: ...
    @overload
    async def run[R](self, name: str, work: Work[R], /, *, timeout: Duration | None = None) -> R: ...
    @must_await("ctx.blocking_run(...)")
    async def run(self, name: str, work: Work[Any], /, *, timeout: Duration | None = None) -> Any:
        """Submit a task or a flow once, and wait for its result. See `sleep` for how a task waits.

        Cancelling this task also cancels the task or flow that it is waiting for.

        Args:
            name: A name that is unique among the task's steps and waits.
            work: A `task.call(...)` or a flow.
            timeout: The time in seconds after which the work is cancelled. By default, there is no limit.

        Returns:
            The result of the work.

        Raises:
            WaitTimeout: The work did not finish in time.
            TaskFailed: The work has failed. See `Handle.result` for the other outcomes.
        """
        return await self._wait(
            name, Waits.run, _checked(work), math.inf if timeout is None else _seconds(name, timeout)
        )

    def blocking_sleep(self, name: str, duration: Duration) -> None:
        """Wait for a time in a synchronous task. This is the blocking equivalent of `sleep`.

        Args:
            name: A name that is unique among the task's steps and waits.
            duration: The time in seconds.
        """
        self._blocking_wait(name, Waits.sleep, _seconds(name, duration))

    @overload
    def blocking_wait_for[T](self, name: str, kind: type[T], /, *, timeout: Duration) -> T: ...
    @overload
    def blocking_wait_for(self, name: str, kind: Any = Any, /, *, timeout: Duration) -> Any: ...
    def blocking_wait_for(self, name: str, kind: Any = Any, /, *, timeout: Duration) -> Any:
        """Wait for a signal in a synchronous task. This is the blocking equivalent of `wait_for`.

        Args:
            name: The name of the signal.
            kind: The type of the signal's value.
            timeout: The maximum time in seconds.

        Returns:
            The value of the signal.

        Raises:
            WaitTimeout: The signal did not arrive in time.
        """
        return self._blocking_wait(name, Waits.signal, kind, _seconds(name, timeout))

    @overload
    def blocking_run[R](self, name: str, work: Work[Work[R]], /, *, timeout: Duration | None = None) -> R: ...
    @overload
    def blocking_run[R](self, name: str, work: Work[R], /, *, timeout: Duration | None = None) -> R: ...
    def blocking_run(self, name: str, work: Work[Any], /, *, timeout: Duration | None = None) -> Any:
        """Run a task or a flow from a synchronous task. This is the blocking equivalent of `run`.

        Args:
            name: A name that is unique among the task's steps and waits.
            work: A `task.call(...)` or a flow.
            timeout: The time in seconds after which the work is cancelled. By default, there is no limit.

        Returns:
            The result of the work.

        Raises:
            WaitTimeout: The work did not finish in time.
            TaskFailed: The work has failed.
        """
        return self._blocking_wait(
            name, Waits.run, _checked(work), math.inf if timeout is None else _seconds(name, timeout)
        )

    async def _wait(self, name: str, poll: Callable[..., Awaitable[Any]], *args: Any) -> Any:
        waits = self._waits(name)
        with reserving(self._steps, name):
            while True:
                with self._running():
                    value = await waits.poll(name, partial(poll, waits, name, *args))
                if not isinstance(value, Pending):
                    return value
                await self._suspender.block(value)

    def _blocking_wait(self, name: str, poll: Callable[..., Awaitable[Any]], *args: Any) -> Any:
        waits = self._waits(name)
        if in_event_loop():
            raise TaskDefinitionError(f"wait {name!r}: async code must await ctx.sleep, ctx.wait_for or ctx.run")
        with reserving(self._steps, name), self._running():
            value = waits.client.from_thread(waits.poll, name, partial(poll, waits, name, *args))
        if isinstance(value, Pending):
            self._suspender.unwind(value)
        return value

    def _waits(self, name: str) -> Waits:
        check_name(name)
        client = step_client() if self.id else None
        if client is None:
            raise UsageError(f"wait {name!r}: only a task on a worker can wait; in a test, use service.testing()")
        if is_in_step.get():
            raise TaskDefinitionError(f"wait {name!r} is inside a step; call it from the task's function instead")
        if offloadable_task() is not None:
            raise UsageError(f"wait {name!r}: a task with offload=True cannot wait, because it may run at the center")
        return Waits(self.id, self._fingerprint, self._generation, client, self.log)

    def _running(self) -> AbstractContextManager[None]:
        if not hasattr(self, "_suspender"):
            self._suspender = Suspender()
        return self._suspender.running()

    def _step(self, name: str, fn: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Step:
        if not callable(fn):
            raise TaskDefinitionError(
                f"step {name!r}: fn is not callable; pass the function and its arguments separately, "
                "as in ctx.step(name, fn, a, b)"
            )
        return Step(self.id, self._fingerprint, self._steps, name, partial(fn, *args, **kwargs))


def _seconds(name: str, duration: Duration) -> float:
    seconds = to_seconds(duration)
    if not (is_number(seconds) and 0 <= seconds <= MAX_DELAY_S):
        raise TaskDefinitionError(f"wait {name!r}: the time must be from 0 seconds to a year, not {duration!r}")
    return seconds


def _checked(work: Work[Any]) -> Work[Any]:
    if not isinstance(work, Work):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TaskDefinitionError(f"ctx.run takes a call or a flow, not {work!r:.80}; {call_advice(work)}")
    return work
