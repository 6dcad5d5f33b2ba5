"""Retried, delayed and redelivered tasks share store requests."""

from collections import Counter

import pytest
from msgspec import Raw

from fogactors import Context, task
from fogactors.tasks.events import DuplicateResult, TaskFinished
from fogactors.tasks.executor.store import START_BATCH
from fogactors.tasks.requests import Pause, Resume
from fogactors.tasks.task import Registry
from fogactors.tasks.tiers import Tier
from fogactors.testing.kit import fog
from tests.tasks.harness import Hanging, virtual

COUNT = START_BATCH + 20
IDS = [f"task-{number}" for number in range(COUNT)]

registry = Registry()
runs = Counter()


@task(registry=registry)
async def count_run(ctx: Context = Context()) -> None:
    runs[ctx.id] += 1


def wide_worker(**options):
    runs.clear()
    return fog(registry=registry, tiers=(Tier("light", cpu=1, memory_mb=1000, slots=COUNT),), **options)


async def deliver_together(system, task_ids, **fields):
    await system.executor().ask(Pause())
    for each in task_ids:
        await system.submitter.submit_raw(count_run.name, Raw(b"{}"), task_id=each, **fields)
    await system.executor().ask(Resume())


@pytest.mark.parametrize("fields", [{"attempt": 2, "max_attempts": 2}, {"hops": 1}], ids=["retried", "republished"])
@virtual
async def test_backlog_needs_few_store_requests(fields):
    stores = []

    def counting(store):
        stores.append(Hanging(store, "result", "start_attempt", "start_attempts", "record", "record_new"))
        stores[-1].hangs = False
        return stores[-1]

    async with wide_worker(wrap_store=counting) as system:
        await deliver_together(system, IDS, **fields)
        await system.recorder.wait_for(TaskFinished, count=COUNT)
    assert 0 < sum(each.asked for each in stores) < COUNT / 10


@virtual
async def test_only_unfinished_tasks_in_a_batch_run():
    async with wide_worker() as system:
        await deliver_together(system, finished := IDS[::7])
        await system.recorder.wait_for(TaskFinished, count=len(finished))
        await deliver_together(system, IDS, hops=1)
        await system.recorder.wait_for(TaskFinished, count=COUNT)
        await system.recorder.wait_for(DuplicateResult, count=len(finished))
    assert runs == Counter(IDS)


@virtual
async def test_whole_batch_runs_if_its_registration_times_out():
    async with wide_worker(wrap_store=lambda store: Hanging(store, "start_attempts")) as system:
        await deliver_together(system, IDS, hops=1)
        await system.recorder.wait_for(TaskFinished, count=COUNT)
    assert runs == Counter(IDS)
