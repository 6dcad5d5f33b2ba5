"""Check whether a swarm meets the stack's requirements.

The checks are pure functions of the data that Docker reports; `host_checks.py` has those that query the hosts. The
minimum sizes are those of the stack that was benchmarked; smaller hosts may be enough for a trial.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from fogactors.deploy.docker import SwarmNode
from fogactors.deploy.override import host_ports, references
from fogactors.deploy.stack import SLOT, Stack

ENGINE: Final = (20, 10)
"""The oldest Docker Engine version that supports jobs, and templates in configs and secrets."""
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
    the CPU cores and the MiB of memory that the service reserves. `generic_resources` contains the kind and the number
    of the other units that it reserves, such as GPUs. `tls` is whether its stack uses TLS.
    """

    service: str
    constraints: tuple[str, ...]
    memory_mb: int = 0
    reserved: tuple[float, int] = (0.0, 0)
    generic_resources: tuple[tuple[str, int], ...] = ()
    ports: tuple[int, ...] = ()
    pinned: bool = False
    broker: bool = False
    tls: bool = True


def needs_of(stack: Stack) -> list[Need]:
    """Return the requirements of each service. Raises `ConfigError` if its resources are invalid."""
    return [
        Need(
            service=name,
            constraints=tuple(stack.constraints(name)),
            memory_mb=stack.resources(name, "limits")[1],
            reserved=stack.resources(name, "reservations"),
            generic_resources=tuple(stack.generic_resources(name).items()),
            ports=tuple(filter(None, host_ports(service))),
            pinned=_is_pinned(stack, name),
            broker=name in stack.brokers,
            tls="tls_key" in stack.definitions("secrets"),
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


def examine(nodes: Sequence[SwarmNode], needs: Sequence[Need]) -> list[SwarmFinding]:
    """Return the problems that are evident without running anything on the hosts, errors first."""
    found = [*_managers(nodes), *_engines(nodes), *_placement(nodes, needs), *_size(nodes, needs)]
    return errors_first([*found, *_unencrypted_ports(needs)])


def errors_first(findings: Iterable[SwarmFinding]) -> list[SwarmFinding]:
    return sorted(findings, key=lambda finding: finding.level != "error")


def _unencrypted_ports(needs: Iterable[Need]) -> Iterator[SwarmFinding]:
    exposed = [need for need in needs if need.ports and not need.tls]
    if exposed:
        ports = ", ".join(f"{port} ({need.service})" for need in exposed for port in need.ports)
        text = (
            f"has TLS off, and publishes ports on all interfaces: {ports}; set FOG_TLS=on, or restrict them in the "
            "DOCKER-USER iptables chain or an external firewall, because published ports bypass ufw"
        )
        yield SwarmFinding("warning", "stack", text)


def _managers(nodes: Sequence[SwarmNode]) -> Iterator[SwarmFinding]:
    managers = [node for node in nodes if node.manager]
    for node in nodes:
        if not node.ready:
            text = "cannot run tasks: it is down, drained or paused; if it is running, open 2377/tcp on the managers"
            yield SwarmFinding("error", node.name, text)
        elif not node.reachable:
            text = "is a manager that the other managers cannot reach; open 2377/tcp between the managers"
            yield SwarmFinding("error", node.name, text)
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
        elif not any(_has_generic_resources(node, need) for node in places):
            units = " and ".join(f"{count} {kind}" for kind, count in need.generic_resources)
            text = (
                f"reserves {units}, which none of its hosts ({', '.join(node.name for node in places)}) advertises; "
                "list the units under node-generic-resources in /etc/docker/daemon.json there, and restart Docker"
            )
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


def _has_generic_resources(node: SwarmNode, need: Need) -> bool:
    return all(node.generic_resources.get(kind, 0) >= count for kind, count in need.generic_resources)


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
