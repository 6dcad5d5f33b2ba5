"""An attempt's copy of its task's steps, and the check that a suspended task still has them."""

import asyncio
from dataclasses import dataclass, field
from typing import Any

from fogactors.errors import StepsLost, StoreError
from fogactors.features.steps.store import WAIT, StepStore, text_of
from fogactors.store.breaker import within
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import FailedPermanently, NotRun, Outcome
from fogactors.wire.exceptions import error_info
from fogactors.wire.messages import TaskMessage


@dataclass(slots=True, eq=False)
class SavedSteps:
    """The steps that an attempt has read or stored. A value never changes, so only a missing one can be outdated.

    Attributes:
        children: The IDs of the work whose results the attempt has held for its waits.
    """

    held: HeldTask
    children: set[str] = field(default_factory=set[str])
    _values: dict[str, bytes] = field(default_factory=dict[str, bytes])
    _loading: asyncio.Lock = field(default_factory=asyncio.Lock)
    _is_loaded: bool = False
    _is_complete: bool = False
    _missed: set[str] = field(default_factory=set[str])

    async def get(self, store: StepStore, name: str) -> str | None:
        """Return the value of a step, or `None`. Raises the errors of `StepStore.load`."""
        task = self.held.task
        is_fresh = not self._is_loaded
        if is_fresh:
            async with self._loading:  # A second load could hide a signal from a wait that has already polled.
                if not self._is_loaded:
                    loaded = await store.load(task.id)
                    self._values |= loaded or {}
                    self._is_loaded = True
                    self._is_complete = loaded is not None
        if name in self._values:
            return self.found(name, text_of(name, self._values[name]))

        # An earlier run may still store a step. A wait that polls again expects another process to store its value.
        may_be_stored = (self.held.may_have_run and not is_fresh) or name in self._missed
        self._missed.add(name)
        if self._is_complete and not may_be_stored:
            return None
        value = await store.get(task.id, name)
        return None if value is None else self.found(name, value)

    def found(self, name: str, value: str) -> str:
        """Record that the store has a step, and return its value."""
        self.held.task.first_step = self.held.task.first_step or name
        if name.startswith(WAIT):
            self._values[name] = value.encode()
        return value


class ResumptionHooks(ExecutorHooks):
    """The hooks for tasks that have been suspended, which must not run without the steps that they had."""

    settles = False

    def __init__(self, executor: ExecutorContext, saved: dict[HeldTask, SavedSteps]) -> None:
        super().__init__(executor)
        self._saved = saved

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        return task.first_step is not None and bool(definition.contexts)

    async def start(self, held: HeldTask) -> Outcome | None:
        steps = self._saved[held] = SavedSteps(held)
        try:
            if self._executor.guarded.is_unavailable:
                return NotRun("its steps cannot be read, because the store is unavailable", may_have_run=False)
            value = await within(
                self._timeout_s(), steps.get(StepStore(self._executor.store), held.task.first_step or "")
            )
        except StoreError as error:
            return NotRun(f"its steps cannot be read: {error}", may_have_run=False)
        if value is not None:
            return None
        text = "the store has lost the task's steps and signals; a replay runs the lost steps again"
        return FailedPermanently("failed", error_info(StepsLost(text)))

    def _timeout_s(self) -> float:
        return self._executor.store.round_trip.extend(self._executor.config.timings.store_timeout_s)
