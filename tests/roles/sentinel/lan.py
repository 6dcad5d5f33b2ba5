"""Three simulated hosts in separate network namespaces. Requires root on Linux.

The hosts share two networks: a broker network, which can be partitioned, and a network for Redis and clients, which
cannot. Both are isolated from the machine's network. A test joins the client network with `Lan.entered`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import anyio
from anyio._backends._asyncio import WorkerThreadPool

from tests.services import ServiceUnavailable
from tests.services.archive import ensure_tools
from tests.services.roots import require_privilege
from tests.swarm.hosts import Tree
from tests.swarm.shell import run

AMONG = "10.213.1"
"""The network between the brokers. Hostnames resolve to addresses on it."""
CLIENTS = "10.213.2"
OUTSIDE = f"{CLIENTS}.254"
"""The address of Redis and the clients."""
_NOBODY = "02:00:00:00:00:01"
"""A MAC address that no host has. Packets sent to it are silently dropped."""
_TOOLS = {"ip": "iproute2", "unshare": "util-linux", "nsenter": "util-linux", "setpriv": "util-linux"}


class Host:
    """A simulated host. `among` is its address on the broker network, and `address` is its address for clients."""

    def __init__(self, name: str, number: int, tree: Tree, hosts: Path) -> None:
        self.name = name
        self.among = f"{AMONG}.{number}"
        self.address = f"{CLIENTS}.{number}"
        self.card = f"w-{name}"
        self.tree = tree
        inside = 'mount --bind "$0" /etc/hosts && exec "$@"'
        self.enter = (*_enter(tree), "unshare", "--mount", "sh", "-c", inside, str(hosts))
        """The command prefix that runs a program on this host. The program replaces the started process."""


class Lan:
    """A simulated network. Use `open` to create it and tear it down."""

    def __init__(self, lan: Tree, hosts: dict[str, Host]) -> None:
        self._lan = lan
        self.hosts = hosts
        self.enter = _enter(lan)

    @classmethod
    @contextmanager
    def open(cls, folder: Path, names: tuple[str, ...]) -> Iterator[Lan]:
        """Create the network, or raise `ServiceUnavailable`.

        Call this only from the main thread, because the network is destroyed when the calling thread exits.
        """
        if os.uname().sysname != "Linux":
            raise ServiceUnavailable("hosts in network namespaces need Linux")
        require_privilege()
        anyio.run(partial(ensure_tools, **_TOOLS))
        with ExitStack() as stack:

            def tree(name: str) -> Tree:
                made = Tree(folder / f"{name}.log", ["sleep", "infinity"], network=True)
                stack.callback(made.kill)
                return made

            def hosts_file(own: str, number: int) -> Path:
                # As in a container on two networks, the hostname has two addresses, and the first may be the wrong one.
                rows = [("127.0.0.1", "localhost"), (f"{CLIENTS}.{number}", own)]
                rows += [(f"{AMONG}.{each}", name) for each, name in enumerate(names, 1)]
                file = folder / f"hosts-{own}"
                file.write_text("".join(f"{address} {name}\n" for address, name in rows))
                return file

            hosts = {
                name: Host(name, number, tree(name), hosts_file(name, number)) for number, name in enumerate(names, 1)
            }
            lan = cls(tree("lan"), hosts)
            lan._connect()
            yield lan

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Move this thread, and anything it starts, from the machine's network to the client network at `OUTSIDE`."""
        with Path("/proc/thread-self/ns/net").open() as home, Path(f"/proc/{self._lan.pid}/ns/net").open() as there:
            os.setns(there, os.CLONE_NEWNET)
            try:
                # anyio reuses its threads across event loops, but each thread stays in the network where it started.
                with patch("anyio._backends._asyncio._threadpool", WorkerThreadPool()):
                    yield
            finally:
                os.setns(home, os.CLONE_NEWNET)

    @contextmanager
    def cut(self, name: str) -> Iterator[None]:
        """Silently drop all traffic between this broker and the others."""
        card = self.hosts[name].card
        self._on_lan("ip", "link", "set", card, "nomaster")
        try:
            yield
        finally:
            self._plug(card, "among")

    @contextmanager
    def cut_between(self, one: str, other: str) -> Iterator[None]:
        """Silently drop traffic between two brokers. Both can still reach all other hosts."""
        pair = [(self.hosts[a], self.hosts[b]) for a, b in ((one, other), (other, one))]
        for host, away in pair:
            lost = ("lladdr", _NOBODY, "dev", "among", "nud", "permanent")
            run((*_enter(host.tree), "ip", "neigh", "replace", away.among, *lost))
        try:
            yield
        finally:
            for host, away in pair:
                run((*_enter(host.tree), "ip", "neigh", "del", away.among, "dev", "among"))

    @contextmanager
    def hidden(self, name: str, port: int) -> Iterator[None]:
        """Make a host's port unreachable for the clients, so that they connect to another host."""
        rule = ("to", self.hosts[name].address, "ipproto", "tcp", "dport", str(port), "prohibit")
        self._on_lan("ip", "rule", "add", *rule)
        try:
            yield
        finally:
            self._on_lan("ip", "rule", "del", *rule)

    def _connect(self) -> None:
        self._on_lan("ip", "link", "set", "lo", "up")
        for network in ("among", "clients"):
            self._on_lan("ip", "link", "add", network, "type", "bridge")
            self._on_lan("ip", "link", "set", network, "up")
        self._on_lan("ip", "addr", "add", f"{OUTSIDE}/24", "dev", "clients")
        for host in self.hosts.values():
            run((*_enter(host.tree), "ip", "link", "set", "lo", "up"))
            cards = {"among": (host.card, host.among), "clients": (f"c-{host.name}", host.address)}
            for network, (card, address) in cards.items():
                peer = ("peer", "name", network, "netns", str(host.tree.pid))
                self._on_lan("ip", "link", "add", card, "type", "veth", *peer)
                self._plug(card, network)
                run((*_enter(host.tree), "ip", "addr", "add", f"{address}/24", "dev", network))
                run((*_enter(host.tree), "ip", "link", "set", network, "up"))

    def _plug(self, card: str, network: str) -> None:
        self._on_lan("ip", "link", "set", card, "master", network, "up")

    def _on_lan(self, *command: str) -> None:
        run((*self.enter, *command))


def _enter(tree: Tree) -> tuple[str, ...]:
    return ("nsenter", f"--net=/proc/{tree.pid}/ns/net", "--")
