"""Check whether a swarm meets the stack's requirements.

The checks are pure functions of the data that Docker and the hosts report. The minimum sizes are those of the stack
that was benchmarked; smaller hosts may be enough for a trial.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from swarm.docker import SwarmNode
from swarm.host import HostInfo
from swarm.stack import Stack

ENGINE: Final = (20, 10)
"""The oldest Docker Engine version that supports jobs, and templates in configs and secrets."""
DISK_MB: Final = 10 * 1024
RETRIES: Final = 8
"""The largest `net.ipv4.tcp_retries2` that does not cause a warning. Linux drops a connection to a dead host after
100 s with a value of 8, after 13 s with 5 (the recommended value), and after 15 minutes with the default, 15."""
_SPARE: Final = 0.9
"""The fraction of the required memory that a host must report. The kernel and firmware reserve some of the rest."""
_LABEL: Final = re.compile(r"\s*node\.labels\.([\w.-]+)\s*==\s*(\S+)\s*")
_ROLE: Final = re.compile(r"\s*node\.role\s*==\s*(\S+)\s*")


@dataclass(frozen=True, slots=True)
class Finding:
    """A detected problem. An `error` prevents part of the stack from starting, and a `warning` is a future risk."""

    level: Literal["error", "warning"]
    about: str
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Need:
    """The requirements that a service has of its host.

    `ports` are published directly on the host. A `pinned` service has a volume on the host.
    """

    service: str
    constraints: tuple[str, ...]
    memory_mb: int = 0
    ports: tuple[int, ...] = ()
    pinned: bool = False
    broker: bool = False


def needs_of(stack: Stack) -> list[Need]:
    """Return the requirements of each service."""
    found: list[Need] = []
    for service, described in stack.services.items():
        volumes: list[dict[str, Any]] = described.get("volumes") or []
        constraints = stack.constraint(service)
        found.append(
            Need(
                service=service,
                constraints=tuple(constraints.split(" and ")) if constraints else (),
                memory_mb=stack.memory_mb(service),
                ports=tuple(stack.ports.get(service, ())),
                pinned=any(volume["type"] == "volume" and "source" in volume for volume in volumes),
                broker=service in stack.brokers,
            )
        )
    return found


def eligible_nodes(need: Need, nodes: Iterable[SwarmNode]) -> list[SwarmNode]:
    """Return the nodes that meet the constraints, including nodes that are not ready."""
    return [node for node in nodes if all(_meets(constraint, node) for constraint in need.constraints)]


def _meets(constraint: str, node: SwarmNode) -> bool:
    if found := _LABEL.fullmatch(constraint):
        return node.labels.get(found[1]) == found[2]
    if found := _ROLE.fullmatch(constraint):
        return found[1] == ("manager" if node.manager else "worker")
    return True  # Leave any other kind of constraint to Docker.


def examine(
    nodes: Sequence[SwarmNode],
    needs: Sequence[Need],
    hosts: Mapping[str, HostInfo] | None = None,
    running: Collection[str] = (),
) -> list[Finding]:
    """Return all problems, errors first.

    Args:
        hosts: The information that each host reported, or `None` if the hosts were not queried.
        running: The services that are already deployed. Their ports are expected to be in use.
    """
    found = [*_managers(nodes), *_engines(nodes), *_placement(nodes, needs), *_size(nodes, needs)]
    if hosts is not None:
        found += [*_disks(nodes, hosts), *_ports(nodes, needs, hosts, running), *_tcp_retries(nodes, hosts)]
    return sorted(found, key=lambda finding: finding.level != "error")


def unencrypted_management_warning(needs: Iterable[Need]) -> list[Finding]:
    """Return a warning if a stack without TLS exposes the brokers' management UI to other hosts."""
    brokers = [need for need in needs if need.broker and need.ports]
    if not brokers:
        return []
    ports = ", ".join(str(port) for need in brokers for port in need.ports)
    text = (
        f"the management UI is served in plain text on host ports {ports}, so anyone on the LAN can read the "
        "password of MQ_ADMIN_USER; run `make certs` and set FOG_TLS=on, or block the ports in the hosts' firewalls"
    )
    return [Finding("warning", ", ".join(need.service for need in brokers), text)]


def _managers(nodes: Sequence[SwarmNode]) -> Iterator[Finding]:
    managers = [node for node in nodes if node.manager]
    for node in nodes:
        if not node.ready:
            yield Finding("error", node.name, "cannot run tasks: it is down, drained or paused")
        elif not node.reachable:
            yield Finding("error", node.name, "is a manager that the other managers cannot reach")
    if len(managers) < 3:
        few = "one manager" if len(managers) == 1 else f"{len(managers)} managers"
        yield Finding("warning", "swarm", f"has {few}; three are required to tolerate the loss of one")
    elif len(managers) % 2 == 0:
        text = f"has {len(managers)} managers, which tolerate no more failures than {len(managers) - 1} would"
        yield Finding("warning", "swarm", text)


def _engines(nodes: Sequence[SwarmNode]) -> Iterator[Finding]:
    for node in nodes:
        found = re.match(r"v?(\d+)\.(\d+)", node.engine)
        if found is None:
            yield Finding("warning", node.name, f"reports an unrecognized Docker Engine version: {node.engine!r}")
        elif (int(found[1]), int(found[2])) < ENGINE:
            oldest = ".".join(f"{part:02}" for part in ENGINE)
            yield Finding("error", node.name, f"has Docker Engine {node.engine}; {oldest} or newer is required")


def _placement(nodes: Sequence[SwarmNode], needs: Sequence[Need]) -> Iterator[Finding]:
    brokers: dict[str, list[str]] = {}
    for need in needs:
        places = eligible_nodes(need, nodes)
        if not places:
            wanted = " and ".join(need.constraints)
            yield Finding("error", need.service, f"has no host that matches {wanted}; run `make label`")
        elif need.pinned and len(places) > 1:
            names = ", ".join(node.name for node in places)
            text = f"can run on any of {names}, but would start without its data on a host that lacks its volume"
            yield Finding("error", need.service, text)
        if need.broker:
            for node in places:
                brokers.setdefault(node.name, []).append(need.service)
    for name, services in brokers.items():
        if len(services) > 1:
            text = f"runs several brokers ({', '.join(services)}); if this host fails, the cluster can lose its quorum"
            yield Finding("warning", name, text)


def _size(nodes: Sequence[SwarmNode], needs: Sequence[Need]) -> Iterator[Finding]:
    """Check that each host has enough CPU cores and memory.

    Broker hosts need 2 cores and 4 GB, and other hosts need 1 core and 2 GB. A host's memory must also cover the sum of
    the memory limits of its services.
    """
    for node in nodes:
        here = [need for need in needs if node in eligible_nodes(need, nodes)]
        if not here:
            continue
        cores, memory_mb = (2, 4096) if any(need.broker for need in here) else (1, 2048)
        memory_mb = max(memory_mb, sum(need.memory_mb for need in here))
        if node.cpus < cores:
            yield Finding("error", node.name, f"has {node.cpus:g} CPU cores but needs {cores}")
        if node.memory_mb < memory_mb * _SPARE:
            yield Finding("error", node.name, f"has {node.memory_mb} MiB of memory but needs {memory_mb} MiB")


def _disks(nodes: Sequence[SwarmNode], hosts: Mapping[str, HostInfo]) -> Iterator[Finding]:
    for node in nodes:
        info = hosts.get(node.name)
        if info is None:
            if node.ready:
                yield Finding("warning", node.name, "did not report its free disk space and available ports")
        elif info.disk_free_mb < DISK_MB:
            yield Finding("error", node.name, f"has {info.disk_free_mb} MiB of free disk space but needs {DISK_MB} MiB")


def _ports(
    nodes: Sequence[SwarmNode], needs: Sequence[Need], hosts: Mapping[str, HostInfo], running: Collection[str]
) -> Iterator[Finding]:
    for need in needs:
        if need.service in running:
            continue
        for node in eligible_nodes(need, nodes):
            info = hosts.get(node.name)
            for port in need.ports:
                if info is not None and port in info.taken:
                    text = f"port {port}, which {need.service} publishes, is already in use"
                    yield Finding("error" if need.pinned else "warning", node.name, text)


def _tcp_retries(nodes: Sequence[SwarmNode], hosts: Mapping[str, HostInfo]) -> Iterator[Finding]:
    late = [node.name for node in nodes if node.name in hosts and (hosts[node.name].tcp_retries2 or 0) > RETRIES]
    if late:
        text = "takes minutes to drop connections to a host that lost power, which delays reconnection; run `sysctl -w "
        yield Finding("warning", ", ".join(late), f"{text}net.ipv4.tcp_retries2=5` and persist it in /etc/sysctl.d")
