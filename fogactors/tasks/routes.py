"""The exchanges, routing keys and queues of tasks: those of the tiers, and those of one service."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, Protocol

from fogactors.messages import PRIORITIES, Priority, TaskMessage
from fogactors.wire.topology import TASK_QUEUES, TASKS, Topology, due_queue, task_key, task_queue
from fogactors.wire.work import work_delay_queue, work_queue, work_topology


class Route(NamedTuple):
    """The way into a queue: a message published to `exchange` with `key` gets into `queue`."""

    exchange: str
    key: str
    queue: str


class Routes(Protocol):
    """The queues of an executor and of its submitters. The methods are pure functions."""

    @property
    def priorities(self) -> tuple[Priority, ...]:
        """The priorities that have a queue, the most urgent first."""
        ...

    def of(self, priority: Priority, tier: str) -> Route:
        """Return the route of tasks with this priority and tier."""
        ...

    def retry_routing_key(self, queue: str) -> str:
        """Return the routing key that brings a message from a delay queue back to `queue`."""
        ...

    def level(self, task: TaskMessage) -> int | None:
        """Return the AMQP priority of a task's message; `None`: the broker's default."""
        ...


@dataclass(frozen=True, slots=True)
class TierRoutes:
    """The routes to the queues of the tiers. `light` is the name of the lightest tier."""

    light: str

    @property
    def priorities(self) -> tuple[Priority, ...]:
        return PRIORITIES

    def of(self, priority: Priority, tier: str) -> Route:
        key = task_key(priority, tier, self.light)
        return Route(TASKS, key, task_queue(priority, tier, self.light))

    def retry_routing_key(self, queue: str) -> str:
        return due_queue(queue)

    def level(self, task: TaskMessage) -> None:
        """Return `None`: each priority has its own queue."""


@dataclass(frozen=True, slots=True)
class ServiceRoutes:
    """The routes of one service: `work.<service>` for the lightest tier, `work.<service>.<tier>` for the others."""

    service: str
    tiers: tuple[str, ...]

    @property
    def priorities(self) -> tuple[Priority, ...]:
        return PRIORITIES

    @property
    def queues(self) -> tuple[str, ...]:
        """The names of all queues except the delay queues."""
        return tuple(self.of(priority, tier).queue for tier in self.tiers for priority in PRIORITIES)

    @property
    def topology(self) -> Topology:
        """The queues and bindings. The first worker or submitter declares them."""
        return sum((work_topology(self._name(tier)) for tier in self.tiers), Topology())

    def of(self, priority: Priority, tier: str) -> Route:
        queue = work_queue(self._name(tier), priority)
        return Route(TASK_QUEUES, queue, queue)

    def retry_routing_key(self, queue: str) -> str:
        return work_delay_queue(queue)

    def level(self, task: TaskMessage) -> None:
        """Return `None`: each priority has its own queue."""

    def _name(self, tier: str) -> str:
        return self.service if tier == self.tiers[0] else f"{self.service}.{tier}"
