"""The main process's view of the application, which only the worker processes import."""

import importlib
import math
import os
import sys
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

import anyio

from fogactors.core.scopes import background
from fogactors.errors import ConfigError
from fogactors.launch.command import Command
from fogactors.launch.worker import work
from fogactors.parts import first_result
from fogactors.runtime.boot import RESTART, Stopping, print_stderr, restart_command
from fogactors.runtime.config.container import available_cores, capacity_of, low_memory_warning, memory_limit_mb
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.process import hide_memory, ignore_hangups
from fogactors.runtime.project import config_file, locate_project, state
from fogactors.runtime.reload import SourceWatcher
from fogactors.runtime.workers.loading import ForkServer, ImportedProcess, ImportFailed, load
from fogactors.runtime.workers.messages import ImportRequest, Manifest
from fogactors.runtime.workers.parent import EXIT_MARGIN_S, WorkerGroup, Workers
from fogactors.runtime.workers.shares import count_processes, divide, largest_local
from fogactors.tasks.define.tiers import Amount, Tiers
from fogactors.util.patching import check_worker_is_unpatched
from fogactors.wire.messages import ErrorInfo
from fogactors.wire.url import is_redis_url

_SHARED_MODULES: Final = ("uvloop", "fogactors.bus.amqp.bus", "fogactors.service.link")
"""The modules that every worker process imports late. The parent imports them first, so that their memory is shared."""


class ImportPlan(NamedTuple):
    """The way to import the application for a command that continues if the import fails or times out."""

    request: ImportRequest
    timeout_s: float


@dataclass(slots=True)
class Application:
    """An application that a worker process has imported. Create one with `load`.

    Attributes:
        server: The fork server, or `None` if there is no application to run.
        request: The request with which a worker process imports the application.
        first: The process that has imported the application, or `None` if there is none or it cannot be imported.
        error: The import error, if any. An error stops the command, except with an `ImportPlan` or with `--reload`.
    """

    _command: Command
    server: ForkServer | None = None
    _watcher: SourceWatcher | None = None
    request: ImportRequest = field(default_factory=ImportRequest)
    first: ImportedProcess | None = None
    error: ErrorInfo | None = None

    @classmethod
    @contextmanager
    def load(cls, command: Command) -> Generator[Application]:
        """Import the application in the first worker process. No thread or connection may exist yet.

        If the block raises `SystemExit` with the code `RESTART`, the command starts again.
        """
        restart = restart_command()
        modules = [first_result("module_of", target) or target for target in command.services]
        modules += command.imports or ()
        locate_project(modules, is_root=command.name == "up")
        ignore_hangups()  # There are no processes to replace yet.
        hide_memory(unless=state.debug)
        application = cls(command, _start_fork_server(command))
        try:
            application._import(modules)
            yield application
        except SystemExit as leave:
            if leave.code != RESTART:
                raise
        else:
            return
        finally:
            application._close()
        restart()

    def _import(self, modules: Sequence[str]) -> None:
        command = self._command
        if command.reloads:
            self._watcher = SourceWatcher(modules, command.servers.data, config_file())
        if self.server is None:
            return

        plan: ImportPlan | None = first_result("plan_import", command)
        self.request, timeout_s = plan or (self.request, math.inf)
        try:
            self.first = anyio.run(load, self.server, self.request, timeout_s)
        except ImportFailed as failure:
            self.error = failure.error
            if plan is None:
                self._handle_failed_import(failure)
        else:
            os.environ.update(self.first.manifest.environment)

    def _handle_failed_import(self, failure: ImportFailed) -> None:
        if not self._command.reloads:
            if failure.exit_code > 0:
                sys.exit(failure.exit_code)  # The process has printed the error.
            raise ConfigError(str(failure))
        if self._command.name == "up":
            print_stderr("running without workers, and waiting for a change")
        else:
            print_stderr("waiting for a change")

    def _close(self) -> None:
        process = self.first.process if self.first else None
        for resource in (self._watcher, process, self.server):
            if resource is not None:
                resource.close()

    @property
    def manifest(self) -> Manifest | None:
        return self.first.manifest if self.first else None

    @property
    def is_broken(self) -> bool:
        return self.error is not None

    @property
    def services(self) -> tuple[str, ...]:
        """The names of the application's services."""
        return self.manifest.services if self.manifest else ()

    def stop_s(self, settings: Settings) -> float:
        """Return the command's shutdown timeout in seconds."""
        if self.manifest is None:
            return settings.shutdown.timeout_s
        return self.manifest.stop_s + EXIT_MARGIN_S

    def workers(self, settings: Settings) -> Workers | None:
        """Print the capacity, and return the worker processes, or `None` if there is nothing to run."""
        if self.first is None or self.server is None:
            return None
        return self.create_workers(self.server, settings, self.first)

    def create_workers(
        self, server: ForkServer, settings: Settings, first: ImportedProcess, *, always_restarts: bool = False
    ) -> Workers:
        """Print the capacity, and return the worker processes for an imported application."""
        tier = self._command.largest_tier(settings)
        reloads = self._command.reloads
        shares, local = _plan_processes(settings, first.manifest, tier, reloads=reloads)
        return Workers(server, first, settings, shares, local, reloads=reloads, always_restarts=always_restarts)

    async def reload(self, workers: WorkerGroup | None, stopping: Stopping) -> None:
        """With `--reload`, replace the worker processes whenever a file changes."""
        while self._watcher is not None:
            await self._watcher.wait()
            if not isinstance(workers, Workers):
                stopping.request(RESTART)
                return
            await workers.reload()

    async def wait_for_fix(self) -> int:
        """Wait for a change to an application that cannot be imported, and return the exit code."""
        stopping = Stopping(EXIT_MARGIN_S)
        async with background(stopping.watch_signals, partial(self.reload, None, stopping)):
            await stopping.event.wait()
        return stopping.finish()


def _start_fork_server(command: Command) -> ForkServer | None:
    """Import the shared modules, and fork the server. Return `None` if there is no application to run."""
    try:
        settings = command.settings()
    except ConfigError:  # The application may complete the settings by setting environment variables.
        settings = None
    check_worker_is_unpatched()

    modules: list[str] = list(_SHARED_MODULES)
    if settings is not None:
        if command.name == "up" and not command.services and not settings.tasks.modules:
            return None
        if is_redis_url(settings.store.url):
            modules.append("fogactors.store.redis")
    for module in modules:
        with suppress(ImportError):
            importlib.import_module(module)
    return ForkServer(partial(work, command))


def _plan_processes(settings: Settings, manifest: Manifest, tier: str, *, reloads: bool) -> tuple[list[Amount], Amount]:
    """Return each process's share of the capacity, and the largest task that waits only for its own process.

    Args:
        tier: The tier whose size the worker has, or an empty string for the size of the machine.
        reloads: Whether the command has `--reload`.
    """
    tiers = Tiers(settings.tiers)
    capacity = capacity_of(settings, tier)
    if tier:
        served = tiers.up_to(tier)
        slot = capacity.need(tiers.get(tier))
    else:
        served = tiers.served_by(capacity.size)
        slot = capacity.need(tiers.lightest)
    slots = capacity.size.count(slot)

    usable = Amount(min(capacity.size.cpu, available_cores()), capacity.size.memory_mb)
    single = _reason_for_one_process(settings, tier, reloads)
    count, reason = count_processes(settings.executor.processes, usable, slots, manifest, single)

    if manifest.has_tasks:
        names = ", ".join(served_tier.name for served_tier in served)
        print_stderr(f"capacity: {capacity.size}; concurrency: {slots}; tiers: {names}")
        if settings.node.labels:
            print_stderr(f"labels: {', '.join(settings.node.labels)}")
        if settings.node.dedicated:
            print_stderr("dedicated: this worker runs only the work that needs its labels or devices")
        if tier:
            warning = low_memory_warning(tier, served[-1].memory_mb, memory_limit_mb())
            if warning:
                print_stderr(warning)
    print_stderr(f"worker processes: {count} ({reason})")

    shares = divide(capacity.size, slots, count)
    return shares, largest_local(shares, slots)


def _reason_for_one_process(settings: Settings, tier: str, reloads: bool) -> str:
    """Return why the worker has one process by default, or an empty string if it may have several."""
    if settings.uplink.token:
        return "the default for an edge site"
    if tier:
        return "the default with --tier"
    if reloads:
        return "the default with --reload"
    if settings.timings.is_metered:
        return "the default on a metered link"
    return ""
