"""Run the mixed workload under faults, and check that the guarantees hold. CONTRIBUTING.md has the commands."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote, urlsplit

import anyio
import pytest
import redis
import redis.asyncio

from fogactors.features.deadletters.store import DeadLetterIndex
from tests.chaos import app, checks, ledger
from tests.chaos.faults import SETTINGS, Cluster, PlannedFault, plan_faults
from tests.chaos.ledger import (
    Deduplicated,
    Fault,
    Finished,
    FlowReturned,
    HandlerRan,
    Healed,
    Ledger,
    ResultSeen,
    Snapshot,
    Submitted,
    Unexpected,
    record,
)
from tests.chaos.workload import read_result, submit_workload
from tests.services import service_url
from tests.support.cache import ROOT
from tests.support.fixtures import VARIABLES
from tests.support.fog import DEADLINE_S, Fog, Services, apply_topology, open_store, own_vhost

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.asyncio]

RECOVERY_S = 150
"""How long the system may take to recover. Only a failing test waits this long."""
MAX_REPORTED = 50
FIND_PERMANENT_KEYS = """
local found = {}
for _, key in ipairs(redis.call('KEYS', '*')) do
    if redis.call('TTL', key) == -1 then table.insert(found, key) end
end
return found
"""


@pytest.fixture
def services() -> Iterator[Services]:
    """Provide a separate virtual host and an empty Redis database."""
    with own_vhost(Services(*map(service_url, VARIABLES))) as shared:
        services = replace(shared, redis_url=urlsplit(shared.redis_url)._replace(path="/10").geturl())
        anyio.run(apply_topology, services)
        with redis.Redis.from_url(services.redis_url) as client:
            client.flushdb()
            yield services
            client.flushdb()


class Experiment:
    """One run of the workload, whose ledger and logs are kept in `folder`."""

    def __init__(self, services: Services, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self._services = services
        self._folder = folder
        self._monkeypatch = monkeypatch
        self._path = folder / "ledger.jsonl"
        self._path.touch()
        monkeypatch.setenv(ledger.VARIABLE, str(self._path))
        monkeypatch.setenv("PYTHONPATH", str(ROOT))

    async def check(self, seed: int, seconds: float, fault_durations_s: Sequence[float]) -> None:
        """Submit operations and inject faults for `seconds`. Fail the test if a guarantee is violated."""
        try:
            async with Cluster.start(self._services, self._folder) as cluster:
                services = cluster.route("client", self._services)
                for name, value in (services.environment() | Fog.variables(SETTINGS)).items():
                    self._monkeypatch.setenv(name, value)
                async with app.service:
                    await app.service.schedules.add("added_tick", app.added_tick.call(), seconds=3, overlap="queue")
                    async with anyio.create_task_group() as operations:
                        async with anyio.create_task_group() as chaos:
                            chaos.start_soon(self._inject, cluster, plan_faults(seed, seconds, fault_durations_s))
                            await submit_workload(seed, seconds, services, operations.start_soon)
                        record(Healed())
                        operations.cancel_scope.deadline = deadline = anyio.current_time() + RECOVERY_S
                    await self._recover(deadline)
                await cluster.stop()
        finally:
            print(self._summary(seed))  # noqa: T201
        entries = Ledger.read(self._path)
        if found := checks.violations(entries, checks.ALL):
            pytest.fail("\n".join([f"Seed {seed} has {len(found)} violations:", *found[:MAX_REPORTED]]), pytrace=False)
        assert len(entries[Submitted]) > seconds, "too few operations were confirmed to check anything"
        assert all(entries[kind] for kind in (FlowReturned, ResultSeen, HandlerRan, Deduplicated))

    async def _inject(self, cluster: Cluster, plan: Iterator[PlannedFault]) -> None:
        await cluster.inject(plan)

    async def _server_url(self) -> str:
        return self._services.redis_url

    async def _recover(self, deadline: float) -> None:
        """Wait for all work to finish, and then read every result a second time."""
        record(await self._snapshot())  # The checks need one even if the deadline has passed.
        with anyio.CancelScope(deadline=deadline):  # After a timeout, the checks report what is missing.
            await self._wait_for(checks.LIVENESS)
            for name in app.SCHEDULES:
                await app.service.schedules.pause(name)
            await self._wait_for(checks.LIVENESS + checks.CLEANUP)
        for task_id in {result.id for result in Ledger.read(self._path)[Finished]}:
            with anyio.move_on_after(DEADLINE_S) as reading:
                await read_result(task_id)
            if reading.cancelled_caught:
                record(Unexpected("client", f"the result of {task_id} can no longer be read"))
                break

    async def _wait_for(self, conditions: Sequence[checks.Check]) -> None:
        record(await self._snapshot())
        while checks.violations(Ledger.read(self._path), conditions):
            await anyio.sleep(1)
            record(await self._snapshot())

    async def _snapshot(self) -> Snapshot:
        services = self._services
        queues = await anyio.to_thread.run_sync(services.api, "GET", f"/queues/{quote(services.vhost, safe='')}")
        async with open_store(services) as store, redis.asyncio.from_url(await self._server_url()) as client:
            return Snapshot(
                dead_letters=[
                    entry.task_id async for batch in DeadLetterIndex(store).scan() for entry in batch if entry.task_id
                ],
                queues={queue["name"]: queue.get("messages", 0) for queue in queues},
                permanent_keys=[key.decode() for key in await client.eval(FIND_PERMANENT_KEYS, 0)],
            )

    def _summary(self, seed: int) -> str:
        entries = Ledger.read(self._path)
        lines = [f"Seed {seed}: {len(entries[Submitted])} confirmed submissions. Ledger and logs: {self._folder}"]
        for fault in sorted(entries[Fault], key=lambda fault: fault.since):
            period = f"{entries.time(fault.since):>8} to {entries.time(fault.at):>8}"
            lines.append(f"{period}  {fault.kind:<6}  {fault.node} ({fault.target})")
        return "\n".join(lines)


@pytest.fixture
def experiment(services: Services, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Experiment:
    return Experiment(services, tmp_path, monkeypatch)


async def test_guarantees_hold_under_short_faults(experiment: Experiment):
    # This seed breaks the connections of running workers, in addition to replacing two of them.
    await experiment.check(seed=98, seconds=15, fault_durations_s=(0.3, 1.5, 4))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 21))
async def test_guarantees_hold_under_long_faults(experiment: Experiment, seed: int):
    await experiment.check(seed, seconds=60, fault_durations_s=(0.3, 1.5, 1.5, 4, 4, 8, 19))
