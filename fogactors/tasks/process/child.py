"""The worker process, which `ProcessPool` starts as `python -m fogactors.tasks.process.child <parent PID>`.

It runs tasks one at a time until its standard input is closed. To keep startup fast, it has few imports. In particular,
it does not import anyio or a broker client.
"""

from __future__ import annotations

import inspect
import os
import signal
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, cast

from fogactors.calls import error_info, release_locals
from fogactors.errors import TaskArgumentError, TaskResultError, UnknownTask
from fogactors.tasks.logs import configure_logging
from fogactors.tasks.process.frames import (
    HEADER,
    ChildReady,
    Command,
    Done,
    Failed,
    ImportModule,
    Initialize,
    Mismatched,
    Outcome,
    Reply,
    RunTask,
    decode_command,
    encode,
)
from fogactors.tasks.retry import Retry, RetryPolicy, Skip
from fogactors.tasks.task import TaskDef
from fogactors.tasks.tracing import correlated, traced

if TYPE_CHECKING:
    import io
    from types import FrameType

_PR_SET_PDEATHSIG: Final = 1
_DESCRIPTORS: Final = 65_536
"""The upper bound of the file descriptors that are closed at startup.

The process's descriptor limit is not used as the bound, because it may be a thousand times higher.
"""


def main() -> None:
    """Run tasks until the parent closes the pipe."""
    _exit_with_parent(int(sys.argv[1]))
    _raise_oom_score()
    # Use a handler instead of SIG_IGN, because a task's subprocesses would inherit SIG_IGN.
    signal.signal(signal.SIGINT, _ignore)
    pipe_in, pipe_out = _take_pipes()
    while len(header := pipe_in.read(HEADER.size)) == HEADER.size:
        (size,) = HEADER.unpack(header)
        reply = _handle(decode_command(pipe_in.read(size)))
        try:
            frame = encode(reply)
        except (ValueError, MemoryError) as error:  # The task succeeded, but its result is too large.
            frame = encode(Done(note=error_info(error).message))
        pipe_out.write(frame)
        pipe_out.flush()


# -- Process setup


def _exit_with_parent(parent: int) -> None:
    """Ask the kernel to kill this process when its parent exits.

    The kernel actually watches the thread that started this process, which is the parent's event loop thread. This
    feature is available only on Linux. On other systems, this process exits after it finishes its current task.
    """
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL), 0, 0, 0)
    if os.getppid() != parent:  # The parent exited before the `prctl` call.
        os._exit(1)


def _raise_oom_score() -> None:
    """Make this process the OOM killer's first choice, ahead of the executor or a broker.

    Killing this process interrupts only one task, which is then redelivered. The maximum score is needed because a
    broker may use half of the machine's memory.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # Some sandboxes hide this file.
            Path("/proc/self/oom_score_adj").write_text("1000")


def _ignore(_signal: int, _frame: FrameType | None) -> None:
    """Ignore Ctrl-C. The parent also receives the signal and decides how to handle it."""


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


def _handle(command: Command) -> Reply:
    match command:
        case RunTask():
            return _run(command)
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


def _run(job: RunTask) -> Outcome:
    policy = RetryPolicy()
    try:
        definition = _find(job.module, job.name)
        policy = definition.settings.retry
        try:
            args, kwargs = definition.fill(job.args, job.about)
        except TaskArgumentError:
            if (reason := definition.mismatch(job.args)) is None:
                raise
            return Mismatched(reason)
        with correlated(job.about.correlation_id, job.about.id), traced(job.traceparent):
            returned = definition.fn(*args, **kwargs)
            if inspect.iscoroutine(returned):  # A synchronous decorator can wrap an async function.
                import asyncio

                returned = asyncio.run(returned)
    except Skip as skip:
        release_locals(skip)
        return Done()
    except BaseException as error:  # Even SystemExit and KeyboardInterrupt must not terminate this process.
        return _failed(error, policy)
    try:
        return Done(bytes(definition.encode_result(returned)))
    except TaskResultError as error:
        return Done(note=str(error))


def _find(module: str, name: str) -> TaskDef[..., Any]:
    # Search the module instead of the default registry, because the task may belong to another registry.
    for value in vars(import_module(module)).values():
        if isinstance(value, TaskDef) and value.name == name:
            return cast("TaskDef[..., Any]", value)
    raise UnknownTask(f"module {module!r} has no task named {name!r}")


def _failed(error: BaseException, policy: RetryPolicy) -> Failed:
    release_locals(error)
    return Failed(error_info(error), policy.retries(error), error.delay if isinstance(error, Retry) else None)


if __name__ == "__main__":
    main()
