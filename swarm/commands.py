"""The commands: prepare, deploy, watch and back up the stack on a Docker Swarm. `make up` and the like call them."""

from __future__ import annotations

import os
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from fogactors.cli.common import Json, print_json, print_line
from fogactors.errors import ConfigError
from fogactors.observe.terminal import PlainTable, create_console
from fogactors.text import printable
from swarm import backup as copies
from swarm import deploy as stacks
from swarm.certs import SERVER_DAYS, create_certs
from swarm.docker import Docker, DockerFailed, ServiceState, nodes, service_names, service_states, wait_converged
from swarm.doctor import Finding, examine, needs_of, unencrypted_management_warning
from swarm.env import (
    PASSWORDS,
    add_values,
    check_passwords,
    placeholders,
    read_env,
    values_of,
    warnings,
)
from swarm.host import HostInfo, ask_hosts
from swarm.inside import broker_view, container_of, in_redis, redis_info
from swarm.labels import apply_labels, choose, consequences, plan_labels
from swarm.secrets import missing, prune
from swarm.stack import Stack, read_stack, switched_on

_REDIS_UP_S: Final = 120.0
_REDIS_INFO_KEYS: Final = (
    "redis_version",
    "uptime_in_seconds",
    "used_memory_human",
    "maxmemory_human",
    "aof_last_write_status",
)

EnvFile = Annotated[Path, typer.Option("--env", metavar="FILE", help="Logins and passwords of the stack.")]
StackName = Annotated[str, typer.Option("--stack", metavar="NAME", help="The stack's name in docker.")]
Certs = Annotated[Path, typer.Option("--certs", metavar="FOLDER", help="The CA and the servers' certificate.")]
StackFile = Annotated[Path, typer.Option("--file", metavar="FILE", help="The stack; its overrides lie beside it.")]
Wait = Annotated[float, typer.Option("--wait", metavar="SECONDS", min=0, help="How long to wait; 0: not at all.")]

ENV: Final = Path(".env")
STACK: Final = Path("swarm/stack.yml")
CERTS: Final = Path("certs")

swarm = typer.Typer(help="Prepare, deploy and look after the stack on a Docker Swarm.", no_args_is_help=True)


def _docker() -> Docker:
    """Return the client that DOCKER names, or the one on PATH."""
    return Docker(os.environ.get("DOCKER") or "docker")


def _report(text: str) -> None:
    """Print progress beside the output."""
    print(printable(text), file=sys.stderr)


# -- prepare


@swarm.command()
def secrets(
    env: EnvFile = ENV,
    stack: StackName = "fog",
    renew: Annotated[
        list[str] | None,
        typer.Option("--renew", metavar="NAME", help="Replace this one, e.g. MQ_ADMIN_PASS; repeatable."),
    ] = None,
    json: Json = False,
) -> None:
    """Add strong passwords to .env where it has none, and print their names, never their values.

    `deploy` makes secrets of them."""
    values = values_of(read_env(env), os.environ)
    existing: frozenset[str] = frozenset()
    try:
        existing = _docker().names("secret")
    except DockerFailed as error:
        _report(f"no swarm was asked which secrets it has: {error}")
    new = missing(stack, values, existing, renew=renew or ())
    for name in new:
        if name in os.environ:
            raise ConfigError(f"{name} is set in the environment, which counts more than {env}; unset it first")
    copy = add_values(env, new)
    warned = warnings({**values, **new})
    if json:
        kept = [name for name in PASSWORDS if name not in new]
        print_json({"file": str(env), "copy": copy and str(copy), "made": list(new), "kept": kept, "warnings": warned})
        return
    print(f"{env}: {len(new)} made, {len(PASSWORDS) - len(new)} kept" + (f" ({', '.join(new)})" if new else ""))
    if copy:
        print(f"the old file is {copy}")
    for line in warned:
        print(line)


@swarm.command()
def certs(
    certs: Certs = CERTS,
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host", metavar="NAME", help="One more name or address of the servers, e.g. 10.0.0.11; repeatable."
        ),
    ] = None,
    days: Annotated[
        int, typer.Option("--days", min=1, max=3650, help="How long the servers' certificate is valid.")
    ] = SERVER_DAYS,
    renew: Annotated[bool, typer.Option("--renew", help="Make a new servers' certificate with the same CA.")] = False,
    json: Json = False,
) -> None:
    """Make a private CA and the servers' certificate for FOG_TLS=on, and renew the certificate before it expires.

    Clients need ca.crt; keep ca.key off the servers, or off this machine until the next renewal."""
    found = create_certs(certs, host or (), days=days, renew=renew)
    if json:
        print_json(found)
        return
    print(f"{found.folder}: {', '.join(found.made) if found.made else 'nothing to do'}")
    print(f"the servers' certificate is for {', '.join(found.names)}, until {found.ends}")


@swarm.command()
def label(
    master: Annotated[str, typer.Option("--manager-master", metavar="NODE", help="For rabbitmq1 and Redis.")] = "",
    rep1: Annotated[str, typer.Option("--manager-rep1", metavar="NODE", help="For rabbitmq2.")] = "",
    rep2: Annotated[str, typer.Option("--manager-rep2", metavar="NODE", help="For rabbitmq3.")] = "",
    worker1: Annotated[str, typer.Option("--worker1", metavar="NODE", help="For tasks of the light tier.")] = "",
    worker2: Annotated[str, typer.Option("--worker2", metavar="NODE", help="For those of medium and heavy.")] = "",
    stack: StackName = "fog",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only print the changes.")] = False,
    json: Json = False,
) -> None:
    """Label the swarm's nodes, so that each broker stays with its volume.

    Without options, managers and workers are chosen by name, and labelled nodes keep their labels. A NODE is a name or
    an id. While the stack runs, one broker can be moved at a time."""
    places = ("manager-master", "manager-rep1", "manager-rep2", "worker1", "worker2")
    asked = dict(zip(places, (master, rep1, rep2, worker1, worker2), strict=True))
    client = _docker()
    found = nodes(client)
    chosen = choose(found, {place: node for place, node in asked.items() if node})
    changes = plan_labels(found, chosen)
    warned = consequences(found, chosen, stack, running=bool(service_names(client, stack)))
    if not dry_run:
        apply_labels(client, changes)
    if json:
        print_json({"changes": changes, "done": not dry_run, "warnings": warned})
        return
    for line in warned:
        _report(f"warning: {line}")
    for each in changes:
        words = [f"{key}={value}" for key, value in each.add.items()] + [f"without {key}" for key in each.remove]
        print(f"{each.node}: {', '.join(words)}")
    if not changes and not warned:
        print("all labels are there already")


@swarm.command()
def doctor(
    env: EnvFile = ENV,
    file: StackFile = STACK,
    stack: StackName = "fog",
    hosts: Annotated[
        bool, typer.Option("--hosts/--no-hosts", help="Ask each host for its disk and ports, by a job on it.")
    ] = True,
    json: Json = False,
) -> None:
    """Check the swarm before a deploy: managers, labels, engines, CPU, memory, disk, ports, passwords.

    Exits 1 when there is an error."""
    client = _docker()
    values = values_of(read_env(env), os.environ)
    needs = needs_of(read_stack(file, values))
    found = nodes(client)
    running = {name.removeprefix(f"{stack}_") for name in service_names(client, stack)}
    replies: dict[str, HostInfo] | None = None
    if hosts:
        image = f"{values.get('FOG_REGISTRY', '')}fogactors:{values.get('FOG_VERSION', 'latest')}"
        ports = sorted({port for need in needs for port in need.ports})
        try:
            replies = ask_hosts(client, image, [node.name for node in found if node.ready], ports)
        except DockerFailed as error:
            replies = {}
            _report(f"the hosts could not be asked: {error}")
    findings = examine(found, needs, replies, running)
    if not switched_on(values, "FOG_TLS"):
        findings += unencrypted_management_warning(needs)
    lacking = [name for name in PASSWORDS if name not in values]
    if lacking:
        text = f"{', '.join(lacking)} missing; `make up` adds them, or `make secrets` now"
        findings.append(Finding("warning", str(env), text))
    for name, value in values.items():
        level = "error" if placeholders({name: value}) else "warning"  # `deploy` refuses placeholders
        findings += [Finding(level, str(env), text) for text in warnings({name: value})]
    errors = sum(each.level == "error" for each in findings)
    if json:
        print_json({"ok": not errors, "findings": findings, "nodes": found, "hosts": replies})
    else:
        for each in findings:
            print_line(f"{each.level}: {each.about}: {each.text}")
        counts = f"{errors or 'no'} errors, {len(findings) - errors or 'no'} warnings"
        print(f"{len(found)} nodes, {len(needs)} services: {counts}")
    raise typer.Exit(1 if errors else 0)


# -- deploy


@swarm.command()
def deploy(
    env: EnvFile = ENV,
    file: StackFile = STACK,
    certs: Certs = CERTS,
    stack: StackName = "fog",
    wait: Wait = 300.0,
    doctor: Annotated[bool, typer.Option("--doctor/--no-doctor", help="Check the nodes first.")] = True,
    json: Json = False,
) -> None:
    """Deploy the stack, or its changes, and wait until all of it is up.

    Secrets are made of .env: missing passwords are added, and placeholders such as "changeme" are refused. For a
    changed broker image or configuration use `update`."""
    client = _docker()
    given = values_of(read_env(env), os.environ)
    check_passwords(given)
    read = read_stack(file, given)
    if doctor:
        _check_nodes(client, read, stack)
    values = _with_passwords(client, env, stack)
    wanted = stacks.prepare(client, stack, read, values, certs)
    printed = stacks.deploy(client, wanted)
    if not json:
        print(printed, end="")
    states = (
        wait_converged(client, stack, list(read.services), wait, _report) if wait else service_states(client, stack)
    )
    removed = _prune(client, stack) if wait else []  # a stack that may not be up may be rolled back
    _print_states(states, json=json, more={"secrets_made": wanted.secrets, "removed": removed})


@swarm.command()
def update(
    env: EnvFile = ENV,
    file: StackFile = STACK,
    certs: Certs = CERTS,
    stack: StackName = "fog",
    step: Annotated[float, typer.Option("--step", metavar="SECONDS", min=1, help="How long each step may take.")] = 600,
    json: Json = False,
) -> None:
    """Update a running stack without interruption, e.g. to another FOG_VERSION.

    One broker at a time, each after all members run and all queues have all their replicas, then Redis, the executors
    tier by tier, and the rest. Run it on a host with a broker. Exits 1 when a step fails; it can be repeated."""
    client = _docker()
    values = _with_passwords(client, env, stack)
    wanted = stacks.prepare(client, stack, read_stack(file, values), values, certs)
    states = stacks.update(client, wanted, step, _report)
    removed = _prune(client, stack)
    _print_states(states, json=json, more={"secrets_made": wanted.secrets, "removed": removed})


def _check_nodes(client: Docker, read: Stack, stack: str) -> None:
    """Print what is wrong with the nodes. Raises `ConfigError` for an error before the first deploy; later ones must be
    possible while a host is down."""
    findings = examine(nodes(client), needs_of(read))
    errors = [f"{each.about} {each.text}" for each in findings if each.level == "error"]
    if errors and not service_names(client, stack):
        more = f" (and {len(errors) - 1} more; see `make doctor`)" if len(errors) > 1 else ""
        raise ConfigError(f"{errors[0]}{more}; --no-doctor deploys all the same")
    for each in findings:
        _report(f"{each.level}: {each.about} {each.text}")


def _with_passwords(client: Docker, env: Path, stack: str) -> dict[str, str]:
    """Return the stack's variables. Missing passwords are generated and added to `.env`."""
    values = values_of(read_env(env), os.environ)
    new = missing(stack, values, client.names("secret"))
    if new:
        copy = add_values(env, new)
        _report(f"{env}: {len(new)} passwords were missing and have been added: {', '.join(new)}")
        if copy:
            _report(f"the old file is {copy}")
    for line in warnings(values):
        _report(line)
    return {**values, **new}


def _prune(client: Docker, stack: str) -> list[str]:
    """Remove superseded secrets and configs, and return their names. Problems are only printed: the stack is up."""
    try:
        removed, problems = prune(client, stack)
    except DockerFailed as error:
        removed, problems = [], [str(error)]
    if removed:
        _report(f"removed, because nothing uses them any more: {', '.join(removed)}")
    for each in problems:
        _report(f"an old secret or config was not removed: {each}")
    return removed


def _print_states(states: list[ServiceState], *, json: bool, more: dict[str, object] | None = None) -> None:
    """Print a row for each service, with the problems below. As JSON, `more` stands before them."""
    if json:
        print_json(states if more is None else {**more, "services": states})
        return
    table = PlainTable("service", "tasks", "state", "on", "image")
    for each in states:
        state = "up" if each.is_converged else each.update if each.update not in ("", "completed") else "starting"
        table.add_row(each.name, f"{each.running}/{each.wanted}", state, ", ".join(each.hosts), each.image)
    create_console().print(table)
    for each in states:
        if each.problem:
            print_line(f"{each.name}: {each.problem}")


# -- look after it


@swarm.command()
def status(stack: StackName = "fog", json: Json = False) -> None:
    """Show the stack's services: how many tasks run, where, and what is wrong.

    Exits 1 unless all are up."""
    states = service_states(_docker(), stack)
    if not states:
        raise ConfigError(f"there is no stack {stack!r}; `make up` makes it")
    _print_states(states, json=json)
    raise typer.Exit(0 if all(state.is_converged for state in states) else 1)


@swarm.command()
def scale(
    services: Annotated[list[str], typer.Argument(metavar="SERVICE=N...", help="E.g. fog-node-1=3.")],
    file: StackFile = STACK,
    stack: StackName = "fog",
    wait: Wait = 120.0,
    json: Json = False,
) -> None:
    """Set the number of a tier's executors.

    The next deploy keeps it."""
    client = _docker()
    wanted: dict[str, int] = {}
    for text in services:
        name, _, number = text.partition("=")
        if not name or not number.isascii() or not number.isdecimal():
            raise ConfigError(f"expected SERVICE=N, e.g. fog-node-1=3, got {text!r}")
        wanted[name] = int(number)
    stacks.scale(client, stack, read_stack(file, {}), wanted)
    states = wait_converged(client, stack, list(wanted), wait, _report) if wait else service_states(client, stack)
    _print_states([state for state in states if state.name in wanted], json=json)


@swarm.command()
def logs(
    service: Annotated[
        str | None, typer.Argument(metavar="SERVICE", help="By default all, one after the other.")
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Also print new lines; needs a SERVICE.")] = False,
    tail: Annotated[int, typer.Option("--tail", min=0, metavar="LINES", help="Last lines of each task.")] = 100,
    since: Annotated[str, typer.Option("--since", metavar="TIME", help="E.g. 10m, or 2026-05-01T12:00:00.")] = "",
    stack: StackName = "fog",
) -> None:
    """Print the logs of the stack's containers, from all hosts, as docker shows them."""
    client = _docker()
    names = [name.removeprefix(f"{stack}_") for name in service_names(client, stack)]
    if service is not None and service not in names:
        raise ConfigError(
            f"there is no service {service!r} in the stack {stack!r}; there are {', '.join(names) or 'none'}"
        )
    if service is None and follow:
        raise ConfigError(f"--follow needs a service: {', '.join(names)}")
    words = ["--tail", str(tail), *(["--since", since] if since else []), *(["--follow"] if follow else [])]
    codes = [client.attach("service", "logs", *words, f"{stack}_{name}") for name in ([service] if service else names)]
    raise typer.Exit(1 if any(codes) else 0)


@swarm.command()
def down(
    stack: StackName = "fog",
    wait: Annotated[float, typer.Option("--wait", metavar="SECONDS", min=1, help="How long it may take.")] = 330.0,
    json: Json = False,
) -> None:
    """Stop the stack and remove its services and network.

    Volumes, and so messages and results, are kept, and so are secrets and labels: `deploy` restores everything except
    the numbers that `scale` set."""
    removed = stacks.down(_docker(), stack, wait, _report)
    if json:
        print_json({"removed": removed})
    else:
        print(f"{stack}: removed; its volumes are kept" if removed else f"{stack}: there is no such stack")


@swarm.command()
def rabbitmq(file: StackFile = STACK, stack: StackName = "fog", json: Json = False) -> None:
    """Show the brokers' cluster: members, alarms, queues that lack replicas.

    Run it on a host with a broker. Exits 1 unless the cluster is whole."""
    client = _docker()
    brokers = read_stack(file, {}).brokers
    view = broker_view(client, container_of(client, stack, brokers), len(brokers))
    lacking = view.lacking(len(brokers))
    if json:
        print_json({"whole": not lacking, "lacking": lacking, "view": view})
    else:
        print_line(f"members  {', '.join(view.members)}")
        print_line(f"running  {', '.join(view.running)}")
        print_line(f"queues   {view.queues} replicated")
        for line in lacking or ["whole: all members run, and all queues have all their replicas"]:
            print_line(line)
    raise typer.Exit(1 if lacking else 0)


@swarm.command()
def redis(stack: StackName = "fog", json: Json = False) -> None:
    """Check that Redis answers, and show its memory and uptime.

    Run it on the host with Redis."""
    client = _docker()
    container = container_of(client, stack, ["redis"])
    reply = in_redis(client, container, "PING")
    info = redis_info(client, container)
    found = {"ping": reply, **{key: info[key] for key in _REDIS_INFO_KEYS if key in info}}
    if json:
        print_json(found)
    else:
        print("\n".join(f"{key:<22} {value}" for key, value in found.items()))
    raise typer.Exit(0 if reply == "PONG" else 1)


# -- copies


@swarm.command()
def backup(
    out: Annotated[
        Path | None, typer.Option("--out", "-o", metavar="FOLDER", help="Instead of backups/<time>; it must be new.")
    ] = None,
    file: StackFile = STACK,
    stack: StackName = "fog",
    json: Json = False,
) -> None:
    """Copy what the stack cannot restore itself: Redis' data and the broker's definitions.

    Run it on the host with Redis; nothing stops. Messages are on three hosts already; copy .env yourself."""
    client = _docker()
    folder = out or Path("backups") / datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    redis = container_of(client, stack, ["redis"])
    broker = container_of(client, stack, read_stack(file, {}).brokers)
    copy = copies.save(client, stack, redis, broker, folder)
    sizes = {name: (folder / name).stat().st_size for name in copy.files}
    if json:
        print_json({"folder": str(folder), "copy": copy, "bytes": sizes})
        return
    print(f"{folder}: " + ", ".join(f"{name} {size:,} bytes" for name, size in sizes.items()))


@swarm.command()
def restore(
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="Made by `backup`.")],
    yes: Annotated[bool, typer.Option("--yes", help="Replace Redis' present data.")] = False,
    only: Annotated[Literal["redis", "rabbitmq"] | None, typer.Option(help="One of the two; else both.")] = None,
    file: StackFile = STACK,
    stack: StackName = "fog",
    json: Json = False,
) -> None:
    """Restore a copy of Redis' data and the broker's definitions.

    Redis stops for some seconds, and then has only the copy's data; tasks flow meanwhile. At the broker, missing queues
    and the like are added, and existing ones stay unchanged. Users come from .env, not from the copy."""
    copy = copies.read_manifest(folder)
    if only != "rabbitmq" and not yes:
        raise ConfigError(f"this replaces all data in Redis with those of {copy.made}; confirm with --yes")
    client = _docker()
    done: list[str] = []
    if only != "rabbitmq":
        redis = container_of(client, stack, ["redis"])
        _report(f"Redis stops, and starts with the data of {copy.made}")
        copies.restore_redis(client, f"{stack}_redis", redis, folder)
        wait_converged(client, stack, ["redis"], _REDIS_UP_S, _report)
        done.append("redis")
    if only != "redis":
        broker = container_of(client, stack, read_stack(file, {}).brokers)
        copies.restore_broker(client, broker, folder)
        done.append("rabbitmq")
    if json:
        print_json({"restored": done, "made": copy.made})
    else:
        print(f"restored {' and '.join(done)} of {copy.made}")
