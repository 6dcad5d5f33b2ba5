"""A single RabbitMQ node, managed by its sentinel."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, STDOUT
from typing import TYPE_CHECKING, Any

import anyio
import httpx2
import psutil

from fogactors.roles.cluster.config import ClusterConfig
from fogactors.roles.cluster.ctl import Ctl
from fogactors.roles.cluster.server import environment
from tests.support.polling import eventually
from tests.support.tls import copy_into

if TYPE_CHECKING:
    from tests.roles.sentinel.brokers import Brokers

IMAGE = Path(__file__).parents[3] / "images/rabbitmq"
PASSWORD = secrets.token_hex(8)
USERS = ("ADMIN", "SENTINEL", "WORKER1", "SUBMITTER", "REAPER", "METRICS")
DEFAULT_API_PORT = 15672
# Use two schedulers and no busy waiting, because the nodes share a small machine with the code under test.
_ERLANG = "+S 2:2 +sbwt none +sbwtdcpu none +sbwtdio none"


@dataclass(frozen=True)
class Place:
    """The network location of a node.

    `host` is its hostname, `among` is its address on the broker network, and `address` is its address for clients.
    `enter` is the command prefix that runs a program on that host.
    """

    host: str = "localhost"
    among: str = "127.0.0.1"
    address: str = "127.0.0.1"
    enter: tuple[str, ...] = ()


class Node:
    """A node and its sentinel. Their output is written to `log`."""

    def __init__(self, cluster: Brokers, name: str, port: int, place: Place) -> None:
        self._cluster = cluster
        self.place = place
        self.host = name
        self.name = f"{name}@{place.host}"
        self.port = port
        self.api_port = DEFAULT_API_PORT if cluster.lan else port + 1
        self.home = cluster.folder / name
        self.data = self.home / "data"
        self.log = self.home / "sentinel.log"
        self._process: subprocess.Popen[bytes] | None = None
        self._write_configuration()

    @property
    def process(self) -> subprocess.Popen[bytes]:
        assert self._process is not None, f"{self.name} was never started"
        return self._process

    def start(self, **env: str) -> None:
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                [*self.place.enter, sys.executable, "-m", "fogactors", "run", "node-sentinel"],
                cwd=self.home,
                env=self.environment() | {f"FOGACTORS_{key}": value for key, value in env.items()},
                stdin=DEVNULL,
                stdout=log,
                stderr=STDOUT,
                start_new_session=True,
            )

    def events(self, *names: str) -> list[dict[str, Any]]:
        """Return the events with these names that the sentinel has logged, across all restarts."""
        lines = [line for line in self.log.read_text(errors="replace").splitlines() if line.startswith('{"ts"')]
        return [row for line in lines if (row := _row(line)) is not None and row["event"] in names]

    def kill9(self) -> None:
        """Kill the sentinel, the server and all other processes of the node, as if the container's host failed."""
        self.process.send_signal(signal.SIGSTOP)  # otherwise the sentinel would restart the killed children
        with suppress(psutil.NoSuchProcess):
            for child in psutil.Process(self.process.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    child.kill()
        self.process.kill()
        self.process.wait()

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend all of the node's processes for the duration of the block.

        The node's connections remain open, as they do after a power failure.
        """
        sentinel = psutil.Process(self.process.pid)
        processes = [sentinel, *sentinel.children(recursive=True)]
        try:
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.suspend()
            yield
        finally:
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.resume()

    def wipe(self) -> None:
        """Delete the node's data to simulate a lost volume."""
        shutil.rmtree(self.data)
        self._make_data()

    async def stop(self, timeout: float) -> int:
        """Send SIGTERM, as Swarm does, and return the exit code."""
        self.process.terminate()
        await eventually(lambda: self.process.poll() is not None, f"the end of {self.name}", timeout)
        return self.process.returncode

    async def command(self, *words: str, code: int = 0) -> str:
        """Run `fogactors` in the node's container, and return what it prints."""
        done = await anyio.run_process(
            [*self.place.enter, sys.executable, "-m", "fogactors", *words],
            cwd=self.home,
            env=self.environment(),
            stderr=STDOUT,
            check=False,
        )
        printed = done.stdout.decode()
        assert done.returncode == code, printed
        return printed

    def clean_up(self) -> None:
        if self._process is not None and self._process.poll() is None:
            self.kill9()
        if self.data.is_mount():
            subprocess.run(["umount", "--lazy", self.data], check=True)

    @property
    def ctl(self) -> Ctl:
        """A `rabbitmqctl` wrapper for running manual commands alongside the sentinel."""
        names = tuple(each.name for each in self._cluster.nodes)
        cookie = self._cluster.folder / "cookie"
        config = ClusterConfig(
            node=self.name,
            nodes=names,
            data_dir=str(self.data),
            cookie_file=str(cookie),
            epmd_port=self._cluster.epmd_port,
        )
        command = (*self.place.enter, str(self._cluster.folder / "enter"))
        return Ctl(self.name, command, environment(config, self.environment()))

    @property
    def amqp_url(self) -> str:
        return f"amqp://admin:{PASSWORD}@{self.place.address}:{self.port}/%2Ffog"

    def api(self, path: str) -> Any:
        """Query the node's management API. Return `None` if it does not respond."""
        ca = self._cluster.ca
        scheme, verify = ("http", True) if ca is None else ("https", ssl.create_default_context(cafile=str(ca)))
        try:
            with httpx2.Client(auth=("admin", PASSWORD), trust_env=False, timeout=10, verify=verify) as client:
                answer = client.get(f"{scheme}://{self.place.address}:{self.api_port}/api{path}")
        except httpx2.HTTPError:
            return None
        return answer.json() if answer.status_code == 200 else None

    async def running(self) -> set[str]:
        """Return the nodes that this node reports as running, or an empty set if it does not respond."""
        nodes = await anyio.to_thread.run_sync(self.api, "/nodes") or []
        return {each["name"] for each in nodes if each.get("running")}

    async def uptime_s(self) -> float:
        found: list[float] = []

        async def said() -> bool:
            node = await anyio.to_thread.run_sync(self.api, f"/nodes/{self.name}")
            found[:] = [node["uptime"] / 1000] if node and "uptime" in node else []
            return bool(found)  # a node that has just started has no statistics yet

        await eventually(said, f"the uptime of {self.name}")
        return found[0]

    async def replicas(self) -> dict[str, set[str]]:
        """Map each quorum queue and stream to the nodes that have an online replica of it."""
        queues = await anyio.to_thread.run_sync(self.api, "/queues/%2Ffog?enable_queue_totals=false") or []
        return {each["name"]: set(each.get("online") or ()) for each in queues if each.get("type") != "classic"}

    def environment(self) -> dict[str, str]:
        inherited = {key: value for key, value in os.environ.items() if not key.startswith(("FOGACTORS_", "RABBITMQ"))}
        cluster = self._cluster
        among = self.place.among
        hosts = f"{self.place.address}:{self.port}"
        if cluster.lan:
            hosts = ",".join(f"{node.place.host}:{node.port}" for node in cluster.nodes)
        ours = {
            "NODE__NAME": self.host,
            "NODE__USER": "sentinel",
            "BUS__URL": f"amqp://{hosts}/%2Ffog",
            "STORE__URL": cluster.redis_url,
            "LOG__FORMAT": "json",
            "CLUSTER__NODES": ",".join(node.name for node in cluster.nodes),
            "CLUSTER__NODE": self.name,
            "CLUSTER__DATA_DIR": str(self.data),
            "CLUSTER__COOKIE_FILE": str(cluster.folder / "cookie"),
            "CLUSTER__COMMAND": str(cluster.folder / "enter"),
            "CLUSTER__EPMD_PORT": str(cluster.epmd_port),
            "CLUSTER__NETWORK": f"{among}/32",
            "CLUSTER__WATCH_INTERVAL_S": "15",
            "CLUSTER__LEASE_S": "6",
            "HEARTBEAT__INTERVAL_S": "3",
            "HEARTBEAT__TTL_S": "9",
            **{f"USERS__{user}__PASSWORD": PASSWORD for user in USERS},
            "USERS__WORKER1__ROLES": "tier-executor,task-worker",
            "USERS__SUBMITTER__ROLES": "submitter,task-submitter",
            **({"TLS__ENABLED": "true", "TLS__CA_FILE": str(cluster.ca)} if cluster.ca else {}),
        }
        return {
            **inherited,
            **{f"FOGACTORS_{key}": value for key, value in ours.items()},
            "ERL_INETRC": str(self.data / ".inetrc"),
            "RABBITMQ_DIST_PORT": str(self.port + 2),
            "RABBITMQ_CTL_DIST_PORT_MIN": str(self.port + 4),
            "RABBITMQ_CTL_DIST_PORT_MAX": str(self.port + 8),
            "RABBITMQ_CONF_ENV_FILE": str(self.home / "none"),
            "RABBITMQ_CONFIG_FILE": str(self.home / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.home / "enabled_plugins"),
            "RABBITMQ_LOG_BASE": str(self.home / "log"),
            "RABBITMQ_LOGS": str(self.home / "log/rabbit.log"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(self.home / "advanced.config"),
            "RABBITMQ_CTL_ERL_ARGS": _ERLANG.replace("2:2", "1:1"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": _ERLANG,
        }

    def _write_configuration(self) -> None:
        (self.home / "log").mkdir(parents=True)
        kind = "ssl" if self._cluster.ca else "tcp"
        address = "0.0.0.0" if self._cluster.lan else self.place.address  # noqa: S104 - The LAN's networks are private.
        lines = {
            f"listeners.{kind}.1": f"{address}:{self.port}",
            f"management.{kind}.ip": address,
            f"management.{kind}.port": str(self.api_port),
            "disk_free_limit.absolute": "50MB",
            "vm_memory_high_watermark.absolute": "1GiB",
            "cluster_partition_handling": "pause_minority",
            "raft.adaptive_failure_detector.poll_interval": "1000",
        }
        if self._cluster.ca is not None:
            copy_into(self.home, self._cluster.ca, self.host)
            lines |= {"listeners.tcp": "none", "ssl_options.verify": "verify_none"}
            files = {"cacertfile": "ca.pem", "certfile": "cert.pem", "keyfile": "key.pem"}
            for room in ("ssl_options", "management.ssl"):
                lines |= {f"{room}.{key}": str(self.home / file) for key, file in files.items()}
        text = "".join(f"{key} = {value}\n" for key, value in lines.items())
        (self.home / "rabbitmq.conf").write_text(text)
        (self.home / "enabled_plugins").write_text("[rabbitmq_management].\n")
        shutil.copy(IMAGE / "advanced.config", self.home)
        self._make_data()

    def _make_data(self) -> None:
        self.data.mkdir()
        for path in (self.data, self.home / "log"):
            os.chown(path, *self._cluster.account)


def _row(line: str) -> dict[str, Any] | None:
    try:
        return json.loads(line)
    except ValueError:  # a killed process can leave a partial line
        return None
