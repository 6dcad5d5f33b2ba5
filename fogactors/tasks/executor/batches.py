"""Call a batch function, and find the items that make it fail.

If a call fails as a whole, its items are divided and run again under the same reservation. Only the outcome of a call
with one item counts as that item's attempt.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from fogactors.tasks.define.batch import ItemResult, decode_results, encode_items
from fogactors.tasks.define.retry import reason_of
from fogactors.tasks.executor.attempt import Attempt, intercept_task
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.jobs import Jobs
from fogactors.tasks.executor.outcomes import (
    AttemptOutcome,
    Crashed,
    FailedPermanently,
    NotRun,
    RetryLater,
    Succeeded,
)
from fogactors.tasks.slot import TaskSlot
from fogactors.util.clock import loop_time

STUCK: Final = "another item of its batch may have exceeded the time limit"
OUT_OF_TIME: Final = "the calls for the other items of its batch took too long"


@dataclass(slots=True)
class BatchRun:
    """The calls for one batch.

    Attributes:
        batch: The task that stands for the batch, and holds its reservation.
        last_start: The time after which another call could outlast the broker's consumer timeout.
        outcomes: The outcomes that are known so far.
    """

    attempt: Attempt
    jobs: Jobs
    batch: HeldTask
    slot: TaskSlot
    last_start: float
    outcomes: dict[HeldTask, AttemptOutcome] = field(default_factory=dict[HeldTask, AttemptOutcome])

    async def run(self, items: Sequence[HeldTask]) -> None:
        """Determine the outcome of each item that has not been stopped."""
        if self.jobs.is_closed:  # An async function reports the cancellation of its job as a failure.
            raise asyncio.CancelledError
        items = [item for item in items if item.outcome is None]
        if not items:
            return
        if self.batch.stuck_threads:  # After repeated crashes, each item is isolated.
            self.outcomes |= dict.fromkeys(items, Crashed(STUCK))
            return
        if self.outcomes and loop_time() > self.last_start:
            self.outcomes |= dict.fromkeys(items, NotRun(OUT_OF_TIME))
            return

        self.batch.task = replace(items[0].task, args=encode_items([item.task.args for item in items]))
        self.batch.interceptor = intercept_task(
            self.batch.task, items[0].delivery.queue, items[0].definition, is_started=True
        )
        outcome = await self.attempt.call(self.batch, self.slot)
        if len(items) == 1:
            items[0].output = self.batch.output
        self.batch.output = None

        if isinstance(outcome, Succeeded):
            results = decode_results(outcome.value)
            if len(items) == 1 or not results[0].is_raised:
                await self._record(items, results)
                return
        elif len(items) == 1 or isinstance(outcome, NotRun):
            self.outcomes |= dict.fromkeys(items, outcome)
            return
        await self._divide(items, outcome)

    async def _divide(self, items: list[HeldTask], outcome: AttemptOutcome) -> None:
        # Each half that has a slow item would use the whole time limit again.
        is_slow = isinstance(outcome, RetryLater | FailedPermanently) and reason_of(outcome.error.type) == "time_limit"
        size = 1 if is_slow else (len(items) + 1) // 2
        for start in range(0, len(items), size):
            await self.run(items[start : start + size])

    async def _record(self, items: list[HeldTask], results: list[ItemResult]) -> None:
        uploads: list[tuple[HeldTask, ItemResult]] = []
        for item, result in list(zip(items, results, strict=True)):
            if result.failure is not None:
                self.outcomes[item] = self.attempt.apply_retry_policy(item, result.failure)
            elif self.attempt.uploader.is_needed(result.value):
                uploads.append((item, result))
            else:
                self.outcomes[item] = Succeeded(result.value, skipped=result.is_skipped)
        if uploads:
            stored = await asyncio.gather(*(self.attempt.upload(item, self.slot, each.value) for item, each in uploads))
            self.outcomes |= {item: outcome for (item, _), outcome in zip(uploads, stored, strict=True)}
