"""Tests for tasks that have a `submission`. Like Celery tasks, several of them may share a task ID."""

from fogactors import task
from fogactors.tasks.events import DuplicateResult, TaskStarted
from fogactors.tasks.retry import Resubmitted
from fogactors.tasks.task import Registry
from fogactors.testing.kit import fog
from tests.tasks.harness import message, publish, virtual

registry = Registry()


@task(registry=registry)
async def replaced() -> None:
    raise Resubmitted(0, "another task continues the work")


replaced.at_most_once = True


@virtual
async def test_redelivery_of_a_replaced_task_is_a_duplicate():
    async with fog(registry=registry) as system:
        system.broker.faults.redeliver("tasks.normal")
        await publish(system, message(replaced, submission="a"))
        await system.recorder.wait_for(DuplicateResult)
        assert (len(system.recorder.of(TaskStarted)), len(system.dead_letters)) == (1, 0)
