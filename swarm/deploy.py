"""Deploy, scale and remove the stack, and perform rolling updates."""

from __future__ import annotations

import json
import tempfile
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from fogactors.errors import ConfigError
from swarm.certs import require_names, require_unexpired
from swarm.docker import (
    NAMESPACE,
    Docker,
    DockerFailed,
    ServiceState,
    replicas_of,
    service_names,
    service_states,
    wait_converged,
    wait_stopped,
)
from swarm.env import LOGINS, PASSWORDS, PREFIX
from swarm.inside import BrokerView, Replication, broker_view, container_of, replication
from swarm.secrets import (
    CERTIFICATES,
    PEER_ACCEPTED,
    PEER_USED,
    create,
    in_use,
    of_certs,
    of_hashes,
    of_payloads,
    of_values,
    variable,
)
from swarm.stack import PAYLOADS_URL, REPLICATED, SENTINEL_URL, SINGLE, Stack, switched_on

_DEPLOY_S: Final = 300.0
"""The timeout for a deployment. It is long because Docker queries the registry for the digest of each image."""
_STOP_S: Final = 120.0
_MAX_PAUSE_S: Final = 15.0

Reporter = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class Deployment:
    """The input of `docker stack deploy`.

    Args:
        variables: The variables to substitute in the stack files. They never include passwords.
        secrets: The names of the secrets that were created for this deployment.
        replicas: The replica count of each scaled service, which Docker would otherwise reset.
    """

    name: str
    stack: Stack
    variables: Mapping[str, str]
    secrets: tuple[str, ...]
    replicas: Mapping[str, int]


def prepare(docker: Docker, name: str, stack: Stack, values: Mapping[str, str], certs: Path) -> Deployment:
    """Create any missing secrets, and return the deployment.

    Raises:
        ConfigError: A user, password or certificate is missing, a certificate has expired, the cookie differs from that
            of the running brokers, which would split the cluster, or a single Redis would replace a replicated one.
        DockerFailed: A Docker command failed.
    """
    stack.require_users()
    wanted = of_values(name, values) + of_hashes(name, values) + of_payloads(name, values)
    if set(stack.secrets) & CERTIFICATES.keys():
        wanted += of_certs(name, certs, values)
        require_unexpired(certs)
        if stack.is_replicated:
            require_names(certs, stack.stores)
    wanted = [secret for secret in wanted if secret.key in stack.secrets]
    unknown = [key for key in stack.secrets if key not in {secret.key for secret in wanted}]
    if unknown:
        raise ConfigError(f"{stack.files[0]}: unknown secret {unknown[0]}; no password or certificate provides it")
    existing = docker.inspect("service", *service_names(docker, name))
    names = {secret.key: secret.name for secret in wanted}
    cookie = next(in_use(existing, "erlang_cookie"), None)
    if cookie not in (None, names.get("erlang_cookie")):
        raise ConfigError(
            f"the running brokers use a different Erlang cookie ({cookie}); use the .env file that it was created "
            f"from, or stop the stack first with `make down`"
        )
    if not stack.is_replicated:
        _reject_former_replication(docker, name)
    created = create(docker, wanted)
    passed = {key: value for key, value in values.items() if key in LOGINS or key.startswith(PREFIX)}
    variables = {key: value for key, value in passed.items() if key not in PASSWORDS and key != PAYLOADS_URL}
    variables |= {variable(key): secret for key, secret in names.items()}
    variables |= stack.config_hashes()
    if switched_on(values, "FOG_TLS"):
        variables.setdefault("FOG_MANAGEMENT_PORT", "15671")
    if stack.is_replicated:
        variables["FOG_STORE_URL"] = SENTINEL_URL
    replicas = {service["Spec"]["Name"].removeprefix(f"{name}_"): replicas_of(service) for service in existing}
    scaled = {service: count for service, count in replicas.items() if service in stack.scalable and count != 1}
    return Deployment(name, stack, variables, tuple(created), scaled)


def _reject_former_replication(docker: Docker, name: str) -> None:
    """Raise `ConfigError` if Redis is or was replicated, because the volume of the single Redis may then be outdated.

    The members' secret is the evidence, because it outlives `make down`.
    """
    if found := sorted(secret for secret in docker.names("secret") if secret.startswith(f"{name}_{PEER_USED}_")):
        raise ConfigError(
            f"{REPLICATED} is off, but this stack's Redis is replicated, and a single Redis could start with outdated "
            f"data; set {REPLICATED}=on, or switch with `make backup`, `make down`, "
            f"`docker secret rm {' '.join(found)}`, `make up` and `make restore`"
        )


def remove_single_redis(docker: Docker, name: str, report: Reporter) -> None:
    """Remove the single Redis if it exists, and wait until it has released its volume. Raises `DockerFailed`."""
    service = f"{name}_{SINGLE}"
    if service in service_names(docker, name):
        report("stopping the single Redis; the replicated Redis takes over its data")
        docker.run("service", "scale", "--detach", f"{service}=0")
        wait_stopped(docker, [service], _STOP_S)
        docker.run("service", "rm", service)


def wait_replication(
    docker: Docker, name: str, timeout: float, report: Reporter, *, may_be_down: Collection[str] = ()
) -> Replication:
    """Wait until the replicated Redis is healthy, or until it lacks only one member, which is in `may_be_down`.

    Raises:
        DockerFailed: Redis still has problems after `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    reported = ""
    while True:
        try:
            found = replication(docker, name)
        except (DockerFailed, ConfigError) as error:  # The member on this host may be the one that is restarting.
            problems = str(error)
        else:
            down = [member for member in found.roles if member not in found.in_sync]
            if not found.problems or (len(down) == 1 and down[0] in may_be_down):
                return found
            problems = "; ".join(found.problems)
        if time.monotonic() >= deadline:
            raise DockerFailed(f"Redis is still degraded after {timeout:g} s: {problems}; see `make logs`")
        if problems != reported:
            report(f"waiting for Redis: {problems}")
            reported = problems
        time.sleep(2 * docker.poll_s)


def deploy(docker: Docker, wanted: Deployment, services: Collection[str] | None = None) -> str:
    """Run `docker stack deploy` and return its output. Raises `DockerFailed`.

    Args:
        services: The services to deploy, or `None` for all services.
    """
    with tempfile.TemporaryDirectory(prefix="fog-stack-") as temp_dir:
        folder = Path(temp_dir)
        stack = wanted.stack
        if services is None and stack.is_replicated:
            services = stack.services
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
    """Set the replica counts of services. Raises `ConfigError` if one is not scalable, or `DockerFailed`."""
    for service in wanted:
        if service not in stack.scalable:
            raise ConfigError(f"{service} cannot be scaled; the scalable services are {', '.join(stack.scalable)}")
    docker.run("service", "scale", "--detach", *(f"{name}_{service}={n}" for service, n in wanted.items()))


def down(docker: Docker, name: str, timeout: float, report: Reporter = lambda _: None) -> bool:
    """Remove the stack's services and networks, but keep its volumes, secrets and labels.

    This waits until the services, the networks and this host's containers are gone, so that the stack can be redeployed
    immediately.

    Returns:
        Whether the stack existed.

    Raises:
        DockerFailed: Some objects still exist after `timeout` seconds.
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
        shown = ", ".join(f"{len(names)} {what}" for what, names in left.items() if names)
        if time.monotonic() >= deadline:
            raise DockerFailed(
                f"{shown} remain after {timeout:g} s; inspect them, or run `docker stack rm {name}` again"
            )
        if first:
            report(f"removing {shown}")
        if first and services:
            docker.run("stack", "rm", name, timeout=_DEPLOY_S)
        elif networks and not services:
            with suppress(DockerFailed):  # This fails while a stopping container still uses the network.
                docker.run("network", "rm", *networks)
        first = False
        time.sleep(docker.poll_s)


# -- update


def update(docker: Docker, wanted: Deployment, step_s: float, report: Reporter = lambda _: None) -> list[ServiceState]:
    """Update the brokers one at a time, then Redis, then each executor tier, and finally the remaining services.

    A plain `docker stack deploy` updates all three brokers at once. They use a lease to restart in turn, but they do
    not wait for every queue to regain its replicas. This function waits for that after each broker.

    If a broker or Redis fails to restart, the update stops, and the later services keep running unchanged. If a tier
    fails to restart, the update continues, and the error that is raised at the end names that tier.

    Args:
        step_s: The timeout for each step, in seconds.

    Raises:
        ConfigError: The cluster is degraded, so it is unsafe to stop a broker. As an exception, a single broker may be
            down; that broker is updated first.
        DockerFailed: A step failed.
    """
    # The order matters when a password changes. Redis accepts the new password once it restarts, and the brokers accept
    # it once a sentinel with the new secrets holds the master lease. After that, both reject new connections that use
    # the old password. If Redis were updated first, the executors and the reaper could not use it while three brokers
    # restart, and the old sentinels would lose the lease. If the executors were updated first, Redis would reject them,
    # and Docker would roll them back to a password that the brokers no longer accept. With the order used here, only
    # the sentinels temporarily lose access to Redis, and the brokers can serve clients without it.
    stack = wanted.stack
    before = service_states(docker, wanted.name)
    brokers = _order(docker, wanted, before, report)
    steps = [*brokers, SINGLE] if stack.is_replicated else [*brokers, *stack.stores]
    for number, service in enumerate(steps, 1):
        report(f"{service} ({number} of {len(brokers)})" if service in brokers else service)
        try:
            if service not in stack.services:
                _update_members(docker, wanted, step_s, report)
                continue
            deploy(docker, wanted, [service])
            wait_converged(docker, wanted.name, [service], step_s, report)
            if service in brokers:
                wait_cluster(docker, wanted, step_s, report)
        except DockerFailed as error:
            left = ", ".join(steps[number:] or stack.scalable)
            raise DockerFailed(f"{service}: {error}; {left} and the remaining services were not updated") from error
    return _update_roles(docker, wanted, step_s, {old.name for old in before if old.running < old.wanted}, report)


def check_members(docker: Docker, name: str) -> None:
    """Raise `ConfigError` unless the replicated Redis is deployed and has enough members for a rolling update."""
    if f"{name}_{SINGLE}" in service_names(docker, name):
        raise ConfigError(
            f"a rolling update cannot apply {REPLICATED}=on, because it affects all services; use `make up`"
        )
    found = replication(docker, name)
    if len(found.in_sync) < len(found.roles) - 1:
        raise ConfigError(
            f"cannot stop a Redis member while Redis is degraded: {'; '.join(found.problems)}; use `make up` to update "
            "all members anyway"
        )


def _update_members(docker: Docker, wanted: Deployment, step_s: float, report: Reporter) -> None:
    """Update the members of the replicated Redis one at a time. The primary is last, so that it changes only once."""
    for each_round in _password_rounds(docker, wanted):
        left = wanted.stack.stores
        while left:
            found = wait_replication(docker, wanted.name, step_s, report, may_be_down=left)
            _, _, member = min((name in found.in_sync, name == found.primary, name) for name in left)
            left.remove(member)
            report(f"{member} ({found.roles[member]})")
            deploy(docker, each_round, [member])
            wait_converged(docker, wanted.name, [member], step_s, report)
    wait_replication(docker, wanted.name, step_s, report)


def _password_rounds(docker: Docker, wanted: Deployment) -> list[Deployment]:
    """Return the deployments that lead to `wanted` without ever making one Redis member reject another.

    To change their password, the members first accept the new one, then use it, and finally stop accepting the old one.
    """
    used = variable(PEER_USED)
    accepted = variable(PEER_ACCEPTED)
    members = docker.inspect("service", *(f"{wanted.name}_{name}" for name in wanted.stack.stores))
    old = next((name for name in in_use(members, PEER_USED) if name != wanted.variables[used]), None)
    if old is None:
        return [wanted]
    return [*(replace(wanted, variables={**wanted.variables, key: old}) for key in (used, accepted)), wanted]


def _order(docker: Docker, wanted: Deployment, before: Sequence[ServiceState], report: Reporter) -> list[str]:
    """Return the brokers in update order. Raises `ConfigError` if it is unsafe to stop any of them."""
    brokers = wanted.stack.brokers
    absent = [name for name in brokers if name not in {old.name for old in before}]
    if absent:
        raise ConfigError(f"cannot update the stack: missing services {', '.join(absent)}; run `make up` first")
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
            f"cannot stop a broker while the cluster is degraded: {'; '.join(missing)}; use `make up` "
            "to update all brokers anyway, without waiting for replicas"
        )
    (state,) = [old for old in before if old.name == first]
    if not state.running and state.lacks_host:
        raise ConfigError(
            f"{first} is not running and cannot be scheduled: {state.problem}; restore its host, or assign its "
            "placement to another host with `make label`"
        )
    report(f"{first} is not running, so it is updated first")
    return [first, *(name for name in brokers if name != first)]


def _only_broker_down(wanted: Deployment, view: BrokerView) -> str | None:
    """Return the broker that is safe to update even though the cluster is degraded, or `None`.

    It must be the only broker that is down, the others must have a majority, and all missing replicas must belong to
    it. Updating this broker is allowed because the update may be what fixes it.
    """
    brokers = wanted.stack.brokers
    down = [name for name in brokers if _node(wanted, name) not in view.running]
    if len(down) != 1 or 2 * len(view.running) <= len(brokers) or view.partitions:
        return None
    own = {_node(wanted, down[0])}
    return down[0] if all(own.issuperset(gone) for gone in view.short.values()) else None


def _node(wanted: Deployment, broker: str) -> str:
    return f"rabbit@{wanted.stack.hostname(broker)}"


def _view(docker: Docker, wanted: Deployment) -> BrokerView:
    """Query the cluster state from the broker on this host, or else from the other brokers through its container.

    The fallback is needed because a mistake in `rabbitmq.conf` affects the broker on the operator's host first.

    Raises:
        ConfigError: No broker container is running on this host.
        DockerFailed: No broker responded.
    """
    brokers = wanted.stack.brokers
    container = container_of(docker, wanted.name, brokers)
    try:
        return broker_view(docker, container, len(brokers))
    except DockerFailed as error:
        for broker in brokers:
            with suppress(DockerFailed):
                return broker_view(docker, container, len(brokers), node=_node(wanted, broker))
        raise DockerFailed(f"no broker responded: {error}") from error


def wait_cluster(docker: Docker, wanted: Deployment, timeout: float, report: Reporter) -> None:
    """Wait until the broker cluster is healthy. Raises `DockerFailed` with the problems after `timeout` seconds."""
    deadline = time.monotonic() + timeout
    reported = ""
    while True:
        asked_at = time.monotonic()
        try:
            missing = "; ".join(_view(docker, wanted).lacking(len(wanted.stack.brokers)))
        except (DockerFailed, ConfigError) as error:  # The broker on this host may be the one that is restarting.
            missing = str(error)
        if not missing:
            return
        if time.monotonic() >= deadline:
            raise DockerFailed(f"the broker cluster is still degraded after {timeout:g} s: {missing}")
        if missing != reported:
            report(f"waiting for the cluster: {missing}")
            reported = missing
        # Each query uses seconds of CPU time. Back off so that a busy machine has time left for the restarting broker.
        time.sleep(max(3 * docker.poll_s, min(2 * (time.monotonic() - asked_at), _MAX_PAUSE_S)))


def _update_roles(
    docker: Docker, wanted: Deployment, step_s: float, down: set[str], report: Reporter
) -> list[ServiceState]:
    """Update each executor tier and then the remaining services. Raises `DockerFailed` only after trying all of them.

    Args:
        down: The services that were missing tasks before the update. Their hosts may stay down for a long time, so this
            function waits for them last.
    """
    late: dict[str, str] = {}
    for tier in wanted.stack.scalable:
        # Update one tier at a time. Otherwise, no task would run while the executors start.
        report(tier)
        try:
            deploy(docker, wanted, [tier])
            if tier not in down:
                wait_converged(docker, wanted.name, [tier], step_s, report)
        except DockerFailed as error:
            report(f"{tier}: {error}; continuing with the other services")
            late[tier] = str(error)
    report("other services")
    rest = [name for name in wanted.stack.services if name not in late]  # Docker would otherwise retry a failed tier.
    waiting = [name for name in wanted.stack.scalable if name in down and name not in late]
    states: list[ServiceState] = []
    try:
        deploy(docker, wanted, rest if late else None)
        states = wait_converged(docker, wanted.name, [name for name in rest if name not in waiting], step_s, report)
        wait_cluster(docker, wanted, step_s, report)
    except DockerFailed as error:
        late["other services"] = str(error)
    if waiting and "other services" not in late:
        try:
            states += wait_converged(docker, wanted.name, waiting, step_s, report)
        except DockerFailed as error:
            late[", ".join(waiting)] = str(error)
    if late:
        output = [f"{name}: {error}" for name, error in late.items()]
        raise DockerFailed("; ".join(output if "other services" in late else [*output, "other services were updated"]))
    return sorted(states, key=lambda state: state.name)
