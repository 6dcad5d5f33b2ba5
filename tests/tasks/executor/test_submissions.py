"""Tests for tasks that have a `submission`. Like Celery tasks, several of them may share a task ID."""

import anyio
import pytest
from msgspec import Raw

from fogactors import task
from fogactors.store import Store
from fogactors.tasks.events import DuplicateResult, TaskFinished, TaskStarted
from fogactors.tasks.retry import Resubmitted
from fogactors.tasks.task import Registry
from fogactors.testing.kit import fog
from tests.tasks.harness import message, publish, virtual

registry = Registry()


@task(registry=registry)
async def replaced() -> None:
    raise Resubmitted(0, "another task continues the work")


replaced.at_most_once = True


@task(registry=registry)
async def short() -> None: ...


@virtual
async def test_redelivery_of_a_replaced_task_is_a_duplicate():
    async with fog(registry=registry) as system:
        system.broker.faults.redeliver("tasks.normal")
        await publish(system, message(replaced, submission="a"))
        await system.recorder.wait_for(DuplicateResult)
        assert (len(system.recorder.of(TaskStarted)), len(system.dead_letters)) == (1, 0)


@pytest.mark.parametrize("is_once", [False, True], ids=["may rerun", "at most once"])
@virtual
async def test_results_are_batched_only_if_the_task_may_rerun(is_once, monkeypatch):
    sizes, record_new, count = [], Store.record_new, 1000
    monkeypatch.setattr(short, "at_most_once", is_once)
    monkeypatch.setattr(
        Store, "record_new", lambda self, batch, **it: (sizes.append(len(batch)), record_new(self, batch, **it))[1]
    )
    async with fog(registry=registry) as system:
        for _ in range(count):
            await system.submitter.submit_raw(short.name, Raw(b"{}"), submission="a")
            await anyio.sleep(0.002)
        await system.recorder.wait_for(TaskFinished, count=count)
    assert (sum(sizes), len(sizes) < count / 2) == (count, not is_once)
