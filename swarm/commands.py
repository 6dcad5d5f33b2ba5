"""The commands that prepare, deploy, monitor and back up the Swarm stack. `make up` and related targets run them."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, Final, Literal

import typer
from rich.console import Group

from fogactors.cli.common import Json, print_json, print_line
from fogactors.cli.status import EXIT_PROBLEM, problem_lines, problems_json
from fogactors.errors import ConfigError
from fogactors.ops.formats import count_of
from fogactors.runtime.observe.terminal import PlainTable, create_console
from fogactors.util.text import printable
from swarm import backup as copies
from swarm import deploy as stacks
from swarm.certs import PREVIOUS_CA, SERVER_DAYS, create_certs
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
from swarm.inside import Replication, broker_view, container_of, in_redis, local_redis, redis_info, replication
from swarm.labels import apply_labels, choose, consequences, plan_labels
from swarm.problems import reported_problems, service_problems
from swarm.secrets import missing, prune
from swarm.stack import MEMBERS, SINGLE, Stack, read_stack, switched_on

_REDIS_UP_S: Final = 120.0
_REDIS_INFO_KEYS: Final = (
    "redis_version",
    "uptime_in_seconds",
    "used_memory_human",
    "maxmemory_human",
    "aof_last_write_status",
)

EnvFile = Annotated[Path, typer.Option("--env", metavar="FILE", help="File with the stack's usernames and passwords.")]
StackName = Annotated[str, typer.Option("--stack", metavar="NAME", help="Name of the stack in Docker.")]
Certs = Annotated[Path, typer.Option("--certs", metavar="FOLDER", help="Directory of the CA and server certificate.")]
StackFile = Annotated[Path, typer.Option("--file", metavar="FILE", help="Stack file. Overrides are in its directory.")]
Wait = Annotated[float, typer.Option("--wait", metavar="SECONDS", min=0, help="How long to wait. 0 skips waiting.")]

ENV: Final = Path(".env")
STACK: Final = Path("swarm/stack.yml")
CERTS: Final = Path("certs")

swarm = typer.Typer(help="Prepare, deploy and manage the stack on Docker Swarm.", no_args_is_help=True)


def _docker() -> Docker:
    """Return the Docker client that the `DOCKER` variable specifies, or `docker` on `PATH`."""
    return Docker(os.environ.get("DOCKER") or "docker")


def _report(text: str) -> None:
    """Print a progress message to standard error."""
    print(printable(text), file=sys.stderr)


# -- prepare


@swarm.command()
def secrets(
    env: EnvFile = ENV,
    stack: StackName = "fog",
    renew: Annotated[
        list[str] | None,
        typer.Option("--renew", metavar="NAME", help="Password to regenerate, e.g. MQ_ADMIN_PASS. Can be repeated."),
    ] = None,
    json: Json = False,
) -> None:
    """Generate the passwords that are missing from .env.

    Prints the names of the new passwords, but never their values. `deploy` turns them into Docker secrets."""
    values = values_of(read_env(env), os.environ)
    existing: frozenset[str] = frozenset()
    try:
        existing = _docker().names("secret")
    except DockerFailed as error:
        _report(f"could not check the swarm for existing secrets: {error}")
    new = missing(stack, values, existing, renew=renew or ())
    for name in new:
        if name in os.environ:
            raise ConfigError(f"{name} is set in the environment, which overrides {env}; unset it first")
    copy = add_values(env, new)
    warned = warnings({**values, **new})
    if json:
        kept = [name for name in PASSWORDS if name not in new]
        print_json({"file": str(env), "copy": copy and str(copy), "made": list(new), "kept": kept, "warnings": warned})
        return
    print(f"{env}: {len(new)} generated, {len(PASSWORDS) - len(new)} kept" + (f" ({', '.join(new)})" if new else ""))
    if copy:
        print(f"saved the previous file as {copy}")
    for line in warned:
        print(line)


@swarm.command()
def certs(
    certs: Certs = CERTS,
    host: Annotated[
        list[str] | None,
        typer.Option(
            "--host", metavar="NAME", help="Additional server hostname or address, e.g. 10.0.0.11. Can be repeated."
        ),
    ] = None,
    days: Annotated[
        int, typer.Option("--days", min=1, max=3650, help="Number of days for which the server certificate is valid.")
    ] = SERVER_DAYS,
    renew: Annotated[bool, typer.Option("--renew", help="Issue a new server certificate from the same CA.")] = False,
    renew_ca: Annotated[bool, typer.Option("--renew-ca", help="Replace the CA and the server certificate.")] = False,
    json: Json = False,
) -> None:
    """Create a private CA and a server certificate for FOG_TLS=on, or renew a certificate that is about to expire.

    Clients need ca.crt. Keep ca.key off the servers; it is not needed on this machine until the next renewal."""
    found = create_certs(certs, host or (), days=days, renew=renew, renew_ca=renew_ca)
    if json:
        print_json(found)
        return
    print(f"{found.folder}: {', '.join(found.made) if found.made else 'nothing to do'}")
    print(f"the server certificate is valid for {', '.join(found.names)}, until {found.ends}")
    if (certs / PREVIOUS_CA).exists():
        print("the previous CA is still trusted; see docs/howto/renew-certificates.md to finish replacing it")


@swarm.command()
def label(
    master: Annotated[str, typer.Option("--manager-master", metavar="NODE", help="Node for rabbitmq1 and Redis.")] = "",
    rep1: Annotated[str, typer.Option("--manager-rep1", metavar="NODE", help="Node for rabbitmq2.")] = "",
    rep2: Annotated[str, typer.Option("--manager-rep2", metavar="NODE", help="Node for rabbitmq3.")] = "",
    worker1: Annotated[str, typer.Option("--worker1", metavar="NODE", help="Node for the light tier.")] = "",
    worker2: Annotated[str, typer.Option("--worker2", metavar="NODE", help="Node for medium and heavy tiers.")] = "",
    stack: StackName = "fog",
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print the changes without applying them.")] = False,
    json: Json = False,
) -> None:
    """Label the swarm's nodes so that each broker stays on the host that has its volume.

    By default, labeled nodes keep their labels, and other managers and workers are chosen in name order. NODE is a node
    name or ID. While the stack is running, you can move only one broker at a time."""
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
    for change in changes:
        words = [f"{key}={value}" for key, value in change.add.items()] + [f"without {key}" for key in change.remove]
        print(f"{change.node}: {', '.join(words)}")
    if not changes and not warned:
        print("all labels are already set")


@swarm.command()
def doctor(
    env: EnvFile = ENV,
    file: StackFile = STACK,
    stack: StackName = "fog",
    hosts: Annotated[
        bool, typer.Option("--hosts/--no-hosts", help="Run a job on each host to check its disk space and ports.")
    ] = True,
    json: Json = False,
) -> None:
    """Check the swarm's managers, labels, Docker versions, CPU, memory, disk space, ports and passwords.

    Run this before you deploy. Exits with code 1 if it finds an error."""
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
            _report(f"could not query the hosts: {error}")
    findings = examine(found, needs, replies, running)
    if not switched_on(values, "FOG_TLS"):
        findings += unencrypted_management_warning(needs)
    lacking = [name for name in PASSWORDS if name not in values]
    if lacking:
        text = f"missing passwords: {', '.join(lacking)}; `make secrets` or `make up` generates them"
        findings.append(Finding("warning", str(env), text))
    for name, value in values.items():
        level = "error" if placeholders({name: value}) else "warning"  # `deploy` rejects placeholders.
        findings += [Finding(level, str(env), text) for text in warnings({name: value})]
    errors = sum(finding.level == "error" for finding in findings)
    if json:
        print_json({"ok": not errors, "findings": findings, "nodes": found, "hosts": replies})
    else:
        for finding in findings:
            print_line(f"{finding.level}: {finding.about}: {finding.text}")
        counts = f"{count_of(errors, 'error')}, {count_of(len(findings) - errors, 'warning')}"
        print(f"{len(found)} nodes, {len(needs)} services: {counts}")
    raise typer.Exit(1 if errors else 0)


# -- deploy


@swarm.command()
def deploy(
    env: EnvFile = ENV,
    file: StackFile = STACK,
    certs: Certs = CERTS,
    stack: StackName = "fog",
    wait: Wait = 600.0,
    doctor: Annotated[bool, typer.Option("--doctor/--no-doctor", help="Check the nodes first.")] = True,
    json: Json = False,
) -> None:
    """Deploy the stack or apply changes to it, and wait until all services are running.

    Docker secrets are created from .env. Missing passwords are generated, and placeholders such as "changeme" are
    rejected. To change the broker image or configuration, use `update` instead."""
    client = _docker()
    given = values_of(read_env(env), os.environ)
    check_passwords(given)
    read = read_stack(file, given)
    if doctor:
        _check_nodes(client, read, stack)
    values = _with_passwords(client, env, stack)
    wanted = stacks.prepare(client, stack, read, values, certs)
    if read.is_replicated:
        stacks.remove_single_redis(client, stack, _report)
    is_new = not service_names(client, stack)
    printed = stacks.deploy(client, wanted)
    if not json:
        print(printed, end="")
    if wait:
        states = wait_converged(client, stack, list(read.services), wait, _report)
    else:
        states = service_states(client, stack)
    # A broker accepts connections long after its container starts. Wait for the cluster only on the first deployment,
    # because later deployments must succeed even if a host is unavailable.
    if wait and is_new and _has_local(client, stack, states, read.brokers):
        stacks.wait_cluster(client, wanted, wait, _report)
    if wait and _has_local(client, stack, states, MEMBERS):
        stacks.wait_replication(client, stack, wait, _report)
    removed = _prune(client, stack) if wait else []  # Until the stack is up, a rollback may need the old secrets.
    _print_states(states, json=json, more={"secrets_made": wanted.secrets, "removed": removed})


@swarm.command()
def update(
    env: EnvFile = ENV,
    file: StackFile = STACK,
    certs: Certs = CERTS,
    stack: StackName = "fog",
    step: Annotated[float, typer.Option("--step", metavar="SECONDS", min=1, help="Timeout for each step.")] = 600,
    json: Json = False,
) -> None:
    """Update a running stack without downtime, for example to another FOG_VERSION.

    The brokers are updated one at a time, each once all members are running and all queues are fully replicated. Redis,
    each executor tier and the remaining services follow. Run this on a host that has a broker. If a step fails, the
    command exits with code 1, and you can safely run it again."""
    client = _docker()
    values = _with_passwords(client, env, stack)
    read = read_stack(file, values)
    if read.is_replicated:
        stacks.check_members(client, stack)
    wanted = stacks.prepare(client, stack, read, values, certs)
    states = stacks.update(client, wanted, step, _report)
    removed = _prune(client, stack)
    _print_states(states, json=json, more={"secrets_made": wanted.secrets, "removed": removed})


def _check_nodes(client: Docker, read: Stack, stack: str) -> None:
    """Print any problems with the nodes.

    Errors raise `ConfigError` only on the first deployment, because later deployments must work while a host is down.
    """
    findings = examine(nodes(client), needs_of(read))
    errors = [f"{finding.about} {finding.text}" for finding in findings if finding.level == "error"]
    if errors and not service_names(client, stack):
        more = f" (and {len(errors) - 1} more; see `make doctor`)" if len(errors) > 1 else ""
        raise ConfigError(f"{errors[0]}{more}; use --no-doctor to deploy anyway")
    for finding in findings:
        _report(f"{finding.level}: {finding.about} {finding.text}")


def _has_local(client: Docker, stack: str, states: list[ServiceState], names: Collection[str]) -> bool:
    """Return whether any of the named services has a container on this host that can be used to query them."""
    try:
        container_of(client, stack, [state.name for state in states if state.name in names])
    except ConfigError:
        return False
    return True


def _with_passwords(client: Docker, env: Path, stack: str) -> dict[str, str]:
    """Return the stack's variables. Missing passwords are generated and added to `.env`."""
    values = values_of(read_env(env), os.environ)
    new = missing(stack, values, client.names("secret"))
    if new:
        copy = add_values(env, new)
        _report(f"{env}: generated {len(new)} missing passwords: {', '.join(new)}")
        if copy:
            _report(f"saved the previous file as {copy}")
    for line in warnings(values):
        _report(line)
    return {**values, **new}


def _check_in_sync(member: str, group: Replication) -> None:
    """Reject a backup of an outdated Redis member. Without a primary, only warn, because no better copy may exist."""
    if member in group.in_sync:
        return
    text = f"{member} may have outdated data: {'; '.join(group.problems)}"
    if group.primary:
        raise ConfigError(f"{text}; run this on the host of {group.primary}")
    _report(f"warning: {text}")


def _check_all_reachable(group: Replication) -> None:
    if "unreachable" in group.roles.values():
        raise ConfigError(
            f"a restore needs all Redis members: {'; '.join(group.problems)}; restore the missing host, or assign its "
            "placement to another host with `make label`"
        )


def _prune(client: Docker, stack: str) -> list[str]:
    """Remove superseded secrets and configs, and return their names. Errors are only printed, as the stack is up."""
    try:
        removed, problems = prune(client, stack)
    except DockerFailed as error:
        removed = []
        problems = [str(error)]
    if removed:
        _report(f"removed unused secrets and configs: {', '.join(removed)}")
    for problem in problems:
        _report(f"could not remove an old secret or config: {problem}")
    return removed


def _print_states(states: list[ServiceState], *, json: bool, more: dict[str, object] | None = None) -> None:
    """Print a table of the services, followed by their problems. JSON output also includes the fields in `more`."""
    if json:
        print_json(states if more is None else {**more, "services": states})
        return
    create_console().print(_table(states))
    for service in states:
        if service.problem:
            print_line(f"{service.name}: {service.problem}")


def _table(states: list[ServiceState]) -> PlainTable:
    table = PlainTable("service", "tasks", "state", "on", "image")
    for service in states:
        if service.is_converged:
            state = "up"
        elif service.update in ("", "completed"):
            state = "starting"
        else:
            state = service.update
        table.add_row(
            service.name, f"{service.running}/{service.wanted}", state, ", ".join(service.hosts), service.image
        )
    return table


# -- manage


@swarm.command()
def status(stack: StackName = "fog", json: Json = False) -> None:
    """Show the problems that `fogactors status` and Docker report, and each service's replica count and hosts.

    Run this on a manager that has a broker. Exits with code 1 if there is a problem."""
    client = _docker()
    states = service_states(client, stack)
    if not states:
        raise ConfigError(f"stack {stack!r} does not exist; run `make up` to deploy it")
    problems = [*service_problems(states), *reported_problems(client, stack)]
    if json:
        print_json({**problems_json(problems), "services": states})
    else:
        create_console().print(Group(*problem_lines(problems), "", _table(states)))
    raise typer.Exit(EXIT_PROBLEM if problems else 0)


@swarm.command()
def scale(
    services: Annotated[list[str], typer.Argument(metavar="SERVICE=N...", help="Replica counts, e.g. fog-node-1=3.")],
    file: StackFile = STACK,
    stack: StackName = "fog",
    wait: Wait = 120.0,
    json: Json = False,
) -> None:
    """Set the number of executors in a tier.

    Later deployments preserve this number."""
    client = _docker()
    wanted: dict[str, int] = {}
    for text in services:
        name, _, number = text.partition("=")
        if not name or not number.isascii() or not number.isdecimal():
            raise ConfigError(f"expected SERVICE=N, e.g. fog-node-1=3, got {text!r}")
        wanted[name] = int(number)
    stacks.scale(client, stack, read_stack(file, {}), wanted)
    if wait:
        states = wait_converged(client, stack, list(wanted), wait, _report)
    else:
        states = service_states(client, stack)
    _print_states([state for state in states if state.name in wanted], json=json)


@swarm.command()
def logs(
    service: Annotated[
        str | None, typer.Argument(metavar="SERVICE", help="Service to show. Defaults to each service in turn.")
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new lines. Requires SERVICE.")] = False,
    tail: Annotated[int, typer.Option("--tail", min=0, metavar="LINES", help="Lines to show per container.")] = 100,
    since: Annotated[
        str, typer.Option("--since", metavar="TIME", help="Show logs since this time, e.g. 10m or 2026-05-01T12:00:00.")
    ] = "",
    stack: StackName = "fog",
) -> None:
    """Print the Docker logs of the stack's containers on all hosts."""
    client = _docker()
    names = [name.removeprefix(f"{stack}_") for name in service_names(client, stack)]
    if service is not None and service not in names:
        raise ConfigError(
            f"service {service!r} does not exist in stack {stack!r}; available services: {', '.join(names) or 'none'}"
        )
    if service is None and follow:
        raise ConfigError(f"--follow requires a service; choose one of {', '.join(names)}")
    words = ["--tail", str(tail), *(["--since", since] if since else []), *(["--follow"] if follow else [])]
    codes = [client.attach("service", "logs", *words, f"{stack}_{name}") for name in ([service] if service else names)]
    raise typer.Exit(1 if any(codes) else 0)


@swarm.command()
def down(
    stack: StackName = "fog",
    wait: Annotated[float, typer.Option("--wait", metavar="SECONDS", min=1, help="Timeout for the removal.")] = 630.0,
    json: Json = False,
) -> None:
    """Stop the stack and remove its services and network.

    Secrets, labels and volumes are kept, including the messages and results in the volumes. `deploy` restores
    everything except the replica counts that were set with `scale`."""
    removed = stacks.down(_docker(), stack, wait, _report)
    if json:
        print_json({"removed": removed})
    else:
        outcome = "removed; its volumes were kept" if removed else "no such stack"
        print(f"{stack}: {outcome}")


@swarm.command()
def rabbitmq(file: StackFile = STACK, stack: StackName = "fog", json: Json = False) -> None:
    """Show the broker cluster's members and alarms, and any queues that are missing replicas.

    Run this on a host that has a broker. Exits with code 1 unless the cluster is healthy."""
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
        for line in lacking or ["healthy: all members are running, and all queues are fully replicated"]:
            print_line(line)
    raise typer.Exit(1 if lacking else 0)


@swarm.command()
def redis(stack: StackName = "fog", json: Json = False) -> None:
    """Check that Redis responds, and show its memory usage and uptime.

    Run this on a host that has Redis. For a replicated Redis, this also shows the role of each member, and exits with
    code 1 unless Redis can afford to lose one."""
    client = _docker()
    service, container = local_redis(client, stack)
    reply = in_redis(client, container, "PING")
    info = redis_info(client, container)
    found = {"ping": reply, **{key: info[key] for key in _REDIS_INFO_KEYS if key in info}}
    group = None if service == SINGLE else replication(client, stack)
    problems = group.problems if group else ()
    if json:
        print_json({**found, "replication": group} if group else found)
    else:
        rows = {**found, **(group.roles if group else {})}
        print("\n".join([*(f"{key:<22} {value}" for key, value in rows.items()), *problems]))
    raise typer.Exit(0 if reply == "PONG" and not problems else 1)


# -- backups


@swarm.command()
def backup(
    out: Annotated[
        Path | None, typer.Option("--out", "-o", metavar="FOLDER", help="Directory to create. Default: backups/<time>.")
    ] = None,
    file: StackFile = STACK,
    stack: StackName = "fog",
    json: Json = False,
) -> None:
    """Back up the Redis data and the broker definitions.

    Run this on a host that has Redis. All services keep running. The backup does not include messages, which are
    replicated on three hosts, or .env, which you must back up separately."""
    client = _docker()
    folder = out or Path("backups") / datetime.now(UTC).strftime("%Y%m%dT%H%M%SZ")
    service, redis = local_redis(client, stack)
    if service != SINGLE:
        _check_in_sync(service, replication(client, stack))
    broker = container_of(client, stack, read_stack(file, {}).brokers)
    copy = copies.save(client, stack, redis, broker, folder)
    sizes = {name: (folder / name).stat().st_size for name in copy.files}
    if json:
        print_json({"folder": str(folder), "copy": copy, "bytes": sizes})
        return
    print(f"{folder}: " + ", ".join(f"{name} {size:,} bytes" for name, size in sizes.items()))


@swarm.command()
def restore(
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="Directory created by `backup`.")],
    yes: Annotated[bool, typer.Option("--yes", help="Confirm replacing the current Redis data.")] = False,
    only: Annotated[Literal["redis", "rabbitmq"] | None, typer.Option(help="Restore only this server.")] = None,
    file: StackFile = STACK,
    stack: StackName = "fog",
    json: Json = False,
) -> None:
    """Restore the Redis data and the broker definitions from a backup.

    Redis stops for a few seconds, and all its data is replaced with the backup. Tasks continue to run. On the
    broker, missing queues and other definitions are added, and existing ones are left unchanged. Users come from .env,
    not from the backup."""
    copy = copies.read_manifest(folder)
    if only != "rabbitmq" and not yes:
        raise ConfigError(f"this replaces all data in Redis with the backup from {copy.made}; confirm with --yes")
    client = _docker()
    done: list[str] = []
    if only != "rabbitmq":
        service, redis = local_redis(client, stack)
        services = [SINGLE] if service == SINGLE else MEMBERS
        if service != SINGLE:
            _check_all_reachable(replication(client, stack))
        _report(f"restarting Redis with the backup from {copy.made}")
        copies.restore_redis(client, [f"{stack}_{member}" for member in services], redis, folder)
        wait_converged(client, stack, services, _REDIS_UP_S, _report)
        if service != SINGLE:
            stacks.wait_replication(client, stack, _REDIS_UP_S, _report)
        done.append("redis")
    if only != "redis":
        broker = container_of(client, stack, read_stack(file, {}).brokers)
        copies.restore_broker(client, broker, folder)
        done.append("rabbitmq")
    if json:
        print_json({"restored": done, "made": copy.made})
    else:
        print(f"restored {' and '.join(done)} from the backup of {copy.made}")
