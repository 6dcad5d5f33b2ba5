"""The template process, which starts as `python -m fogactors.tasks.run.process.child`, and the children that it forks.

A child runs tasks one at a time until its channel is closed. To keep startup fast, this module has few imports. In
particular, it does not import anyio or a broker client.
"""

import gc
import inspect
import logging
import os
import signal
import socket
import sys
import threading
import warnings
import weakref
from collections.abc import Generator, Iterable
from contextlib import ExitStack, contextmanager, suppress
from contextvars import copy_context
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final, cast
lazy import asyncio
lazy import io

import psutil
from msgspec.structs import replace

from fogactors.errors import (
    StartFailed,
    StoreError,
    StoreFull,
    TaskArgumentError,
    TaskResultError,
    UnknownTask,
)
from fogactors.logs.output import capture_output, renew_capture
from fogactors.logs.records import configure_logging, prevent_implicit_logging
from fogactors.payloads.private import AttemptDirectory, current_directory
from fogactors.tasks.define.devices import GPU, Device, held_devices
from fogactors.tasks.define.middleware import Execution, installed
from fogactors.tasks.define.registry import Registry, process_tasks
from fogactors.tasks.define.resources import ProcessResources
from fogactors.tasks.define.retry import RetryPolicy, Skip, classify, unwrap_step_outage
from fogactors.tasks.define.task import Outline, TaskDef
from fogactors.tasks.define.unawaited import AwaitCheck
from fogactors.tasks.run.generators import exhaust_blocking
from fogactors.tasks.run.interception import Interceptor
from fogactors.tasks.run.process import forkserver
from fogactors.tasks.run.process.channel import channel
from fogactors.tasks.run.process.frames import (
    MAX_FRAME,
    AddItem,
    ChildReady,
    Command,
    Done,
    Failed,
    ImportModule,
    Initialize,
    LimitThreads,
    Mismatched,
    OpenResource,
    Outcome,
    RelayedError,
    Reply,
    ResourceFailed,
    Response,
    RunTask,
    UseDevices,
    encode,
)
from fogactors.tasks.run.process.interrupts import ignore_signal, interrupts
from fogactors.tasks.run.process.native_threads import native_threads
from fogactors.tasks.run.process.setup import fork_safe
from fogactors.tasks.run.process.soft_limit import soft_time_limit
from fogactors.util.clock import utc_now
from fogactors.util.tracing import join
from fogactors.wire.exceptions import error_info, release_locals
from fogactors.wire.secrets import handling, hide_keys

_DEFAULT_POLICY: Final = RetryPolicy()
_STDERR: Final = 2
_MAX_OOM_SCORE: Final = "1000"
_GENERATORS: Final = {"random.Random", "numpy.random._generator.Generator", "numpy.random.mtrand.RandomState"}


def main() -> None:
    """Import the application and fork. Each child runs tasks until the worker closes its channel."""
    # systemd and Heroku signal every process. The worker stops them.
    for number in _stop_signals():
        signal.signal(number, ignore_signal)
    requests = _take_socket()
    channel.open(requests.fileno())
    setup = channel.receive()
    if not isinstance(setup, Initialize):
        return
    reply = _initialize(setup)
    channel.send(encode(reply))

    # Only the template may clean up what the imports created, such as a temporary directory.
    finalizers: list[Any] = [value for value in gc.get_objects() if weakref.finalize in type(value).__mro__]
    sockets = forkserver.serve(requests)

    # Only the forked children reach this point.
    for finalizer in finalizers:
        finalizer.atexit = False
    descriptor = sockets.channel.detach()
    _set_up_child(descriptor)
    channel.open(descriptor)
    interrupts.listen(sockets.control)
    _serve_commands()


def _serve_commands() -> None:
    """Reply to the worker's commands until it closes the channel."""
    pid = os.getpid()
    with ExitStack() as stack:
        resources = ProcessResources(stack)
        while (command := channel.receive()) is not None:
            # Skip the response to a request that a signal handler has interrupted.
            if isinstance(command, Response | Initialize):
                continue
            reply = _handle(command, resources)
            if os.getpid() != pid:  # A process forked by the task must not close the resources it inherited.
                os._exit(0)
            try:
                frame = encode(reply)
            except (ValueError, MemoryError) as error:  # The task has returned a flow that is too large.
                frame = encode(Failed(error_info(error), retryable=False))
            channel.send(frame)


# -- Process setup


def _stop_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that stop a worker. This is not a constant, because Windows has no SIGHUP."""
    return signal.SIGINT, signal.SIGTERM, signal.SIGHUP


def _take_socket() -> socket.socket:
    """Move the socket off standard input, so that `input()` in a task cannot corrupt the protocol."""
    requests = socket.socket(fileno=os.dup(0))
    os.dup2(os.open(os.devnull, os.O_RDWR), 0)
    # Standard output goes to the log. Use line buffering, because a killed process cannot flush its buffers.
    cast("io.TextIOWrapper[Any]", sys.stdout).reconfigure(line_buffering=True, errors="backslashreplace")
    return requests


def _initialize(setup: Initialize) -> ChildReady | Failed:
    sys.path[:] = setup.path
    # PYTHONPATH was overridden only to import this module. Restore it for any subprocesses that tasks start.
    os.environ.pop("PYTHONPATH", None)
    if setup.pythonpath is not None:
        os.environ["PYTHONPATH"] = setup.pythonpath
    hide_keys(setup.hidden_keys)
    prevent_implicit_logging()
    if setup.log is not None:
        configure_logging(setup.log)

    for module in setup.modules:
        reply = _load(module)
        if isinstance(reply, Failed):
            return _describe_failure(StartFailed(f"importing {module} failed"))
    if not fork_safe.issuperset(setup.modules):
        unshareable = _find_generator(setup.modules) or _find_unshareable()
        if unshareable:
            return _describe_failure(StartFailed(f"importing it {unshareable}, which is unsafe to fork"))
    return ChildReady()


def _find_generator(modules: Iterable[str]) -> str:
    """Describe a global random number generator, which would produce the same numbers in every fork."""
    for module in modules:
        for name, value in vars(sys.modules[module]).items():
            if f"{type(value).__module__}.{type(value).__qualname__}" in _GENERATORS:
                return f"creates the random number generator {module}.{name}"
    return ""


def _find_unshareable() -> str:
    """Describe a thread, connection or file that would be missing or shared in a fork. This requires Linux."""
    for thread in threading.enumerate():
        if thread is not threading.main_thread():
            return f"starts the thread {thread.name}"

    process = psutil.Process()
    if len(process.net_connections("all")) > 1 or process.children():  # One socket leads to the worker.
        return "opens a connection or starts a program"
    for file in process.open_files():
        if file.fd > _STDERR and file.mode != "a":
            return f"opens {file.path}"

    if process.num_threads() > 1:  # Some libraries, such as OpenBLAS, stop their threads before a fork.
        _fork_and_wait()
    if process.num_threads() > 1:
        return "starts a thread in a native library"
    return ""


def _fork_and_wait() -> None:
    """Fork a process that exits at once, in order to run the fork handlers of the loaded libraries."""
    with warnings.catch_warnings(action="ignore"):
        pid = os.fork()
        if pid == 0:
            os._exit(0)
        os.waitpid(pid, 0)


def _set_up_child(descriptor: int) -> None:
    if sys.platform == "linux":
        # Make the OOM killer choose this process, which interrupts only one task. The maximum score is needed because
        # a broker may use half of the machine's memory.
        with suppress(OSError):  # Some sandboxes hide this file.
            Path("/proc/self/oom_score_adj").write_text(_MAX_OOM_SCORE)

    numpy_random = sys.modules.get("numpy.random")
    if numpy_random is not None:
        numpy_random.seed()  # Unlike `random`, NumPy would generate the same numbers in every child.

    for number in _stop_signals():
        signal.siginterrupt(number, False)  # C libraries may not retry an interrupted system call.
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGTERM])

    def detach() -> None:
        """Make a process that a task forks respond to `terminate()`, and keep it from holding the channel open."""
        os.dup2(0, descriptor, inheritable=False)
        if signal.getsignal(signal.SIGTERM) is ignore_signal:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=detach)


# -- Running tasks


def _handle(command: Command, resources: ProcessResources) -> Reply:
    match command:
        case RunTask():
            with channel.running(command), _private_directory():
                return _run(command, resources)
        case OpenResource():
            return _open(command, resources)
        case ImportModule():
            return _load(command.module)
        case LimitThreads():
            native_threads.limit(command.count)
            return ChildReady()
        case UseDevices():
            _use(command.devices)
            return ChildReady()


def _use(devices: tuple[Device, ...]) -> None:
    gpus = [device.name for device in devices if device.kind == GPU]
    if gpus:
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
    visible = (replace(device, index=gpus.index(device.name)) if device.kind == GPU else device for device in devices)
    held_devices.set(tuple(visible))


@contextmanager
def _private_directory() -> Generator[None]:
    """Give a task a private directory. Restore the working directory afterward, in case the task has entered it."""
    directory = AttemptDirectory()
    current_directory.set(directory)
    previous = Path()
    with suppress(OSError):  # A deploy may have deleted the working directory.
        previous = Path.cwd()
    try:
        yield
    finally:
        if directory.path is not None:
            with suppress(OSError):  # The previous directory may have been deleted.
                os.chdir(previous)
        directory.close()


def _load(module: str) -> ChildReady | Failed:
    try:
        import_module(module)
    except BaseException as error:
        return replace(_describe_failure(error), is_import=True)
    return ChildReady()


def _open(command: OpenResource, resources: ProcessResources) -> ChildReady | Failed:
    try:
        for resource in _find(command.module, command.name).resources.values():
            if resource.name == command.resource:
                resources.get(resource)
    except UnknownTask:  # This error is reported later, when the task runs.
        pass
    except BaseException as error:
        return _describe_failure(error)
    return ChildReady()


@cache
def _capture_output() -> None:
    """Start capturing once, after the imports have configured logging."""
    if not logging.root.handlers and logging.lastResort:
        logging.root.addHandler(logging.lastResort)  # Python uses this handler only if there is no other.
    capture_output(channel.output_sink)


def _run(job: RunTask, resources: ProcessResources) -> Outcome | ResourceFailed:
    _capture_output()
    renew_capture()
    handling(job.name, job.args)
    policy = _DEFAULT_POLICY
    interceptor = None
    try:
        definition = _find(job.module, job.name)
        policy = definition.settings.retry
        try:
            args, kwargs = definition.fill(job.args, job.about, partial(channel.report, job.about.id))
        except TaskArgumentError:
            reason = definition.mismatch(job.args, is_fetched=True)
            if reason is None:
                raise
            return Mismatched(reason)
        try:
            for name, resource in definition.resources.items():
                kwargs[name] = resources.get(resource)
        except StartFailed as error:
            return ResourceFailed(str(error))

        context = copy_context()  # Do not let context variables leak into the next task.
        context.run(join, job.about.correlation_id, job.about.id, job.traceparent)
        call = partial(_call, definition, args, kwargs)
        interceptor = _intercept(job, policy)
        if interceptor is not None:
            call = partial(interceptor.call, call)
        returned = context.run(call)
        if isinstance(returned, Outline):
            return Done(nodes=returned.nodes)
    except Skip as skip:
        release_locals(skip)
        return Done(skipped=True)
    except BaseException as error:  # Even SystemExit and KeyboardInterrupt must not terminate this process.
        return _describe_failure(error, policy, interceptor)

    try:
        return Done(_encode_result(definition, returned))
    except (TaskResultError, StoreError) as error:
        return Done(error=RelayedError.of(error))


def _encode_result(definition: TaskDef[..., Any], returned: object) -> bytes:
    try:
        return bytes(definition.encode_result(returned))
    except StoreFull:  # Let the worker wait for disk space, which does not count toward the time limit.
        value = definition.encode_result(returned, inline=True)
        if len(value) >= MAX_FRAME:
            raise
        return bytes(value)


def _call(definition: TaskDef[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    with interrupts.allowed(), soft_time_limit(definition.soft_time_limit), AwaitCheck():
        if definition.is_generator:
            call = partial(definition.fn, *args, **kwargs)
            return exhaust_blocking(definition, call, lambda item: channel.request(AddItem(item)))
        returned = definition.fn(*args, **kwargs)
        if inspect.iscoroutine(returned):  # A synchronous decorator can wrap an async function.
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


@cache
def _find(module: str, name: str) -> TaskDef[..., Any]:
    variables = vars(import_module(module))
    if definition := process_tasks.get((module, name)):
        return definition
    for value in variables.values():
        if isinstance(value, Registry) and name in value:  # An adapter defines its tasks at run time.
            return value.get(name)
    raise UnknownTask(f"module {module!r} has no task named {name!r}")


def _describe_failure(
    error: BaseException, policy: RetryPolicy = _DEFAULT_POLICY, interceptor: Interceptor | None = None
) -> Failed:
    release_locals(error)
    failure = classify(unwrap_step_outage(error), policy)
    reported = interceptor.reported if interceptor else {}
    return Failed(failure.error, failure.retryable, failure.retry_after_s, failure.reason, failure.pause, reported)


if __name__ == "__main__":
    main()
