"""The exchanges, routing keys and queues that are used to deliver tasks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from fogactors.messages import PRIORITIES, Priority
from fogactors.wire.topology import TASK_QUEUES, TASKS, WORK_PREFIX, Topology, due_queue, task_key, task_queue
from fogactors.wire.work import work_delay_queue, work_queue, work_topology


class Route(NamedTuple):
    """A route to a queue. A message published to `exchange` with the routing key `key` arrives in `queue`."""

    exchange: str
    key: str
    queue: str


@dataclass(frozen=True, slots=True)
class TaskRoutes:
    """The set of queues that carry tasks from submitters to executors, with one queue for each tier and priority.

    Attributes:
        tiers: The tier names, lightest first.
        name: The name of the service or task queue. Its queues are `work.<name>` for the lightest tier and
            `work.<name>.<tier>` for the others. An empty name selects the system's tier queues, which `@task` uses.
        exchange: The exchange that the queues are bound to, if `name` is set.
        declared: Whether the queues are defined in the configured topology. If so, they have no `work.` prefix.
        levels: Whether all priorities share one queue, in which the broker orders messages by priority.
    """

    tiers: tuple[str, ...]
    name: str = ""
    exchange: str = TASK_QUEUES
    declared: bool = False
    levels: bool = False

    @property
    def priorities(self) -> tuple[Priority, ...]:
        """The priorities for which separate queues exist, from highest to lowest."""
        return ("normal",) if self.levels else PRIORITIES

    @property
    def queues(self) -> tuple[str, ...]:
        """The names of all queues except the delay queues."""
        return tuple(self.of(priority, tier).queue for tier in self.tiers for priority in self.priorities)

    @property
    def topology(self) -> Topology | None:
        """The queues and bindings to declare on first use, or `None` if `fogactors topology apply` declares them."""
        if self.declared or not self.name:
            return None
        parts = (work_topology(self._base_name(tier), self.exchange, levels=self.levels) for tier in self.tiers)
        return sum(parts, Topology())

    def of(self, priority: Priority, tier: str) -> Route:
        """Return the route for tasks with the given priority and tier."""
        if not self.name:
            return Route(TASKS, task_key(priority, tier, self.tiers[0]), task_queue(priority, tier, self.tiers[0]))
        queue = work_queue(self._base_name(tier), "normal" if self.levels else priority, declared=self.declared)
        return Route(self.exchange, queue, queue)

    def to_queue(self, queue: str) -> tuple[str, str]:
        """Return the exchange and routing key that deliver a message directly to one of these queues."""
        return (self.exchange, queue) if queue.startswith(WORK_PREFIX) else (TASKS, queue.removeprefix("tasks."))

    def retry_routing_key(self, queue: str) -> str:
        """Return the routing key that sends a message back to `queue` after a delay."""
        return work_delay_queue(queue) if self.name else due_queue(queue)

    def _base_name(self, tier: str) -> str:
        return f"{self.name}.{tier}" if tier in self.tiers[1:] else self.name
