"""The executor's payload transfers: downloading the arguments before an attempt, and uploading the result after it."""

from __future__ import annotations

from typing import Any

import anyio
from msgspec import Raw

from fogactors.clock import loop_time
from fogactors.errors import FogError, PayloadLost, PayloadStoreFull, StoreError, StoreUnavailable
from fogactors.payloads.cache import Pin
from fogactors.payloads.client import Payloads
from fogactors.payloads.index import Holder
from fogactors.payloads.references import Reference, has_references
from fogactors.store.results import result_key
from fogactors.tasks.executor.config import ExecutorConfig
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.jobs import Job
from fogactors.tasks.executor.outcomes import (
    Cancelled,
    Duplicate,
    Early,
    FailedPermanently,
    NotRun,
    Outcome,
    Recorded,
    RetryLater,
    Returned,
    Succeeded,
)
from fogactors.tasks.executor.state import Verdict
from fogactors.tasks.task import TaskDef
from fogactors.wire.calls import error_info
from fogactors.wire.ids import flow_key, flow_of
from fogactors.wire.messages import TaskMessage


class Downloads(ExecutorHooks):
    """The hooks that download a task's payloads while it holds no capacity, and keep them until it is settled."""

    def __init__(self, executor: ExecutorContext) -> None:
        super().__init__(executor)
        self._payloads = executor.payloads
        self._pins: dict[HeldTask, dict[Reference, Pin]] = {}
        self._jobs: dict[HeldTask, Job] = {}

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        return task.parameter is not None or has_references(task.args) is not None  # A step's input is added later.

    async def acquire(self, held: HeldTask) -> Verdict | None:
        if held in self._pins or not has_references(held.task.args):
            return None
        try:
            self._pins[held] = self._payloads.pin(held.task.args)
        except (LookupError, StoreError):
            self._jobs[held] = self._executor.jobs.start(self._download(held))
            return "download"
        return None

    async def _download(self, held: HeldTask) -> None:
        try:
            self._pins[held] = await self._payloads.fetch(held.task.args)
        except PayloadLost as error:
            self._executor.stop(held, await self._without_payload(held.task, error))
        except StoreError as error:
            await self._payloads.report(error)
            self._executor.stop(held, NotRun(f"its payload cannot be downloaded: {error}"))
        except Exception as error:  # A bug in fogactors must fail only this task.
            self._executor.stop(held, FailedPermanently("failed", error_info(error)))
        else:
            self._executor.wake(held)

    async def _without_payload(self, task: TaskMessage, error: PayloadLost) -> Outcome:
        """Return the outcome of a task whose payload is lost. A duplicate of the task may have released it."""
        store = self._executor.store
        if outcome := await self._executor.guarded.earlier_outcome(task):
            return outcome
        if await self._executor.guarded.read(lambda: store.expired([task.id], task.generation)):
            return Duplicate()
        return FailedPermanently("bad_arguments", error_info(error))

    async def settling(self, held: HeldTask, outcome: Outcome) -> None:
        """Renew the payloads of a task that may run again. This includes a step's input, which a replay needs."""
        if isinstance(outcome, Succeeded | Recorded | Returned) or not has_references(held.task.args):
            return
        if isinstance(outcome, Cancelled | Duplicate):
            await self._payloads.finish(held.task.id)
        else:
            delay_s = (
                outcome.delay_s
                if isinstance(outcome, RetryLater)
                else outcome.rest_s
                if isinstance(outcome, Early)
                else 0
            )
            references = self._pins.get(held) or self._payloads.known(held.task.args)
            await self._payloads.renew(
                references, Holder(held.task.id, generation=held.task.generation, delay_s=delay_s)
            )

    def forget(self, held: HeldTask) -> None:
        self._pins.pop(held, None)
        if (job := self._jobs.pop(held, None)) is not None:
            job.cancel()

    def tick(self) -> None:
        if not self._pins and self._payloads.is_cache_over_budget:
            self._executor.jobs.start(self._payloads.trim())


async def upload_result(payloads: Payloads, config: ExecutorConfig, task: TaskMessage, value: Raw) -> Raw:
    """Store the payloads of a task's return value, and return the JSON for its result. See `upload_value`."""
    keys = [result_key(task.id)]
    if (flow_id := flow_of(task)) is not None:
        keys += flow_key(flow_id), result_key(flow_id)
    return await upload_value(payloads, config, value, Holder(f"result {task.id}", "result", keys, task.generation))


async def upload_value(payloads: Payloads, config: ExecutorConfig, value: Raw, holder: Holder) -> Raw:
    """Apply `Payloads.put` to a value that a task has computed, and retry during an outage of up to a minute."""
    deadline = loop_time() + config.timings.payload_wait_s
    while True:
        try:
            return await payloads.put(value, config.result_inline_bytes, holder)
        except FogError as error:
            if isinstance(error, StoreError):
                await payloads.report(error)
            is_outage = isinstance(error, StoreUnavailable) and not isinstance(error, PayloadStoreFull)
            if not is_outage or loop_time() >= deadline:
                raise
        await anyio.sleep(config.timings.retry_s)
