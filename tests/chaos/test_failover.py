"""Run the mixed workload on a replicated store whose primary is destroyed, and check that the guarantees hold."""

from __future__ import annotations

import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import anyio
import pytest

from tests.chaos.faults import NODES, Cluster, PlannedFault
from tests.chaos.ledger import Fault, record
from tests.chaos.test_chaos import RECOVERY_S, Experiment
from tests.services import service_url
from tests.services.replicated import ReplicatedRedis, replicated_redis
from tests.support.fixtures import VARIABLES
from tests.support.fog import Services, apply_topology, own_vhost

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.asyncio]

FAIL_AFTER_S = 4


class Failover(Experiment):
    """An experiment whose only fault is the loss of the primary, its data and the Sentinel on its host."""

    def __init__(self, redis: ReplicatedRedis, services: Services, folder: Path, patch: pytest.MonkeyPatch) -> None:
        super().__init__(replace(services, redis_url=redis.url), folder, patch)
        self._redis = redis

    async def _inject(self, cluster: Cluster, plan: Iterator[PlannedFault]) -> None:
        await anyio.sleep(FAIL_AFTER_S)
        since, primary = time.time(), await self._redis.primary()
        await primary.stop(grace_s=0)
        await self._redis.sentinels[0].stop(grace_s=0)
        with anyio.fail_after(RECOVERY_S):
            while await self._redis.primary() is primary:  # noqa: ASYNC110
                await anyio.sleep(0.1)
        for node in NODES:
            record(Fault("down", node, "store", since))

    async def _server_url(self) -> str:
        return (await self._redis.primary()).url


@pytest.mark.slow
async def test_nothing_confirmed_is_lost_when_the_primary_dies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    with own_vhost(Services(*map(service_url, VARIABLES))) as services:
        await apply_topology(services)
        async with replicated_redis(config={"min-replicas-to-write": "1"}) as redis:
            await Failover(redis, services, tmp_path, monkeypatch).check(seed=1, seconds=12, fault_durations_s=())
