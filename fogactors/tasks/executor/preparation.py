"""The checks that run after a task is selected and before it starts. An ordinary first delivery needs none of them."""

from __future__ import annotations

from fogactors.errors import TaskArgumentError, WorkerLost
from fogactors.tasks.deadletter import DIED
from fogactors.tasks.executor.admission import expired_outcome
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.crashes import (
    CRASHES_ALLOWED,
    CrashCounter,
    is_always_registered,
    is_suspect,
    possible_crashes,
)
from fogactors.tasks.executor.flows import FlowSteps
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.limiter import Limiter
from fogactors.tasks.executor.outcomes import Duplicate, FailedPermanently, Mismatch, Outcome, Postponed
from fogactors.tasks.executor.state import Verdict
from fogactors.tasks.executor.store import GuardedStore
from fogactors.tasks.retry import backoff_for_hops
from fogactors.tasks.task import Limit
from fogactors.wire.calls import error_info, is_json
from fogactors.wire.messages import TaskMessage


class Preparer:
    """The part of an executor that carries out `prepare` instructions."""

    def __init__(
        self, config: ExecutorConfig, store: GuardedStore, flows: FlowSteps, limiter: Limiter, crashes: CrashCounter
    ) -> None:
        self._now = config.now
        self._store = store
        self._flows = flows
        self._limiter = limiter
        self._crashes = crashes

    async def prepare(self, held: HeldTask) -> Verdict | Outcome:
        """Return what should happen to a task next, or its outcome if it must not run."""
        limit = held.definition.limit
        # A limited task may pass through a delay queue many times, so look up its result only once it has a permit.
        if (limit is None or held.delivery.redelivered or not held.task.hops) and (done := await self._finished(held)):
            return done
        if outcome := await self._read_input(held) or await self._check_deadline(held):
            return outcome
        if limit is not None and (verdict := await self._acquire_permit(held, limit) or await self._finished(held)):
            return verdict
        if not _needs_lookup(held):
            return await self._start(held)
        if outcome := await self._register(held):
            return outcome
        if is_suspect(held):
            self._crashes.release(held)  # Another task may crash the worker while this one waits to run alone.
            return "isolate"
        return await self._start(held)

    async def prepare_isolated(self, held: HeldTask) -> Verdict | Outcome:
        """Finish preparing an isolated task, now that no other task is running."""
        # Another worker may have finished the task while it was waiting.
        outcome = await self._finished(held) or await self._check_deadline(held) or await self._register(held)
        return outcome or await self._start(held)

    async def _start(self, held: HeldTask) -> Verdict | Outcome:
        """Update the key of a unique task that has passed all other checks."""
        task = held.task
        if task.unique_until == "started":
            # The key must be released first. Otherwise, a submission during this run would be dropped as a duplicate,
            # even though the run started before that submission.
            if not await self._store.release_unique(task):
                return Postponed(backoff_for_hops(task.hops))
        elif task.unique_until is not None:
            await self._store.renew_unique(task, held.limit_s, has_started=True)
        return "start"

    async def _finished(self, held: HeldTask) -> Outcome | None:
        return await self._store.earlier_outcome(held.task) if _needs_lookup(held) else None

    async def _read_input(self, held: HeldTask) -> Outcome | None:
        """Add the previous step's result to a flow step's arguments. A limit's key may depend on that result."""
        prepared = await self._flows.prepare(held)
        if not isinstance(prepared, TaskMessage):
            return prepared
        held.task = prepared
        reason = held.definition.mismatch(prepared.args)
        return Mismatch(reason) if reason else None

    async def _check_deadline(self, held: HeldTask) -> Outcome | None:
        """Return an outcome if a task missed the deadline for its first start, otherwise `None`."""
        expired = expired_outcome(held.task, self._now(), self._store.clock)
        return None if expired is None or await self._crashes.has_started_before(held) else expired

    async def _acquire_permit(self, held: HeldTask, limit: Limit) -> Verdict | Outcome | None:
        # A scheduled run or a retry can be published twice. The second copy must not wait for a permit, because the
        # first copy's result may expire in the meantime. The store cannot distinguish a claim from a start, so a task
        # must not be claimed before its deadline is checked.
        task = held.task
        may_have_twin = task.not_before is not None and (task.deadline is None or task.attempt > 1)
        if may_have_twin and not await self._crashes.claim(held):
            return Duplicate()
        try:
            delay_s = await self._limiter.acquire(held, limit)
        except TaskArgumentError as error:
            # The submitter's version of the task may use a different `per` option for its limit.
            if is_json(held.task.args, dict):
                return Mismatch(str(error))
            return FailedPermanently("bad_arguments", error_info(error))
        if delay_s is None:
            return None
        return Postponed(delay_s) if delay_s else "await permit"

    async def _register(self, held: HeldTask) -> Outcome | None:
        if not await self._crashes.register(held):
            return Duplicate()
        if held.crashes is not None and (crashes := possible_crashes(held)) > CRASHES_ALLOWED:
            held.crashes = crashes
            return FailedPermanently("worker_lost", error_info(WorkerLost(DIED)))
        return None


def _needs_lookup(held: HeldTask) -> bool:
    return held.delivery.redelivered or is_always_registered(held.task)
