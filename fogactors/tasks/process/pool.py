"""Worker processes for tasks that must be killable: at a time limit, at a memory limit, or when they are cancelled.

The children run many tasks each. They are spawned, not forked: a fork of a process with threads inherits locks that are
never released. There is no background task: each child runs one job at a time, and the caller that waits for its answer
also handles a crash, a limit or a cancellation.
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
"""How long to wait for a killed process. Only a process that hangs in the kernel takes more than a moment."""


class _Child:
    """A worker process and the pipes to it."""

    def __init__(self, process: Process, timings: Timings) -> None:
        self.timings = timings
        self.process = process
        self.tree = ProcessTree(process.pid)
        self.loaded: set[str] = set()
        self.jobs = 0
        self.fresh_mb = 0.0
        """MiB that the process uses after its start and its imports."""
        self._stdin = cast("ByteSendStream", process.stdin)
        self._stdout = BufferedByteReceiveStream(cast("ByteReceiveStream", process.stdout))

    async def ask(self, command: Command, watch: MemoryWatch | None = None) -> Reply:
        """Send a command and return the answer. Raises `ChildCrashed`, and `MemoryLimitExceeded` with a watch."""
        frame = encode(command)
        try:
            await self._stdin.send(frame)
            header = await self._header(watch)
            (size,) = cast("tuple[int]", HEADER.unpack(header))
            return decode_reply(await self._stdout.receive_exactly(size))
        except (BrokenResourceError, ClosedResourceError, IncompleteRead, OSError) as error:
            # The pipe closes before the process has an exit code for the error message.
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
        """Return the MiB that the process and its descendants use."""
        self.tree.search()
        return self.tree.resident_mb()

    def should_recycle(self, memory_mb: float) -> bool:
        """Return whether earlier tasks still use more than half of what a fresh process would leave to the next task.

        `memory_mb`: the limit of the next task.
        """
        headroom_mb = memory_mb - self.fresh_mb
        return 0 < headroom_mb < 2 * (self.tree.resident_mb() - self.fresh_mb)

    def _describe_exit(self) -> str:
        code = self.process.returncode
        if code is None:
            return "closed its pipe"
        if code >= 0:
            return f"ended with exit code {code}"
        if code == -signal.SIGKILL:
            return "was ended by SIGKILL, as the kernel does when the memory of the machine or the container runs out"
        try:
            return f"was ended by {signal.Signals(-code).name}"
        except ValueError:
            return f"was ended by signal {-code}"

    def kill(self) -> None:
        """Kill the process group, so that programs that the task has started end, too."""
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies
            os.killpg(self.process.pid, signal.SIGKILL)

    async def close_stdin(self) -> None:
        """Ask the process to end, and wait for a moment."""
        await self._stdin.aclose()
        with anyio.move_on_after(self.timings.process_exit_s):
            await self.process.wait()


class ProcessPool:
    """A pool of worker processes, each running one task at a time. An async context manager.

    A program that a task starts is killed with its worker process, unless it opens a session of its own. If the parent
    is killed with SIGKILL, only the worker processes end, because the signal for that is not inherited. Standard output
    and error of a task go to the parent's standard error. Processes inherit the environment except for `FOGACTORS_*`,
    which may contain passwords.

    Args:
        size: the largest number of processes.
        recycle_after: tasks after which a process is replaced, in case its libraries leak memory.
        start_s: seconds that a process may take to start, and again to import a task's module.
        timings: internal timeouts and intervals.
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
        # A stack: the child that worked last has warm caches, and the others can stay swapped out.
        self._idle: list[_Child] = []
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def pids(self) -> tuple[int, ...]:
        """Return the ids of all processes, sorted. Each leads a process group with the same id."""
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
        """Run a task in a process, after a wait for a free one if needed.

        An exception of the task is returned as `Failed`. If the caller is cancelled, the process group is killed.

        Args:
            module: the module that defines the task.
            name: the task's name.
            args: its arguments, as JSON.
            timeout: seconds for the task itself, without the wait, the start and the import of its module.
            memory_mb: MiB for the process and everything that it starts. The interpreter and the imports count, which
                is 30 MiB or more.
            about: the data of the attempt.

        Raises:
            TimeLimitExceeded, MemoryLimitExceeded: the task exceeded a limit, and was killed.
            ChildCrashed: the process ended.
            StartFailed: no process could be started; the task has not run.
            TaskError: the pool is closed.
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
        """End all processes. Running tasks have a moment to finish, then they are killed. Idempotent."""
        self._closed = True
        async with anyio.create_task_group() as group:
            for child in tuple(self._children):
                group.start_soon(self._retire, child)

    # -- the life of a child

    async def _lease(self, memory_mb: float | None) -> _Child:
        while self._idle:
            child = self._idle.pop()
            if self._closed or not child.tree.is_alive():
                await self._destroy(child)  # it was killed while it was idle, perhaps by the kernel for its memory
            elif memory_mb is not None and child.should_recycle(memory_mb):
                await self._retire(child)
            else:
                return child
        return await self._start()

    async def _start(self) -> _Child:
        if is_worker_process():  # a script that starts tasks when it is imported would start processes without end
            raise StartFailed("a worker process starts no others; start the work under `if __name__ == '__main__'`")
        path = _import_path()
        env = {name: value for name, value in os.environ.items() if not name.startswith("FOGACTORS_")}
        pythonpath = env.get("PYTHONPATH")
        env["PYTHONPATH"] = os.pathsep.join(path)
        command = [sys.executable, "-P", "-m", "fogactors.tasks.process.child", str(os.getpid())]
        try:
            # Shielded: a cancelled start would leave a process that is never ended.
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
            raise StartFailed(f"a worker process was not up within {self._start_s:g} s") from error
        except ChildCrashed as error:
            await self._destroy(child)
            raise StartFailed(f"{error} before it was up; see its standard error") from error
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
        with CancelScope(shield=True):  # bounded by process_exit_s and _REAP_S
            await child.close_stdin()
            await self._destroy(child)

    async def _destroy(self, child: _Child) -> None:
        child.kill()
        try:
            with anyio.move_on_after(_REAP_S, shield=True):
                await child.process.wait()
            if child.process.returncode is not None:  # otherwise `aclose` would wait without a limit
                with CancelScope(shield=True):
                    await child.process.aclose()
        finally:
            self._children.discard(child)


def _watch(child: _Child, job: RunTask, memory_mb: float | None) -> MemoryWatch | None:
    return None if memory_mb is None else MemoryWatch(child.tree, job.name, memory_mb, child.timings)


def _import_path() -> list[str]:
    # An empty entry means the current directory, which may change later.
    return [os.path.abspath(entry) for entry in sys.path]  # noqa: PTH100  Path.absolute leaves ".." in
