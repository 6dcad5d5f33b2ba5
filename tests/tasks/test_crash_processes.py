"""Test executors and reapers that kill themselves with SIGKILL between delivery and settlement, on real RabbitMQ.

A failing schedule is printed with its seed. To reproduce it: FOGACTORS_TEST_CRASH_SEED=<seed> pytest <this file>.
"""

import os
from dataclasses import replace
from urllib.parse import urlsplit

import anyio
import pytest

from tests.support.fog import Services, apply_topology
from tests.tasks.crash_play import Schedule, Stage, fast_topology
from tests.tasks.crash_scenes import CAP

pytestmark = [pytest.mark.services]

SCENES = (
    *("works", "retried", "gives_up", "expired", "unknown", "garbage", "purged"),
    *("child_died", "children_die", "put_off"),
)
"""The scenes that need no intervention while they run."""
SEEDS = int(os.environ.get("FOGACTORS_TEST_CRASH_SEED", "0"))
BATCH = 13
FIRST = (14, *(pytest.param(first, marks=pytest.mark.slow) for first in (1, 27, 40)))


@pytest.fixture
def services(bare: Services) -> Services:
    """Use a separate virtual host and Redis database, because the dead letter index covers only one stream."""
    anyio.run(apply_topology, bare, fast_topology())
    return replace(bare, redis_url=urlsplit(bare.redis_url)._replace(path="/9").geturl())


async def play(services, folder, *schedules):
    async with Stage.open(services, folder) as stage:
        faults = [line for schedule in schedules for line in await stage.play(schedule)]
    assert not faults, "\n".join(faults)
    return stage


@pytest.mark.slow
@pytest.mark.asyncio
@pytest.mark.parametrize("first", FIRST)
async def test_crashes_never_lose_tasks_or_record_them_twice(services, tmp_path, first):
    schedules = [Schedule.random(seed, SCENES) for seed in range(first, first + BATCH)]
    stage = await play(services, tmp_path, *schedules)
    assert stage.crashes > 0


@pytest.mark.slow
@pytest.mark.asyncio
async def test_attempt_limit_holds_if_worker_crashes_before_ack(services, tmp_path):
    """The first ack of each process follows the publish of a retry."""
    deaths = [{"name": "delivery.ack", "number": 1, "when": "before"}] * (CAP - 1)
    schedule = Schedule(0, ("gives_up",), {"tier-executor": deaths})
    stage = await play(services, tmp_path, schedule)
    assert stage.crashes == CAP - 1


@pytest.mark.asyncio
@pytest.mark.slow
async def test_tasks_survive_hundreds_of_crashes(services, tmp_path):
    await play(services, tmp_path, *(Schedule.random(seed, SCENES) for seed in range(1_000, 1_300)))


@pytest.mark.asyncio
@pytest.mark.skipif(not SEEDS, reason="no FOGACTORS_TEST_CRASH_SEED to play again")
async def test_crash_scenario_can_be_reproduced_from_seed_in_environment(services, tmp_path):
    await play(services, tmp_path, Schedule.random(SEEDS, SCENES))
