"""The servers, workers and clients under test. Each machine has a small disk, and each site has a separate uplink."""

from __future__ import annotations

import shutil
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from secrets import token_hex
from urllib.parse import urlsplit

import psutil

from bench.soak.ledger import Sample, Unexpected, record
from tests.services import Mosquitto, RedisServer
from tests.services.server import Server, free_ports
from tests.support.cache import ROOT
from tests.support.fog import Command, Done, Fog, Services
from tests.support.proxy import Link, TcpProxy
from tests.support.tls import TlsRabbitMQ, make_authority

SITES = ("north", "south")
MIB = 1 << 20
DISK_MIB = {"center": 600, "north": 200, "south": 200}
TIMEOUT_S = 300
CERTIFICATE_DAYS = 365
"""Long enough that `fogactors status` does not warn about the expiry."""
PASSWORD = token_hex(12)
NO_SERVICES = Services("", "")
SETTINGS = {
    "BUS__BOOT_WAIT_S": str(TIMEOUT_S),
    "CONSOLE__PORT": "0",
    "TASKS__UNKNOWN_FOR_S": "3600",
    "UP__PASSWORD": PASSWORD,
    # With the default retention, the store and the disks would still be filling at the end of the test.
    "HISTORY__MAX_MB": "4",
    "PAYLOADS__CACHE_MB": "48",
    "STORE__RESULT_TTL_S": "300",
}
HUB = "bench.soak.app:hub"
SITE = "bench.soak.app:site"
CELERY = ("--celery", "bench.soak.celery_app")
CENTER_SIZE = ("--cpu", "4", "--concurrency", "32", "--processes", "2", "--provides", "npu=center-a,center-b")
BROKER_CONFIG = (ROOT / "images/rabbitmq/advanced.config").read_text()
"""The settings of our broker image."""
BROKER_COMPACTION = {
    "metadata_store.khepri.snapshot_interval": "1000",
    "quorum_queue.segment_max_size_bytes": str(MIB // 4),
    "quorum_queue.wal_max_size_bytes": str(8 * MIB),
}
"""By default, the broker would not compact the logs of its metadata store and low-traffic queues within an hour."""
SITE_CODE = "from bench.soak.app import site\n"


class Process(ABC):
    """A process and its descendants."""

    name: str

    @property
    @abstractmethod
    def pid(self) -> int | None: ...

    @abstractmethod
    def disk_used(self) -> int:
        """Return the number of bytes that are in use on the process's disk."""

    @abstractmethod
    async def start(self) -> None: ...

    @abstractmethod
    async def kill(self) -> None: ...

    def tree(self) -> list[psutil.Process]:
        if self.pid is None:
            return []
        with suppress(psutil.NoSuchProcess):
            root = psutil.Process(self.pid)
            return [root, *root.children(recursive=True)]
        return []

    def sample(self) -> Sample:
        memory = 0
        descriptors = 0
        for process in self.tree():
            with suppress(psutil.Error):
                usage = process.memory_full_info()
                memory += usage.uss + usage.swap
                descriptors += process.num_fds()
        return Sample(self.name, memory / MIB, descriptors, self.disk_used() / MIB)


class ServerProcess(Process):
    """RabbitMQ or Redis."""

    def __init__(self, name: str, server: Server) -> None:
        self.name = name
        self._server = server
        self._is_running = True

    @property
    def pid(self) -> int | None:
        return self._server.pid if self._is_running else None

    def disk_used(self) -> int:
        used = 0
        for path in self._server.home.rglob("*"):
            if path.suffix == ".wal":
                # RabbitMQ truncates its metadata write-ahead log at 64 MB. Filling it can take most of the test.
                continue
            with suppress(FileNotFoundError):
                used += path.stat().st_size
        return used

    async def start(self) -> None:
        await self._server.start()
        self._is_running = True

    async def kill(self) -> None:
        self._is_running = False
        await self._server.kill9()


class Machine:
    """A working directory with a small disk, which holds the data directory, the payload cache and the releases."""

    def __init__(self, folder: Path, services: Services, **settings: str) -> None:
        self.name = folder.name
        self.folder = folder
        self.disk = folder / "disk"
        self.disk.mkdir(parents=True)
        self.services = services
        self._fog = Fog(services, folder)
        self._settings = SETTINGS | settings | {"CACHE_DIR": str(self.disk / "cache"), "RUNTIME_DIR": str(folder)}

    @contextmanager
    def mounted(self) -> Iterator[Machine]:
        """Mount the disk. Afterward, kill the machine's processes and discard the disk."""
        options = f"size={DISK_MIB[self.name]}m,mode=700"
        subprocess.run(["mount", "-t", "tmpfs", "-o", options, "tmpfs", self.disk], check=True)
        try:
            yield self
        finally:
            self._fog.clean_up()
            subprocess.run(["umount", "--lazy", self.disk], check=True)

    def start(self, module: str, *words: str) -> Command:
        services = NO_SERVICES if words[0] == "up" else self.services
        via = ("env", f"SOAK_MACHINE={self.name}", "PIP_NO_INDEX=1")
        program = (sys.executable, "-m", module)
        return self._fog.start(*words, services=services, via=via, program=program, **self._settings)

    async def run(self, *words: str) -> Done:
        """Run a `fogactors` command until it exits."""
        return await self.start("fogactors", *words).wait(2 * TIMEOUT_S)

    async def check_output(self, *words: str) -> str:
        done = await self.run(*words)
        if done.code:
            raise RuntimeError(f"`fogactors {' '.join(words)}` failed:\n{done.out}{done.err}")
        return done.out


class Program(Process):
    """A Python module that runs on a machine until it is stopped or has finished its work."""

    def __init__(self, name: str, machine: Machine, module: str, *words: str, ready: str = "") -> None:
        self.name = name
        self.machine = machine
        self.command: Command
        self._words = (module, *words)
        self._ready = ready

    @property
    def pid(self) -> int:
        return self.command.process.pid

    def disk_used(self) -> int:
        return shutil.disk_usage(self.machine.disk).used

    async def start(self) -> None:
        self.command = self.machine.start(*self._words)
        if self._ready:
            await self.command.line(self._ready, TIMEOUT_S)

    async def kill(self) -> None:
        self._check_running()
        self.command.clean_up()

    async def stop(self) -> None:
        self._check_running()
        done = await self.command.stop(TIMEOUT_S)
        if done.code:
            record(Unexpected(self.name, f"exited with code {done.code} after SIGTERM"))

    def _check_running(self) -> None:
        if (code := self.command.process.poll()) is not None:
            record(Unexpected(self.name, f"exited with code {code}, although it was not signaled"))


@dataclass
class Deployment:
    """Everything that runs for the whole test."""

    machines: dict[str, Machine] = field(default_factory=dict)
    programs: list[Program] = field(default_factory=list)
    servers: list[ServerProcess] = field(default_factory=list)
    uplinks: dict[str, TcpProxy] = field(default_factory=dict)

    @property
    def center(self) -> Machine:
        return self.machines["center"]

    async def add_program(self, name: str, machine: Machine, *words: str, ready: str = " is up") -> None:
        program = Program(name, machine, "fogactors", *words, ready=ready)
        self.programs.append(program)
        await program.start()


def create_mosquitto() -> Mosquitto:
    return Mosquitto("max_queued_messages 1000000", logs_packets=False)


@asynccontextmanager
async def deploy(center: str, folder: Path) -> AsyncIterator[Deployment]:
    """Start a center, which is `up` or `rabbitmq`, and the sites."""
    deployment = Deployment()
    async with AsyncExitStack() as stack:
        if center == "up":
            await _start_up(deployment, folder, stack)
        else:
            await _start_rabbitmq(deployment, folder, stack)
        for name in SITES:
            await _start_site(deployment, folder / name, stack)
        yield deployment


async def _start_up(deployment: Deployment, folder: Path, stack: AsyncExitStack) -> None:
    machine = stack.enter_context(Machine(folder / "center", _embedded_services()).mounted())
    deployment.machines["center"] = machine
    options = ("--data", "disk/data", "--listen", machine.services.address, *CENTER_SIZE)
    await deployment.add_program("center", machine, "up", HUB, SITE, *CELERY, *options, ready="worker-site is up")


async def _start_rabbitmq(deployment: Deployment, folder: Path, stack: AsyncExitStack) -> None:
    authority = make_authority(folder, "ca", CERTIFICATE_DAYS)  # Sites accept releases only over TLS.
    broker = TlsRabbitMQ(authority, advanced=BROKER_CONFIG, days=CERTIFICATE_DAYS, settings=BROKER_COMPACTION)
    await stack.enter_async_context(broker)
    store = await stack.enter_async_context(RedisServer(config={"appendfsync": "always", "maxmemory": "128mb"}))
    deployment.servers += [ServerProcess("rabbitmq", broker), ServerProcess("redis", store)]

    services = Services(broker.amqp_url, broker.management_url, store.url)
    payloads = folder / "center/disk/payloads"
    machine = stack.enter_context(Machine(folder / "center", services, PAYLOADS__URL=payloads.as_uri()).mounted())
    deployment.machines["center"] = machine
    payloads.mkdir()
    await machine.check_output("topology", "apply")
    await deployment.add_program("reaper", machine, "run", "dlq-reaper")
    await deployment.add_program("center", machine, "worker", HUB, *CENTER_SIZE)
    await deployment.add_program("offloading", machine, "worker", SITE, "--cpu", "4", "--processes", "1")
    await deployment.add_program("celery", machine, "worker", *CELERY, "--concurrency", "2", "--processes", "1")


async def _start_site(deployment: Deployment, folder: Path, stack: AsyncExitStack) -> None:
    name = folder.name
    broker = urlsplit(deployment.center.services.amqp_url)
    uplink = await stack.enter_async_context(TcpProxy.to("127.0.0.1", broker.port))
    uplink.link = Link(round_trip_s=0.04, mbit_s=20)
    deployment.uplinks[name] = uplink
    grants = ("--runs", "site", "--submits", "site", "--submits", "hub", "--publishes", "hub.#")
    token = await deployment.center.check_output("site", "add", name, *grants, "--address", f"127.0.0.1:{uplink.port}")

    machine = stack.enter_context(Machine(folder, _embedded_services(), UPLINK__EVENTS="hub.#").mounted())
    deployment.machines[name] = machine
    (folder / "site_app.py").write_text(SITE_CODE)
    (folder / "token").touch(mode=0o600)
    (folder / "token").write_text(token)
    options = ("--data", "disk/data", "--releases", "disk/releases", "--listen", machine.services.address)
    options += ("--join", "token", "--cpu", "2", "--label", "sensors", "--provides", f"npu={name}")
    await deployment.add_program(name, machine, "up", "site_app:site", *options, ready="worker-site is up")


def _embedded_services() -> Services:
    url = f"amqp://up:{PASSWORD}@127.0.0.1:{free_ports()}"
    return Services(url, "", url)
