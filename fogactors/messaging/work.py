"""The worker of a `TaskQueue`: the executor of the tiers with other queues, and an actor that receives commands."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from fogactors.bus.base import Bus
from fogactors.core import ChildSpec, Ref
from fogactors.messages import PRIORITIES, Command, Control, Priority, TaskMessage
from fogactors.store.types import Store
from fogactors.tasks.commands import CommandHandler, ControlActor, control_child
from fogactors.tasks.executor.actor import KILL_S, TierExecutor
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.process.pool import ProcessPool
from fogactors.tasks.requests import Cancel, GetStatus, HeldTaskStatus, Inspect, Refresh
from fogactors.tasks.routes import Route
from fogactors.tasks.task import Registry
from fogactors.tasks.tiers import Tier, Tiers
from fogactors.wire.work import work_delay_queue, work_queue

DRAIN_MARGIN_S: Final = 8.0
"""How long a worker may take beyond its drain, to hand back unfinished tasks and to close channels."""


@dataclass(frozen=True, slots=True)
class WorkRoutes:
    """The queues behind a `TaskQueue`. `levels`: there is one, which the broker sorts by priority."""

    name: str
    exchange: str
    declared: bool = False
    levels: bool = False

    @property
    def priorities(self) -> tuple[Priority, ...]:
        return ("normal",) if self.levels else PRIORITIES

    def of(self, priority: Priority, tier: str) -> Route:
        queue = work_queue(self.name, "normal" if self.levels else priority, declared=self.declared)
        return Route(self.exchange, queue, queue)

    def retry_routing_key(self, queue: str) -> str:
        return work_delay_queue(queue)

    def level(self, task: TaskMessage) -> int | None:
        return task.level if self.levels else None


def tiers_for(name: str, concurrency: int) -> Tiers:
    """Return one tier that has room for `concurrency` tasks."""
    return Tiers((Tier(name, float(concurrency), concurrency, concurrency),))


def executor(
    id: str,  # noqa: A002
    bus: Bus,
    store: Store,
    handlers: Registry,
    config: ExecutorConfig,
    concurrency: int,
) -> ChildSpec:
    tiers = tiers_for(config.tier, concurrency)
    return ChildSpec(
        id=id,
        # Handlers run in the loop and in threads, so the pool never starts a process.
        factory=lambda: TierExecutor(config, bus, store, handlers, tiers, lambda: ProcessPool(1)),
        shutdown_s=config.drain_s + DRAIN_MARGIN_S + KILL_S,
    )


def listener(bus: Bus, node: str, role: str, worker: Ref[object]) -> ChildSpec:
    """Return the actor that receives questions about tasks and cancellations, and asks the worker."""

    async def where(_: ControlActor, command: Control) -> HeldTaskStatus | None:
        return await worker.ask(GetStatus(command.task_id or ""))

    async def cancel(_: ControlActor, command: Control) -> HeldTaskStatus | None:
        return await worker.ask(Cancel(command.task_id or ""))

    async def refresh(_: ControlActor) -> None:
        # A task may have been cancelled after the worker asked the store and before this actor listened.
        await worker.ask(Refresh())

    handlers: dict[Command, CommandHandler] = {
        "cancel": cancel,
        "where": where,
        "refresh": lambda actor, _: refresh(actor),
        "inspect": lambda _, __: worker.ask(Inspect()),
    }
    return control_child(bus, node, role, handlers, refresh)
