"""Run an application: the parent loads it through `Application`, and each worker process runs `_work`."""

from __future__ import annotations

import importlib
import os
import socket
import sys
import time
from collections.abc import AsyncGenerator, Callable, Generator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

import anyio
import psutil
import typer

from fogactors.bus.connect import sharing_connections
from fogactors.cli.application import find_service
from fogactors.cli.celery import TARGET, load_worker, module_of
from fogactors.cli.common import checked, load_settings, print_stderr, run_main, state
from fogactors.cli.hangup import ignore_hangups
from fogactors.cli.reload import DRAIN_S, SourceWatcher
from fogactors.core import Events
from fogactors.core.scopes import background
from fogactors.errors import ConfigError, StoppedAtBoot, StoreError, StoreRejected, exit_code
from fogactors.roles import tier_executor
from fogactors.roles.health import Health
from fogactors.roles.registry import CONSOLE, ROLES
from fogactors.runtime.boot import RESTART, Stopping, restart_command, retry_start, with_exit_deadline
from fogactors.runtime.config.container import available_cores, capacity_of, low_memory_warning, memory_limit_mb
from fogactors.runtime.config.settings import Settings, updated
from fogactors.runtime.connect import wait_for_store
from fogactors.runtime.discovery import with_instance
from fogactors.runtime.observe.log import Log, log_to_stderr
from fogactors.runtime.process import hide_memory
from fogactors.runtime.program import Program, runs_scripts
from fogactors.runtime.workers.child import ParentLink
from fogactors.runtime.workers.messages import Manifest
from fogactors.runtime.workers.parent import EXIT_MARGIN_S, ForkServer, Workers, load
from fogactors.runtime.workers.shares import count_processes, divide, largest_local
from fogactors.service.connection import hosting
from fogactors.service.service import Service
from fogactors.service.worker import serve
from fogactors.tasks.output import capture_output
from fogactors.tasks.placement import LABEL
from fogactors.tasks.process.forked import ForkedProcess
from fogactors.tasks.process.setup import preload
from fogactors.tasks.resources import opened
from fogactors.tasks.slot import output_sink
from fogactors.tasks.task import default_registry
from fogactors.tasks.tiers import Amount, Tiers
from fogactors.util.timings import DEFAULT_TIMINGS
from fogactors.wire.url import is_redis_url

if TYPE_CHECKING:
    import io

Options = Mapping[str, str | None]
"""Settings from the command line or from a service, by dotted key."""

_SHARED_MODULES: Final = ("uvloop", "fogactors.bus.amqp.bus", "fogactors.service.link")
"""The modules that every worker process imports late. The parent imports them first, so that their memory is shared."""


@dataclass(frozen=True, slots=True)
class WorkerCommand:
    """The command line of `up`, `worker` or `run`. `name` is `up`, `worker` or a role."""

    name: str
    services: tuple[str, ...]
    imports: list[str] | None
    options: Options
    labels: list[str] | None
    tiers: list[str] | None
    reloads: bool = False

    def settings(self, urls: Options | None = None) -> Settings:
        """Load and check the settings, with the `urls` that a service specifies. Raises `ConfigError`."""
        for label in self.labels or ():
            if TARGET in self.services and label.lower() in ("debug", "info", "warning", "error"):
                raise ConfigError(f"-l sets a label; for the log level, set FOGACTORS_LOG__LEVEL={label.lower()}")
            if not LABEL.fullmatch(label):
                raise ConfigError(
                    f"invalid label {label!r}: use at most 63 letters, digits, hyphens and underscores; "
                    "to specify several labels, repeat --label"
                )
        options = {**self.options, **(urls or {}), "executor.drain_s": str(DRAIN_S) if self.reloads else None}
        settings = checked(load_settings(self.imports, options, is_client=self.name != "up"))
        return updated(settings, {"node.labels": tuple(sorted({*settings.node.labels, *(self.labels or ())}))})

    def size(self, settings: Settings) -> str:
        """Return the largest tier that was given, or "" if there is none. Its workers also serve all smaller tiers."""
        names = [tier.name for tier in settings.tiers]
        if (unknown := next((name for name in self.tiers or () if name not in names), None)) is not None:
            raise ConfigError(f"unknown tier {unknown!r}; [tiers] defines: {', '.join(names)}")
        return max(self.tiers or (), key=names.index, default="")


def start_logging(settings: Settings, role: str) -> Events:
    """Configure logging, and return the dispatcher whose events are logged."""
    log_to_stderr(settings.log.level, settings.log.format, node=settings.node.name, role=role)
    Log().attach(events := Events())
    return events


async def check_store(program: Program, roles: tuple[str, ...], stop: Callable[[int], None]) -> None:
    """Check the store as soon as it is reachable, and call `stop` with an exit code if it cannot be used."""
    store = program.clients.store
    is_first = program.context.part.number <= 1
    try:
        await wait_for_store(program.settings, store, runs_scripts=runs_scripts(roles))
    except StoreRejected as error:
        print_stderr(str(error))
        # Only an operator should stop a broker, and the console is needed to diagnose the problem.
        if CONSOLE not in roles and not any(ROLES[role].runs_broker for role in roles):
            stop(exit_code(error))
        return
    with suppress(StoreError):
        if is_first and runs_scripts(roles) and (await store.transport.describe()).get("aof_enabled") == 0:
            print_stderr("Redis has appendonly no, so a restart loses results, flows and schedules; set appendonly yes")


# -- in the parent


@dataclass(slots=True)
class Application:
    """The parent's view of the application, which only the worker processes import. Create one with `load`.

    Attributes:
        manifest: The description of the application, or `None` if there is none or it cannot be imported.
        is_broken: True if the application cannot be imported. This is an error unless the command has `--reload`.
    """

    _command: WorkerCommand
    _server: ForkServer | None = None
    _first: ForkedProcess | None = None
    _watcher: SourceWatcher | None = None
    manifest: Manifest | None = None
    is_broken: bool = False

    @classmethod
    @contextmanager
    def load(cls, command: WorkerCommand, data: Path | None = None) -> Generator[Application]:
        """Import the application in the first worker process. No thread or connection may exist yet.

        If the block raises `typer.Exit` with the code `RESTART`, the command starts again.
        """
        restart = restart_command()
        application = cls(command)
        hint = None
        ignore_hangups()  # There are no processes to replace yet.
        hide_memory(unless=state.debug)
        with suppress(ConfigError):  # The application may complete the settings by setting environment variables.
            hint = command.settings()
        if command.name != "up" or command.services or not hint or hint.tasks.modules:
            uses_redis = hint is not None and is_redis_url(hint.store.url)
            for module in (*_SHARED_MODULES, *["fogactors.store.redis"] * uses_redis):
                with suppress(ImportError):
                    importlib.import_module(module)
            application._server = ForkServer(partial(_work, command))
        try:
            application._import(data)
            yield application
        except typer.Exit as leave:
            if leave.exit_code != RESTART:
                raise
        else:
            return
        finally:
            for each in filter(None, (application._watcher, application._first, application._server)):
                each.close()
        restart()

    def _import(self, data: Path | None) -> None:
        if (command := self._command).reloads:
            self._watcher = SourceWatcher([*map(module_of, command.services), *(command.imports or ())], data)
        if self._server is None:
            return
        self._first, self.manifest = anyio.run(load, self._server)
        if self.manifest is not None:
            os.environ.update(self.manifest.environment)
        elif command.reloads:
            self.is_broken = True
            print_stderr(f"{'running without workers, and ' * (command.name == 'up')}waiting for a change")
        elif (code := self._first.returncode or 1) > 0:
            raise typer.Exit(code)  # The process has printed the error.
        else:
            raise ConfigError(f"the worker process {self._first.describe_exit()} while importing the application")

    def stop_s(self, settings: Settings) -> float:
        """Return the command's shutdown timeout in seconds."""
        return self.manifest.stop_s + EXIT_MARGIN_S if self.manifest else settings.shutdown.timeout_s

    def workers(self, settings: Settings) -> Workers | None:
        """Print the capacity, and return the worker processes, or `None` if there is nothing to run."""
        manifest = self.manifest
        command = self._command
        tier = self._command.size(settings)
        if not (manifest and self._server and self._first):
            return None
        tiers = Tiers(settings.tiers)
        capacity = capacity_of(settings, tier)
        served = tiers.up_to(tier) if tier else tiers.served_by(capacity.size)
        slots = capacity.size.count(capacity.need(tiers.get(tier) if tier else tiers.lightest))
        single = {
            "for an edge site": settings.uplink.token,
            "with --tier": tier,
            "with --reload": command.reloads,
            "on a metered link": settings.timings.is_metered,
        }
        cause = next((f"the default {text}" for text, applies in single.items() if applies), "")
        usable = Amount(min(capacity.size.cpu, available_cores()), capacity.size.memory_mb)
        count, reason = count_processes(settings.executor.processes, usable, slots, manifest, cause)
        if manifest.has_tasks:
            names = ", ".join(each.name for each in served)
            print_stderr(f"capacity: {capacity.size}; concurrency: {slots}; tiers: {names}")
            if settings.node.labels:
                print_stderr(f"labels: {', '.join(settings.node.labels)}")
            if tier and (text := low_memory_warning(tier, served[-1].memory_mb, memory_limit_mb())):
                print_stderr(text)
        print_stderr(f"worker processes: {count} ({reason})")
        shares = divide(capacity.size, slots, count)
        local = largest_local(shares, slots)
        return Workers(self._server, self._first, manifest, settings, shares, local, reloads=command.reloads)

    async def reload(self, workers: Workers | None, stopping: Stopping) -> None:
        """With `--reload`, replace the worker processes whenever a file changes."""
        while self._watcher is not None:
            await self._watcher.wait()
            if workers is None:
                return stopping.request(RESTART)
            await workers.reload()
        return None

    async def wait_for_fix(self) -> int:
        """Wait for a change to an application that cannot be imported, and return the exit code."""
        stopping = Stopping(EXIT_MARGIN_S)
        async with background(stopping.watch_signals, partial(self.reload, None, stopping)):
            await stopping.event.wait()
        return stopping.finish()


# -- in a worker process


def _work(command: WorkerCommand, parent: socket.socket) -> NoReturn:
    """Import the application, describe it to the parent, and run it."""
    ignore_hangups()  # A service manager may signal every process.
    started_at = time.monotonic()
    importlib.invalidate_caches()
    if hasattr(sys.stdout, "reconfigure"):  # Output to a file would otherwise be lost if the process is killed.
        cast("io.TextIOWrapper[Any]", sys.stdout).reconfigure(line_buffering=True)
    targets = command.services
    if command.name == "tier-executor" and (target := command.settings().tasks.service):
        targets = (target,)
    services = [load_worker(command.settings) if each == TARGET else find_service(each) for each in targets]
    urls = {"bus.url": services[0].url, "store.url": services[0].store} if command.name == "worker" else {}
    if command.name == "up":
        _check_services(services)
    settings = command.settings(urls)
    if command.name == "up" or not services:
        default_registry.import_modules(settings.tasks.modules)
    for target in (*targets, *settings.tasks.modules):  # Child processes import the same modules in the same order.
        preload(target.partition(":")[0])
    settings = checked(settings)  # The rules for bare tasks apply only now that those tasks are imported.
    for each in services:
        each.schedules.declared(settings.schedules)  # Reject invalid schedules before any task starts.
    # An executor with no registered tasks would only delay tasks that are meant for other executors.
    has_bare = bool(default_registry.names()) if command.name == "up" else not services
    parts = {"resources": "resources", "background jobs": "background_jobs"}
    exclusive = [text for text, name in parts.items() if any(getattr(each.internals, name) for each in services)]
    manifest = Manifest(
        services=tuple(each.name for each in services),
        urls=urls,
        environment={name: value for name, value in os.environ.items() if name.startswith("FOGACTORS_")},
        has_tasks=has_bare or any(each.internals.registry.names() for each in services),
        exclusive="Celery tasks" if TARGET in targets else " and ".join(exclusive),
        stop_s=_stop_s(settings, services),
        memory_mb=psutil.Process().memory_info().rss >> 20,
        version=_version_of(targets[0].partition(":")[0]) if targets and settings.uplink.token else "",
    )
    # Child processes repeat these imports, possibly on a busier machine.
    start_s = settings.tasks.process_start_timeout_s + round(2 * (time.monotonic() - started_at))
    settings = updated(settings, {"tasks.process_start_timeout_s": start_s})
    link = ParentLink(parent, manifest)
    if url := link.assignment.url:
        settings = with_instance(settings, url)
    if link.assignment.share is not None:  # The machine's size must not change when a process is replaced.
        size = link.assignment.capacity
        settings = updated(settings, {"node.cpu": round(size.cpu, 9), "node.memory_mb": round(size.memory_mb)})
    run_main(lambda: with_exit_deadline(_serve(command, settings, services, has_bare, link, manifest.stop_s)))


def _check_services(services: Sequence[Service]) -> None:
    """Raise `ConfigError` if the services cannot run together on the broker of `fogactors up`."""
    names = [each.name for each in services]
    for each in services:
        if names.count(each.name) > 1:
            raise ConfigError(f"two services are named {each.name}; they would consume each other's tasks")
        if each.url is not None:
            raise ConfigError(
                f"service {each.name} specifies a broker with url=; remove that argument, or run `fogactors worker`"
            )


def _version_of(module: str) -> str:
    """Return the `__version__` of a module or its top-level package, or else the version of its distribution."""
    from importlib import metadata  # Only an edge site needs this module.

    package = module.partition(".")[0]
    for name in (module, package):
        if version := getattr(sys.modules.get(name), "__version__", None):
            return str(version)
    return next(map(metadata.version, metadata.packages_distributions().get(package, ())), "")


def _stop_s(settings: Settings, services: Sequence[Service]) -> float:
    """Return the shutdown timeout in seconds, including time to stop background jobs and drain handlers and actors."""
    jobs_s = max((job.shutdown_s for each in services for job in each.internals.background_jobs.values()), default=0.0)
    messages_s = DEFAULT_TIMINGS.event_drain_s if any(each.internals.has_messaging for each in services) else 0.0
    actors_s = DEFAULT_TIMINGS.event_drain_s if any(each.internals.actor_types for each in services) else 0.0
    return jobs_s + settings.shutdown.timeout_s + messages_s + actors_s


async def _serve(
    command: WorkerCommand, settings: Settings, services: list[Service], has_bare: bool, link: ParentLink, stop_s: float
) -> int:
    is_up = command.name == "up"
    tier = command.size(settings)
    health = Health()
    # Several services are added after startup, so that a resource that does not open delays only its own service.
    service, others = (services[0], []) if len(services) == 1 and not has_bare else (None, services)
    has_executor = bool(service.internals.registry.names()) if service else has_bare
    roles = ("heartbeat", "tier-executor") if has_executor else ("heartbeat",)
    name = f"worker-{service.name}" if service and command.name == "worker" else command.name
    process = tier_executor.name_of(tier, service.name if service else "") if has_executor else name
    events = start_logging(settings, name)
    capture_output(output_sink)
    stopping = Stopping(stop_s, events)

    @asynccontextmanager
    async def start() -> AsyncGenerator[Program]:
        async with (
            Program.start(
                settings,
                roles,
                tier=tier,
                events=events,
                request_stop=link.stop_all,
                stop=stopping.event,
                health=health,
                registry=service.internals.registry if service else default_registry,
                needs=_needs(service),
                service=service.name if service else "",
                has_actors=any(each.internals.actor_types for each in services),
                added_later=tuple(each.name for each in others),
                part=replace(link.part, records_node=not (is_up and settings.uses_up)),
            ) as program,
            serve(service, program, settings.store.url) if service else nullcontext(),
        ):
            yield program

    async with background(stopping.obey_parent), link.connected(health), AsyncExitStack() as stack:
        stack.enter_context(sharing_connections(settings.bus.url, f"{settings.node.name}/{process}", settings.timings))
        await stack.enter_async_context(hosting(settings, services, state.config))
        if service is not None:
            await stack.enter_async_context(opened(service.internals.resources, retry_open=True, stop=stopping.event))
        program = await stack.enter_async_context(retry_start(start, settings.bus.boot_wait_s))
        checks = partial(check_store, program, roles, link.stop_all), partial(link.watch, program, stopping)
        await stack.enter_async_context(background(*checks))

        async def run(each: Service, started: anyio.Event) -> None:
            with suppress(StoppedAtBoot):
                async with AsyncExitStack() as own:
                    if each is not service:
                        await own.enter_async_context(
                            opened(each.internals.resources, retry_open=True, stop=stopping.event)
                        )
                        await own.enter_async_context(serve(each, program, settings.store.url))
                    if (is_up or link.assignment.is_reload) and link.part.number == 1 and not stopping.event.is_set():
                        print_stderr(f"worker-{each.name} is up")
                    started.set()
                    await stopping.event.wait()
            started.set()

        async with anyio.create_task_group() as running:
            started = [anyio.Event() for _ in services]
            for each, event in zip(services, started, strict=True):
                running.start_soon(run, each, event)
            for event in started:
                await event.wait()
            await program.wait_ready()
            if not stopping.event.is_set():
                link.ready()
            await stopping.event.wait()
        await program.drain()
    return stopping.finish()


def _needs(service: Service | None) -> tuple[str, ...]:
    """Return the `[users]` roles that a service's worker needs. These roles determine which queues must exist."""
    if service is None:
        return ()
    return (
        ("heartbeat", "task-worker")
        if service.internals.registry.names() or service.internals.actor_types
        else ("heartbeat",)
    )
