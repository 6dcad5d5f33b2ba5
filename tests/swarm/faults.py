"""Faults for hosts and containers. Each context manager undoes its fault on exit, even after an exception."""

from collections.abc import Iterator
from contextlib import contextmanager

from tests.swarm.hosts import Engine, Hosts

_VXLAN = ("-p", "udp", "--dport", "4789", "-j", "DROP")


@contextmanager
def link_down(hosts: Hosts, name: str) -> Iterator[None]:
    """Disconnect the host from the network. Swarm detects this and replaces the host's tasks."""
    hosts.link(name, up=False)
    try:
        yield
    finally:
        hosts.link(name, up=True)


@contextmanager
def overlay_cut(hosts: Hosts, name: str) -> Iterator[None]:
    """Drop container traffic to and from the host, but allow Swarm's control traffic.

    This isolates the host's broker and other containers without causing Swarm to replace them.
    """
    engine = hosts[name]
    chains = ("INPUT", "OUTPUT")
    for chain in chains:
        engine.inside("iptables", "--wait", "-I", chain, *_VXLAN)
    try:
        yield
    finally:
        for chain in chains:
            engine.inside("iptables", "--wait", "-D", chain, *_VXLAN)


@contextmanager
def powered_off(hosts: Hosts, name: str) -> Iterator[None]:
    """Power off the host, which kills all of its processes immediately and preserves its disk."""
    hosts.power_cut(name)
    try:
        yield
    finally:
        hosts.power_on(name)


def kill_container(engine: Engine, container: str) -> None:
    """Send SIGKILL to the container's init process, which kills every process in the container."""
    engine.docker("kill", "--signal", "KILL", container)
