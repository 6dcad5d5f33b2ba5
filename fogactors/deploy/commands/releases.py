"""The commands that change a stack: `up`, `rollback`, `scale` and `down`."""

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from fogactors.cli.common import Json, print_json
from fogactors.cli.status import EXIT_PROBLEM
from fogactors.deploy import services as stacks
from fogactors.deploy.backup import read_manifest
from fogactors.deploy.commands.checks import (
    check_before_scaling,
    check_findings,
    check_images,
    check_restore,
    check_routing_mesh,
)
from fogactors.deploy.commands.common import (
    CERTS,
    ENV,
    NO_REDUNDANCY,
    CertsFolder,
    EnvFile,
    OverrideFile,
    Platform,
    StackName,
    Wait,
    docker_client,
    print_states,
    read_values,
    report,
)
from fogactors.deploy.commands.planning import copy_of, plan_project
from fogactors.deploy.docker import (
    Docker,
    DockerFailed,
    ServiceState,
    deployed_services,
    service_states,
    wait_converged,
)
from fogactors.deploy.doctor import examine, needs_of
from fogactors.deploy.env import PASSWORDS, add_values, check_passwords, warnings
from fogactors.deploy.host_checks import check_hosts
from fogactors.deploy.images import Images
from fogactors.deploy.labels import apply_labels
from fogactors.deploy.lock import locked
from fogactors.deploy.override import host_ports
from fogactors.deploy.pending import check_pending_work
from fogactors.deploy.protection import (
    Protection,
    missing_protections,
)
from fogactors.deploy.release import ReleaseHistory, read_history
from fogactors.deploy.rollout import Rollout, deploy_release
from fogactors.deploy.secrets import create, missing, prune
from fogactors.deploy.stack import Stack
from fogactors.deploy.versions import checked_out_commit, downgrades
from fogactors.errors import ConfigError

DryRun = Annotated[
    bool, typer.Option("--dry-run", description="Show what would change, without deploying it. This may build images.")
]


def up(
    dry_run: DryRun = False,
    all_at_once: Annotated[
        bool,
        typer.Option(
            "--all-at-once", description="Restart changed brokers and Redis together, which interrupts clients."
        ),
    ] = False,
    enable: Annotated[
        list[Protection] | None,
        typer.Option(
            "--enable", description="Add TLS or Redis replication to an existing stack. Implies --all-at-once."
        ),
    ] = None,
    backup: Annotated[
        Path | None,
        typer.Option("--restore", metavar="FOLDER", description="Fill a new stack from a backup before workers start."),
    ] = None,
    yes: Annotated[
        bool,
        typer.Option(
            "--yes", description="Deploy even if pending work cannot run, and let --restore replace existing data."
        ),
    ] = False,
    platform: Platform = None,
    wait: Wait = 600.0,
    doctor: Annotated[bool, typer.Option("--doctor/--no-doctor", description="Check the hosts first.")] = True,
    env: EnvFile = ENV,
    override: OverrideFile = None,
    certs: CertsFolder = CERTS,
    stack: StackName = "fog",
    json: Json = False,
) -> None:
    """Build and deploy the application in this directory, or apply your changes to the running stack.

    Only the services that have changed are restarted, and tasks keep running meanwhile. If the new release does not
    start, the command shows its error, rolls it back and exits with code 1. Run this on a swarm manager."""
    values = read_values(env, platform)
    check_passwords(values)
    if backup:
        read_manifest(backup)
    client = docker_client()
    all_at_once = all_at_once or bool(enable)
    certs_to_use = copy_of(certs) if dry_run else nullcontext(certs)
    with _changing(client, stack, "up", dry_run=dry_run) as check_lock, certs_to_use as folder:
        passwords = missing(stack, values, client.names("secret"))
        plan = plan_project(
            client, stack, values | passwords, env, folder, override, enable=enable or (), all_at_once=all_at_once
        )
        project = plan.project
        images = Images(client, values, Path(), report)

        # Check a draft, so that a mistake is reported before the images are built.
        draft, _ = project.release(images.version, images.base)
        project.check(client, draft)
        check_images(images, replace(project, certs=certs), plan.nodes)
        check_routing_mesh(client, draft.stack())
        if doctor:
            check_findings(examine(plan.nodes, needs_of(draft.stack())), plan.running)

        image = images.prepare(push=not dry_run)
        release, files = project.release(images.version, image)
        rollout = Rollout(
            client, release, deployed_services(client, stack), wait, report, check_lock, all_at_once, backup
        )
        rollout.check()
        earlier = read_history(client, stack) or ReleaseHistory(release)
        if rollout.deployed and earlier.current.format != release.format:
            raise ConfigError(
                "the stack runs a version of fogactors with another format, so it has no rolling upgrade; run "
                "`fogactors deploy backup` and `fogactors deploy down`, which keeps the volumes, and then `up` again"
            )
        check_restore(backup, earlier, plan, is_confirmed=yes)
        commit = checked_out_commit()
        older = list(downgrades(earlier, release, commit))
        _show_plan(rollout, values, older)
        if dry_run:
            _print_dry_run(rollout, older, json=json)
            return
        if doctor and wait:
            checked = check_hosts(client, images.base, plan.nodes, report, needs_of(rollout.stack), plan.running)
            check_findings(checked.findings, ())

        _save_values(env, passwords | plan.new_values)
        apply_labels(client, plan.new_labels)
        create(client, stack, files)
        check_pending_work(rollout, is_confirmed=yes)  # This needs the release's secrets and configs.
        history = earlier.followed_by(release, commit, str(backup or ""))
        _finish(rollout, deploy_release(rollout, history), json=json)


def rollback(dry_run: DryRun = False, wait: Wait = 600.0, stack: StackName = "fog", json: Json = False) -> None:
    """Return to the previous release of your image, actors.toml and override file.

    Repeat the command to go back further. This also restores the variables and secrets in the override file, but not
    the stack's own passwords, its certificates, the fogactors images or any data. Your files do not change, so revert
    them before the next `up`."""
    client = docker_client()
    with _changing(client, stack, "rollback", dry_run=dry_run) as check_lock:
        history = read_history(client, stack)
        previous = history.previous() if history else None
        if previous is None:
            raise ConfigError(f"stack {stack!r} has no earlier release to roll back to")
        report(f"returning to the release with the image {previous.current.application.image}")
        rollout = Rollout(client, previous.current, deployed_services(client, stack), wait, report, check_lock)
        rollout.check()
        _show_plan(rollout, {})
        if dry_run:
            _print_dry_run(rollout, json=json)
            return
        _finish(rollout, deploy_release(rollout, previous, undoes=history), json=json)


@contextmanager
def _changing(client: Docker, stack: str, command: str, *, dry_run: bool = False) -> Generator[Callable[[], None]]:
    """Hold the stack's lock unless this is a dry run, and explain the effect of Ctrl-C."""
    if dry_run:
        yield lambda: None
        return
    with locked(client, stack, command, report) as check_lock:
        try:
            yield check_lock
        except KeyboardInterrupt:
            report(
                "interrupted; repeat the command to finish it, or see `fogactors deploy status` for what has changed"
            )
            raise


def _save_values(env: Path, values: Mapping[str, str]) -> None:
    copy = add_values(env, values)
    if passwords := [name for name in values if name in PASSWORDS]:
        report(f"{env}: generated {len(passwords)} missing passwords: {', '.join(passwords)}")
    if switches := [f"{name}={value}" for name, value in values.items() if name not in PASSWORDS]:
        report(f"{env}: set {' and '.join(switches)}")
    if copy:
        report(f"saved the previous file as {copy}")


def _show_plan(rollout: Rollout, values: Mapping[str, str], downgrades: Sequence[str] = ()) -> None:
    for line in warnings(values):
        report(line)
    for line in downgrades:
        report(f"warning: this is a downgrade: {line}")
    if not rollout.changes:
        report("no service has changed")
        return
    report(f"changes for the release {rollout.release.application.id}:")
    width = max(len(change.service) for change in rollout.changes)
    for change in rollout.changes:
        report(f"  {change.action:<7}  {change.service:<{width}}  {', '.join(change.reasons)}".rstrip())
    changed = {change.service for change in rollout.changes}
    if unchanged := [name for name in rollout.stack.services if name not in changed]:
        report(f"unchanged: {', '.join(unchanged)}")


def _print_dry_run(rollout: Rollout, downgrades: Sequence[str] = (), *, json: bool) -> None:
    if json:
        print_json({"changes": rollout.changes, "downgrades": downgrades})


def _finish(rollout: Rollout, history: ReleaseHistory, *, json: bool) -> None:
    """Remove unused secrets, print the services, and exit with code 1 if one of them is not running."""
    client = rollout.docker
    stack = rollout.stack
    # Until the stack is up, Docker may need the old secrets to roll a service back.
    removed = _prune(client, stack.name, history) if rollout.step_s else []
    states = service_states(client, stack.name)
    print_states(states, json=json, more={"changes": rollout.changes, "removed": removed})
    _report_console(stack, states)
    if len(stack.brokers) == 1:
        report(NO_REDUNDANCY)
    for line in missing_protections(deployed_services(client, stack.name)):
        report(f"warning: {line}")
    if rollout.step_s and not all(service.is_converged for service in states):
        report("the release was deployed, but some services are not running; see `fogactors deploy status`")
        raise typer.Exit(EXIT_PROBLEM)


def _report_console(stack: Stack, states: Sequence[ServiceState]) -> None:
    scheme = "https" if "tls_key" in stack.definitions("secrets") else "http"
    hosts = [host for service in states if service.name == "console" for host in service.hosts]
    for host, port in zip(hosts, host_ports(stack.services["console"]), strict=False):
        report(f"the console is at {scheme}://{host}:{port}; sign in with FOG_CONSOLE_TOKEN from .env")


def _prune(client: Docker, stack: str, history: ReleaseHistory) -> list[str]:
    """Remove superseded secrets and configs, and return their names. Errors are only printed, as the stack is up."""
    try:
        removed, problems = prune(client, stack, history.files)
    except DockerFailed as error:
        removed = []
        problems = [str(error)]
    if removed:
        report(f"removed unused secrets and configs: {', '.join(removed)}")
    for problem in problems:
        report(f"could not remove an old secret or config: {problem}")
    return removed


def scale(
    services: Annotated[
        list[str], typer.Argument(metavar="SERVICE=N...", description="Replica counts, e.g. fog-node-1=3.")
    ],
    stack: StackName = "fog",
    wait: Wait = 120.0,
    doctor: Annotated[bool, typer.Option("--doctor/--no-doctor", description="Check the hosts first.")] = True,
    json: Json = False,
) -> None:
    """Set the number of executors in a tier, or of containers of a client that you have added.

    Later deployments preserve this number, unless the override file sets `deploy.replicas`."""
    client = docker_client()
    wanted: dict[str, int] = {}
    for text in services:
        name, _, number = text.partition("=")
        if not name or not number.isascii() or not number.isdecimal():
            raise ConfigError(f"expected SERVICE=N, e.g. fog-node-1=3, got {text!r}")
        wanted[name] = int(number)
    with _changing(client, stack, "scale"):
        if doctor and wait:
            check_before_scaling(client, stack, wanted)
        stacks.scale(client, stack, wanted)
    if wait:
        states = wait_converged(client, stack, list(wanted), wait, report)
    else:
        states = service_states(client, stack)
    print_states([service for service in states if service.name in wanted], json=json)


def down(
    stack: StackName = "fog",
    wait: Annotated[
        float, typer.Option("--wait", metavar="SECONDS", ge=1, description="Timeout for the removal.")
    ] = 630.0,
    json: Json = False,
) -> None:
    """Stop the stack and remove its services and network.

    Secrets, labels and volumes are kept, including the messages and results in the volumes. `up` restores
    everything except the earlier releases and the replica counts that were set with `scale`."""
    client = docker_client()
    with _changing(client, stack, "down"):
        removed = stacks.down(client, stack, wait, report)
    if json:
        print_json({"removed": removed})
    else:
        outcome = "removed; its volumes were kept" if removed else "no such stack"
        print(f"{stack}: {outcome}")
