"""The worker process: `python -m fogactors.tasks.process.child <pid of the parent>`, started by `ProcessPool`.

It runs one task after the other until its standard input ends. To start fast it imports little: neither anyio nor a
client of a broker.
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
"""The highest descriptor to close. The limit of the process may be a thousand times as high."""


def main() -> None:
    """Run tasks until the parent closes the pipe."""
    _exit_with_parent(int(sys.argv[1]))
    _raise_oom_score()
    # A handler instead of SIG_IGN, which programs that a task starts would inherit.
    signal.signal(signal.SIGINT, _ignore)
    pipe_in, pipe_out = _take_pipes()
    while len(header := pipe_in.read(HEADER.size)) == HEADER.size:
        (size,) = HEADER.unpack(header)
        reply = _handle(decode_command(pipe_in.read(size)))
        try:
            frame = encode(reply)
        except (ValueError, MemoryError) as error:  # the result is too large, but the task has succeeded
            frame = encode(Done(note=error_info(error).message))
        pipe_out.write(frame)
        pipe_out.flush()


# -- the process ------------------------------------------------------------------------------------------------------


def _exit_with_parent(parent: int) -> None:
    """Ask the kernel to kill this process when its parent ends.

    For the kernel the parent is the thread that started this process: that of the event loop. On other systems than
    Linux the process ends after its current task.
    """
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, ctypes.c_ulong(signal.SIGKILL), 0, 0, 0)
    if os.getppid() != parent:  # it ended before the call above
        os._exit(1)


def _raise_oom_score() -> None:
    """Tell the kernel to kill this process first when memory runs out, before the executor or a broker.

    Only one task is lost then, and it is delivered again. The score is the highest one, because a broker may use half
    of the memory.
    """
    if sys.platform == "linux":
        with suppress(OSError):  # some sandboxes hide this file
            Path("/proc/self/oom_score_adj").write_text("1000")


def _ignore(_signal: int, _frame: FrameType | None) -> None:
    """Ignore Ctrl-C: the parent gets it, too, and decides."""


def _take_pipes() -> tuple[BinaryIO, BinaryIO]:
    """Move the pipes to other descriptors, so that `print()` or `input()` in a task cannot disturb the protocol.

    Programs that the task starts do not inherit them. In a fork they are replaced: otherwise the pipe would stay open
    after the end of this process, and the parent would wait for it.
    """
    # uvloop leaves copies of the pipes in the child, which the task's programs would inherit.
    os.closerange(3, _DESCRIPTORS)
    pipe_in, pipe_out = os.dup(0), os.dup(1)
    null = os.open(os.devnull, os.O_RDWR)
    os.dup2(null, 0)
    os.dup2(2, 1)
    # Standard output is a log now, and a killed process does not flush it.
    cast("io.TextIOWrapper[Any]", sys.stdout).reconfigure(line_buffering=True)

    def detach() -> None:
        os.dup2(null, pipe_in, inheritable=False)
        os.dup2(null, pipe_out, inheritable=False)

    os.register_at_fork(after_in_child=detach)
    return os.fdopen(pipe_in, "rb", closefd=False), os.fdopen(pipe_out, "wb", closefd=False)


# -- the tasks --------------------------------------------------------------------------------------------------------


def _handle(command: Command) -> Reply:
    match command:
        case RunTask():
            return _run(command)
        case ImportModule():
            return _load(command.module)
        case Initialize():
            sys.path[:] = command.path
            # It was only needed to import this module. Programs that a task starts get the original value.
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
            if inspect.iscoroutine(returned):  # a plain decorator around an async function
                import asyncio

                returned = asyncio.run(returned)
    except Skip as skip:
        release_locals(skip)
        return Done()
    except BaseException as error:  # also SystemExit and KeyboardInterrupt, which must not end this process
        return _failed(error, policy)
    try:
        return Done(bytes(definition.encode_result(returned)))
    except TaskResultError as error:
        return Done(note=str(error))


def _find(module: str, name: str) -> TaskDef[..., Any]:
    # In the module instead of the default registry, because the task may be in another registry.
    for value in vars(import_module(module)).values():
        if isinstance(value, TaskDef) and value.name == name:
            return cast("TaskDef[..., Any]", value)
    raise UnknownTask(f"no task is named {name!r} in the module {module!r}")


def _failed(error: BaseException, policy: RetryPolicy) -> Failed:
    release_locals(error)
    return Failed(error_info(error), policy.retries(error), error.delay if isinstance(error, Retry) else None)


if __name__ == "__main__":
    main()
