"""Track stuck threads. These keep running after their attempt has ended, because a thread cannot be killed.

The state machine keeps their capacity reserved. This module reports when threads that are well past their time limits
(*hung* threads) hold most of the capacity.

After that report, a worker process drains and exits. A process that cannot exit, such as `fogactors up`, reclaims the
capacity instead. To limit the number of threads, it stops starting a task if that task's hung threads would fill the
worker.
"""

from __future__ import annotations

from collections.abc import Callable

from fogactors.tasks.events import WorkerStuck
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.outcomes import TooLarge
from fogactors.tasks.executor.state import WorkerState
from fogactors.tasks.tiers import Amount


class StuckThreads:
    """The part of an executor that monitors the tasks in `WorkerState.stuck`."""

    def __init__(self, state: WorkerState[HeldTask], config: ExecutorConfig, emit: Callable[[object], None]) -> None:
        self._state = state
        self._config = config
        self._emit = emit
        self._is_reported = False
        self._reclaimed: dict[str, Amount] = {}
        """The capacity that has been reclaimed from hung threads, by task name."""

    def check(self) -> None:
        """Check whether hung threads hold most of the capacity."""
        # A thread that was cancelled, or that has only just exceeded its time limit, may still finish.
        config, now = self._config, self._config.now()
        hung = [
            held
            for held in self._state.stuck
            if held.started and (now - held.started).total_seconds() > held.limit_s + config.timings.stuck_grace_s
        ]
        budget = self._state.budget
        of_others = (amount for task, amount in budget.stuck.items() if task not in self._state.stuck)
        is_stuck = bool(hung) and not budget.size.fits(_total(*of_others, *(held.amount for held in hung)) * 2)
        self._reclaimed = {}
        if is_stuck and not self._is_reported:
            names = ", ".join(sorted({held.task.name for held in hung}))
            self._emit(WorkerStuck(at=now, worker=config.worker, threads=len(hung), names=names))
        elif is_stuck:  # If the worker were going to exit, it would have started draining after the previous check.
            for held in hung:
                self._state.reclaim(held)
                self._reclaimed[held.task.name] = self._reclaimed.get(held.task.name, _total()) + held.amount
        self._is_reported = is_stuck

    def check_start(self, held: HeldTask) -> TooLarge | None:
        """Return `TooLarge` if a task must wait because too many of its earlier runs have hung, or `None` otherwise."""
        reclaimed = self._reclaimed.get(held.task.name)
        if reclaimed is None or self._state.budget.size.fits(reclaimed + held.amount):
            return None
        return TooLarge("too many earlier runs of this task are stuck in this worker")


def _total(*amounts: Amount) -> Amount:
    return sum(amounts, Amount(0, 0))
