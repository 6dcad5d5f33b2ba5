"""Run a workload on real worker processes.

Each system has a module in `bench/rivals/` that defines its task. When run as a script, that module submits the jobs
that it reads from standard input, so the other systems do not have to be installed alongside fogactors. See
`sleeping.py` for the protocol.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory

from compare import apply_topology

from .workloads import Job, Node, Run, Workload

SYSTEMS = ("fogactors", "celery", "dask")
ROOT = Path(__file__).resolve().parents[2]
DEADLINE_S = 120.0
"""How long to wait for the workers to start, and for the jobs to finish after the last one has arrived, in seconds."""
POLL_S = 0.25
DASK_THREADS_PER_CORE = 8
"""The number of Dask threads per core when jobs declare sizes.

It is high enough that only the declared resources limit concurrency.
"""


def worker_command(system: str, node: Node, scheduler: str, *, is_sized: bool) -> str:
    """Return the Python arguments that start one worker."""
    if system == "fogactors":
        if is_sized:
            size = f"--cpu {node.cpu} --memory {node.memory_mb}"
        else:
            size = f"--concurrency {node.cpu}"
        return f"-m fogactors worker sleeping_fogactors:service {size}"
    if system == "celery":
        quiet = "--without-gossip --without-mingle --without-heartbeat"
        return f"-m celery -A sleeping_celery worker --concurrency {node.cpu} {quiet}"
    resources = f"--resources millicores={node.cpu * 1000},memory_mb={node.memory_mb}"
    if is_sized:
        size = f"--nthreads {node.cpu * DASK_THREADS_PER_CORE} {resources}"
    else:
        size = f"--nthreads {node.cpu}"
    return f"-m distributed.cli.dask_worker {scheduler} --host 127.0.0.1 --no-nanny --no-dashboard {size}"


class Fleet:
    """The processes of one system: a worker for each node, a submitter and, for Dask, a scheduler."""

    def __init__(self, system: str, python: str, workload: Workload, stack: ExitStack) -> None:
        self._python = python
        self._stack = stack
        self._folder = Path(stack.enter_context(TemporaryDirectory()))
        self._processes: list[subprocess.Popen[bytes]] = []
        self._submitted = 0
        self._runs: dict[int, Run] = {}
        self._output = stack.enter_context((self._folder / "output").open("ab"))
        self._log = stack.enter_context((self._folder / "runs").open("w+"))
        with socket.create_server(("127.0.0.1", 0)) as server:
            port = server.getsockname()[1]
        scheduler = f"tcp://127.0.0.1:{port}"
        self._environment = os.environ | {
            "BENCH_NAME": f"bench{uuid.uuid4().hex[:8]}",
            "BENCH_LOG": self._log.name,
            "BENCH_DASK": scheduler,
            "FOGACTORS_BUS__URL": os.environ["FOGACTORS_TEST_AMQP_URL"],
            "FOGACTORS_STORE__URL": os.environ["FOGACTORS_TEST_REDIS_URL"],
            "PYTHONPATH": os.pathsep.join((str(ROOT), str(ROOT / "bench/rivals"))),
            "TMPDIR": str(self._folder),
            "C_FORCE_ROOT": "1",
        }
        if system == "fogactors":
            apply_topology()
        elif system == "dask":
            address = f"--host 127.0.0.1 --port {port} --dashboard-address 127.0.0.1:0"
            self._start(f"-m distributed.cli.dask_scheduler {address} --no-dashboard")
        for index, node in enumerate(workload.nodes):
            command = worker_command(system, node, scheduler, is_sized=workload.is_sized)
            self._start(command, BENCH_NODE=str(index), BENCH_SPEED=str(node.speed), FOGACTORS_NODE__NAME=f"n{index}")
        self._submitter = self._start(f"-m sleeping_{system}")

    def _start(self, arguments: str, **variables: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(
            [self._python, *arguments.split()],
            cwd=self._folder,
            env=self._environment | variables,
            stdin=subprocess.PIPE,
            stdout=self._output,
            stderr=self._output,
            start_new_session=True,
        )
        self._processes.append(self._stack.enter_context(_killing(process)))
        return process

    def submit(self, jobs: Sequence[Job]) -> range:
        """Submit jobs without waiting, and return their keys."""
        keys = range(self._submitted, self._submitted + len(jobs))
        self._submitted = keys.stop
        batch = [{"key": key, **job._asdict()} for key, job in zip(keys, jobs, strict=True)]
        assert self._submitter.stdin is not None
        self._submitter.stdin.write(json.dumps(batch).encode() + b"\n")
        self._submitter.stdin.flush()
        return keys

    def wait_for(self, keys: Sequence[int], deadline: float) -> list[Run]:
        """Return the runs of these jobs, with times on the monotonic clock. Raises `RuntimeError`."""
        while missing := sum(key not in self._runs for key in keys):
            has_crashed = any(process.poll() for process in self._processes)
            if has_crashed or time.monotonic() > deadline:
                cause = "a process failed" if has_crashed else f"timed out after {DEADLINE_S:g} s"
                output = Path(self._output.name).read_text()[-4000:]
                raise RuntimeError(f"{cause}, with {missing} of {len(keys)} tasks unfinished:\n{output}")
            time.sleep(POLL_S)
            for key, *run in map(json.loads, self._log.readlines()):
                self._runs.setdefault(key, Run(*run))
        return [self._runs[key] for key in keys]


@contextmanager
def _killing(process: subprocess.Popen[bytes]) -> Iterator[subprocess.Popen[bytes]]:
    """Kill a process and its children on exit."""
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def warm_up(fleet: Fleet, workload: Workload) -> None:
    """Wait until every worker has run a job, and every queue has been used."""
    deadline = time.monotonic() + DEADLINE_S
    nodes = workload.nodes
    kinds = {(job.priority, round(job.cpu), job.memory_mb.bit_length()): job for job in workload.jobs}
    samples = [job._replace(duration_s=0.02) for job in kinds.values()]
    filler = [Job(0, 0.1, memory_mb=int(workload.is_sized))] * sum(node.cpu for node in nodes)
    seen: set[int] = set()
    while len(seen) < len(nodes):
        seen |= {run.node for run in fleet.wait_for(fleet.submit(filler), deadline)}
    fleet.wait_for(fleet.submit(samples), deadline)
    time.sleep(1.5)  # Let adaptive prefetch settle.


def replay(system: str, workload: Workload, peer_python: Path) -> tuple[Workload, list[Run], dict[str, float]]:
    """Run a workload on new workers.

    Returns:
        The workload with the actual submission times, the runs, and `oversleep_p99_s`. That is the time by which tasks
        exceeded their duration, and it indicates how busy the machine was.
    """
    jobs = workload.jobs
    submitted: list[Job] = []
    keys: list[int] = []
    with ExitStack() as stack:
        fleet = Fleet(system, sys.executable if system == "fogactors" else str(peer_python), workload, stack)
        warm_up(fleet, workload)
        origin = time.monotonic()
        while len(submitted) < len(jobs):
            first = len(submitted)
            time.sleep(max(origin + jobs[first].arrival_s - time.monotonic(), 0))
            now_s = time.monotonic() - origin
            while len(submitted) < len(jobs) and jobs[len(submitted)].arrival_s <= now_s:
                submitted.append(jobs[len(submitted)]._replace(arrival_s=now_s))
            keys += fleet.submit(submitted[first:])
        finished = fleet.wait_for(keys, time.monotonic() + DEADLINE_S)
    runs = [Run(run.node, run.started_s - origin, run.finished_s - origin) for run in finished]
    oversleep = sorted(
        run.finished_s - run.started_s - job.duration_s / workload.nodes[run.node].speed
        for job, run in zip(jobs, runs, strict=True)
    )
    return replace(workload, jobs=submitted), runs, {"oversleep_p99_s": oversleep[len(runs) * 99 // 100]}
