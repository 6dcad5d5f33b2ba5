"""The processes under test, and the faults that are injected into them and their connections.

| Fault | Effect |
|---|---|
| `kill`, `term` | The process gets SIGKILL or SIGTERM, and is replaced. |
| `freeze` | The process is stopped with SIGSTOP, and later continues. Its children keep running. |
| `cut` | The connections are reset. |
| `stall` | No data passes, but the connections stay open. |
| `down` | The connections are reset, and new ones are refused. |
| `deaf` | Requests arrive, but replies are lost. The connections are then reset. |

Each process reaches each server through a separate proxy. Faults can overlap unless they have the same target.
"""

from __future__ import annotations

import signal
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from random import Random
from typing import Any, get_args
from urllib.parse import urlsplit

import anyio
from anyio.abc import TaskStatus

from tests.chaos.ledger import Exited, Fault, FaultKind, Target, Timeout, Unexpected, record
from tests.support.fog import Command, Fog, Services
from tests.support.proxy import TcpProxy

WORKERS = ("worker-1", "worker-2", "worker-3")
SLOTS = 6
LEASE_S = 6
COMMANDS = {
    **dict.fromkeys(WORKERS, ("worker", "tests.chaos.app:service", "--concurrency", str(SLOTS))),
    "reaper": ("run", "dlq-reaper"),
}
NODES = (*COMMANDS, "client")

TIMEOUT_S = 120
"""How long a process may take to start or exit. Other faults can delay both."""
SETTINGS = {
    "BUS__BOOT_WAIT_S": str(TIMEOUT_S),
    "STORE__RESULT_TTL_S": "3600",
    "EXECUTOR__DRAIN_S": "2",
    "TASKS__LIMIT_LEASE_S": str(LEASE_S),
}
EXPECTED_ERRORS = ("PlannedError", "BusUnavailable", "StoreUnavailable")

MEAN_INTERVAL_S = 2.0
MAX_RESTART_DELAY_S = 2.0
MAX_DEAF_S = 1.5


@dataclass(frozen=True)
class PlannedFault:
    """A fault that starts `after_s` seconds into the workload."""

    after_s: float
    kind: FaultKind
    nodes: Sequence[str]
    target: Target
    seconds: float


def plan_faults(seed: int, seconds: float, durations_s: Sequence[float]) -> Iterator[PlannedFault]:
    """Yield the faults for a workload of the given length. Every kind occurs once before any kind is repeated."""
    rng, kinds = Random(seed), []
    for _ in range(round(seconds / MEAN_INTERVAL_S)):
        kinds = kinds or rng.sample(get_args(FaultKind), len(get_args(FaultKind)))
        kind, after_s, duration_s = kinds.pop(), rng.uniform(0, seconds), rng.choice(durations_s)
        if kind in ("kill", "term", "freeze"):
            yield PlannedFault(after_s, kind, [rng.choice([*COMMANDS, *WORKERS])], "process", duration_s)
        else:
            nodes = NODES if rng.random() < 0.35 else [rng.choice([*NODES, *WORKERS])]
            yield PlannedFault(after_s, kind, nodes, rng.choice(["broker", "broker", "store"]), duration_s)


class Link:
    """The connections from one node to one server."""

    def __init__(self, proxy: TcpProxy, url: str) -> None:
        self.lock = anyio.Lock()
        self.url = url.replace(f"{proxy.target[0]}:{proxy.target[1]}", f"127.0.0.1:{proxy.port}")
        self._proxy = proxy

    @classmethod
    async def serve(cls, url: str, *, task_status: TaskStatus[Link]) -> None:
        """Run a proxy to a server until cancelled."""
        address = urlsplit(url)
        async with TcpProxy.to(address.hostname, address.port) as proxy:
            task_status.started(cls(proxy, url))
            await anyio.sleep_forever()

    async def inject(self, kind: FaultKind, seconds: float) -> None:
        proxy = self._proxy
        match kind:
            case "cut":
                proxy.cut()
            case "stall":
                proxy.stall()
                await anyio.sleep(seconds)
            case "down":
                proxy.refusing = True
                proxy.cut()
                await anyio.sleep(seconds)
            case "deaf":
                proxy.half_open()
                await anyio.sleep(min(seconds, MAX_DEAF_S))
                proxy.cut()  # Data was dropped, and a real TCP connection cannot continue after a gap.
        proxy.refusing = False
        proxy.resume()


class Process:
    """A worker or reaper. Its folder contains one log for each time that it was started."""

    def __init__(self, name: str, services: Services, folder: Path) -> None:
        folder.mkdir()
        self.lock = anyio.Lock()
        self._name = name
        self._fog = Fog(services, folder)
        self._command: Command

    async def start(self) -> None:
        self._command = self._fog.start(*COMMANDS[self._name], NODE__NAME=self._name, **SETTINGS)
        await self._command.line(" is up ", TIMEOUT_S)

    async def stop(self, kind: FaultKind = "term") -> None:
        """Stop the process, and record its exit code and any internal errors in its log."""
        command = self._command
        cause = kind if command.process.poll() is None else None
        if kind == "kill":
            command.kill9()
        else:
            await command.stop(TIMEOUT_S)
        record(Exited(self._name, cause, command.process.returncode))
        errors = [line for line in command.log if is_internal_error(line)]
        for line in errors:
            if line.get("error", "").startswith("WorkerExited"):  # The cause is printed before this log entry.
                printed = command.err.partition(line["ts"])[0].splitlines()
                line["error"] += "".join([f"; {each}" for each in printed if each.startswith("fogactors:")][-1:])
        for index, line in enumerate(errors):
            logged_at = datetime.fromisoformat(line["ts"]).timestamp()
            record(Unexpected(self._name, str(line), timeout_of(line, errors[index + 1 :]), at=logged_at))

    async def inject(self, kind: FaultKind, seconds: float) -> None:
        if kind == "freeze":
            self._command.process.send_signal(signal.SIGSTOP)
            await anyio.sleep(seconds)
            self._command.process.send_signal(signal.SIGCONT)
        else:
            await self.stop(kind)
            await anyio.sleep(min(seconds, MAX_RESTART_DELAY_S))
            await self.start()

    def clean_up(self) -> None:
        self._fog.clean_up()


def is_internal_error(line: dict[str, Any]) -> bool:
    """Return whether a log line reports a bug. A supervisor could otherwise hide the bug by restarting the actor."""
    is_failure = line["level"] in ("error", "critical") or line["event"] in ("ActorExited", "RestartFailed")
    return is_failure and not line.get("error", "").startswith(EXPECTED_ERRORS)


def timeout_of(line: dict[str, Any], later: Sequence[dict[str, Any]]) -> Timeout | None:
    """Return which timeout a log line reports.

    An actor that exceeds its start timeout is killed before its supervisor or the parent process reports the timeout.
    Other worker processes may log other errors between those two lines.
    """
    if line.get("exit") == "killed":
        cause = next((each["error"] for each in later if line["actor"] in each.get("error", "")), "")
        return "start" if f"{line['actor']} did not start within" in cause else "stop"
    return "start" if "did not start within" in line.get("error", "") else None


class Cluster:
    """The running processes, and the links of all nodes, including the client."""

    def __init__(self) -> None:
        self.processes: dict[str, Process] = {}
        self.links: dict[tuple[str, Target], Link] = {}

    @classmethod
    @asynccontextmanager
    async def start(cls, services: Services, folder: Path) -> AsyncIterator[Cluster]:
        cluster = cls()
        async with anyio.create_task_group() as proxies, AsyncExitStack() as stack:
            stack.callback(proxies.cancel_scope.cancel)
            for node in NODES:
                for target, url in (("broker", services.amqp_url), ("store", services.redis_url)):
                    if "+sentinel:" not in url:  # A proxy could not follow the primary.
                        cluster.links[node, target] = await proxies.start(Link.serve, url)
            async with anyio.create_task_group() as starting:
                for node in COMMANDS:
                    process = cluster.processes[node] = Process(node, cluster.route(node, services), folder / node)
                    stack.callback(process.clean_up)
                    starting.start_soon(process.start)
            yield cluster

    def route(self, node: str, services: Services) -> Services:
        """Return the addresses at which a node reaches the services."""
        store = self.links.get((node, "store"))
        redis_url = store.url if store else services.redis_url
        return replace(services, amqp_url=self.links[node, "broker"].url, redis_url=redis_url)

    async def inject(self, plan: Iterator[PlannedFault]) -> None:
        """Inject the faults, and return when the last one is over."""
        async with anyio.create_task_group() as faults:
            for fault in plan:
                for node in fault.nodes:
                    faults.start_soon(self._inject, fault, node)

    async def _inject(self, fault: PlannedFault, node: str) -> None:
        await anyio.sleep(fault.after_s)
        victim = self.processes[node] if fault.target == "process" else self.links[node, fault.target]
        async with victim.lock:
            since = time.time()
            try:
                await victim.inject(fault.kind, fault.seconds)
            finally:
                record(Fault(fault.kind, node, fault.target, since))

    async def stop(self) -> None:
        async with anyio.create_task_group() as stopping:
            for process in self.processes.values():
                stopping.start_soon(process.stop)
