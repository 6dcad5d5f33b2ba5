"""A worker process, which imports the application, describes it to its parent, and runs it."""

import importlib
import os
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn, cast
lazy import io

import anyio
import psutil

from fogactors.bus.connect import sharing_connections
from fogactors.core.scopes import background, move_on_when
from fogactors.errors import ConfigError, StoppedAtBoot
from fogactors.launch.command import Command, check_store, find_service, start_logging
from fogactors.logs.output import capture_output
from fogactors.parts import first_result, hooks
from fogactors.roles import tier_executor
from fogactors.roles.health import Health
from fogactors.runtime.boot import Stopping, print_stderr, retry_start, with_exit_deadline
from fogactors.runtime.config.gpus import find_gpus
from fogactors.runtime.config.settings import Settings, updated
from fogactors.runtime.discovery import with_instance
from fogactors.runtime.process import ignore_hangups
from fogactors.runtime.program import Program, Workload
from fogactors.runtime.project import checked, config_file, run_main
from fogactors.runtime.workers.child import ParentLink, receive_import_request, reporting_errors
from fogactors.runtime.workers.messages import Manifest
from fogactors.service.connection import hosting
from fogactors.service.eligibility import Eligibility
from fogactors.service.service import Service
from fogactors.service.worker import serve, start_guest_jobs, workload_of
from fogactors.tasks.define.devices import GPU
from fogactors.tasks.define.registry import default_registry
from fogactors.tasks.define.resources import ProcessResources, opened
from fogactors.tasks.run.devices import Devices
from fogactors.tasks.run.process.setup import preload
from fogactors.tasks.slot import output_sink
from fogactors.util.timings import DEFAULT_TIMINGS
from fogactors.wire.calls import reason


def work(command: Command, parent: socket.socket) -> NoReturn:
    """Import the application, describe it to the parent, and run it."""
    ignore_hangups()  # A service manager may signal every process.
    started_at = time.monotonic()
    importlib.invalidate_caches()
    if hasattr(sys.stdout, "reconfigure"):  # Output to a file would otherwise be lost if the process is killed.
        cast("io.TextIOWrapper[Any]", sys.stdout).reconfigure(line_buffering=True)

    request = receive_import_request(parent)
    with reporting_errors(parent):
        for prepare_import in hooks("prepare_import"):
            prepare_import(request)
        targets = _targets(command)
        services = [first_result("load_service", command, target) or find_service(target) for target in targets]
        if command.name == "up":
            _check_services(services)
        settings = _import_tasks(command, targets, services)
        settings = _with_gpus(settings, services)
        worker = Eligibility(settings, command.largest_tier(settings))
        if request.checks_resources:
            _check_child_resources(services, worker)

    # An executor with no registered tasks would only delay tasks that are meant for other executors.
    if command.name == "up":
        has_bare = bool(default_registry.names())
    else:
        has_bare = not services
    manifest = _describe(command, settings, targets, services, has_bare, worker)

    # Child processes repeat these imports, possibly on a busier machine.
    start_s = settings.tasks.process_start_timeout_s + round(2 * (time.monotonic() - started_at))
    settings = updated(settings, {"tasks.process_start_timeout_s": start_s})
    link = ParentLink(parent, manifest)
    settings = _with_assignment(settings, link)

    async def serve_and_report() -> int:
        with reporting_errors(parent):
            return await _serve(command, settings, services, has_bare, link, manifest.stop_s)

    run_main(lambda: with_exit_deadline(serve_and_report()))


def _check_child_resources(services: Sequence[Service], worker: Eligibility) -> None:
    """Open and close the resources that would otherwise be opened only by the first task that needs them."""
    with ExitStack() as stack:
        resources = ProcessResources(stack)
        for service in services:
            for resource in service.internals.child_resources(worker):
                try:
                    resources.get(resource)
                except Exception as error:
                    raise ConfigError(f"cannot open resource {resource.name}: {reason(error)}") from error


def _targets(command: Command) -> tuple[str, ...]:
    """Return the services to run, each as `MODULE:NAME`."""
    if command.name == "tier-executor":
        target = command.settings().tasks.service
        if target:
            return (target,)
    return command.services


def _urls(command: Command, services: Sequence[Service]) -> dict[str, str | None]:
    """Return the URLs that the service of `fogactors worker` specifies. Other commands use only the settings."""
    if command.name != "worker":
        return {}
    return {"bus.url": services[0].url, "store.url": services[0].store}


def _import_tasks(command: Command, targets: Sequence[str], services: Sequence[Service]) -> Settings:
    """Import the task modules, and return the settings after checking them against the application."""
    settings = command.settings(_urls(command, services))
    if command.name == "up" or not services:
        default_registry.import_modules(settings.tasks.modules)
    for target in (*targets, *settings.tasks.modules):  # Child processes import the same modules in the same order.
        preload(target.partition(":")[0])
    settings = checked(settings)  # The rules for bare tasks apply only now that those tasks are imported.
    for service in services:
        service.schedules.declared(settings.schedules)  # Reject invalid schedules before any task starts.
    return settings


def _describe(
    command: Command,
    settings: Settings,
    targets: Sequence[str],
    services: Sequence[Service],
    has_bare: bool,
    worker: Eligibility,
) -> Manifest:
    manifest = Manifest(
        services=tuple(service.name for service in services),
        urls=_urls(command, services),
        environment={name: value for name, value in os.environ.items() if name.startswith("FOGACTORS_")},
        has_tasks=has_bare or any(service.internals.registry.names() for service in services),
        exclusive=_exclusive_parts(services, worker),
        stop_s=shutdown_timeout_s(settings, services),
        memory_mb=psutil.Process().memory_info().rss >> 20,
        has_child_resources=any(service.internals.child_resources(worker) for service in services),
    )
    for describe in hooks("describe"):
        manifest = describe(manifest, targets, settings)
    return manifest


def _exclusive_parts(services: Sequence[Service], worker: Eligibility) -> str:
    """Name the parts of the application that may not work in several processes, or return an empty string."""
    parts: list[str] = []
    resources = (resource for service in services for resource in service.internals.resources(worker))
    exclusive = [resource.name for resource in resources if not resource.per_process]
    if exclusive:
        parts.append(f"resources that lack per_process=True ({', '.join(exclusive)})")
    jobs = (job for service in services for job in service.internals.background_jobs.values())
    if any(job.is_exclusive and worker.accepts(job.on) for job in jobs):
        parts.append("background jobs")
    return " and ".join(parts)


def _with_assignment(settings: Settings, link: ParentLink) -> Settings:
    """Return the settings with the broker URL and the capacity that the parent has assigned."""
    assignment = link.assignment
    if assignment.url:
        settings = with_instance(settings, assignment.url)
    if assignment.share is not None:  # The machine's size must not change when a process is replaced.
        size = assignment.capacity
        settings = updated(settings, {"node.cpu": round(size.cpu, 9), "node.memory_mb": round(size.memory_mb)})
    return settings


def _with_gpus(settings: Settings, services: Sequence[Service]) -> Settings:
    """Return the settings with the machine's GPUs, if a task needs one and the settings do not list them."""
    if GPU not in _needed_kinds(services):
        return settings
    os.environ.setdefault("CUDA_DEVICE_ORDER", "PCI_BUS_ID")  # CUDA then numbers the GPUs as `nvidia-smi` does.
    if GPU in settings.node.devices:
        return settings
    return updated(settings, {"node.provides": (*settings.node.provides, f"{GPU}={','.join(find_gpus())}")})


def _needed_kinds(services: Sequence[Service]) -> set[str]:
    tasks = (task for service in services for task in service.internals.registry.definitions())
    return {kind for task in tasks for kind, _ in task.settings.needs}


def _check_services(services: Sequence[Service]) -> None:
    """Raise `ConfigError` if the services cannot run together on the broker of `fogactors up`."""
    names = [service.name for service in services]
    for service in services:
        if names.count(service.name) > 1:
            raise ConfigError(f"two services are named {service.name}; they would consume each other's tasks")
        if service.url is not None:
            raise ConfigError(
                f"service {service.name} specifies a broker with url=; remove that argument, or run `fogactors worker`"
            )


def shutdown_timeout_s(settings: Settings, services: Sequence[Service]) -> float:
    """Return the shutdown timeout in seconds, including time to stop background jobs and drain handlers and actors."""
    jobs_s = max(
        (job.shutdown_s for service in services for job in service.internals.background_jobs.values()), default=0.0
    )
    stop_s = jobs_s + settings.shutdown.timeout_s
    if any(service.internals.has_messaging for service in services):
        stop_s += DEFAULT_TIMINGS.event_drain_s
    if any(service.internals.actor_types for service in services):
        stop_s += DEFAULT_TIMINGS.event_drain_s
    return stop_s


async def _serve(
    command: Command, settings: Settings, services: list[Service], has_bare: bool, link: ParentLink, stop_s: float
) -> int:
    """Run the application until the parent stops this process. `has_bare` is true if it runs `@task` functions."""
    is_up = command.name == "up"
    tier = command.largest_tier(settings)

    # Several services are added after startup, so that a resource that is slow to open delays only its own service.
    sole = services[0] if len(services) == 1 and not has_bare else None
    if sole is not None:
        workload = workload_of(sole)
        has_executor = bool(workload.registry.names())
    else:
        has_actors = any(service.internals.actor_types for service in services)
        workload = Workload(has_actors=has_actors, added_later=tuple(service.name for service in services))
        has_executor = has_bare
    workload = replace(workload, tiers=(tier,), share=replace(link.part, records_node=not (is_up and settings.uses_up)))

    name = command.name
    if sole and command.name == "worker":
        name = f"worker-{sole.name}"
    if has_executor:
        roles = ("heartbeat", "tier-executor")
        process = tier_executor.name_of(tier, workload.service)
    else:
        roles = ("heartbeat",)
        process = name

    events = start_logging(settings, name)
    capture_output(output_sink)
    stopping = Stopping(stop_s, events)
    health = Health()

    parts = (*roles, partial(serve, sole)) if sole else roles
    start = partial(
        Program.start,
        settings,
        parts,
        workload,
        events=events,
        request_stop=link.stop_all,
        stop=stopping.event,
        health=health,
    )

    devices = Devices(settings.node.devices)
    resources = [resource for service in services for resource in service.internals.resources_on(devices)]
    async with background(stopping.obey_parent), link.connected(health, events, resources), AsyncExitStack() as stack:
        stack.enter_context(sharing_connections(settings.bus.url, f"{settings.node.name}/{process}", settings.timings))
        await stack.enter_async_context(hosting(settings, services, config_file()))
        if sole is not None:
            await stack.enter_async_context(_opened(sole, settings, tier, stopping))
        program = await stack.enter_async_context(retry_start(start, settings.bus.boot_wait_s))
        await stack.enter_async_context(
            background(partial(check_store, program, roles, link.stop_all), partial(link.watch, program, stopping))
        )
        await start_guest_jobs(program, services)
        await _run_services(services, sole, program, link, stopping, is_up=is_up)
        await program.drain()
    return stopping.finish()


def _opened(service: Service, settings: Settings, tier: str, stopping: Stopping) -> AbstractAsyncContextManager[None]:
    """Open the resources of the work that this worker can run, and the service's other resources on first use."""
    internals = service.internals
    devices = Devices(settings.node.devices)
    on_demand = () if settings.bus.is_embedded else internals.on_demand_resources(devices, Eligibility(settings, tier))
    return opened(internals.resources_on(devices), retry_open=True, stop=stopping.event, on_demand=on_demand)


async def _run_services(
    services: list[Service],
    sole: Service | None,
    program: Program,
    link: ParentLink,
    stopping: Stopping,
    *,
    is_up: bool,
) -> None:
    """Start the services concurrently, notify the parent, and wait for a stop. `sole` has already been started."""

    async def run(service: Service, started: anyio.Event) -> None:
        resources = service.internals.resources_on(Devices(program.settings.node.devices))
        with suppress(StoppedAtBoot):
            async with AsyncExitStack() as stack:
                if service is not sole:
                    await stack.enter_async_context(_opened(service, program.settings, program.tiers[0], stopping))
                    await stack.enter_async_context(serve(service, program))
                started.set()
                async with move_on_when(stopping.event.wait):
                    for resource in resources:
                        await resource.wait_until_started()
                announces = (is_up or link.assignment.is_reload) and link.part.number == 1
                if announces and not stopping.event.is_set():
                    print_stderr(f"worker-{service.name} is up")
                await stopping.event.wait()
        started.set()

    async with anyio.create_task_group() as running:
        events = [anyio.Event() for _ in services]
        for service, started in zip(services, events, strict=True):
            running.start_soon(run, service, started)
        for started in events:
            await started.wait()
        await program.wait_ready()
        if not stopping.event.is_set():
            link.ready()
        await stopping.event.wait()
