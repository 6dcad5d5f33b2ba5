"""Worker processes for tasks that must be killed when they exceed a time or memory limit, or are cancelled.

Each child is reused for many tasks. Children are spawned rather than forked, because forking a multithreaded process
copies locks that are never released. The pool has no background task: each child runs one job at a time, and the caller
that awaits the reply also handles crashes, limits and cancellation.
"""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress
from math import inf
from subprocess import PIPE
from typing import TYPE_CHECKING, Final, cast

import anyio
from anyio import BrokenResourceError, CancelScope, ClosedResourceError, IncompleteRead
from anyio.streams.buffered import BufferedByteReceiveStream

from fogactors.errors import ChildCrashed, StartFailed, TaskError, TimeLimitExceeded
from fogactors.tasks.context import AttemptInfo
from fogactors.tasks.logs import log_style
from fogactors.tasks.process import RECYCLE_AFTER, START_TIMEOUT_S, is_worker_process
from fogactors.tasks.process.frames import (
    HEADER,
    Command,
    Failed,
    ImportModule,
    Initialize,
    Outcome,
    Reply,
    RunTask,
    decode_reply,
    encode,
)
from fogactors.tasks.process.memory import MemoryWatch, ProcessTree
from fogactors.tasks.tracing import traceparent
from fogactors.timings import DEFAULT_TIMINGS, Timings

if TYPE_CHECKING:
    from types import TracebackType
    from typing import Self

    from anyio.abc import ByteReceiveStream, ByteSendStream, Process


_REAP_S: Final = 5.0
"""How long to wait for a killed process to exit, in seconds.

A killed process normally exits almost immediately, but it can be stuck in the kernel.
"""


class _Child:
    """A worker process and the pipes used to communicate with it."""

    def __init__(self, process: Process, timings: Timings) -> None:
        self.timings = timings
        self.process = process
        self.tree = ProcessTree(process.pid)
        self.loaded: set[str] = set()
        self.jobs = 0
        self.fresh_mb = 0.0
        """The process's memory usage in MiB after startup and imports."""
        self._stdin = cast("ByteSendStream", process.stdin)
        self._stdout = BufferedByteReceiveStream(cast("ByteReceiveStream", process.stdout))

    async def ask(self, command: Command, watch: MemoryWatch | None = None) -> Reply:
        """Send a command and return the reply.

        Raises:
            ChildCrashed: The process exited or closed its pipe.
            MemoryLimitExceeded: The process exceeded the memory limit that `watch` enforces.
        """
        frame = encode(command)
        try:
            await self._stdin.send(frame)
            header = await self._header(watch)
            (size,) = cast("tuple[int]", HEADER.unpack(header))
            return decode_reply(await self._stdout.receive_exactly(size))
        except (BrokenResourceError, ClosedResourceError, IncompleteRead, OSError) as error:
            # The pipe closes before the exit code is available, and the error message needs that code.
            with anyio.move_on_after(self.timings.process_exit_s, shield=True):
                await self.process.wait()
            raise ChildCrashed(f"the worker process {self.process.pid} {self._describe_exit()}") from error

    async def _header(self, watch: MemoryWatch | None) -> bytes:
        while watch is not None:
            # If the wait is cancelled, the bytes received so far stay in the stream's buffer.
            with anyio.move_on_after(watch.pause_s):
                return await self._stdout.receive_exactly(HEADER.size)
            await watch.check()
        return await self._stdout.receive_exactly(HEADER.size)

    def measure(self) -> float:
        """Return the memory usage of the process and its descendants in MiB."""
        self.tree.search()
        return self.tree.resident_mb()

    def should_recycle(self, memory_mb: float) -> bool:
        """Return whether the process retains too much memory from earlier tasks to run the next one.

        `memory_mb` is the next task's memory limit. The headroom is the difference between that limit and the memory
        usage of a fresh process. The process is recycled if its retained memory exceeds half of the headroom.
        """
        headroom_mb = memory_mb - self.fresh_mb
        return 0 < headroom_mb < 2 * (self.tree.resident_mb() - self.fresh_mb)

    def _describe_exit(self) -> str:
        code = self.process.returncode
        if code is None:
            return "closed its pipe"
        if code >= 0:
            return f"exited with exit code {code}"
        if code == -signal.SIGKILL:
            return "was killed by SIGKILL, possibly because the machine or container ran out of memory"
        try:
            return f"was killed by {signal.Signals(-code).name}"
        except ValueError:
            return f"was killed by signal {-code}"

    def kill(self) -> None:
        """Kill the process group, which includes any subprocesses that the task has started."""
        # macOS raises PermissionError if the group contains only zombie processes.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self.process.pid, signal.SIGKILL)

    async def close_stdin(self) -> None:
        """Ask the process to exit by closing its standard input, and wait briefly for it to do so."""
        await self._stdin.aclose()
        with anyio.move_on_after(self.timings.process_exit_s):
            await self.process.wait()


class ProcessPool:
    """A pool of worker processes that each run one task at a time. Use it as an async context manager.

    A task's subprocesses are killed with the worker process, unless they start a new session. If the parent is killed
    with SIGKILL, only the worker processes are killed, because their subprocesses do not inherit the parent-death
    signal. A task's standard output and standard error go to the parent's standard error. Processes inherit all
    environment variables except `FOGACTORS_*`, which may contain passwords.

    Args:
        size: The maximum number of processes.
        recycle_after: The number of tasks after which a process is replaced, in case its libraries leak memory.
        start_s: The timeout in seconds for starting a process. It also applies separately to importing a task's module.
        timings: Internal timeouts and intervals.
    """

    def __init__(
        self,
        size: int,
        *,
        recycle_after: int = RECYCLE_AFTER,
        start_s: float = START_TIMEOUT_S,
        timings: Timings = DEFAULT_TIMINGS,
    ) -> None:
        self._timings = timings
        self._recycle_after = recycle_after
        self._start_s = start_s
        self._slots = anyio.Semaphore(size, fast_acquire=True)
        self._children: set[_Child] = set()
        # Reuse the most recently used child first. Its caches are warm, and the other children can stay swapped out.
        self._idle: list[_Child] = []
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def pids(self) -> tuple[int, ...]:
        """Return the sorted PIDs of all worker processes. Each PID is also the ID of that worker's process group."""
        return tuple(sorted(child.process.pid for child in self._children))

    async def run(
        self,
        module: str,
        name: str,
        args: bytes,
        *,
        timeout: float | None,
        memory_mb: float | None = None,
        about: AttemptInfo = AttemptInfo(),
    ) -> Outcome:
        """Run a task in a worker process, waiting for a free process if necessary.

        If the task raises an exception, the outcome is `Failed`. Cancelling the caller kills the process group.

        Args:
            module: The module that defines the task.
            name: The task's name.
            args: The task's arguments as JSON.
            timeout: The task's time limit in seconds. It excludes waiting for a process, startup and imports.
            memory_mb: The memory limit in MiB for the process and its subprocesses. It includes the interpreter and
                imported modules, which use at least 30 MiB.
            about: Information about the attempt.

        Raises:
            TimeLimitExceeded, MemoryLimitExceeded: The task exceeded a limit and was killed.
            ChildCrashed: The process exited unexpectedly.
            StartFailed: A process could not be started, so the task did not run.
            TaskError: The pool is closed.
        """
        async with self._slots:
            child = await self._lease(memory_mb)
            try:
                outcome = await self._job(child, RunTask(module, name, args, about, traceparent()), timeout, memory_mb)
            except BaseException:
                await self._destroy(child)
                raise
            child.jobs += 1
            if self._closed or child.jobs >= self._recycle_after:
                await self._retire(child)
            else:
                self._idle.append(child)
            return outcome

    async def close(self) -> None:
        """Stop all processes. Running tasks are killed after a short grace period. This method is idempotent."""
        self._closed = True
        async with anyio.create_task_group() as group:
            for child in tuple(self._children):
                group.start_soon(self._retire, child)

    # -- Child lifecycle

    async def _lease(self, memory_mb: float | None) -> _Child:
        while self._idle:
            child = self._idle.pop()
            if self._closed or not child.tree.is_alive():
                await self._destroy(child)  # The child was killed while idle, possibly by the OOM killer.
            elif memory_mb is not None and child.should_recycle(memory_mb):
                await self._retire(child)
            else:
                return child
        return await self._start()

    async def _start(self) -> _Child:
        if is_worker_process():  # A script that runs tasks at import time would otherwise spawn processes endlessly.
            raise StartFailed("worker processes cannot be nested; submit tasks under `if __name__ == '__main__'`")
        path = _import_path()
        env = {name: value for name, value in os.environ.items() if not name.startswith("FOGACTORS_")}
        pythonpath = env.get("PYTHONPATH")
        env["PYTHONPATH"] = os.pathsep.join(path)
        command = [sys.executable, "-P", "-m", "fogactors.tasks.process.child", str(os.getpid())]
        try:
            # Shield process startup from cancellation, which would leak the process.
            with anyio.fail_after(self._start_s, shield=True):
                process = await anyio.open_process(
                    command, stdin=PIPE, stdout=PIPE, stderr=None, env=env, start_new_session=True
                )
        except (OSError, TimeoutError) as error:
            raise StartFailed(f"a worker process could not be started: {error}") from error
        child = _Child(process, self._timings)
        self._children.add(child)
        try:
            with anyio.fail_after(self._start_s):
                await child.ask(Initialize(path, pythonpath, log_style()))
            child.fresh_mb = child.measure()
            if self._closed:
                raise TaskError("the process pool is closed")
        except TimeoutError as error:
            await self._destroy(child)
            raise StartFailed(f"a worker process did not start within {self._start_s:g} s") from error
        except ChildCrashed as error:
            await self._destroy(child)
            raise StartFailed(f"{error} during startup; see its standard error") from error
        except BaseException:
            await self._destroy(child)
            raise
        return child

    async def _job(self, child: _Child, job: RunTask, timeout: float | None, memory_mb: float | None) -> Outcome:
        if job.module not in child.loaded:
            before_mb = child.measure()
            with anyio.move_on_after(self._start_s) as loading:
                reply = await child.ask(ImportModule(job.module), _watch(child, job, memory_mb))
                if isinstance(reply, Failed):
                    return reply
                child.loaded.add(job.module)
                child.fresh_mb += child.measure() - before_mb
            if loading.cancelled_caught:
                raise TimeLimitExceeded(f"importing {job.module} took longer than {self._start_s:g} s")
        with anyio.move_on_after(inf if timeout is None else timeout):
            return cast("Outcome", await child.ask(job, _watch(child, job, memory_mb)))
        raise TimeLimitExceeded(f"task {job.name} ran longer than its limit of {timeout:g} s")

    async def _retire(self, child: _Child) -> None:
        with CancelScope(shield=True):  # `process_exit_s` and `_REAP_S` bound this wait.
            await child.close_stdin()
            await self._destroy(child)

    async def _destroy(self, child: _Child) -> None:
        child.kill()
        try:
            with anyio.move_on_after(_REAP_S, shield=True):
                await child.process.wait()
            if child.process.returncode is not None:  # Otherwise, `aclose` would wait indefinitely.
                with CancelScope(shield=True):
                    await child.process.aclose()
        finally:
            self._children.discard(child)


def _watch(child: _Child, job: RunTask, memory_mb: float | None) -> MemoryWatch | None:
    return None if memory_mb is None else MemoryWatch(child.tree, job.name, memory_mb, child.timings)


def _import_path() -> list[str]:
    # An empty entry means the current directory, which may change later.
    return [os.path.abspath(entry) for entry in sys.path]  # noqa: PTH100 - `Path.absolute` does not remove "..".
