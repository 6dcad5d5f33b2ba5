"""Check whether a swarm meets the stack's requirements.

The checks are pure functions of the data that Docker and the hosts report. The minimum sizes are those of the stack
that was benchmarked; smaller hosts may be enough for a trial.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from fogactors.deploy.docker import Docker, DockerFailed, Progress, SwarmNode
from fogactors.deploy.host import HostInfo, ask_hosts
from fogactors.deploy.override import host_ports, references
from fogactors.deploy.stack import SLOT, Stack

ENGINE: Final = (20, 10)
"""The oldest Docker Engine version that supports jobs, and templates in configs and secrets."""
DISK_MB: Final = 10 * 1024
RETRIES: Final = 8
"""The largest `net.ipv4.tcp_retries2` that does not cause a warning. Linux drops a connection to a dead host after
100 s with a value of 8, after 13 s with 5 (the recommended value), and after 15 minutes with the default, 15."""
_SPARE: Final = 0.9
"""The fraction of the required memory that a host must report. The kernel and firmware reserve some of the rest."""
_CONSTRAINT: Final = re.compile(r"(node\.(?:id|hostname|role|labels\.[\w.-]+))\s*([=!]=)\s*(.+)")


@dataclass(frozen=True, slots=True)
class SwarmFinding:
    """A detected problem. An `error` prevents part of the stack from starting, and a `warning` is a future risk.

    `is_placement` is true if the problem is in a service's requirements, instead of in the current state of a host.
    """

    level: Literal["error", "warning"]
    about: str
    text: str
    is_placement: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Need:
    """The requirements that a service has of its host.

    `ports` are published directly on the host. A `pinned` service has a volume on the host. `reserved` contains
    the CPU cores and the MiB of memory that the service reserves.
    """

    service: str
    constraints: tuple[str, ...]
    memory_mb: int = 0
    reserved: tuple[float, int] = (0.0, 0)
    ports: tuple[int, ...] = ()
    pinned: bool = False
    broker: bool = False


def needs_of(stack: Stack) -> list[Need]:
    """Return the requirements of each service. Raises `ConfigError` if its resources are invalid."""
    return [
        Need(
            service=name,
            constraints=tuple(stack.constraints(name)),
            memory_mb=stack.resources(name, "limits")[1],
            reserved=stack.resources(name, "reservations"),
            ports=tuple(filter(None, host_ports(service))),
            pinned=_is_pinned(stack, name),
            broker=name in stack.brokers,
        )
        for name, service in stack.services.items()
    ]


def _is_pinned(stack: Stack, name: str) -> bool:
    """Return whether a service keeps data in a volume that exists only on its host.

    A service that can run on several hosts at once cannot rely on such a volume, so it uses it at most as a cache.
    """
    service = stack.services[name]
    if stack.replicas(name) != 1 or SLOT in service.get("hostname", ""):
        return False
    volumes = stack.definitions("volumes")
    used = [volumes.get(key, {}) for section, key in references(service) if section == "volumes"]
    return any(volume.keys().isdisjoint(("driver", "driver_opts", "external")) for volume in used)


def eligible_nodes(need: Need, nodes: Iterable[SwarmNode]) -> list[SwarmNode]:
    """Return the nodes that meet the constraints, including nodes that are not ready."""
    return [node for node in nodes if all(_meets(constraint, node) for constraint in need.constraints)]


def _meets(constraint: str, node: SwarmNode) -> bool:
    attributes = {f"node.labels.{key}": value for key, value in node.labels.items()}
    attributes |= {"node.id": node.id, "node.hostname": node.name, "node.role": "manager" if node.manager else "worker"}
    parts = _CONSTRAINT.fullmatch(constraint.strip())
    if parts is None:
        return True  # Leave any other kind of constraint to Docker.
    attribute, operator, value = parts.groups()
    is_equal = attributes.get(attribute, "").lower() == value.lower()
    return is_equal == (operator == "==")


def examine(
    nodes: Sequence[SwarmNode],
    needs: Sequence[Need],
    hosts: Mapping[str, HostInfo] | None = None,
    running: Collection[str] = (),
) -> list[SwarmFinding]:
    """Return all problems, errors first.

    Args:
        hosts: The information that each host reported, or `None` if the hosts were not queried.
        running: The services that are already deployed. Their ports are expected to be in use.
    """
    found = [*_managers(nodes), *_engines(nodes), *_placement(nodes, needs), *_size(nodes, needs)]
    if hosts is not None:
        found += [*_disks(nodes, hosts), *_ports(nodes, needs, hosts, running), *_tcp_retries(nodes, hosts)]
    return sorted(found, key=lambda finding: finding.level != "error")


def query_hosts(
    docker: Docker, image: str, nodes: Sequence[SwarmNode], needs: Sequence[Need], report: Progress
) -> dict[str, HostInfo]:
    """Return the information for `examine` from the hosts that provide it."""
    ports = sorted({port for need in needs for port in need.ports})
    try:
        return ask_hosts(docker, image, [node.name for node in nodes if node.ready], ports)
    except DockerFailed as error:
        report(f"could not query the hosts: {error}")
        return {}


def unencrypted_management_warning(needs: Iterable[Need]) -> list[SwarmFinding]:
    """Return a warning if a stack without TLS exposes the brokers' management UI to other hosts."""
    brokers = [need for need in needs if need.broker and need.ports]
    if not brokers:
        return []
    ports = ", ".join(str(port) for need in brokers for port in need.ports)
    text = (
        f"the management UI is served in plain text on host ports {ports}, so anyone on the LAN can read the "
        "password of MQ_ADMIN_USER; run `fogactors deploy certs` and set FOG_TLS=on, or block the ports in the hosts' "
        "firewalls"
    )
    return [SwarmFinding("warning", ", ".join(need.service for need in brokers), text)]


def _managers(nodes: Sequence[SwarmNode]) -> Iterator[SwarmFinding]:
    managers = [node for node in nodes if node.manager]
    for node in nodes:
        if not node.ready:
            yield SwarmFinding("error", node.name, "cannot run tasks: it is down, drained or paused")
        elif not node.reachable:
            yield SwarmFinding("error", node.name, "is a manager that the other managers cannot reach")
    if len(nodes) == 1:
        yield SwarmFinding("warning", "swarm", "has one host, so there is no redundancy; back it up regularly")
    elif len(managers) < 3:
        few = "one manager" if len(managers) == 1 else f"{len(managers)} managers"
        yield SwarmFinding("warning", "swarm", f"has {few}; three are required to tolerate the loss of one")
    elif len(managers) % 2 == 0:
        text = f"has {len(managers)} managers, which tolerate no more failures than {len(managers) - 1} would"
        yield SwarmFinding("warning", "swarm", text)


def _engines(nodes: Sequence[SwarmNode]) -> Iterator[SwarmFinding]:
    for node in nodes:
        found = re.match(r"v?(\d+)\.(\d+)", node.engine)
        if found is None:
            yield SwarmFinding("warning", node.name, f"reports an unrecognized Docker Engine version: {node.engine!r}")
        elif (int(found[1]), int(found[2])) < ENGINE:
            oldest = ".".join(f"{part:02}" for part in ENGINE)
            yield SwarmFinding("error", node.name, f"has Docker Engine {node.engine}; {oldest} or newer is required")


def _placement(nodes: Sequence[SwarmNode], needs: Sequence[Need]) -> Iterator[SwarmFinding]:
    brokers: dict[str, list[str]] = {}
    for need in needs:
        places = eligible_nodes(need, nodes)
        if not places:
            wanted = " and ".join(need.constraints)
            names = ", ".join(node.name for node in nodes)
            text = f"has no host that matches {wanted} among {names}; correct that, or run `fogactors deploy label`"
            yield SwarmFinding("error", need.service, text, is_placement=True)
        elif not any(node.cpus >= need.reserved[0] and node.memory_mb >= need.reserved[1] for node in places):
            text = f"reserves {need.reserved[0]:g} CPU cores and {need.reserved[1]} MiB, which none of its hosts has"
            yield SwarmFinding("error", need.service, text, is_placement=True)
        elif need.pinned and len(places) > 1:
            names = ", ".join(node.name for node in places)
            text = (
                f"can run on any of {names}, but would start without its data on a host that lacks its volume; "
                f"constrain it to one host, e.g. with `node.hostname == {places[0].name}`"
            )
            yield SwarmFinding("error", need.service, text, is_placement=True)
        if need.broker:
            for node in places:
                brokers.setdefault(node.name, []).append(need.service)
    for name, services in brokers.items():
        if len(services) > 1:
            text = f"runs several brokers ({', '.join(services)}); if this host fails, the cluster can lose its quorum"
            yield SwarmFinding("warning", name, text)


def _size(nodes: Sequence[SwarmNode], needs: Sequence[Need]) -> Iterator[SwarmFinding]:
    """Check that each host has enough CPU cores and memory.

    Broker hosts need 2 cores and 4 GB, and other hosts need 1 core and 2 GB. A host's memory should also cover the sum
    of the memory limits of the services that can run nowhere else.
    """
    for node in nodes:
        here = [need for need in needs if node in eligible_nodes(need, nodes)]
        if not here:
            continue
        cores, memory_mb = (2, 4096) if any(need.broker for need in here) else (1, 2048)
        limits_mb = sum(need.memory_mb for need in here if eligible_nodes(need, nodes) == [node])
        if node.cpus < cores:
            yield SwarmFinding("error", node.name, f"has {node.cpus:g} CPU cores but needs {cores}")
        if node.memory_mb < memory_mb * _SPARE:
            yield SwarmFinding("error", node.name, f"has {node.memory_mb} MiB of memory but needs {memory_mb} MiB")
        elif node.memory_mb < limits_mb * _SPARE:
            text = f"has {node.memory_mb} MiB of memory, but its services may use up to {limits_mb} MiB"
            yield SwarmFinding("warning", node.name, text)


def _disks(nodes: Sequence[SwarmNode], hosts: Mapping[str, HostInfo]) -> Iterator[SwarmFinding]:
    for node in nodes:
        info = hosts.get(node.name)
        if info is None:
            if node.ready:
                yield SwarmFinding("warning", node.name, "did not report its free disk space and available ports")
        elif info.disk_free_mb < DISK_MB:
            yield SwarmFinding(
                "error", node.name, f"has {info.disk_free_mb} MiB of free disk space but needs {DISK_MB} MiB"
            )


def _ports(
    nodes: Sequence[SwarmNode], needs: Sequence[Need], hosts: Mapping[str, HostInfo], running: Collection[str]
) -> Iterator[SwarmFinding]:
    for need in needs:
        if need.service in running:
            continue
        for node in eligible_nodes(need, nodes):
            info = hosts.get(node.name)
            for port in need.ports:
                if info is not None and port in info.taken:
                    text = f"port {port}, which {need.service} publishes, is already in use"
                    yield SwarmFinding("error" if need.pinned else "warning", node.name, text)


def _tcp_retries(nodes: Sequence[SwarmNode], hosts: Mapping[str, HostInfo]) -> Iterator[SwarmFinding]:
    late = [node.name for node in nodes if node.name in hosts and (hosts[node.name].tcp_retries2 or 0) > RETRIES]
    if late:
        text = "takes minutes to drop connections to a host that lost power, which delays reconnection; run `sysctl -w "
        yield SwarmFinding(
            "warning", ", ".join(late), f"{text}net.ipv4.tcp_retries2=5` and persist it in /etc/sysctl.d"
        )
