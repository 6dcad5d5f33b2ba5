"""The `tier-executor` role, which runs the tasks in one resource tier."""

from __future__ import annotations

from fogactors.core import SupervisorSpec
from fogactors.messages import Control
from fogactors.roles.base import RoleContext, with_link
from fogactors.tasks.commands import ControlActor
from fogactors.tasks.executor.inspection import Signature, signature_of
from fogactors.tasks.requests import Pause, Resume
from fogactors.tasks.worker import EXECUTOR, build_worker


def name_of(tier: str, service: str = "") -> str:
    """Return the name of an executor's supervision tree, such as `tier-executor-light`.

    If a service is given, its name is appended, as in `tier-executor-light-shop`.
    """
    return "-".join(filter(None, ("tier-executor", tier, service)))


def tree(context: RoleContext, tier: str) -> SupervisorSpec:
    """Return the supervision tree for a tier's executor. Raises `NoTierFits` if the tier does not exist."""
    name = name_of(tier, context.service)
    bus = context.create_bus(name)

    async def describe(_: ControlActor, __: Control) -> list[Signature]:
        return [signature_of(task, context.service) for task in context.registry.definitions()]

    worker = build_worker(
        name,
        context.executor(tier),
        bus,
        context.store,
        context.registry,
        context.tiers,
        create_pool=context.create_pool,
        memory=context.memory,
        commands={
            "drain": context.on_drain,
            "describe": describe,
            "pause": lambda control, _: control.ctx.sibling(EXECUTOR).ask(Pause()),
            "resume": lambda control, _: control.ctx.sibling(EXECUTOR).ask(Resume()),
        },
    )
    return with_link(context, name, bus, *worker)
