"""The child process, which `ProcessPool` starts as `python -m fogactors.tasks.process.child`.

It runs tasks one at a time until its standard input is closed. To keep startup fast, it has few imports. In particular,
it does not import anyio or a broker client.
"""

from __future__ import annotations

import inspect
import os
import signal
import sys
from contextlib import ExitStack, suppress
from contextvars import copy_context
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, cast

from fogactors.clock import utc_now
from fogactors.errors import StartFailed, TaskArgumentError, TaskResultError, UnknownTask
from fogactors.logs.records import configure_logging
from fogactors.tasks.interception import Interceptor
from fogactors.tasks.middleware import Execution, installed
from fogactors.tasks.process.channel import channel
from fogactors.tasks.process.frames import (
    ChildReady,
    Command,
    Done,
    Failed,
    ImportModule,
    Initialize,
    Mismatched,
    OpenResource,
    Outcome,
    Reply,
    ResourceFailed,
    Response,
    RunTask,
    encode,
)
from fogactors.tasks.resources import ProcessResources
from fogactors.tasks.retry import Retry, RetryPolicy, Skip, unwrap_step_outage
from fogactors.tasks.task import Outline, TaskDef
from fogactors.util.tracing import join
from fogactors.wire.calls import error_info, release_locals

if TYPE_CHECKING:
    import io
    from types import FrameType

_DESCRIPTORS: Final = 65_536
"""Inherited file descriptors below this number are closed at startup, except for the standard streams.

The process's descriptor limit is not used as the bound, because it may be a thousand times higher.
"""


def main() -> None:
    """Run tasks until the parent closes the pipe."""
    _raise_oom_score()
    _ignore_stop_signals()
    channel.open(*_take_pipes())
    pid = os.getpid()
    with ExitStack() as stack:
        resources = ProcessResources(stack)
        while (command := channel.receive()) is not None:
            if isinstance(command, Response):  # This responds to a request that a signal handler interrupted.
                continue
            reply = _handle(command, resources)
            if os.getpid() != pid:  # A process forked by the task must not close the resources it inherited.
                os._exit(0)
            try:
                frame = encode(reply)
            except (ValueError, MemoryError) as error:  # The task succeeded, but its result is too large.
                info, is_flow = error_info(error), isinstance(reply, Done) and reply.nodes is not None
                frame = encode(Failed(info, retryable=False) if is_flow else Done(note=info.message))
            channel.send(frame)


# -- Process setup


def _raise_oom_score() -> None:
    """Make the OOM killer choose this process before the executor or a broker.

    Killing this process interrupts only one task, which is then redelivered. The maximum score is needed because a
    broker may use half of the machine's memory.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # Some sandboxes hide this file.
            Path("/proc/self/oom_score_adj").write_text("1000")


def _ignore_stop_signals() -> None:
    """Ignore SIGINT and SIGTERM, which systemd and Heroku send to every process. The parent stops this process.

    The task's own subprocesses must still respond to `terminate()`. A program resets a handler when it starts, whereas
    it would inherit `SIG_IGN`. A fork resets the handler explicitly, and SIGTERM is blocked until it has done so.
    """
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _ignore)
        signal.siginterrupt(number, False)  # C libraries may not retry an interrupted system call.
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGTERM])

    def reset() -> None:
        if signal.getsignal(signal.SIGTERM) is _ignore:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        unblock()

    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=reset)


def _ignore(_signal: int, _frame: FrameType | None) -> None:
    pass


def _take_pipes() -> tuple[BinaryIO, BinaryIO]:
    """Move the pipes to other descriptors, so that `print()` or `input()` in a task cannot corrupt the protocol.

    A task's subprocesses do not inherit the pipes. If a task forks, the pipes are replaced with `/dev/null` in the
    forked process. Otherwise, they would stay open after this process exits, and the parent would keep waiting for a
    reply.
    """
    # uvloop leaks copies of the pipes into this process. Close them so that subprocesses do not inherit them.
    os.closerange(3, _DESCRIPTORS)
    pipe_in, pipe_out = os.dup(0), os.dup(1)
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.dup2(2, 1)
    # Standard output now goes to the log. Use line buffering, because a killed process cannot flush its buffers.
    cast("io.TextIOWrapper[Any]", sys.stdout).reconfigure(line_buffering=True)

    def detach() -> None:
        os.dup2(null, pipe_in, inheritable=False)
        os.dup2(null, pipe_out, inheritable=False)

    os.register_at_fork(after_in_child=detach)
    return os.fdopen(pipe_in, "rb", closefd=False), os.fdopen(pipe_out, "wb", closefd=False)


# -- Running tasks


def _handle(command: Command, resources: ProcessResources) -> Reply:
    match command:
        case RunTask():
            with channel.running(command):
                return _run(command, resources)
        case OpenResource():
            return _open(command, resources)
        case ImportModule():
            return _load(command.module)
        case Initialize():
            sys.path[:] = command.path
            # PYTHONPATH was overridden only to import this module. Restore it for any subprocesses that tasks start.
            os.environ.pop("PYTHONPATH", None)
            if command.pythonpath is not None:
                os.environ["PYTHONPATH"] = command.pythonpath
            if command.log is not None:
                configure_logging(command.log)
            return ChildReady()


def _load(module: str) -> ChildReady | Failed:
    try:
        import_module(module)
    except BaseException as error:
        return _failed(error, RetryPolicy())
    return ChildReady()


def _open(command: OpenResource, resources: ProcessResources) -> ChildReady | Failed:
    try:
        for resource in _find(command.module, command.name).resources.values():
            if resource.name == command.resource:
                resources.get(resource)
    except UnknownTask:  # This error is reported later, when the task runs.
        pass
    except BaseException as error:
        return _failed(error, RetryPolicy())
    return ChildReady()


def _run(job: RunTask, resources: ProcessResources) -> Outcome | ResourceFailed:
    policy, interceptor = RetryPolicy(), None
    try:
        definition = _find(job.module, job.name)
        policy = definition.settings.retry
        try:
            args, kwargs = definition.fill(job.args, job.about, partial(channel.report, job.about.id))
        except TaskArgumentError:
            if (reason := definition.mismatch(job.args)) is None:
                raise
            return Mismatched(reason)
        try:
            kwargs.update({name: resources.get(each) for name, each in definition.resources.items()})
        except StartFailed as error:
            return ResourceFailed(str(error))
        context = copy_context()  # Do not let context variables leak into the next task.
        context.run(join, job.about.correlation_id, job.about.id, job.traceparent)
        call, interceptor = partial(_call, definition, args, kwargs), _intercept(job, policy)
        returned = context.run(call) if interceptor is None else context.run(interceptor.call, call)
        if isinstance(returned, Outline):
            return Done(nodes=returned.nodes)
    except Skip as skip:
        release_locals(skip)
        return Done(skipped=True)
    except BaseException as error:  # Even SystemExit and KeyboardInterrupt must not terminate this process.
        return _failed(error, policy, interceptor)
    try:
        return Done(bytes(definition.encode_result(returned)))
    except TaskResultError as error:
        return Done(note=str(error))


def _call(definition: TaskDef[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    returned = definition.fn(*args, **kwargs)
    if inspect.iscoroutine(returned):  # A synchronous decorator can wrap an async function.
        import asyncio

        returned = asyncio.run(returned)
    return definition.outline(returned)


def _intercept(job: RunTask, policy: RetryPolicy) -> Interceptor | None:
    if not installed or job.delivery is None:
        return None
    execution = Execution(
        kind="task",
        id=job.about.id,
        name=job.name,
        queue=job.delivery.queue,
        attempt=job.about.attempt,
        max_attempts=job.about.max_attempts,
        flow_id=job.delivery.flow_id,
        correlation_id=job.about.correlation_id,
        traceparent=job.traceparent,
        headers=job.delivery.headers or {},
        mode="process",
        started=utc_now(),
        _args=job.args,
        _policy=policy,
    )
    return Interceptor(execution)


def _find(module: str, name: str) -> TaskDef[..., Any]:
    # Search the module instead of the default registry, because the task may belong to another registry.
    for value in vars(import_module(module)).values():
        if isinstance(value, TaskDef) and value.name == name:
            return cast("TaskDef[..., Any]", value)
    raise UnknownTask(f"module {module!r} has no task named {name!r}")


def _failed(error: BaseException, policy: RetryPolicy, interceptor: Interceptor | None = None) -> Failed:
    release_locals(error)
    error = unwrap_step_outage(error)
    delay_s = error.delay_s if isinstance(error, Retry) else None
    return Failed(error_info(error), policy.retries(error), delay_s, interceptor.reported if interceptor else {})


if __name__ == "__main__":
    main()
