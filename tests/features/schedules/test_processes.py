"""Test schedules with worker processes that are killed and have skewed clocks."""

from __future__ import annotations

import json
import random
from collections import defaultdict
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import anyio
import pytest

from fogactors.features.schedules.manage import ScheduleClient
from fogactors.features.schedules.rules import run_id
from fogactors.features.schedules.store import ScheduleStore
from fogactors.tasks.history import records_of
from tests.store.test_contract_history import chunks_in
from tests.support.fog import Command, Fog, Services, open_store
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

CODE = """
import os

from fogactors import Context, Service

service = Service("{name}")


@service.task(process={process})
def note(ctx: Context = Context()) -> str:
    with open("starts.txt", "a") as file:
        file.write(f"{{ctx.id}} {{os.getpid()}}\\n")
    return ctx.due.isoformat()
"""


def write_service(fog: Fog, schedules: dict[str, str], *, process: bool = False) -> str:
    """Write a service with these tables in actors.toml, and return its name."""
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text(CODE.format(name=name, process=process))
    tables = [f'[schedules."{name}/{each}"]\ntask = "note"\n{keys}\n' for each, keys in schedules.items()]
    (fog.folder / "actors.toml").write_text("".join(tables))
    (fog.folder / "starts.txt").touch()
    return name


def starts(fog: Fog) -> dict[str, list[int]]:
    """Return the processes that have started each run."""
    found = defaultdict(list)
    for line in (fog.folder / "starts.txt").read_text().split("\n")[:-1]:
        task_id, pid = line.split()
        found[task_id].append(int(pid))
    return found


async def start_worker(fog: Fog, name: str) -> Command:
    worker = fog.start("worker", f"{name}:service", "--tier", "light")
    await worker.line(" is up ")
    return worker


@pytest.mark.slow
@pytest.mark.parametrize(("schedules", "seconds"), [(10, 10), pytest.param(10, 100, marks=pytest.mark.slow)])
async def test_each_scheduled_run_is_submitted_once_while_workers_are_killed(fog: Fog, skewed, schedules, seconds):
    seed = random.randrange(10**6)
    print(f"seed {seed}")  # noqa: T201
    rng, keys = random.Random(seed), 'every_s = 1\noverlap = "allow"'
    name, workers = write_service(fog, {f"s{number}": keys for number in range(schedules)}), []
    fog.start("run", "dlq-reaper")  # stores results whose write to a slow Redis timed out
    for skew in ("+60", "-60", "+0", "+60", "-60"):
        with skewed(skew):
            workers.append(fog.start("worker", f"{name}:service", "--tier", "light"))
    for worker in workers:
        await worker.line(" is up ", timeout=60)
    async with open_store(fog.services) as store:
        client = ScheduleClient(store)
        await eventually(lambda: len({each.split("/")[1] for each in starts(fog)}) == schedules, "all schedules")
        first = (await client.now()).replace(microsecond=0) + timedelta(seconds=1)
        dues = [first + timedelta(seconds=second) for second in range(seconds)]
        stored = [await ScheduleStore(store).get(f"{name}/s{number}") for number in range(schedules)]
        expected = {run_id(schedule, due): due for schedule in stored for due in dues}
        victims = rng.sample(workers, 3)
        for victim, due in zip(victims, sorted(rng.sample(dues[:-3], 3)), strict=True):
            # Right after a due time, when the workers claim and publish.
            await anyio.sleep(max(0, (due - await client.now()).total_seconds()) + rng.uniform(0, 0.05))
            victim.kill9()
        for task_id, due in sorted(expected.items(), key=lambda each: each[1]):

            async def has_ended(task_id=task_id) -> bool:
                return await store.result(task_id) is not None

            await eventually(has_ended, f"the end of {task_id}", timeout=60)
            result = await store.result(task_id)
            assert result.state == "succeeded"
            assert result.created > due - timedelta(seconds=2), "a worker went by its own clock"
    killed, found = {pid for victim in victims for pid in victim.pids}, starts(fog)
    repeated = {each: found[each] for each in expected if len(found[each]) != 1}
    print(f"{len(expected)} due times, {len(repeated)} interrupted by a kill")  # noqa: T201
    # Like any task, a run starts again only if its worker was killed before it had stored the result.
    assert all(pids and set(pids[:-1]) <= killed for pids in repeated.values()), repeated


@pytest.mark.slow
@pytest.mark.also_up
async def test_policy_for_missed_runs_applies_after_a_week_without_workers(fog: Fog):
    hour = (datetime.now(UTC).hour + 12) % 24  # far from now, so that no run is due during the test
    policies = {"all": 7, "once": 1, "skip": 0}
    name = write_service(fog, {each: f'cron = "0 {hour} * * *"\nmissed = "{each}"' for each in policies})

    fog.start("run", "dlq-reaper")  # stores results whose write to a slow Redis timed out

    async def turn_back(schedule, now):
        schedule.next_due -= timedelta(days=7)
        schedule.declared -= timedelta(days=7)
        return schedule

    async with open_store(fog.services) as store:
        client, worker = ScheduleClient(store), await start_worker(fog, name)

        async def are_stored() -> bool:
            return len(await client.list(name)) == len(policies)

        await eventually(are_stored, "the schedules")
        assert (await worker.stop()).code == 0
        for each in policies:
            await client.update(f"{name}/{each}", turn_back)
        worker = await start_worker(fog, name)
        await eventually(lambda: len(starts(fog)) == 8, "the late runs")
        assert (await worker.stop()).code == 0
        assert [each.missed for each in await client.list(name)] == [0, 6, 7]
        records = [each for chunk in await chunks_in(store) for each in records_of(chunk)]
        assert set(starts(fog)) <= {each.id for each in records if each.state == "queued"}
    assert {line["schedule"].partition("/")[2]: line["kept"] for line in worker.logged("RunsMissed")} == policies


async def test_schedule_can_be_paused_run_and_resumed_across_a_crash(tmp_path):
    fog = Fog(Services("", ""), tmp_path)
    name = write_service(fog, {"leap": 'cron = "0 0 29 2 *"'}, process=True)
    leap, env = f"{name}/leap", {"RUNTIME_DIR": str(tmp_path)}

    async def start_up() -> Command:
        up = fog.start("up", f"{name}:service", "--data", "data", **env)
        await up.line(f"worker-{name} is up")
        return up

    try:
        up = await start_up()
        assert (await fog.run("schedule", "pause", leap, **env)).out == f"{leap} is paused\n"
        up.kill9()
        await start_up()
        task_id = (await fog.run("schedule", "run", leap, **env)).out.strip()

        async def has_succeeded() -> bool:
            [status] = json.loads((await fog.run("schedule", "list", "--json", **env)).out)
            assert status["is_paused"]
            return (status["last_run"] or {}).get("state") == "succeeded"

        await eventually(has_succeeded, "the extra run")
        assert list(starts(fog)) == [task_id]
        assert "-02-29 00:00:00 UTC" in (await fog.run("schedule", "resume", leap, **env)).out
        refused = await fog.run("schedule", "remove", "no/such", **env)
        assert (refused.code, len(refused.said)) == (2, 1)
    finally:
        fog.clean_up()


async def test_schedule_with_mistyped_service_name_triggers_warning_in_up_and_list(tmp_path):
    fog, env = Fog(Services("", ""), tmp_path), {"RUNTIME_DIR": str(tmp_path)}
    name = write_service(fog, {"daily": "every_s = 86400"})
    settings = tmp_path / "actors.toml"
    settings.write_text(settings.read_text() + settings.read_text().replace(name, "shpo"))
    try:
        up = fog.start("up", f"{name}:service", "--memory", **env)
        await up.line('[schedules."shpo/daily"]')
        await up.line(f"worker-{name} is up")
        [warning] = (await fog.run("schedule", "list", **env)).said
        assert '[schedules."shpo/daily"]' in warning
        assert not (await fog.run("schedule", "list", name, **env)).said
    finally:
        fog.clean_up()
