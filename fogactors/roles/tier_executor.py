"""`tier-executor`: runs tasks inside one resource tier."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from fogactors.core import ChildSpec, SupervisorSpec
from fogactors.messages import Command, Control
from fogactors.roles.base import DRAIN_MARGIN_S, RoleContext, controlled
from fogactors.tasks.commands import CommandHandler, ControlActor
from fogactors.tasks.executor.actor import TierExecutor
from fogactors.tasks.executor.inspection import Signature, signature_of
from fogactors.tasks.requests import Cancel, GetStatus, Inspect, Pause, PauseState, Refresh, Resume

EXECUTOR = "executor"
"""The id of the child that drains."""


def name_of(tier: str, service: str = "") -> str:
    """Return the name of an executor's tree: `tier-executor-light`, or `tier-executor-light-shop` of a service."""
    return "-".join(filter(None, ("tier-executor", tier, service)))


def tree(context: RoleContext, tier: str) -> SupervisorSpec:
    """Return the tree of one tier's executor. Raises `NoTierFits` for a tier that does not exist."""
    config = context.executor(tier)
    name = name_of(tier, context.service)
    bus = context.make_bus(name)
    pause_state = PauseState()
    # The broker may deliver this many tasks at once. With fewer processes small tasks would wait although the tier has
    # room for them.
    most = 3 * (config.prefetch(context.tiers) + len(context.tiers.smaller_than(tier)))
    executor = ChildSpec(
        id=EXECUTOR,
        factory=lambda: TierExecutor(
            config,
            bus,
            context.store,
            context.registry,
            context.tiers,
            lambda: context.make_pool(most),
            pause_state,
            context.memory,
        ),
        shutdown_s=config.drain_s + DRAIN_MARGIN_S,
    )

    async def describe(_: ControlActor, __: Control) -> list[Signature]:
        return [signature_of(task, context.service) for task in context.registry.definitions()]

    commands: dict[Command, CommandHandler] = {**_COMMANDS, "describe": describe}
    return controlled(context, name, bus, executor, commands=commands, on_listening=_refresh)


async def _refresh(actor: ControlActor) -> None:
    # Tasks may have been cancelled after the executor asked the store and before this actor could hear of it.
    await actor.ctx.sibling(EXECUTOR).ask(Refresh())


def _ask(request: Callable[[Control], object]) -> CommandHandler:
    async def handler(actor: ControlActor, command: Control) -> Any:
        return await actor.ctx.sibling(EXECUTOR).ask(request(command))

    return handler


_COMMANDS: Final[dict[Command, CommandHandler]] = {
    "pause": _ask(lambda _: Pause()),
    "resume": _ask(lambda _: Resume()),
    "refresh": _ask(lambda _: Refresh()),
    "inspect": _ask(lambda _: Inspect()),
    "cancel": _ask(lambda command: Cancel(command.task_id or "")),
    "where": _ask(lambda command: GetStatus(command.task_id or "")),
}
