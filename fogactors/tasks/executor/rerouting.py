"""Apply the placement and the retries in a task's definition, unless the task's submitter has specified them.

A submitter may have no definition, or a stub without options. Its task then arrives in an ordinary queue, and the
worker that receives it moves it to the queue of the declared placement.
"""

from msgspec import Struct

from fogactors.bus.base import Delivery
from fogactors.tasks.define.devices import needs_label
from fogactors.tasks.define.options import TaskOptions
from fogactors.tasks.define.placement import Placement, place
from fogactors.tasks.define.routes import TaskRoutes, placement_of
from fogactors.tasks.define.tiers import Tiers
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.outcomes import Rerouted
from fogactors.tasks.executor.sources import Source
from fogactors.wire.codec import decode
from fogactors.wire.messages import UNSET_LABEL, UNSET_RETRY, UNSET_SIZE, TaskMessage


class _Specified(Struct):
    """The fields of a task message whose absence differs from their default value."""

    max_attempts: int | None = None
    unset: int | None = None


class Rerouter:
    """The part of an executor that completes tasks from their definitions."""

    def __init__(self, tiers: Tiers, routes: TaskRoutes) -> None:
        self._tiers = tiers
        self._routes = routes

    def apply(
        self, task: TaskMessage, declared: TaskOptions, source: Source[HeldTask], delivery: Delivery
    ) -> Rerouted | None:
        """Fill in a task's unspecified options, and return an outcome if it belongs in another queue."""
        if task.origin is None:  # Every version of fogactors sets this field.
            task.unset = self._unset_by_foreign_client(task, source, delivery)
        inherited = task.unset & ~declared.unset
        if inherited & UNSET_RETRY:
            task.max_attempts = declared.retry.attempts
        if not (inherited & (UNSET_LABEL | UNSET_SIZE) or declared.needs) or self._routes.declared:
            return None

        current = self._placement_of(source)
        size, label = current
        is_service = bool(self._routes.service)
        if inherited & UNSET_SIZE:
            task.cpu, task.memory_mb = declared.cpu, declared.memory_mb
            size = place(self._tiers, declared.tier, task.cpu, task.memory_mb, is_service=is_service)
        if not label and is_service:
            if inherited & UNSET_LABEL and declared.on:
                label = declared.on
            elif declared.needs:  # A submission cannot override this option.
                label = needs_label(declared.needs)

        wanted = Placement(size, label)
        return None if wanted == current else Rerouted(wanted)

    def _unset_by_foreign_client(self, task: TaskMessage, source: Source[HeldTask], delivery: Delivery) -> int:
        """Return `TaskMessage.unset` for a client that specifies a placement only by selecting a queue."""
        specified = decode(delivery.body, _Specified, delivery.content_type)
        if specified.unset is not None:
            return specified.unset
        unset = UNSET_LABEL
        if specified.max_attempts is None:
            unset |= UNSET_RETRY
        if task.cpu is None and task.memory_mb is None and self._placement_of(source).size == self._tiers.names[0]:
            unset |= UNSET_SIZE
        return unset

    def _placement_of(self, source: Source[HeldTask]) -> Placement:
        placed = placement_of(source.queue, self._tiers.names) if self._routes.service else None
        return placed[1] if placed else Placement(source.tier)
