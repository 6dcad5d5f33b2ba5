"""Deploy the stack, update it while it serves, scale it, and remove it."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from fogactors.errors import ConfigError
from swarm.docker import (
    NAMESPACE,
    Docker,
    DockerFailed,
    ServiceState,
    replicas_of,
    service_names,
    service_states,
    wait_converged,
)
from swarm.env import LOGINS, PASSWORDS, PREFIX
from swarm.inside import BrokerView, broker_view, container_of
from swarm.secrets import CERTIFICATES, cookie_in_use, create, of_certs, of_hashes, of_values, variable
from swarm.stack import Stack, switched_on

_DEPLOY_S: Final = 300.0
"""Docker asks a registry for the digest of each image."""
_NO_HOST: Final = "no suitable node"
"""Docker's words for a task without a host: the host is down, or no host has the label."""

Reporter = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Deployment:
    """The input of `docker stack deploy`.

    Args:
        variables: What the stack's files expand; no password is among them.
        secrets: The names of the secrets that were created for it.
        replicas: The number of tasks of each scaled service, which docker would reset.
    """

    name: str
    stack: Stack
    variables: Mapping[str, str]
    secrets: tuple[str, ...]
    replicas: Mapping[str, int]


def prepare(docker: Docker, name: str, stack: Stack, values: Mapping[str, str], certs: Path) -> Deployment:
    """Create the secrets that the stack lacks, and return what to deploy.

    Raises:
        ConfigError: A password or certificate is missing, or the cookie differs from that of the running brokers, which
            would split the cluster.
        DockerFailed: Docker refuses.
    """
    wanted = of_values(name, values) + of_hashes(name, values)
    if set(stack.secrets) & CERTIFICATES.keys():
        wanted += of_certs(name, certs, values)
    wanted = [secret for secret in wanted if secret.key in stack.secrets]
    unknown = [key for key in stack.secrets if key not in {secret.key for secret in wanted}]
    if unknown:
        raise ConfigError(f"{stack.files[0]}: nothing makes the secret {unknown[0]}")
    existing = docker.inspect("service", *service_names(docker, name))
    names = {secret.key: secret.name for secret in wanted}
    cookie = cookie_in_use(existing)
    if cookie not in (None, names.get("erlang_cookie")):
        raise ConfigError(
            f"the running brokers have another cookie, {cookie}; bring the .env that it was made from, or stop the "
            f"stack first (`make down`)"
        )
    created = create(docker, wanted)
    passed = {key: value for key, value in values.items() if key in LOGINS or key.startswith(PREFIX)}
    variables = {key: value for key, value in passed.items() if key not in PASSWORDS}
    variables |= {variable(key): secret for key, secret in names.items()}
    variables |= stack.config_hashes()
    if switched_on(values, "FOG_TLS"):
        variables.setdefault("FOG_MANAGEMENT_PORT", "15671")
    replicas = {service["Spec"]["Name"].removeprefix(f"{name}_"): replicas_of(service) for service in existing}
    scaled = {service: count for service, count in replicas.items() if service in stack.scalable and count != 1}
    return Deployment(name, stack, variables, tuple(created), scaled)


def deploy(docker: Docker, wanted: Deployment, services: Collection[str] | None = None) -> str:
    """Run `docker stack deploy` and return its output. Raises `DockerFailed`.

    Args:
        services: Deploy only these.
    """
    with tempfile.TemporaryDirectory(prefix="fog-stack-") as temp_dir:
        folder, stack = Path(temp_dir), wanted.stack
        files = list(stack.files) if services is None else stack.only(services, folder)
        replicas = {
            name: {"deploy": {"replicas": count}}
            for name, count in wanted.replicas.items()
            if services is None or name in services
        }
        if replicas:
            scaled = folder / "replicas.json"
            scaled.write_text(json.dumps({"version": stack.documents[0].get("version", "3.8"), "services": replicas}))
            files.append(scaled)
        words = [word for path in files for word in ("-c", str(path))]
        return docker.run(
            "stack", "deploy", "--with-registry-auth", *words, wanted.name, extra=wanted.variables, timeout=_DEPLOY_S
        )


def scale(docker: Docker, name: str, stack: Stack, wanted: Mapping[str, int]) -> None:
    """Set the number of tasks of services. Raises `ConfigError` for a service that must have one, `DockerFailed`."""
    for service in wanted:
        if service not in stack.scalable:
            raise ConfigError(f"{service} cannot be scaled; these can: {', '.join(stack.scalable)}")
    docker.run("service", "scale", "--detach", *(f"{name}_{service}={n}" for service, n in wanted.items()))


def down(docker: Docker, name: str, timeout: float, report: Reporter = lambda _: None) -> bool:
    """Remove the stack's services and network, and wait until they and this host's containers are gone, so that the
    stack can be deployed again at once. Volumes, secrets and labels stay.

    Returns:
        False when there was no such stack.

    Raises:
        DockerFailed: Something is left after `timeout` seconds.
    """
    label = f"label={NAMESPACE}={name}"
    deadline = time.monotonic() + timeout
    first = True
    while True:
        services = service_names(docker, name)
        networks = docker.run("network", "ls", "--quiet", "--filter", label).split()
        containers = docker.run("ps", "--all", "--quiet", "--filter", label).split()
        left = {"services": services, "networks": networks, "containers": containers}
        if not any(left.values()):
            return not first
        shown = ", ".join(f"{len(each)} {what}" for what, each in left.items() if each)
        if time.monotonic() >= deadline:
            raise DockerFailed(
                f"not gone within {timeout:g} s: {shown}; `docker stack rm {name}` once more, or look at them"
            )
        if first:
            report(f"removing {shown}")
        if first and services:
            docker.run("stack", "rm", name, timeout=_DEPLOY_S)
        elif networks and not services:
            with suppress(DockerFailed):  # refused while a stopping container still uses the network
                docker.run("network", "rm", *networks)
        first = False
        time.sleep(docker.poll_s)


# -- update


def update(docker: Docker, wanted: Deployment, step_s: float, report: Reporter = lambda _: None) -> list[ServiceState]:
    """Deploy the brokers one by one, then Redis, the executors tier by tier, and all the rest.

    A plain `docker stack deploy` changes three brokers at once. They take turns by a lease, but do not wait until all
    queues have their replicas back; each step here does.

    The first broker or Redis that does not come back ends the update, and the services after it keep running unchanged.
    A tier that does not come back does not stop the others; the error at the end names it.

    Args:
        step_s: How long each step may take, in seconds.

    Raises:
        ConfigError: The cluster is not whole, so no broker may be stopped. One broker that is down is allowed, and is
            updated first.
        DockerFailed: A step failed.
    """
    # Why Redis comes after the brokers and before the executors, when a password is renewed: Redis accepts the new one
    # from its restart on, the brokers when one with the new secrets holds the master lease. From then on both refuse
    # new connections with the old one. Redis first: executors and reaper would be without it while three brokers
    # restart, and old sentinels would lose the lease. Executors first: Redis would refuse the new ones, and docker
    # would roll them back to a password that the brokers no longer know. In this order only sentinels are without Redis
    # for a while, which they do not need to serve.
    stack = wanted.stack
    before = service_states(docker, wanted.name)
    brokers = _order(docker, wanted, before, report)
    steps = [*brokers, *stack.stores]
    for number, service in enumerate(steps, 1):
        report(f"{service} ({number} of {len(brokers)})" if service in brokers else service)
        try:
            deploy(docker, wanted, [service])
            wait_converged(docker, wanted.name, [service], step_s, report)
            if service in brokers:
                _wait_cluster(docker, wanted, step_s, report)
        except DockerFailed as error:
            left = ", ".join(steps[number:] or stack.scalable)
            raise DockerFailed(f"{service}: {error}; {left} and all else have not been touched") from error
    return _update_roles(docker, wanted, step_s, {each.name for each in before if each.running < each.wanted}, report)


def _order(docker: Docker, wanted: Deployment, before: Sequence[ServiceState], report: Reporter) -> list[str]:
    """Return the brokers in the order of their updates. Raises `ConfigError` when none may be stopped."""
    brokers = wanted.stack.brokers
    absent = [name for name in brokers if name not in {each.name for each in before}]
    if absent:
        raise ConfigError(f"cannot update the stack: it has no {', '.join(absent)}; run `make up` first")
    first = None
    try:
        view = _view(docker, wanted)
        missing = view.lacking(len(brokers))
        if not missing:
            return brokers
        first = _only_broker_down(wanted, view)
    except DockerFailed as error:
        missing = [str(error)]
    if first is None:
        raise ConfigError(
            f"the brokers' cluster is not whole, so none may be stopped: {'; '.join(missing)}; `make up` "
            "changes all of them anyway, without waiting for replicas"
        )
    (state,) = [each for each in before if each.name == first]
    if not state.running and _NO_HOST in state.problem:
        raise ConfigError(
            f"{first} does not run, and no host can have it: {state.problem}; bring its host back, or give its place "
            "to another with `make label`"
        )
    report(f"{first} does not run, so it is the first")
    return [first, *(name for name in brokers if name != first)]


def _only_broker_down(wanted: Deployment, view: BrokerView) -> str | None:
    """Return the broker that can be updated although the cluster is not whole: only this one is down, the others have a
    majority, and all missing replicas are its own. The update may be its repair."""
    brokers = wanted.stack.brokers
    down = [name for name in brokers if _node(wanted, name) not in view.running]
    if len(down) != 1 or 2 * len(view.running) <= len(brokers) or view.partitions:
        return None
    own = {_node(wanted, down[0])}
    return down[0] if all(own.issuperset(gone) for gone in view.short.values()) else None


def _node(wanted: Deployment, broker: str) -> str:
    return f"rabbit@{wanted.stack.hostname(broker)}"


def _view(docker: Docker, wanted: Deployment) -> BrokerView:
    """Ask the broker on this host for the cluster's state, or through its container the other brokers: a mistake in
    rabbitmq.conf hits the one on the operator's host first.

    Raises:
        ConfigError: No broker's container runs on this host.
        DockerFailed: No broker answers.
    """
    brokers = wanted.stack.brokers
    container = container_of(docker, wanted.name, brokers)
    try:
        return broker_view(docker, container, len(brokers))
    except DockerFailed as error:
        for broker in brokers:
            with suppress(DockerFailed):
                return broker_view(docker, container, len(brokers), node=_node(wanted, broker))
        raise DockerFailed(f"none answers: {error}") from error


def _wait_cluster(docker: Docker, wanted: Deployment, timeout: float, report: Reporter) -> None:
    """Wait until the brokers' cluster is whole. Raises `DockerFailed` with what is missing after `timeout` seconds."""
    deadline, reported = time.monotonic() + timeout, ""
    while True:
        asked_at = time.monotonic()
        try:
            missing = "; ".join(_view(docker, wanted).lacking(len(wanted.stack.brokers)))
        except (DockerFailed, ConfigError) as error:  # the broker of this host may be the one that restarts
            missing = str(error)
        if not missing:
            return
        if time.monotonic() >= deadline:
            raise DockerFailed(f"the brokers' cluster is not whole after {timeout:g} s: {missing}")
        if missing != reported:
            report(f"waiting for the cluster: {missing}")
            reported = missing
        # The tools take seconds of processor time, which the restarting broker needs on a busy machine.
        time.sleep(max(3 * docker.poll_s, 2 * (time.monotonic() - asked_at)))


def _update_roles(
    docker: Docker, wanted: Deployment, step_s: float, down: set[str], report: Reporter
) -> list[ServiceState]:
    """Update the executors tier by tier, then all the rest. Raises `DockerFailed` after everything has been tried.

    Args:
        down: Services that lacked tasks before the update. Their hosts may be down for a week, so they are awaited
            last.
    """
    late: dict[str, str] = {}
    for tier in wanted.stack.scalable:
        # Not all tiers at once: no task would run while they start.
        report(tier)
        try:
            deploy(docker, wanted, [tier])
            if tier not in down:
                wait_converged(docker, wanted.name, [tier], step_s, report)
        except DockerFailed as error:
            report(f"{tier}: {error}; the others go on")
            late[tier] = str(error)
    report("all else")
    rest = [name for name in wanted.stack.services if name not in late]  # docker would try a late one once more
    waiting = [name for name in wanted.stack.scalable if name in down and name not in late]
    states: list[ServiceState] = []
    try:
        deploy(docker, wanted, rest if late else None)
        states = wait_converged(docker, wanted.name, [name for name in rest if name not in waiting], step_s, report)
        _wait_cluster(docker, wanted, step_s, report)
    except DockerFailed as error:
        late["all else"] = str(error)
    if waiting and "all else" not in late:
        try:
            states += wait_converged(docker, wanted.name, waiting, step_s, report)
        except DockerFailed as error:
            late[", ".join(waiting)] = str(error)
    if late:
        output = [f"{name}: {error}" for name, error in late.items()]
        raise DockerFailed("; ".join(output if "all else" in late else [*output, "all else was updated"]))
    return sorted(states, key=lambda each: each.name)
