"""Child processes for tasks that must be killed if they are cancelled or exceed a time or memory limit.

Each child is forked from a template process (`template.py`), and is reused for many tasks. The pool has no background
task: each child runs one job at a time, and the caller that awaits the reply also handles the task's requests, crashes,
limits and cancellation.

A child keeps its resources and any memory that its tasks retain. If retained memory makes a task exceed its limit, the
task is requeued once, and from then on the child is replaced whenever it retains more than half of the task's memory.
Idle children count toward the worker's memory: before a child starts, the least recently used ones are stopped until
the rest fit in the unreserved memory.
"""

import asyncio
import os
import signal
import socket
from collections.abc import Collection, Generator, Sequence
from contextlib import contextmanager, suppress
from math import inf
from types import TracebackType
from typing import NamedTuple, Self, cast

import anyio
import psutil
from anyio import CancelScope

from fogactors.bus.amqp.connection import start_timeout
from fogactors.errors import (
    ChildCrashed,
    MemoryLimitExceeded,
    SoftTimeLimitExceeded,
    StartFailed,
    TaskCancelled,
    TaskError,
    TimeLimitExceeded,
)
from fogactors.tasks.define.context import AttemptInfo
from fogactors.tasks.define.devices import Device
from fogactors.tasks.define.resources import CLOSE_S
from fogactors.tasks.define.retry import MAX_DELAY_S
from fogactors.tasks.define.task import RelayTarget
from fogactors.tasks.run.capacity import Budget
from fogactors.tasks.run.process import RECYCLE_AFTER, START_TIMEOUT_S
from fogactors.tasks.run.process.forked import ForkedProcess, current_deadline
from fogactors.tasks.run.process.frames import (
    Command,
    DeliveryInfo,
    Failed,
    ImportModule,
    LimitThreads,
    OpenResource,
    Outcome,
    Printed,
    Progress,
    Recycle,
    Reply,
    Request,
    ResourceFailed,
    RunTask,
    UseDevices,
    decode_reply,
    encode,
)
from fogactors.tasks.run.process.memory import MemoryWatch, ProcessTree
from fogactors.tasks.run.process.native_threads import THREADS_VARIABLE
from fogactors.tasks.run.process.relay import RequestRelay, current_steps
from fogactors.tasks.run.process.setup import preloaded
from fogactors.tasks.run.process.template import Template
from fogactors.tasks.slot import is_child_process, output_sink
from fogactors.util.clock import loop_time
from fogactors.util.timings import DEFAULT_TIMINGS, Timings
from fogactors.util.tracing import traceparent
from fogactors.wire.exceptions import brief


class IdleLimit(NamedTuple):
    """The limits on the idle processes that a pool keeps for reuse.

    Attributes:
        processes: The maximum number of idle processes.
        budget: The worker's capacity. Idle processes must fit within its total memory. When a new process starts, they
            must also fit within its unreserved memory.
    """

    processes: int
    budget: Budget


class _Child:
    """A child process and its memory usage."""

    def __init__(self, process: ForkedProcess, timings: Timings) -> None:
        self.process = process
        self.timings = timings
        self.tree = ProcessTree(process.pid)
        self.task_id = ""
        self.loaded: set[str] = set()
        self.jobs = 0
        self.threads = 1
        self.devices: tuple[Device, ...] = ()
        self.is_reusable = True
        self.is_interrupted = False
        self.fresh_mb = 0.0
        """The process's memory usage in MiB after startup and imports."""
        self.idle_mb = 0.0
        """The process's memory usage in MiB, as last measured while it was not running a task."""
        self._measured_at = -inf
        self.resource_mb: dict[str, float] = {}
        """The increase in memory usage caused by opening each resource, in MiB, keyed by resource name."""
        self.cache_mb: dict[str, float] = {}
        """The memory in MiB that each task's first run allocated and did not free, such as a cached model."""

    async def ask(self, command: Command, watch: MemoryWatch | None = None, relay: RequestRelay | None = None) -> Reply:
        """Send a command and return the reply. While waiting, pass the task's progress and requests to `relay`.

        Raises:
            ChildCrashed: The process exited or closed its pipe.
            MemoryLimitExceeded: The process exceeded the memory limit that `watch` enforces.
        """
        frame = encode(command)
        channel = self.process.channel
        try:
            await channel.send(frame)
            while True:
                if watch is None:
                    body = await channel.receive()
                else:
                    body = await watch.during(channel.receive)
                received = decode_reply(body)
                if not isinstance(received, Progress | Printed | Recycle | Request):
                    return received
                relay = cast("RequestRelay", relay)  # The child sends these frames only while it runs a task.
                if isinstance(received, Progress):
                    relay.report(received)
                elif isinstance(received, Printed):
                    if sink := output_sink():
                        sink(received.text)
                    await anyio.lowlevel.checkpoint()  # A task that prints constantly must not block the event loop.
                elif isinstance(received, Recycle):
                    self.is_reusable = False
                else:
                    response = await relay.respond(received)
                    await channel.send(encode(response))
        except EOFError as error:
            # The channel closes before the exit code is available, and the error message needs that code.
            with anyio.move_on_after(self.timings.process_exit_s, shield=True):
                await self.process.wait()
            raise ChildCrashed(f"the child process {self.process.pid} {self.process.describe_exit()}") from error

    @contextmanager
    def killing_leftovers(self) -> Generator[None]:
        """On exit from the block, kill any programs that the task left running, if the task holds an `at_once` permit.

        The programs would otherwise run alongside the next task that gets the permit. If any program is killed, this
        child process is not reused, because a library in the process may depend on that program.
        """
        if current_deadline.get() is None:
            yield
            return
        before = self.tree.running_children()
        yield
        for program in self.tree.running_children() - before:
            self.is_reusable = False
            with suppress(psutil.Error):
                for process in (*program.children(recursive=True), program):
                    with suppress(psutil.Error):
                        process.kill()

    def measure(self) -> float:
        """Return the memory usage of the process and its descendants in MiB, and update `idle_mb`."""
        self.tree.search()
        self.measure_idle()
        return self.idle_mb

    def measure_idle(self) -> None:
        """Update `idle_mb`."""
        self.idle_mb = self.tree.resident_mb()
        self._measured_at = loop_time()

    def check_idle(self) -> bool:
        """Return whether an idle process is alive, and update `idle_mb` unless it was measured recently."""
        if loop_time() - self._measured_at < self.timings.memory_check_min_s:  # Reading `/proc` is slow.
            return not self.process.channel.is_closed()
        self.measure_idle()
        return self.tree.is_alive()

    def lacks_memory(self, memory_mb: float | None, resources: Collection[str], caches: Collection[str]) -> bool:
        """Return whether the process retains too much memory from earlier tasks to run the next one.

        The headroom is the part of the next task's limit, `memory_mb`, that is not used by the imports or by the given
        resources and caches. The result is true if all other retained memory exceeds half of the headroom.
        """
        if memory_mb is None:
            return False
        if self.fresh_mb >= memory_mb:  # The imports alone exceed the limit, so a new process would not help.
            return False
        needed_mb = self.fresh_mb + sum(self.resource_mb.get(name, 0.0) for name in resources)
        needed_mb += sum(self.cache_mb.get(name, 0.0) for name in caches)
        headroom_mb = memory_mb - needed_mb
        retained_mb = self.idle_mb - needed_mb
        return retained_mb > headroom_mb / 2

    async def stack(self) -> str:
        """Return the stack of the running task, or an empty string if it is not available."""
        stacks = await self.process.stacks()
        return stacks[0] if stacks else ""

    async def stop(self) -> None:
        """Ask the process to exit by closing its channel, and wait for it to close its resources."""
        with suppress(OSError):  # The process may already have exited.
            self.process.channel.socket.shutdown(socket.SHUT_WR)
        timeout_s = CLOSE_S if self.resource_mb else self.timings.process_exit_s
        with anyio.move_on_after(timeout_s):
            await self.process.wait()


class ProcessPool:
    """A pool of child processes that each run one task at a time. Use it as an async context manager.

    A task's subprocesses are killed with the child process, unless they have daemonized. The template kills both
    if the parent dies or fails to renew the task's permit. A task's standard output and standard error go to the
    parent's standard error. Processes inherit all environment variables except `FOGACTORS_*`, which may contain
    passwords.

    Args:
        size: The maximum number of processes.
        idle_limit: The limits on idle processes. By default, only `size` limits them.
        recycle_after: The number of tasks after which a process is replaced, in case its libraries leak memory.
        start_s: The timeout in seconds for starting a process. It is also the initial timeout for imports.
        timings: Internal timeouts and intervals.

    Attributes:
        modules: The modules of the tasks that the pool may run. They are imported once, before the first task.
    """

    def __init__(
        self,
        size: int,
        idle_limit: IdleLimit | None = None,
        *,
        recycle_after: int = RECYCLE_AFTER,
        start_s: float = START_TIMEOUT_S,
        timings: Timings = DEFAULT_TIMINGS,
    ) -> None:
        self._size = size
        self._idle_limit = idle_limit
        self._timings = timings
        self._recycle_after = recycle_after
        self._start_s = start_s
        self._slots = anyio.Semaphore(size, fast_acquire=True)
        self._children: set[_Child] = set()
        # Reuse the most recently used child first. Its caches are warm, and the other children can stay swapped out.
        self._idle: list[_Child] = []
        self._running: dict[asyncio.Task[object] | None, tuple[_Child, CancelScope]] = {}
        """The child of each running task and the cancel scope of the wait for its reply, by caller of `run`."""
        self._imported: set[str] = set()
        """The modules that any child has imported successfully."""
        self._leaking: set[str] = set()
        """The tasks whose retained memory has turned out to be a leak rather than a cache."""
        self._template = Template(start_s, timings)
        self.modules: Sequence[str] = ()
        self._closed = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def pids(self) -> tuple[int, ...]:
        """Return the sorted PIDs of all child processes. Each PID is also the ID of that child's process group."""
        return tuple(sorted(child.process.pid for child in self._children))

    async def prepare(self) -> None:
        """Import `modules` now, so that the first task need not wait. Raises `StartFailed` or `ChildCrashed`."""
        if not self.modules:
            return
        await self._template.start((*preloaded, *self.modules))
        if self._template.can_preload:
            return
        module = self.modules[0]
        child = await self._start(module, None)
        try:
            failed = await self._load(child, RunTask(module, "", b""), None)
            if failed is not None:
                raise StartFailed(f"a child process cannot import the application: {brief(failed.error)}")
        except BaseException:
            await self._destroy(child)
            raise
        await self._keep(child)

    async def stack_of(self, task_id: str) -> str:
        """Return the stack of a running task, or an empty string if no child is running it."""
        for child in self._children:
            if child.task_id == task_id:
                return await child.stack()
        return ""

    def interrupt(self, caller: asyncio.Task[object], number: int, grace_s: float) -> bool:
        """Deliver a signal to a running task, and kill its process when it finishes or after `grace_s` seconds.

        The task can still send requests while it cleans up. The call to `run` then raises `TaskCancelled`.

        Args:
            caller: The asyncio task that is awaiting `run`.
            number: The signal number. `SystemExit` is raised in the task unless it has a handler for this signal.
            grace_s: The time that the task has to clean up, in seconds.

        Returns:
            Whether the task was interrupted. If false, the task is not running, so cancel `caller` instead.
        """
        if caller not in self._running:
            return False
        child, scope = self._running[caller]
        child.is_interrupted = True
        if number == signal.SIGKILL:
            scope.cancel()
        else:
            child.process.interrupt(number)
            scope.deadline = loop_time() + grace_s
        return True

    async def run(
        self,
        module: str,
        name: str,
        args: bytes,
        *,
        timeout: float | None,
        cpu: float = 1.0,
        memory_mb: float | None = None,
        about: AttemptInfo = AttemptInfo(),
        resources: Sequence[str] = (),
        devices: tuple[Device, ...] = (),
        service: RelayTarget | None = None,
        delivery: DeliveryInfo | None = None,
    ) -> Outcome:
        """Run a task in a child process, waiting for a free process if necessary.

        If the task raises an exception, the outcome is `Failed`. Cancelling the caller kills the process group.

        Args:
            module: The module that defines the task.
            name: The task's name.
            args: The task's arguments as JSON.
            timeout: The task's time limit in seconds. It excludes waiting for a process, startup and imports.
            cpu: The reserved cores. BLAS and OpenMP libraries use one thread per whole core, and at least one.
            memory_mb: The memory limit in MiB for the process and its subprocesses. It includes the interpreter and
                imported modules, which use at least 30 MiB.
            about: Information about the attempt.
            resources: The names of the resources to open before the time limit starts.
            devices: The devices that the task holds. A process never changes them, because CUDA cannot.
            service: The task's service.
            delivery: The details of the task's message, for middleware.

        Raises:
            TimeLimitExceeded, MemoryLimitExceeded: The task exceeded a limit and was killed.
            ChildCrashed: The process exited unexpectedly.
            StartFailed: A process or resource could not be started, or memory that earlier runs retained caused the
                task to exceed its limit. The task is not at fault.
            TaskCancelled: The task was stopped by `interrupt`.
            TaskError: The pool is closed.
        """
        steps = current_steps.get()
        job = RunTask(module, name, args, about, traceparent(), delivery)
        async with self._slots:
            child = await self._lease(name, resources, devices, memory_mb)
            if child is None:
                child = await self._start(module, memory_mb)
            try:
                child.task_id = about.id
                with child.process.enforcing_permit():
                    await self._limit_threads(child, max(1, int(cpu)))
                    if devices != child.devices:
                        await self._configure(child, UseDevices(devices))
                        child.devices = devices
                    outcome = await self._load(child, job, memory_mb)
                    if outcome is None:
                        await self._open(child, job, resources, timeout, memory_mb)
                        relay = RequestRelay(about, service, steps)
                        with child.killing_leftovers():
                            outcome = await self._run_job(child, job, relay, timeout, memory_mb)
            except BaseException:
                await self._destroy(child)
                raise

            child.jobs += 1
            child.task_id = ""
            if isinstance(outcome, Failed) and outcome.error.type == SoftTimeLimitExceeded.__name__:
                child.is_reusable = False  # The interrupted task may have left programs running.
            if self._closed or not child.is_reusable or child.jobs >= self._recycle_after:
                await self._retire(child)
            else:
                await self._keep(child)
            if isinstance(outcome, ResourceFailed):  # The process is still usable and reopens the resource itself.
                raise StartFailed(outcome.reason)
            return outcome

    async def close(self) -> None:
        """Stop all processes. Running tasks are killed after a short grace period. This method is idempotent."""
        self._closed = True
        async with anyio.create_task_group() as group:
            for child in tuple(self._children):
                group.start_soon(self._retire, child)
        await self._template.close()

    # -- Child lifecycle

    async def _lease(
        self, name: str, resources: Sequence[str], devices: tuple[Device, ...], memory_mb: float | None
    ) -> _Child | None:
        """Return an idle process that has enough memory for a task, or free memory for a new one and return `None`."""
        caches = () if name in self._leaking else (name,)

        def rank(child: _Child) -> tuple[int, bool]:
            open_resources = [resource for resource in resources if resource in child.resource_mb]
            return len(open_resources), name in child.cache_mb

        # Unlike `reverse=True`, reversing the list puts the most recently used child first among equals.
        for child in sorted((child for child in self._idle if child.devices == devices), key=rank)[::-1]:
            if child not in self._idle:  # Another task took this child while we were waiting for a process to exit.
                continue
            if self._closed or not child.check_idle():
                self._idle.remove(child)
                await self._destroy(child)  # The child was killed while idle, possibly by the OOM killer.
            elif not child.lacks_memory(memory_mb, resources, caches):
                self._idle.remove(child)
                return child
            elif child.lacks_memory(memory_mb, child.resource_mb, child.cache_mb.keys() - self._leaking):
                self._idle.remove(child)
                await self._retire(child)
        # The remaining idle processes hold memory for other tasks, so keep as many as fit alongside the new one.
        free_mb = self._idle_limit.budget.free.memory_mb if self._idle_limit else inf
        await self._trim(self._slots.value, free_mb)
        return None

    async def _keep(self, child: _Child) -> None:
        """Keep a process for later tasks, stopping older idle processes if necessary."""
        self._idle.append(child)
        child.measure_idle()
        limit = self._idle_limit
        if limit is not None:
            await self._trim(limit.processes, max(limit.budget.size.memory_mb, child.idle_mb))

    async def _trim(self, processes: int, memory_mb: float) -> None:
        """Stop idle processes, least recently used first, until the rest are within the count and memory limits."""
        while self._idle:
            if len(self._idle) <= processes and sum(child.idle_mb for child in self._idle) <= memory_mb:
                return
            await self._retire(self._idle.pop(0))

    async def _start(self, module: str, memory_mb: float | None) -> _Child:
        if is_child_process():  # A script that runs tasks at import time would otherwise spawn processes endlessly.
            raise StartFailed(
                "a child process cannot start another child process; "
                "move top-level code that submits tasks into an `if __name__ == '__main__'` block"
            )
        if not self._closed:
            process = await self._template.fork((*preloaded, *self.modules, module), memory_mb)
            child = _Child(process, self._timings)
            if not self._closed:
                self._children.add(child)
                child.fresh_mb = child.measure()
                return child
            await child.process.kill()
            await self._template.close()
        raise TaskError("the process pool is closed")

    async def _limit_threads(self, child: _Child, count: int) -> None:
        if count == child.threads or THREADS_VARIABLE in os.environ:
            return
        await self._configure(child, LimitThreads(count))
        child.threads = count

    async def _configure(self, child: _Child, command: LimitThreads | UseDevices) -> None:
        with anyio.move_on_after(self._start_s) as timeout:
            await child.ask(command)
        if timeout.cancelled_caught:
            raise StartFailed(f"the child process {child.process.pid} did not reply within {self._start_s:g} s")

    async def _load(self, child: _Child, job: RunTask, memory_mb: float | None) -> Failed | None:
        """Import the application's setup modules, and then the task's module."""
        for module in (*preloaded, job.module):
            if module in child.loaded:
                continue
            before_mb = child.measure()
            reply = None
            limit_s = self._template.import_s
            with anyio.move_on_after(limit_s):
                reply = await child.ask(ImportModule(module), _watch(child, job, memory_mb))
            if reply is None:
                raise self._template.import_timed_out(module, limit_s)
            if isinstance(reply, Failed):
                if module in self._imported:  # The code on disk has changed, which is not the task's fault.
                    raise StartFailed(f"a child process can no longer import {module}: {brief(reply.error)}")
                return reply
            self._imported.add(module)
            child.loaded.add(module)
            child.fresh_mb += child.measure() - before_mb
        return None

    async def _open(
        self, child: _Child, job: RunTask, resources: Sequence[str], timeout: float | None, memory_mb: float | None
    ) -> None:
        limit_s = max(self._start_s, timeout or 0.0)  # A large model can take much longer to load than a module.
        for name in resources:
            if name in child.resource_mb:
                continue
            before_mb = child.measure()
            reply = None
            with anyio.move_on_after(limit_s):
                reply = await child.ask(OpenResource(job.module, job.name, name), _watch(child, job, memory_mb))
            if reply is None:
                raise StartFailed(f"resource {name} did not open within {limit_s:g} s; raise the task's time_limit")
            if isinstance(reply, Failed):
                raise StartFailed(f"cannot open resource {name}: {reply.error.type}: {reply.error.message}")
            child.resource_mb[name] = max(0.0, child.measure() - before_mb)

    async def _run_job(
        self, child: _Child, job: RunTask, relay: RequestRelay, timeout: float | None, memory_mb: float | None
    ) -> Outcome | ResourceFailed:
        is_first = job.name not in child.cache_mb
        before_mb = child.measure() if is_first else 0.0
        has_large_cache = not is_first and child.lacks_memory(memory_mb, child.resource_mb, ())
        scope = CancelScope()  # If another task blocks the event loop, the reply may be waiting at the deadline.
        timer = start_timeout(loop_time() + (timeout or MAX_DELAY_S), scope.cancel)
        caller = asyncio.current_task()
        self._running[caller] = (child, scope)
        reply = None
        try:
            with scope:
                reply = await child.ask(job, _watch(child, job, memory_mb), relay)
        except MemoryLimitExceeded as error:
            if not has_large_cache:
                raise
            # Mark the task as leaking, so that it gets a new process from now on and this error is not repeated.
            self._leaking.add(job.name)
            raise StartFailed(
                f"task {job.name} needs a new process, because this one holds memory from earlier tasks: {error}"
            ) from error
        finally:
            timer.cancel()
            del self._running[caller]

        if child.is_interrupted:  # The process is never reused, so a late signal cannot reach another task.
            raise TaskCancelled(f"task {job.name} was cancelled")
        if reply is None:
            exceeded = TimeLimitExceeded(f"task {job.name} ran longer than its limit of {timeout:g} s")
            exceeded.stack = await child.stack()
            raise exceeded
        if is_first and not isinstance(reply, ResourceFailed):
            child.cache_mb[job.name] = max(0.0, child.measure() - before_mb)
        return cast("Outcome | ResourceFailed", reply)

    async def _retire(self, child: _Child) -> None:
        with CancelScope(shield=True):  # `process_exit_s` and `REAP_S` bound this wait.
            await child.stop()
            await self._destroy(child)

    async def _destroy(self, child: _Child) -> None:
        try:
            await child.process.kill()
        finally:
            self._children.discard(child)


def _watch(child: _Child, job: RunTask, memory_mb: float | None) -> MemoryWatch | None:
    if memory_mb is None:
        return None
    return MemoryWatch(child.tree, job.name, memory_mb, child.timings, child.idle_mb)
