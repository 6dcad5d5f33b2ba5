"""The long-running commands `fogactors run`, `worker` and `up`, and the `backup` command."""

from __future__ import annotations

import math
import os
import shutil
import sys
from collections.abc import AsyncGenerator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from difflib import get_close_matches
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NoReturn
from urllib.parse import urlsplit

import anyio
import typer
from msgspec.structs import replace

from fogactors.bus.connect import sharing_connections
from fogactors.bus.hosts import parse_hosts
from fogactors.cli.celery import CeleryApp, NoBeat, Pool, Queues, with_celery
from fogactors.cli.common import (
    Imports,
    Json,
    print_result,
    print_stderr,
    run_main,
    with_discovered,
)
from fogactors.cli.hangup import watch_hangups
from fogactors.cli.listen import CERTIFICATE_FILE, Endpoint, listening, parse_address
from fogactors.cli.reload import Reload
from fogactors.cli.unit import OPTION, unit_file
from fogactors.cli.workers import Application, Options, WorkerCommand, check_store, start_logging
from fogactors.core.scopes import background, move_on_when
from fogactors.edge.gateway import start_gateway
from fogactors.embedded.broker.registry import embedded_broker
from fogactors.embedded.journal import NAME as JOURNAL_FILE
from fogactors.embedded.journal import Journal, copy
from fogactors.embedded.store.registry import embedded_store
from fogactors.errors import ConfigError
from fogactors.features.messaging.session import Session
from fogactors.features.schedules.store import service_of
from fogactors.roles.health import OK
from fogactors.roles.registry import CONSOLE, ROLES, UP
from fogactors.runtime.boot import RESTART, Stopping, notify_ready, retry_start, with_exit_deadline
from fogactors.runtime.config.load import masked
from fogactors.runtime.config.settings import Settings, updated
from fogactors.runtime.config.tables import UplinkSettings
from fogactors.runtime.config.token import PREFIX as TOKEN_PREFIX
from fogactors.runtime.config.token import decode_token
from fogactors.runtime.discovery import data_directory, memory_directory, with_instance
from fogactors.runtime.instance import INSTANCE_FILE, running_instance
from fogactors.runtime.observe.probe import probing
from fogactors.runtime.program import Program
from fogactors.runtime.recovery import describe
from fogactors.runtime.workers.report import report_problems
from fogactors.tasks.payloads.served import FOLDER, backing_up
from fogactors.tasks.tiers import MAX_PROCESSES, MAX_SLOTS
from fogactors.wire.url import join_address

if TYPE_CHECKING:
    from fogactors.edge.site import Site

WORKERS_START_S: Final = 5.0
"""The longest time for which `up` waits for its workers before it reports that it is ready, in seconds."""
METRICS_PORT: Final = 9464
"""The port of `run metrics-sink` if `[metrics] port` is not set. OpenTelemetry's Prometheus exporter also uses it."""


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
_MEMORY: Any = {
    "metavar": "MIB",
    "parser": _parse_memory,
    "help": "The memory for tasks in MiB; by default nearly all.",
}
Memory = Annotated[int | None, typer.Option("--memory-mb", "--memory", **_MEMORY)]
MemoryMb = Annotated[int | None, typer.Option("--memory-mb", **_MEMORY)]
"""The spelling for `up`, whose `--memory` option disables persistence."""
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


Processes = Annotated[
    int | None,
    typer.Option(
        "--processes", "-p", min=1, max=MAX_PROCESSES, help="The number of worker processes; usually one per core."
    ),
]


def run(
    role: Annotated[str, typer.Argument(metavar="ROLE", help=f"One of: {', '.join(ROLES)}.")],
    tier: Tier = None,
    cpu: Cpu = None,
    memory: Memory = None,
    concurrency: Concurrency = None,
    processes: Processes = None,
    labels: Labels = None,
    imports: Imports = None,
) -> None:
    """Run one role until SIGTERM or SIGINT, then shut down gracefully."""
    if role not in ROLES:
        near = get_close_matches(role, ROLES, n=1)
        hint = f" (did you mean {near[0]}?)" if near else ""
        raise ConfigError(f"unknown role {role!r}{hint}; the roles are: {', '.join(ROLES)}")
    job = WorkerCommand(role, (), imports, _capacity(cpu, memory, concurrency, processes), labels, tier)
    if role == "tier-executor":
        _run_workers(job)
    settings = job.settings()
    job.size(settings)
    if role == "metrics-sink" and settings.metrics.port == 0:
        settings = replace(settings, metrics=replace(settings.metrics, port=METRICS_PORT))
    if role == CONSOLE and (problem := _no_console(settings)):
        raise ConfigError(problem)
    if not ROLES[role].runs_broker:
        settings = with_discovered(settings)
    _require_shared_broker(settings)
    roles = (role,) if ROLES[role].beats else ("heartbeat", role)
    run_main(lambda: with_exit_deadline(_serve(settings, roles, role)))


def worker(
    service: Annotated[
        str | None, typer.Argument(metavar="[MODULE:NAME]", help="The service, such as shop.jobs:shop.")
    ] = None,
    tier: Tier = None,
    cpu: Cpu = None,
    memory: Memory = None,
    concurrency: Concurrency = None,
    processes: Processes = None,
    labels: Labels = None,
    reload: Reload = False,
    celery: CeleryApp = None,
    queues: Queues = None,
    pool: Pool = None,
    no_beat: NoBeat = False,
) -> None:
    """Start a worker for a service's tasks, events, calls and actors.

    Runs until SIGTERM or SIGINT, then shuts down gracefully."""
    options = _capacity(cpu, memory, concurrency, processes)
    targets = with_celery([service] if service else [], celery, queues, pool, no_beat)
    if len(targets) != 1:
        raise ConfigError("specify either a service, such as shop.jobs:shop, or a Celery application with --celery")
    _run_workers(WorkerCommand("worker", targets, None, options, labels, tier, reload))


def _run_workers(job: WorkerCommand) -> NoReturn:
    """Run the parent of `fogactors worker` or `fogactors run tier-executor`."""
    with Application.load(job) as application:
        if (manifest := application.manifest) is None:
            run_main(application.wait_for_fix)
        job.size(settings := job.settings(manifest.urls))
        settings = with_discovered(settings, service := next(iter(manifest.services), ""))
        _require_shared_broker(settings)
        name = f"worker-{service}" if job.name == "worker" else job.name
        run_main(lambda: _serve(settings, (), name, application))


def up(
    services: Annotated[
        list[str] | None,
        typer.Argument(metavar="[MODULE:NAME]...", help="Also run workers for these services, such as shop.jobs:shop."),
    ] = None,
    tier: Tier = None,
    cpu: Cpu = None,
    memory_mb: MemoryMb = None,
    concurrency: Concurrency = None,
    processes: Processes = None,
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
    join: Annotated[
        str | None,
        typer.Option("--join", metavar="TOKEN", help="Run as an edge site, with a token from `site add` or its file."),
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", help="The node name. Defaults to the host name.")
    ] = None,
    reload: Reload = False,
    service_file: Annotated[
        bool, typer.Option(OPTION, help="Print a systemd unit file that runs this command, and exit.")
    ] = False,
    celery: CeleryApp = None,
    queues: Queues = None,
    pool: Pool = None,
    no_beat: NoBeat = False,
) -> None:
    """Start an embedded broker, store and workers.

    Runs until SIGTERM or SIGINT, then shuts down gracefully."""
    if reload and service_file:
        raise ConfigError(f"--reload is for development, and cannot be combined with {OPTION}")
    if join and join.startswith(TOKEN_PREFIX) and service_file:
        raise ConfigError("a unit file must not contain the token; save it in a file, and pass that file to --join")
    if join is not None and not join.startswith(TOKEN_PREFIX):
        join = _read_token(join)
    if join and name not in (None, site := decode_token(join)[0]):
        raise ConfigError(f"the token belongs to site {site}, not {name}; remove --name, or use another token")
    address = None if listen is None else parse_address(listen)
    if data is not None and memory:
        raise ConfigError("--data and --memory are mutually exclusive; specify only one")
    options = {**_capacity(cpu, memory_mb, concurrency, processes), "uplink.token": join, "node.name": name}
    targets = with_celery(services, celery, queues, pool, no_beat)
    job = WorkerCommand("up", targets, imports, options, labels, tier, reload)
    with Application.load(job, data) as application:
        settings = job.settings()
        manifest = application.manifest
        job.size(settings)
        if (data is not None or memory or address) and not settings.bus.is_embedded:
            raise ConfigError(
                "--data, --memory and --listen apply to the embedded broker, but [bus] url specifies an external broker"
            )
        if settings.uplink.token and (memory or not settings.bus.is_embedded):
            conflict = "--memory" if memory else "[bus] url"
            raise ConfigError(
                f"an edge site keeps its backlog in the embedded broker's data directory; remove {conflict}"
            )
        if service_file:
            print(unit_file(sys.argv[1:], application.stop_s(settings)), end="")
            return
        names = manifest.services if manifest else ()
        if application.is_broken:
            # Run the broker and the store anyway, so that clients can submit tasks while the developer fixes the error.
            # The services are unknown, so an uplink would wrongly forward their tasks to the center.
            settings = replace(settings, uplink=UplinkSettings())
        for table in () if application.is_broken else settings.schedules:
            if (owner := service_of(table.name)) not in names:
                text = f"service {owner} is not running here; start its worker, or fix the name"
                print_stderr(f'[schedules."{table.name}"]: {text}')
        settings, roles = (
            updated(settings, {"tasks.modules": ()}),
            tuple(each for each in UP if each != "tier-executor"),
        )

        async def main() -> int:
            if not settings.bus.is_embedded:
                return await _serve(settings, roles, "up", application)
            async with _without_data() if memory else _with_data(data, names, sync) as (directory, journal):
                if journal is not None and not application.is_broken and not settings.uplink.token:
                    _warn_about_backlog(journal, names)
                endpoint = Endpoint(directory / INSTANCE_FILE, address, settings.up.password)
                return await _serve(settings, roles, "up", application, journal, endpoint)

        run_main(lambda: with_exit_deadline(main()))


def _read_token(path: str) -> str:
    try:
        return Path(path).read_text(errors="replace").strip() or "(empty)"
    except OSError as error:  # The message omits the path, because it could be a damaged token.
        text = f"cannot read the --join file: {error.strerror}; pass a token from `fogactors site add`, or its file"
        raise ConfigError(text) from None


def _capacity(cpu: float | None, memory_mb: int | None, concurrency: int | None, processes: int | None) -> Options:
    """Return the settings that correspond to a worker's command-line options."""
    given = {"node.cpu": cpu, "node.memory_mb": memory_mb}
    given |= {"executor.concurrency": concurrency, "executor.processes": processes}
    return {key: str(value) for key, value in given.items() if value}


def _require_shared_broker(settings: Settings) -> None:
    """Raise `ConfigError` if the broker is embedded.

    Other processes can reach an embedded broker only if it runs in `fogactors up`.
    """
    if settings.bus.is_embedded:
        raise ConfigError(
            "[bus] url is memory://, so clients cannot submit tasks to this process; start `fogactors up`, or set "
            "FOGACTORS_BUS__URL to a RabbitMQ URL and FOGACTORS_STORE__URL to a Redis URL"
        )


def backup(
    data: Annotated[Path, typer.Argument(metavar="DIR", help="The data directory of `fogactors up`.")],
    target: Annotated[Path, typer.Argument(metavar="TARGET", help="A new directory, usable with `up --data`.")],
    json: Json = False,
) -> None:
    """Back up the data of `fogactors up`, even while it is running."""
    try:
        with backing_up(data, target):
            size = copy(data, target)
    except OSError as error:
        raise ConfigError(f"the backup in {target} is incomplete; its payloads cannot be copied: {error}") from error
    size += sum(each.stat().st_size for each in (target / FOLDER).iterdir())
    for name in (INSTANCE_FILE, CERTIFICATE_FILE):  # A restored instance keeps its URL and its sites' tokens.
        if (data / name).exists():
            (target / name).touch(mode=0o600)
            shutil.copyfile(data / name, target / name)
    print_result(json, {"target": str(target), "bytes": size}, f"{target}: {size / 2**20:.1f} MiB")


@asynccontextmanager
async def _without_data() -> AsyncGenerator[tuple[Path, None]]:
    """Yield the directory for the instance file of `--memory`, which has no journal."""
    directory = memory_directory()
    if other := running_instance(directory / INSTANCE_FILE):
        raise ConfigError(
            f"`fogactors up --memory` is already running in this directory as process {other.pid}", code="in_use"
        )
    yield directory, None


@asynccontextmanager
async def _with_data(folder: Path | None, services: Sequence[str], sync: Sync) -> AsyncGenerator[tuple[Path, Journal]]:
    """Yield the data directory and its open journal. The project's data directory is used by default."""
    async with AsyncExitStack() as stack:
        try:
            folder = folder or data_directory(services)
            is_new = not await anyio.to_thread.run_sync(os.path.lexists, folder / JOURNAL_FILE)
            journal = await stack.enter_async_context(Journal.open(folder, sync=sync))
        except ConfigError as error:
            fix = ", or start a second server with" if error.code == "in_use" else "; use"
            raise ConfigError(f"{error}{fix} --data DIR, or --memory to disable persistence") from error
        for loss in journal.losses:
            print_stderr(f"the data file was damaged, and is kept as {folder / loss.file}: {describe(loss)}")
        print_stderr(f"data is in {folder}{' (new, empty)' if is_new else ''}")
        yield folder, journal


def _warn_about_backlog(journal: Journal, services: Sequence[str]) -> None:
    """Warn if the journal contains the backlog of an edge site, which cannot be forwarded without an uplink."""
    if "uplink" not in journal.entries:
        return
    # Only an edge site needs these modules.
    from fogactors.edge.backlog import count_stranded
    from fogactors.ops.problems import count_of

    if count := count_stranded(journal, services):
        print_stderr(
            f"the data directory contains an edge site's backlog ({count_of(count, 'message')}), but no uplink is "
            "configured to forward it; restart with --join TOKEN"
        )


async def _serve(
    settings: Settings,
    roles: tuple[str, ...],
    name: str,
    application: Application | None = None,
    journal: Journal | None = None,
    at: Endpoint | None = None,
) -> int:
    """Run the roles in this process, and the application in worker processes, until the command is stopped."""
    events = start_logging(settings, name)
    broker = any(ROLES[role].runs_broker for role in roles)
    workers = application and application.workers(settings)
    # An unrecoverable actor failure normally stops the process. A process that runs a broker is exempt, because only
    # an operator should stop a broker.
    budget_s = application.stop_s(settings) if application else settings.shutdown.timeout_s
    stopping = Stopping(settings.cluster.stop_budget_s if broker else budget_s, None if broker else events)
    services = application.manifest.services if application and application.manifest else ()

    def start() -> AbstractAsyncContextManager[Program]:
        options: dict[str, Any] = {"request_stop": stopping.request, "stop": stopping.event, "health": health}
        return Program.start(settings, roles, events=events, journal=journal, is_shared=name == "up", **options)

    async with background(stopping.watch_signals), AsyncExitStack() as stack:
        probes = probing(settings.probe.host, settings.probe.port, dead_s=settings.heartbeat.loop_dead_s)
        health = stack.enter_context(probes)
        reachable = settings
        site = None
        if roles:
            label = f"{settings.node.name}/{name}"
            is_gateway = "dlq-reaper" in roles
            stack.enter_context(sharing_connections(settings.bus.url, label, settings.timings, is_exclusive=is_gateway))
            program = await stack.enter_async_context(retry_start(start, settings.bus.boot_wait_s))
            if journal is not None and settings.uplink.token:
                site = await stack.enter_async_context(_uplink(program, journal, services))
            elif is_gateway:
                await stack.enter_async_context(background(partial(start_gateway, program)))
            if at is not None:
                reachable = await stack.enter_async_context(_share_servers(program, at, services))
            await stack.enter_async_context(background(partial(check_store, program, roles, stopping.request)))
            if journal is not None:
                await stack.enter_async_context(background(partial(_restart_if_damaged, journal, stopping)))
            if name in ("up", CONSOLE):
                await stack.enter_async_context(_console(program, reachable, name))
        if workers is not None:
            health.workers = workers.checks
            await stack.enter_async_context(
                workers.running(reachable.bus.url if reachable.uses_up else "", stopping, events)
            )
            await stack.enter_async_context(background(partial(report_problems, workers, reachable, name)))
        if application is not None:
            await stack.enter_async_context(background(partial(watch_hangups, workers, stopping)))
            await anyio.lowlevel.checkpoint()  # Install the signal handler before announcing readiness.
        if workers is not None:
            # A resource that does not open must not delay the broker's clients.
            with anyio.move_on_after(WORKERS_START_S if roles else math.inf):
                async with move_on_when(stopping.event.wait):
                    await workers.wait_ready()
        elif at is not None and not (settings.uplink.token or (application and application.is_broken)):
            print_stderr("next, in another terminal: fogactors worker MODULE:NAME")
        if site is not None:  # The workers have started, so the first report does not list them as missing.
            from fogactors.ops.sites import send_reports

            version = application.manifest.version if application and application.manifest else ""
            await stack.enter_async_context(background(partial(send_reports, reachable, site.uplink, version)))
        health.program = OK
        if not stopping.event.is_set():
            _announce(settings, name)
        async with background(partial(application.reload, workers, stopping)) if application else nullcontext():
            await stopping.event.wait()
        health.program = "stopping"
    return stopping.finish()


async def _restart_if_damaged(journal: Journal, stopping: Stopping) -> None:
    await journal.damaged.wait()
    print_stderr(f"{journal.path} is damaged; draining, and then restarting to salvage the intact records")
    stopping.request(RESTART)


@asynccontextmanager
async def _uplink(program: Program, journal: Journal, services: tuple[str, ...]) -> AsyncGenerator[Site]:
    from fogactors.edge.site import Site  # Only an edge site needs this module.

    async with Site.start(program, journal, services) as site:
        center = parse_hosts(site.uplink.settings.bus.url)
        local = ", ".join(sorted(site.services)) or "none"
        address = ", ".join(join_address(*each) for each in center.hosts)
        print_stderr(f"site {site.uplink.name} forwards to {address}; local services: {local}")
        yield site


@asynccontextmanager
async def _share_servers(program: Program, endpoint: Endpoint, services: Sequence[str]) -> AsyncGenerator[Settings]:
    """Expose this process's broker and store to other processes, and yield the settings for connecting to them."""
    # These modules are imported here, because other commands do not need them.
    from fogactors.ops.migrate import serving_migration
    from fogactors.ops.queues import serving_queues

    broker = embedded_broker(program.settings.bus.url)
    keyspace = embedded_store(program.settings.store.url)
    async with (
        Session.open(program.settings.bus.url, "store") as session,
        serving_migration(session, program.settings, broker, keyspace),
        serving_queues(session, broker),
        listening(broker, keyspace, endpoint, services) as url,
    ):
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
    from fogactors.ops.console.server import serving_console

    async with serving_console(program, settings, is_guest=name != CONSOLE) as url:
        if not settings.console.url and urlsplit(url).port != settings.console.port:
            print_stderr(f"port {settings.console.port} is in use, so the console uses another port")
        print_stderr(f"the console is at {url}")
        yield


def _announce(settings: Settings, name: str) -> None:
    """Notify the user and systemd that the process is ready."""
    if name == "up":
        print_stderr("to monitor queues and workers: fogactors status --watch")
        name = "the server"
    elif name == "metrics-sink":
        print_stderr(f"the metrics are at http://{join_address(settings.metrics.host, settings.metrics.port)}/metrics")
    where = "" if settings.bus.is_embedded else f" on {masked(settings.bus.url)}"
    print_stderr(f"{name} is up{where} (stop with Ctrl-C or SIGTERM)")
    notify_ready()
