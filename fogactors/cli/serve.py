"""The long-running commands `fogactors run`, `worker` and `up`, and the `backup` command."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal, cast

import anyio
import typer

from fogactors.bus.connect import sharing_connections
from fogactors.bus.embedded.registry import embedded_broker
from fogactors.cli.application import find_service
from fogactors.cli.common import (
    Imports,
    Json,
    checked,
    load_settings,
    print_result,
    print_stderr,
    run_main,
    state,
    with_discovered,
)
from fogactors.cli.listen import Endpoint, listening, parse_address
from fogactors.cli.reload import Reload, run_with_reloader
from fogactors.cli.unit import OPTION, unit_file
from fogactors.config.container import capacity_of, low_memory_warning, memory_limit_mb
from fogactors.config.load import masked
from fogactors.config.settings import Settings, updated
from fogactors.config.tables import UplinkSettings
from fogactors.core import Events
from fogactors.core.scopes import background
from fogactors.errors import ConfigError, StoppedAtBoot, StoreError, StoreRejected, exit_code
from fogactors.journal import NAME as JOURNAL_FILE
from fogactors.journal import Journal, copy
from fogactors.messaging.session import Session
from fogactors.observe.log import Log, log_to_stderr
from fogactors.observe.probe import probing
from fogactors.roles import CONSOLE, ROLES, UP, Health, tier_executor
from fogactors.runtime.boot import RESTART, Stopping, notify_ready, restart_command, retry_start, with_exit_deadline
from fogactors.runtime.connect import wait_for_store
from fogactors.runtime.discovery import data_directory, memory_directory, with_instance
from fogactors.runtime.instance import INSTANCE_FILE, running_instance
from fogactors.runtime.program import Program, runs_scripts
from fogactors.runtime.recovery import describe
from fogactors.runtime.workers import stop_with
from fogactors.schedules.store import service_of
from fogactors.service.connection import hosting
from fogactors.service.service import Service
from fogactors.service.worker import serve
from fogactors.store.connect import embedded_store
from fogactors.tasks.events import WorkerStuck
from fogactors.tasks.placement import LABEL
from fogactors.tasks.process.setup import preload
from fogactors.tasks.resources import opened
from fogactors.tasks.task import default_registry
from fogactors.tasks.tiers import MAX_SLOTS, Tiers
from fogactors.timings import DEFAULT_TIMINGS

if TYPE_CHECKING:
    from fogactors.edge.site import Site


def _parse_memory(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise typer.BadParameter(
            f"expected a positive number of MiB with no suffix, such as 4096 for 4 GiB, not {text!r}"
        )
    return int(text)


Sync = Literal["full", "normal"]
Tier = Annotated[
    list[str] | None,
    typer.Option("--tier", "-t", metavar="TIER", help="Use the size of this tier instead of the size of the machine."),
]
Labels = Annotated[
    list[str] | None,
    typer.Option("--label", "-l", metavar="LABEL", help="Also run the tasks defined with on=LABEL. Can be repeated."),
]
Cpu = Annotated[
    float | None,
    typer.Option("--cpu", metavar="CORES", min=0.001, max=65_536, help="The cores for tasks; by default all of them."),
]
Memory = Annotated[
    int | None,
    typer.Option(
        "--memory",
        metavar="MIB",
        parser=_parse_memory,
        help="The memory for tasks in MiB; by default nearly all of it.",
    ),
]
Concurrency = Annotated[
    int | None,
    typer.Option(
        "--concurrency",
        "-n",
        min=1,
        max=MAX_SLOTS,
        help="The number of concurrent tasks that declare no CPU or memory; by default 8 per core.",
    ),
]


def run(
    role: Annotated[str, typer.Argument(metavar="ROLE", help=f"One of: {', '.join(ROLES)}.")],
    tier: Tier = None,
    cpu: Cpu = None,
    memory: Memory = None,
    concurrency: Concurrency = None,
    labels: Labels = None,
    imports: Imports = None,
    parent: Annotated[int | None, typer.Option("--parent", hidden=True)] = None,
) -> None:
    """Run one role until SIGTERM or SIGINT, then shut down gracefully."""
    if parent is not None:
        stop_with(parent)
    if role not in ROLES:
        near = get_close_matches(role, ROLES, n=1)
        hint = f" (did you mean {near[0]}?)" if near else ""
        raise ConfigError(f"unknown role {role!r}{hint}; the roles are: {', '.join(ROLES)}")
    settings = _with_labels(_with_capacity(checked(load_settings(imports)), cpu, memory, concurrency), labels)
    size = _largest(settings, tier)
    if role == "metrics-sink" and settings.metrics.port == 0:
        raise ConfigError("[metrics] port is 0; set a port for Prometheus, e.g. FOGACTORS_METRICS__PORT=9464")
    if role == CONSOLE and (problem := _no_console(settings)):
        raise ConfigError(problem)
    service = find_service(settings.tasks.service) if role == "tier-executor" and settings.tasks.service else None
    if not ROLES[role].runs_broker:
        settings = with_discovered(settings, service.name if service else "")
    _require_shared_broker(settings)
    roles = (role,) if ROLES[role].beats else ("heartbeat", role)
    _preload(*settings.tasks.modules, settings.tasks.service if service else "")
    run_main(lambda: with_exit_deadline(_serve(settings, roles, size, role, service)))


def worker(
    service: Annotated[str, typer.Argument(metavar="MODULE:NAME", help="The service, such as shop.jobs:shop.")],
    tier: Tier = None,
    cpu: Cpu = None,
    memory: Memory = None,
    concurrency: Concurrency = None,
    labels: Labels = None,
    reload: Reload = False,
) -> None:
    """Start a worker for a service's tasks, events, calls and actors.

    Runs until SIGTERM or SIGINT, then shuts down gracefully."""
    if reload:
        run_with_reloader([service])
    found = find_service(service)
    settings = _with_labels(checked(load_settings(options={"bus.url": found.url, "store.url": found.store})), labels)
    settings = _with_capacity(with_discovered(settings, found.name), cpu, memory, concurrency)
    _require_shared_broker(settings)
    roles = ("heartbeat", "tier-executor") if found.registry.names() else ("heartbeat",)
    _preload(service, *settings.tasks.modules)
    name = f"worker-{found.name}"
    run_main(lambda: with_exit_deadline(_serve(settings, roles, _largest(settings, tier), name, found)))


def up(
    services: Annotated[
        list[str] | None,
        typer.Argument(metavar="[MODULE:NAME]...", help="Also run workers for these services, such as shop.jobs:shop."),
    ] = None,
    tier: Tier = None,
    labels: Labels = None,
    imports: Imports = None,
    data: Annotated[
        Path | None,
        typer.Option("--data", metavar="DIR", help="The data directory. Defaults to the project's previous one."),
    ] = None,
    memory: Annotated[bool, typer.Option("--memory", help="Keep all data in memory; it is lost on exit.")] = False,
    sync: Annotated[
        Sync, typer.Option("--sync", help="Data survives a power failure with `full`, and a crash with `normal`.")
    ] = "full",
    listen: Annotated[
        str | None,
        typer.Option("--listen", metavar="HOST:PORT", help="The broker address. Defaults to a port on 127.0.0.1."),
    ] = None,
    uplink: Annotated[
        str | None,
        typer.Option("--uplink", metavar="URL", help="Run as an edge site that forwards other services' tasks here."),
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="The node or site name. Defaults to the host name.")
    ] = None,
    reload: Reload = False,
    service_file: Annotated[
        bool, typer.Option(OPTION, help="Print a systemd unit file that runs this command, and exit.")
    ] = False,
) -> None:
    """Start an embedded broker, store and workers.

    Runs until SIGTERM or SIGINT, then shuts down gracefully."""
    if reload and service_file:
        raise ConfigError(f"--reload is for development, and cannot be combined with {OPTION}")
    if uplink and service_file and masked(uplink) != uplink:
        raise ConfigError(
            "a unit file must not contain the password in --uplink; set FOGACTORS_UPLINK__URL_FILE instead"
        )
    options = {"uplink.url": uplink, "node.name": name}
    restart = restart_command()
    scratch = run_with_reloader([*(services or ()), *(imports or ())], data) if reload else None
    try:
        found = [find_service(each) for each in dict.fromkeys(services or ())]
        _check_services(found)
        settings, is_loaded = checked(load_settings(imports, options, is_client=False)), True
    except ConfigError as error:
        if not reload:
            raise
        # Run the broker and the store anyway, so that clients can submit tasks while the developer fixes the error.
        settings, is_loaded, found = load_settings(is_client=False, options=options), False, []
        # The services are not loaded, so an uplink would wrongly forward their tasks to the center.
        settings = replace(updated(settings, {"tasks.modules": ()}), uplink=UplinkSettings())
        print_stderr(f"{error}; running without workers, and waiting for a change")
    settings = _with_labels(settings, labels)
    address = None if listen is None else parse_address(listen)
    if (data is not None or memory or address) and not settings.bus.is_embedded:
        raise ConfigError(
            "--data, --memory and --listen apply to the embedded broker, but [bus] url specifies an external broker"
        )
    if data is not None and memory:
        raise ConfigError("--data and --memory are mutually exclusive; specify only one")
    if settings.uplink.url and (memory or not settings.bus.is_embedded):
        conflict = "--memory" if memory else "[bus] url"
        raise ConfigError(f"an edge site keeps its backlog in the embedded broker's data directory; remove {conflict}")
    size = _largest(settings, tier)
    if service_file:
        print(unit_file(sys.argv[1:], _stop_budget_s(settings, found)), end="")
        return
    for table in settings.schedules:
        if is_loaded and (owner := service_of(table.name)) not in (each.name for each in found):
            print_stderr(
                f'[schedules."{table.name}"]: service {owner} is not running here; start its worker, or fix the name'
            )
    default_registry.import_modules(settings.tasks.modules)
    _preload(*services or (), *settings.tasks.modules)
    # An executor with no registered tasks would only delay tasks that are meant for other executors.
    roles = UP if is_loaded and default_registry.names() else tuple(role for role in UP if role != "tier-executor")
    hint = (
        "next, in another terminal: fogactors worker MODULE:NAME"
        if is_loaded and not (found or settings.uplink.url)
        else ""
    )

    async def main() -> int:
        if not settings.bus.is_embedded:
            return await _serve(settings, roles, size, "up", others=found)
        async with _without_data(scratch) if memory else _with_data(data, found, sync) as (directory, journal):
            if journal is not None and is_loaded and not settings.uplink.url:
                _warn_about_backlog(journal, found)
            endpoint = Endpoint(directory / INSTANCE_FILE, address, settings.up.password)
            code = await _serve(settings, roles, size, "up", others=found, journal=journal, at=endpoint, hint=hint)
        return restart() if code == RESTART else code

    run_main(lambda: with_exit_deadline(main()))


def _preload(*targets: str) -> None:
    """Make child processes import the modules that this process was given, in the same order."""
    for target in filter(None, targets):
        preload(target.partition(":")[0])


def _require_shared_broker(settings: Settings) -> None:
    """Raise `ConfigError` if the broker is embedded.

    Other processes can reach an embedded broker only if it runs in `fogactors up`.
    """
    if settings.bus.is_embedded:
        raise ConfigError(
            "[bus] url is memory://, so clients cannot submit tasks to this process; start `fogactors up`, or set "
            "FOGACTORS_BUS__URL to a RabbitMQ URL and FOGACTORS_STORE__URL to a Redis URL"
        )


def _check_services(services: Sequence[Service]) -> None:
    """Raise `ConfigError` if the services cannot run together on this process's broker."""
    names = [each.name for each in services]
    for each in services:
        if names.count(each.name) > 1:
            raise ConfigError(f"two services are named {each.name}; they would consume each other's tasks")
        if each.url is not None:
            raise ConfigError(
                f"service {each.name} specifies a broker with url=; remove that argument, or run `fogactors worker`"
            )


def backup(
    data: Annotated[Path, typer.Argument(metavar="DIR", help="The data directory of `fogactors up`.")],
    target: Annotated[Path, typer.Argument(metavar="TARGET", help="A new directory, usable with `up --data`.")],
    json: Json = False,
) -> None:
    """Back up the data of `fogactors up`, even while it is running."""
    size = copy(data, target)
    if (data / INSTANCE_FILE).exists():  # Include the instance file so that a restored instance keeps its URL.
        (target / INSTANCE_FILE).touch(mode=0o600)
        shutil.copyfile(data / INSTANCE_FILE, target / INSTANCE_FILE)
    print_result(json, {"target": str(target), "bytes": size}, f"{target}: {size / 2**20:.1f} MiB")


@asynccontextmanager
async def _without_data(scratch: Path | None) -> AsyncGenerator[tuple[Path, Journal | None]]:
    """Yield the directory for the instance file of `--memory`, and a journal if there is one.

    Only `--reload` needs a journal, to keep the data across restarts. It is stored in the `scratch` directory.
    """
    directory = memory_directory()
    if other := running_instance(directory / INSTANCE_FILE):
        raise ConfigError(
            f"`fogactors up --memory` is already running in this directory as process {other.pid}", code="in_use"
        )
    async with Journal.open(scratch, sync="normal") if scratch else nullcontext() as journal:
        yield directory, journal


@asynccontextmanager
async def _with_data(
    folder: Path | None, services: Sequence[Service], sync: Sync
) -> AsyncGenerator[tuple[Path, Journal]]:
    """Yield the data directory and its open journal. The project's data directory is used by default."""
    async with AsyncExitStack() as stack:
        try:
            folder = folder or data_directory([each.name for each in services])
            is_new = not await anyio.to_thread.run_sync(os.path.lexists, folder / JOURNAL_FILE)
            journal = await stack.enter_async_context(Journal.open(folder, sync=sync))
        except ConfigError as error:
            raise ConfigError(f"{error}; use --data DIR, or --memory to disable persistence") from error
        for loss in journal.losses:
            print_stderr(f"the data file was damaged, and is kept as {folder / loss.file}: {describe(loss)}")
        print_stderr(f"data is in {folder}{' (new, empty)' if is_new else ''}")
        yield folder, journal


def _warn_about_backlog(journal: Journal, services: Sequence[Service]) -> None:
    """Warn if the journal contains the backlog of an edge site, which cannot be forwarded without an uplink."""
    if "uplink" not in journal.entries:
        return
    # Only an edge site needs these modules.
    from fogactors.edge.backlog import count_stranded
    from fogactors.ops.problems import count_of

    if count := count_stranded(journal, [each.name for each in services]):
        print_stderr(
            f"the data directory contains an edge site's backlog ({count_of(count, 'message')}), but no uplink is "
            "configured to forward it; restart with --uplink, or set [uplink] url"
        )


def _with_capacity(settings: Settings, cpu: float | None, memory_mb: int | None, concurrency: int | None) -> Settings:
    """Return the settings with the given command-line options applied."""
    given = {"node.cpu": cpu, "node.memory_mb": memory_mb, "executor.concurrency": concurrency}
    return updated(settings, {key: value for key, value in given.items() if value})


def _with_labels(settings: Settings, labels: list[str] | None) -> Settings:
    """Return the settings with the given labels added to `[node] labels`."""
    for label in labels or ():
        if not LABEL.fullmatch(label):
            raise ConfigError(
                f"invalid label {label!r}: use at most 63 letters, digits, hyphens and underscores; "
                "to specify several labels, repeat --label"
            )
    return updated(settings, {"node.labels": tuple(sorted({*settings.node.labels, *(labels or ())}))})


def _largest(settings: Settings, wanted: list[str] | None) -> str:
    """Return the largest tier in `wanted`, or "" if there is none. A tier's workers also serve all smaller tiers."""
    names = [tier.name for tier in settings.tiers]
    unknown = next((name for name in wanted or () if name not in names), None)
    if unknown is not None:
        raise ConfigError(f"unknown tier {unknown!r}; [tiers] defines: {', '.join(names)}")
    return max(wanted or (), key=names.index, default="")


def _print_capacity(settings: Settings, tier: str) -> None:
    tiers, capacity = Tiers(settings.tiers), capacity_of(settings, tier)
    served = tiers.up_to(tier) if tier else tiers.served_by(capacity.size)
    slots = capacity.size.count(capacity.need(tiers.get(tier) if tier else tiers.lightest))
    print_stderr(f"capacity: {capacity.size}; concurrency: {slots}; tiers: {', '.join(each.name for each in served)}")
    if settings.node.labels:
        print_stderr(f"labels: {', '.join(settings.node.labels)}")
    if tier and (text := low_memory_warning(tier, served[-1].memory_mb, memory_limit_mb())):
        print(f"fogactors: {text}", file=sys.stderr)


async def _serve(
    settings: Settings,
    roles: tuple[str, ...],
    tier: str,
    name: str,
    service: Service | None = None,
    *,
    others: Sequence[Service] = (),
    journal: Journal | None = None,
    at: Endpoint | None = None,
    hint: str = "",
) -> int:
    if "tier-executor" in roles or any(each.registry.names() for each in others):
        _print_capacity(settings, tier)
    hosted = list(filter(None, (service, *others)))
    for each in hosted:
        each.schedules.declared(settings.schedules)  # Reject invalid schedules before any task starts.
    events = Events()
    log_to_stderr(settings.log.level, settings.log.format, node=settings.node.name, role=name)
    Log().attach(events)
    broker = any(ROLES[role].runs_broker for role in roles)
    # An unrecoverable actor failure normally stops the process. A process that runs a broker is exempt, because only
    # an operator should stop a broker.
    budget_s = settings.cluster.stop_budget_s if broker else _stop_budget_s(settings, [service, *others])
    stopping = Stopping(budget_s, None if broker else events)
    # `fogactors up` keeps running even if threads are stuck, because other processes depend on its broker and store.
    events.subscribe(_explain_stuck_threads if at else stopping.on_stuck_threads, lambda kind: kind is WorkerStuck)
    is_executor = "tier-executor" in roles and name != "up"
    process = tier_executor.name_of(tier, service.name if service else "") if is_executor else name

    @asynccontextmanager
    async def start(health: Health) -> AsyncGenerator[Program]:
        async with (
            Program.start(
                settings,
                roles,
                tier=tier,
                events=events,
                request_stop=stopping.request,
                stop=stopping.event,
                health=health,
                registry=service.registry if service else default_registry,
                needs=_needs(service),
                service=service.name if service else "",
                has_actors=bool(service and service.actor_types),
                added_later=tuple(each.name for each in others),
                journal=journal,
                is_shared=name == "up",
            ) as program,
            serve(service, program, settings.store.url) if service else nullcontext(),
        ):
            yield program

    async with background(stopping.watch_signals):
        with (
            probing(settings.probe.host, settings.probe.port, dead_s=settings.heartbeat.loop_dead_s) as health,
            sharing_connections(settings.bus.url, f"{settings.node.name}/{process}", settings.timings),
        ):
            async with (
                hosting(settings, hosted, state.config),
                opened(service.resources, retry_open=True, stop=stopping.event) if service else nullcontext(),
                retry_start(partial(start, health), settings.bus.boot_wait_s) as program,
                _uplink(program, journal, others) as site,
                _share_servers(program, at, others, hint) if at else nullcontext(settings) as client_settings,
                background(partial(_check_store, program, roles, stopping)),
                background(partial(_restart_if_damaged, journal, stopping)) if journal else nullcontext(),
                _console(program, client_settings, name) if name in ("up", CONSOLE) else nullcontext(),
                anyio.create_task_group() as workers,
            ):
                for each in others:
                    workers.start_soon(_work, program, each, site, stopping.event)
                _announce(settings, name)
                await stopping.event.wait()
    return stopping.finish()


async def _check_store(program: Program, roles: tuple[str, ...], stopping: Stopping) -> None:
    """Check the store as soon as it is reachable, and shut down gracefully if it cannot be used."""
    store = program.clients.store
    try:
        await wait_for_store(program.settings, store, runs_scripts=runs_scripts(roles))
    except StoreRejected as error:
        print_stderr(str(error))
        # Only an operator should stop a broker, and the console is needed to diagnose the problem.
        if CONSOLE not in roles and not any(ROLES[role].runs_broker for role in roles):
            stopping.request(exit_code(error))
        return
    with suppress(StoreError):
        if runs_scripts(roles) and (await store.transport.describe()).get("aof_enabled") == 0:
            print_stderr("Redis has appendonly no, so a restart loses results, flows and schedules; set appendonly yes")


async def _restart_if_damaged(journal: Journal, stopping: Stopping) -> None:
    await journal.damaged.wait()
    print_stderr(f"{journal.path} is damaged; draining, and then restarting to salvage the intact records")
    stopping.request(RESTART)


def _explain_stuck_threads(event: object) -> None:
    print_stderr(
        f"threads of {cast('WorkerStuck', event).names} are stuck past their time limits and cannot be stopped; "
        "other tasks continue, but these tasks may have to wait until you restart `fogactors up`; "
        "add timeouts to their blocking calls, or define them with process=True"
    )


def _stop_budget_s(settings: Settings, services: Sequence[Service | None]) -> float:
    """Return the shutdown timeout in seconds, including time to stop background jobs and drain handlers and actors."""
    jobs_s = max((job.shutdown_s for each in services if each for job in each.background_jobs.values()), default=0.0)
    messages_s = DEFAULT_TIMINGS.event_drain_s if any(each and each.has_messaging for each in services) else 0.0
    actors_s = DEFAULT_TIMINGS.event_drain_s if any(each and each.actor_types for each in services) else 0.0
    return jobs_s + settings.shutdown.timeout_s + messages_s + actors_s


def _needs(service: Service | None) -> tuple[str, ...]:
    """Return the `[users]` roles that a service's worker needs. These roles determine which queues must exist."""
    if service is None:
        return ()
    return ("heartbeat", "task-worker") if service.registry.names() or service.actor_types else ("heartbeat",)


async def _work(program: Program, service: Service, site: Site | None, stop: anyio.Event) -> None:
    # The broker is already running at this point, so opening a service's resources cannot delay the broker's startup.
    with suppress(StoppedAtBoot), service.connection.pinned():
        async with (
            opened(service.resources, retry_open=True, stop=stop),
            serve(service, program, program.settings.store.url),
            background(partial(site.serve, service.name, service.registry)) if site else nullcontext(),
        ):
            print_stderr(f"worker-{service.name} is up")
            await stop.wait()


@asynccontextmanager
async def _uplink(
    program: Program, journal: Journal | None, services: Sequence[Service]
) -> AsyncGenerator[Site | None]:
    """Run the uplink if this process is an edge site."""
    if journal is None or not program.settings.uplink.url:
        yield None
        return
    from fogactors.edge.site import Site  # Only an edge site needs this package.

    settings, names = program.settings, [each.name for each in services]
    async with Site.start(program, journal, names) as site:
        local = ", ".join(sorted({*names, *settings.uplink.local})) or "none"
        print_stderr(f"site {settings.node.name} forwards to {masked(settings.uplink.url)}; local services: {local}")
        yield site


@asynccontextmanager
async def _share_servers(
    program: Program, endpoint: Endpoint, workers: Sequence[Service], hint: str
) -> AsyncGenerator[Settings]:
    """Expose this process's broker and store to other processes, and yield the settings for connecting to them."""
    # These modules are imported here, because other commands do not need them.
    from fogactors.ops.migrate import serving_migration
    from fogactors.ops.queues import serving_queues

    broker, keyspace = embedded_broker(program.settings.bus.url), embedded_store(program.settings.store.url)
    async with (
        Session.open(program.settings.bus.url, "store") as session,
        serving_migration(session, program.settings, broker, keyspace),
        serving_queues(session, broker),
        listening(broker, keyspace, endpoint, [each.name for each in workers]) as url,
    ):
        if hint:
            print_stderr(hint)
        yield with_instance(program.settings, url)


def _no_console(settings: Settings) -> str:
    """Return the reason why the console cannot start, or an empty string if it can."""
    if not settings.console.port:
        return "the console is disabled because [console] port is 0"
    if not all(map(find_spec, ("jinja2", "starlette", "uvicorn"))):
        return "the console requires the [web] extra: pip install 'path/to/fogactors[web]'"
    return ""


@asynccontextmanager
async def _console(program: Program, settings: Settings, name: str) -> AsyncGenerator[None]:
    if problem := _no_console(settings):
        print_stderr(problem)
        yield
        return
    from fogactors.web.server import serving_console

    async with serving_console(program, settings, is_guest=name != CONSOLE) as url:
        print_stderr(f"the console is at {url}")
        yield


def _announce(settings: Settings, name: str) -> None:
    """Notify the user and systemd that the process is ready."""
    if name == "up":
        print_stderr("to monitor queues and workers: fogactors status --watch")
    where = "" if settings.bus.is_embedded else f" on {masked(settings.bus.url)}"
    print_stderr(f"{name} is up{where} (stop with Ctrl-C or SIGTERM)")
    notify_ready()
