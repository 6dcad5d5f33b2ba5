"""Keep suspended tasks in the store, where a signal or a result can resume them without a second copy."""

from typing import Any

from msgspec.structs import replace

from fogactors.features.limits.announcer import Announcer
from fogactors.features.limits.backups import SavedTask
from fogactors.features.limits.claims import Claim, Claimer
from fogactors.features.limits.entries import entry_of
from fogactors.features.limits.store import WAITS, Entry, Suspension
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import Suspended
from fogactors.wire.codec import amend
from fogactors.wire.messages import TaskMessage


class SuspensionHooks(ExecutorHooks):
    """The hooks for tasks that can wait. If the store cannot keep a task, it polls through the delay queues instead."""

    prepares = False

    def __init__(self, executor: ExecutorContext, claimer: Claimer, announcer: Announcer) -> None:
        super().__init__(executor)
        self._claimer = claimer
        self._announcer = announcer

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        return bool(definition.contexts)

    def enter(self, held: HeldTask) -> None:
        if isinstance(held.delivery, Claim):
            held.delivery.has_started = held.outcome is None

    async def defer(self, held: HeldTask, changes: dict[str, Any], delay_s: float) -> bool:
        outcome = held.outcome
        if not isinstance(outcome, Suspended):
            return False
        suspension = Suspension(outcome.delay_s, outcome.note)
        claim = held.delivery
        if not isinstance(claim, Claim):
            self._announcer.require()
            entry = entry_of(held, f"{self._executor.config.scope} {WAITS} ")
            return await self._add(held, replace(entry, suspension=suspension), changes)

        if not claim.grant.entry.has_waited and not await self._add(held, claim.grant.entry, changes):
            return False
        claim.suspension = suspension
        await claim.release()
        return True

    async def _add(self, held: HeldTask, entry: Entry, changes: dict[str, Any]) -> bool:
        """Store and back up the updated message. Its digest stays that of the delivery, which it replaces."""
        body = amend(held.delivery.body, changes, held.delivery.content_type)
        entry = replace(entry, has_waited=held.task.first_step is not None)
        return await self._claimer.add(SavedTask(entry, body)) == "added"
