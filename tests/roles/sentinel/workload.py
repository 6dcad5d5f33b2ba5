"""Run tasks on the three-node cluster during a fault, account for each one, and record a row in failover.json."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import asdict
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import anyio

from fogactors.errors import FogError
from tests.roles.sentinel import load_app
from tests.roles.sentinel.broker_node import Node
from tests.roles.sentinel.brokers import Brokers
from tests.support.fog import Command, Fog, Services
from tests.support.polling import eventually
from tests.swarm import failover
from tests.swarm.ledger import Entry, Refusals, balance, runs_of, silences

RATE = 20.0
"""Tasks per second."""
TARGET = f"{load_app.__name__}:load"
QUEUE = "work.load"
ROOT = Path(__file__).parents[3]
START_S = 90.0
SETTLE_S = 120.0
"""The timeout for the last results, in seconds."""


class Workload:
    """A submitter in this process, and the `fogactors` commands that run alongside it.

    Attributes:
        figures: The measurements for the failover page, by name.
        confirmed: The tasks that the broker has confirmed.
        destroyed: The IDs of confirmed tasks that the fault is allowed to have destroyed.
    """

    def __init__(self, brokers: Brokers, folder: Path) -> None:
        self.figures: dict[str, Any] = {}
        self.confirmed: list[Entry] = []
        self.destroyed: set[str] = set()
        self.refusals = Refusals()
        self.fault_at = time.time()
        self._brokers = brokers
        self._folder = folder
        self._is_stopping = False
        self.fog = Fog(self._services("admin"), folder)

    def start(self, *words: str, user: str, nodes: tuple[Node, ...] = (), **env: str) -> Command:
        """Start a `fogactors` command that logs in to `nodes` (by default, all nodes) as `user`."""
        via = ("env", f"PYTHONPATH={ROOT}")
        return self.fog.start(*words, services=self._services(user, *nodes), via=via, **env)

    async def start_worker(self, *nodes: Node, **env: str) -> Command:
        worker = self.start("worker", TARGET, "--processes", "1", user="worker1", nodes=nodes, **env)
        await worker.line(" is up ", timeout=START_S)
        return worker

    async def problems(self) -> dict[str, str]:
        """Return the description of each problem that `fogactors status` reports, by code."""
        done = await self.start("status", "--json", user="admin").wait(START_S)
        return {problem["code"]: problem["what"] for problem in json.loads(done.out)["problems"]}

    def strike(self) -> None:
        """Record the time of the fault."""
        self.fault_at = time.time()

    def measure(self, name: str) -> None:
        """Record the time since the fault."""
        self.figures[name] = round(time.time() - self.fault_at, 1)

    async def wait_flowing(self, timeout: float = START_S) -> None:
        """Wait until a task that is confirmed after this call has run."""
        first = len(self.confirmed)

        def has_run() -> bool:
            numbers = {entry.number for entry in self.confirmed[first:]}
            return any(number in numbers for number, _ in self.runs())

        await eventually(has_run, "a new task is confirmed and runs", timeout)

    def runs(self) -> list[tuple[int, float]]:
        """Return the task number and the Unix time of each run."""
        path = self._folder / load_app.RUNS
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [(int(number), float(at)) for number, at in map(str.split, lines)]

    async def submit_steadily(self) -> None:
        """Submit tasks until `stop` is called, and then wait for the pending submissions."""
        async with anyio.create_task_group() as submissions:
            for number in count(1):
                if self._is_stopping:
                    return
                submissions.start_soon(self._submit, number)
                await anyio.sleep(1 / RATE)

    def stop(self) -> None:
        self._is_stopping = True

    async def outcomes(self) -> dict[str, str]:
        """Wait for the results of the confirmed tasks, and return the final state of each by ID."""
        states: dict[str, str] = {}
        wanted = {entry.id for entry in self.confirmed}
        async with self._brokers.store() as store:
            with anyio.move_on_after(SETTLE_S):
                while wanted - self.destroyed - states.keys():
                    for task_id in wanted - states.keys():
                        if result := await store.result(task_id):
                            states[task_id] = result.state
                    await anyio.sleep(0.5)
        return states

    async def _submit(self, number: int) -> None:
        sent = time.time()
        try:
            handle = await load_app.touch.submit(number)
        except FogError as error:
            self.refusals.add(QUEUE, error)
        else:
            self.confirmed.append(Entry(handle.id, number, QUEUE, sent, time.time()))

    def _services(self, user: str, *nodes: Node) -> Services:
        return Services(self._brokers.url(user, *nodes), "", self._brokers.redis.url)


@asynccontextmanager
async def under_load(
    brokers: Brokers, name: str, *nodes: Node, must: Mapping[str, float] | None = None
) -> AsyncIterator[Workload]:
    """Run tasks before, during and after the block, and then assert that no confirmed task was lost.

    Args:
        brokers: A cluster on a `Lan`, where the management API has its default port.
        name: The name of the scenario. See `_SECTIONS` in `tests.swarm.failover`.
        nodes: The hosts in the URL of the submitter and the worker. The default is all nodes.
        must: The targets to show on the failover page. They are not asserted, because they depend on the machine.
    """
    with TemporaryDirectory() as folder:
        workload = Workload(brokers, Path(folder))
        load_app.load.url = brokers.url("submitter", *nodes)
        load_app.load.store = brokers.redis.url
        try:
            await workload.start_worker(*nodes)
            async with load_app.load, anyio.create_task_group() as tasks:
                tasks.start_soon(workload.submit_steadily)
                await workload.wait_flowing()
                workload.strike()
                yield workload
                await workload.wait_flowing()
                ended_at = time.time()
                workload.stop()
            states = await workload.outcomes()
        except BaseException as error:
            error.add_note(workload.fog.transcript())
            raise
        finally:
            workload.fog.clean_up()
        account = balance(workload.confirmed, states, ())
        runs = runs_of(workload.confirmed, workload.runs(), workload.fault_at, ended_at)

    lost = [task_id for task_id in account.lost if task_id not in workload.destroyed]
    figures = {**workload.figures, "no task ran for, s": round(runs.pause_s, 2)}
    report = {**asdict(account), **asdict(runs), "lost": lost, "refused": workload.refusals.by_error()}
    quiet = silences(workload.confirmed, [QUEUE], workload.fault_at, ended_at)
    failover.record(name, brokers.version, 0, RATE, figures, report, quiet, must=must)
    assert lost == []
    assert Counter(states.values()).keys() == {"succeeded"}
