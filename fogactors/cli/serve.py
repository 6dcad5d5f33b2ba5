"""The options of the long-running commands `fogactors run`, `worker` and `up`. `fogactors.launch` runs them."""

from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any

import typer

from fogactors.cli.common import Imports
from fogactors.cli.part_options import CeleryApp, CeleryBeat, CeleryPool, CeleryQueues, with_celery
from fogactors.errors import ConfigError
from fogactors.launch.command import Command, Options, ServerOptions
from fogactors.launch.main import start_role, start_up, start_worker
from fogactors.roles.registry import ROLES
from fogactors.runtime.config.token import PREFIX as TOKEN_PREFIX
from fogactors.runtime.config.token import decode_token
from fogactors.runtime.listen import parse_address
from fogactors.runtime.storage import Sync
from fogactors.runtime.unit import OPTION
from fogactors.tasks.define.tiers import MAX_PROCESSES, MAX_SLOTS
from fogactors.util.variables import read_secret, without_padding


def _parse_memory(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise typer.BadParameter(
            f"expected a positive number of MiB with no suffix, such as 4096 for 4 GiB, not {text!r}"
        )
    return int(text)


Tier = Annotated[
    list[str] | None,
    typer.Option(
        "--tier", "-t", metavar="TIER", description="Use the size of this tier instead of the size of the machine."
    ),
]
Labels = Annotated[
    list[str] | None,
    typer.Option(
        "--label", "-l", metavar="LABEL", description="Also run the tasks defined with on=LABEL. Can be repeated."
    ),
]
Provides = Annotated[
    list[str] | None,
    typer.Option(
        metavar="KIND=UNITS",
        description="Provide devices for the tasks defined with needs=, such as gpu=0,1. Can be repeated.",
    ),
]
Dedicated = Annotated[
    bool, typer.Option("--dedicated", description="Run only the work that needs this worker's labels or devices.")
]
Cpu = Annotated[
    float | None,
    typer.Option(
        "--cpu", metavar="CORES", ge=0.001, le=65_536, description="The cores for tasks; by default all of them."
    ),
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
        ge=1,
        le=MAX_SLOTS,
        description="The number of concurrent tasks that declare no CPU or memory; by default 8 per core.",
    ),
]
Processes = Annotated[
    int | None,
    typer.Option(
        "--processes", "-p", ge=1, le=MAX_PROCESSES, description="The number of worker processes; usually one per core."
    ),
]
Reload = Annotated[
    bool,
    typer.Option("--reload", description="Restart when a Python file or the configuration changes; for development."),
]


def run(
    role: Annotated[str, typer.Argument(metavar="ROLE", description=f"One of: {', '.join(ROLES)}.")],
    tier: Tier = None,
    cpu: Cpu = None,
    memory: Memory = None,
    concurrency: Concurrency = None,
    processes: Processes = None,
    labels: Labels = None,
    provides: Provides = None,
    dedicated: Dedicated = False,
    imports: Imports = None,
) -> None:
    """Run one role until SIGTERM or SIGINT, then shut down gracefully."""
    if role not in ROLES:
        problem = f"unknown role {role!r}"
        if near := get_close_matches(role, ROLES, n=1):
            problem += f" (did you mean {near[0]}?)"
        raise ConfigError(f"{problem}; the roles are: {', '.join(ROLES)}")

    command = Command(
        role, (), imports, _capacity(cpu, memory, concurrency, processes, dedicated), labels, tier, provides=provides
    )
    if role == "tier-executor":
        start_worker(command)
    else:
        start_role(command)


def worker(
    service: Annotated[
        str | None, typer.Argument(metavar="[MODULE:NAME]", description="The service, such as shop.jobs:shop.")
    ] = None,
    tier: Tier = None,
    cpu: Cpu = None,
    memory: Memory = None,
    concurrency: Concurrency = None,
    processes: Processes = None,
    labels: Labels = None,
    provides: Provides = None,
    dedicated: Dedicated = False,
    reload: Reload = False,
    celery: CeleryApp = None,
    queues: CeleryQueues = None,
    pool: CeleryPool = None,
    beat: CeleryBeat = None,
) -> None:
    """Start a worker for a service's tasks, events, calls and actors.

    Runs until SIGTERM or SIGINT, then shuts down gracefully."""
    options = _capacity(cpu, memory, concurrency, processes, dedicated)
    services = [service] if service else []
    targets = with_celery(services, celery, queues, pool, beat)
    if len(targets) != 1:
        raise ConfigError("specify either a service, such as shop.jobs:shop, or a Celery application with --celery")
    start_worker(Command("worker", targets, None, options, labels, tier, reload, provides=provides))


def up(
    services: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[MODULE:NAME]...", description="Also run workers for these services, such as shop.jobs:shop."
        ),
    ] = None,
    tier: Tier = None,
    cpu: Cpu = None,
    memory_mb: MemoryMb = None,
    concurrency: Concurrency = None,
    processes: Processes = None,
    labels: Labels = None,
    provides: Provides = None,
    dedicated: Dedicated = False,
    imports: Imports = None,
    data: Annotated[
        Path | None,
        typer.Option(
            "--data", metavar="DIR", description="The data directory. Defaults to the project's previous one."
        ),
    ] = None,
    memory: Annotated[
        bool, typer.Option("--memory", description="Keep all data in memory; it is lost on exit.")
    ] = False,
    sync: Annotated[
        Sync,
        typer.Option("--sync", description="Data survives a power failure with `full`, and a crash with `normal`."),
    ] = "full",
    listen: Annotated[
        str | None,
        typer.Option(
            "--listen", metavar="HOST:PORT", description="The broker address. Defaults to a port on 127.0.0.1."
        ),
    ] = None,
    join: Annotated[
        str | None,
        typer.Option(
            "--join", metavar="TOKEN", description="Run as an edge site, with a token from `site add` or its file."
        ),
    ] = None,
    releases: Annotated[
        str | None,
        typer.Option(
            "--releases", metavar="DIR", description="Accept releases from the center, and store them in DIR."
        ),
    ] = None,
    name: Annotated[
        str | None, typer.Option("--name", metavar="NAME", description="The node name. Defaults to the host name.")
    ] = None,
    reload: Reload = False,
    service_file: Annotated[
        bool, typer.Option(OPTION, description="Print a systemd unit file that runs this command, and exit.")
    ] = False,
    celery: CeleryApp = None,
    queues: CeleryQueues = None,
    pool: CeleryPool = None,
    beat: CeleryBeat = None,
) -> None:
    """Start an embedded broker, store and workers.

    Runs until SIGTERM or SIGINT, then shuts down gracefully."""
    if reload and service_file:
        raise ConfigError(f"--reload is for development, and cannot be combined with {OPTION}")
    token = _parse_join(join, name, service_file)
    address = None if listen is None else parse_address(listen)
    if data is not None and memory:
        raise ConfigError("--data and --memory are mutually exclusive; specify only one")

    site = {"uplink.token": token, "uplink.releases": releases, "node.name": name}
    options = {**_capacity(cpu, memory_mb, concurrency, processes, dedicated), **site}
    targets = with_celery(services, celery, queues, pool, beat)
    command = Command(
        "up", targets, imports, options, labels, tier, reload, ServerOptions(data, memory, sync, address), provides
    )
    start_up(command, print_unit_file=service_file)


def _parse_join(join: str | None, name: str | None, service_file: bool) -> str | None:
    """Return the token that `--join` specifies, either directly or as a file. Raises `ConfigError`."""
    if join is None:
        return None
    join = without_padding(join)
    if not join.startswith(TOKEN_PREFIX):
        token = _read_token(join)
    elif service_file:
        raise ConfigError("a unit file must not contain the token; save it in a file, and pass that file to --join")
    else:
        token = join

    site, _ = decode_token(token)
    if name not in (None, site):
        raise ConfigError(f"the token belongs to site {site}, not {name}; remove --name, or use another token")
    return token


def _read_token(path: str) -> str:
    try:
        return read_secret(path).strip()
    except UnicodeDecodeError:
        raise ConfigError("the --join file is not UTF-8; save the token again with that encoding") from None
    except OSError as error:  # The message omits the path, because it could be a damaged token.
        text = f"cannot read the --join file: {error.strerror}; pass a token from `fogactors site add`, or its file"
        raise ConfigError(text) from None


def _capacity(
    cpu: float | None, memory_mb: int | None, concurrency: int | None, processes: int | None, dedicated: bool
) -> Options:
    """Return the settings that correspond to a worker's command-line options."""
    values = {
        "node.cpu": cpu,
        "node.memory_mb": memory_mb,
        "node.dedicated": "true" if dedicated else None,
        "executor.concurrency": concurrency,
        "executor.processes": processes,
    }
    return {key: str(value) for key, value in values.items() if value}
