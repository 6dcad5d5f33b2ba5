"""The hooks that let a feature extend task execution. `fogactors.features.worker` lists their implementations."""

from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from msgspec import Struct

from fogactors.bus.base import Bus
from fogactors.payloads.client import Payloads
from fogactors.store import Store
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.task import Outline, TaskDef
from fogactors.tasks.define.tiers import Tiers
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.outcomes import AttemptOutcome, Outcome, Succeeded
from fogactors.tasks.history import HistoryWriter
from fogactors.wire.messages import TaskMessage
lazy from fogactors.tasks.executor.crashes import CrashCounter
lazy from fogactors.tasks.executor.held import HeldTask
lazy from fogactors.tasks.executor.intake import Attach
lazy from fogactors.tasks.executor.jobs import Jobs
lazy from fogactors.tasks.executor.state import Verdict
lazy from fogactors.tasks.executor.store import GuardedStore


class ExecutorContext(Struct, frozen=True, kw_only=True):
    """The parts of an executor that its components and hooks share.

    Attributes:
        guarded: The store, protected by the executor's circuit breaker.
        emit: Receives log events.
        changed: Schedules the next step of the state machine, after an event has been reported to it.
        is_cancelled: Returns whether the task or flow with a given ID is known to be cancelled.
        wake: Prepares a task again after `acquire` has made it wait.
        stop: Stops a task, and settles it with the given outcome.
        attach: Adds a stored source for a queue. See `Intake.attach`.
    """

    config: ExecutorConfig
    bus: Bus
    store: Store
    guarded: "GuardedStore"
    payloads: Payloads
    registry: Registry
    tiers: Tiers
    jobs: "Jobs"
    crashes: "CrashCounter"
    history: HistoryWriter | None
    emit: Callable[[object], None]
    changed: Callable[[], None]
    is_cancelled: Callable[[str], bool]
    wake: "Callable[[HeldTask], None]"
    stop: "Callable[[HeldTask, Outcome], None]"
    attach: "Attach"


class ExecutorHooks:
    """The hooks that a feature adds to one executor. By default, every hook does nothing.

    The hooks that take a `HeldTask` are called only if `applies_to` selected the task. They are listed in the order in
    which they are called, except that a stuck thread delays `finished`. If a hook returns an outcome, the task is
    settled with it instead of running.
    """

    prepares: ClassVar[bool] = True
    """If false, the task may skip preparation, which calls `prepare`, `acquire` and `start`."""
    settles: ClassVar[bool] = True
    """If false, a successful task may skip `settling` and `settled`, so that its result can be stored in a batch.

    The batch runs the task's `follow_ups` instead.
    """
    moves: ClassVar[bool] = False
    """If true, a task from the broker does not run. Instead, `acquire` moves it to a stored source."""
    companions: Sequence[ExecutorHooks] = ()
    """Other hooks that share the state of this object, but apply to different tasks."""

    def __init__(self, executor: ExecutorContext) -> None:
        self._executor = executor

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        """Return whether a delivered task uses this feature."""
        raise NotImplementedError

    # -- a task's lifecycle

    async def prepare(self, held: HeldTask) -> Outcome | None:
        """Add any missing data to the task's message, before its deadline is checked."""

    async def acquire(self, held: HeldTask) -> Verdict | Outcome | None:
        """Acquire anything that the task needs in order to run, after its deadline is checked."""

    async def start(self, held: HeldTask) -> Outcome | None:
        """Make any change that must happen only once the task has passed all other checks."""

    def enter(self, held: HeldTask) -> None:
        """Set the context variables that the task's function needs."""

    async def succeeded(self, held: HeldTask, outcome: Succeeded) -> AttemptOutcome | None:
        """Store anything that must precede the result of a successful attempt, or return a different outcome."""

    async def stuck(self, held: HeldTask) -> None:
        """Handle an attempt that has finished while one of its threads is still running."""

    def finished(self, held: HeldTask) -> None:
        """Release anything that the attempt held, now that its function and all its threads have exited."""

    async def settling(self, held: HeldTask, outcome: Outcome) -> None:
        """Handle an outcome before it is recorded or published. This hook is called again if publishing fails."""

    async def defer(self, held: HeldTask, changes: dict[str, Any], delay_s: float) -> bool:
        """Keep an updated copy of the task for `delay_s` seconds, or return `False` to use a delay queue."""
        return False

    def settled(self, held: HeldTask, outcome: Outcome) -> None:
        """Handle an outcome after the task has been settled."""

    def forget(self, held: HeldTask) -> None:
        """Discard the state of a task that the executor no longer holds."""

    # -- events that concern any task

    async def replace(self, task: TaskMessage, returned: Outline) -> AttemptOutcome | None:
        """Run the work that a task has returned, and return the outcome of the task's attempt."""

    def rejected(self, task: TaskMessage) -> None:
        """Handle a task that was dead-lettered on delivery."""

    def cancelled(self, task_id: str) -> None:
        """Handle a command that cancels a task or a flow."""

    # -- the executor's lifecycle

    async def run(self) -> None:
        """Run background work until cancelled."""

    def tick(self) -> None:
        """Perform periodic maintenance."""

    async def flush(self) -> None:
        """Finish any writes that must precede the redelivery of tasks. An implementation must apply a timeout."""

    async def close(self) -> None:
        """Release all resources when the executor exits."""


type CreateHooks = Callable[[ExecutorContext], ExecutorHooks]
