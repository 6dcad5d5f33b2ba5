"""Cancel the work that a cancelled task was waiting for."""

import asyncio
from contextlib import suppress
from itertools import starmap
from typing import cast

from fogactors.errors import BusUnavailable, StoreError, TaskResultError
from fogactors.features.steps.store import StepStore
from fogactors.tasks.define.handle import TaskClient
from fogactors.tasks.define.registry import services
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext


def service_of(executor: ExecutorContext, held: HeldTask) -> TaskClient:
    """Return the service of a task, even if this worker does not know the task's name."""
    find_service = held.definition.find_service
    return cast("TaskClient", find_service() if find_service else services.get(executor.config.scope))


async def cancel_children(executor: ExecutorContext, held: HeldTask, *, is_certain: bool) -> None:
    """Cancel the tasks and flows that a task has started with `run`.

    Raises:
        BusError: The cancellation must be repeated. During a store outage, only if the task `is_certain` to have steps.
    """

    async def cancel(child: str, name: str) -> None:
        service = cast("TaskClient | None", services.get(name) if name else None) or service_of(executor, held)
        with suppress(TaskResultError):  # The flow was never stored.
            await service.cancel(child)

    try:
        children = await StepStore(executor.store).children(held.task.id)
        await asyncio.gather(*starmap(cancel, children.items()))
    except StoreError as error:
        if is_certain:
            raise BusUnavailable(f"the work of task {held.task.id} cannot be cancelled: {error}") from error
