"""Create and check the messages of new tasks. This module requires no connection."""

from collections.abc import Callable, Mapping
from datetime import datetime
from functools import lru_cache, partial
from typing import Any

from fogactors.errors import TaskDefinitionError
from fogactors.tasks.define.placement import Placement, place
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.task import TaskCall
from fogactors.tasks.define.tiers import Tiers
from fogactors.tasks.define.times import delay_error, time_limit_error
from fogactors.util.tracing import causation_id, correlation_id
from fogactors.wire.messages import UNSET_LABEL, UNSET_RETRY, UNSET_SIZE, TaskMessage, initial_hops


class TaskRouter:
    """The rules that assign tasks to queues. All methods are thread-safe.

    Attributes:
        select_tier: A cached version of `place`.
        route_for: A cached version of `TaskRoutes.route_for`.
    """

    def __init__(self, tiers: Tiers, routes: TaskRoutes, max_time_limit_s: float) -> None:
        self._is_service = bool(routes.service)
        self._max_time_limit_s = max_time_limit_s
        self.select_tier = lru_cache(partial(place, tiers, is_service=self._is_service))
        self.route_for = lru_cache(routes.route_for)

    def route(self, task: TaskMessage) -> TaskMessage:
        """Check that a task can run, and fill in its tier and queue."""
        problem = time_limit_error(task.long_time_limit or task.time_limit, self._max_time_limit_s)
        if problem is not None:
            raise TaskDefinitionError(f"task {task.name}: {problem}")
        if task.offload and not self._is_service:
            raise TaskDefinitionError(f"task {task.name}: offload=True requires a named service; use @service.task")
        task.tier = self.select_tier(task.tier, task.cpu, task.memory_mb)
        task.origin = self.route_for(task.priority, task.tier).queue
        return task


def message_of(call: TaskCall[Any], new_id: Callable[[], str], **times: Any) -> TaskMessage:
    """Return the message for a call. `times` has the fields for its creation time, delay and deadline."""
    task = call.task
    settings = task.settings
    return TaskMessage(
        id=settings.id or new_id(),
        hops=initial_hops(may_be_duplicate=settings.id is not None),
        name=task.name,
        args=call.args,
        binary=task.binary,
        idempotency_key=task.key_for(call.args),
        unique_s=settings.unique_s,
        unique_until=settings.held_until,
        **times,
        **settings.message_fields(),
    )


def unset_in(tier: str | None, fields: Mapping[str, Any]) -> int:
    """Return `TaskMessage.unset` for a task that is submitted without its definition."""
    size, label = Placement.parse(tier or "")
    unset = 0 if label else UNSET_LABEL
    if "max_attempts" not in fields:
        unset |= UNSET_RETRY
    if not size and "cpu" not in fields and "memory_mb" not in fields:
        unset |= UNSET_SIZE
    return unset


def correlate(task: TaskMessage) -> TaskMessage:
    """Set a new task's correlation and causation IDs from the message that is being handled, if any."""
    task.correlation_id = task.correlation_id or correlation_id() or task.id
    task.causation_id = causation_id()
    return task


def seconds_until(not_before: datetime, now: datetime) -> float:
    """Return the number of seconds until a task may start. Raises `TaskDefinitionError` if the delay exceeds a year."""
    delay_s = (not_before - now).total_seconds()
    problem = delay_error(delay_s)
    if problem is not None:
        raise TaskDefinitionError(f"not_before={not_before.isoformat()}: {problem}")
    return max(0.0, delay_s)
