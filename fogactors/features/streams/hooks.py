"""The executor's support for generator tasks, which stores their items before their outcome."""

import asyncio
from contextlib import suppress
from functools import partial
from typing import Any

from msgspec import Raw

from fogactors.errors import StoreError
from fogactors.features.streams.store import StreamStore
from fogactors.features.streams.writer import StreamWriter, too_large
from fogactors.store.breaker import within
from fogactors.tasks import slot
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import (
    AttemptOutcome,
    Cancelled,
    FailedPermanently,
    NotRun,
    Outcome,
    Succeeded,
    Suspended,
)
from fogactors.tasks.run.generators import current_sink
from fogactors.wire.exceptions import error_info
from fogactors.wire.messages import TaskMessage


class StreamHooks(ExecutorHooks):
    """The hooks for generator tasks."""

    settles = False

    def __init__(self, executor: ExecutorContext) -> None:
        super().__init__(executor)
        self._timings = executor.config.timings
        self._streams = StreamStore(executor.store)
        self._writers: dict[HeldTask, StreamWriter] = {}
        self._jobs: dict[HeldTask, asyncio.Task[None]] = {}
        self._ended: set[HeldTask] = set()
        """The tasks that have failed permanently or were cancelled."""

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        return definition.is_generator

    async def start(self, held: HeldTask) -> Outcome | None:
        """Claim the stream. A task that could not store its items must not run, because it would have to run again."""
        if self._executor.guarded.is_unavailable:
            return NotRun("its stream cannot be started, because the store is unavailable", may_have_run=False)
        writer = StreamWriter(self._streams, held.task, self._result_ttl_s(held))
        try:
            await within(self._request_s(), writer.claim())
        except StoreError as error:
            return NotRun(f"its stream cannot be started: {error}", may_have_run=False)
        if writer.rejection in ("succeeded", "skipped"):  # Only the result of an earlier run is missing.
            return Succeeded(Raw(b"null"), skipped=writer.rejection == "skipped")
        self._writers[held] = writer
        return None

    def enter(self, held: HeldTask) -> None:
        writer = self._writers[held]
        current_sink.set(writer)
        self._jobs[held] = self._executor.jobs.start(writer.run())

    async def succeeded(self, held: HeldTask, outcome: Succeeded) -> AttemptOutcome | None:
        writer = self._writers[held]
        job = self._jobs[held]
        writer.close("skipped" if outcome.skipped else "succeeded")
        await asyncio.wait([job], timeout=self._request_s())
        if not job.done():
            await slot.waiting(partial(asyncio.wait, [job], timeout=self._timings.step_wait_s))
        if not job.done():
            job.cancel()
            return NotRun(f"the task ran, but its stream cannot be stored: {writer.error or 'no reply'}")
        if writer.rejection == "too large":
            return FailedPermanently("failed", error_info(too_large()))
        return None

    async def settling(self, held: HeldTask, outcome: Outcome) -> None:
        """Store the remaining items of a run that has not succeeded. Wait longer if no other run follows soon."""
        if isinstance(outcome, FailedPermanently | Cancelled):
            self._ended.add(held)
        job = self._jobs.get(held)
        if job is not None and not job.done():
            self._writers[held].close()
            is_lasting = isinstance(outcome, FailedPermanently | Suspended)
            await asyncio.wait([job], timeout=self._timings.step_wait_s if is_lasting else self._request_s())
            job.cancel()

    def forget(self, held: HeldTask) -> None:
        if writer := self._writers.pop(held, None):
            writer.close()
        if job := self._jobs.pop(held, None):
            job.cancel()
        if held in self._ended:
            self._ended.remove(held)
            self._executor.jobs.start(self._close(held))

    async def _close(self, held: HeldTask) -> None:
        with suppress(StoreError):  # If this fails, the stream expires after `OPEN_TTL_S`.
            await self._streams.close(held.task, self._result_ttl_s(held))

    def _result_ttl_s(self, held: HeldTask) -> float:
        return held.task.result_ttl or self._executor.config.result_ttl_s

    def _request_s(self) -> float:
        return self._executor.store.round_trip.extend(self._timings.store_timeout_s)
