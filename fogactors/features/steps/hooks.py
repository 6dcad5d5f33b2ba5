"""The executor's support for steps, which stores step results and expires them after their task has finished."""

import asyncio
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import anyio
from msgspec import Raw, json
from msgspec.structs import replace

from fogactors.errors import (
    StepStoreUnavailable,
    StoreError,
    StoreFull,
    StoreUnavailable,
    StoreUnreachable,
    TaskResultError,
)
from fogactors.features.steps.children import cancel_children
from fogactors.features.steps.saved import ResumptionHooks, SavedSteps
from fogactors.features.steps.store import MAX_SUSPENSION_S, StepStore, Wait, expiry_follow_up, steps_key
from fogactors.features.steps.suspender import AsyncAttempt, Pending, current_attempt
from fogactors.payloads.index import Holder
from fogactors.payloads.references import has_references
from fogactors.payloads.retries import PERMANENT
from fogactors.store.pending import PENDING_TTL_S
from fogactors.store.timeouts import RequestTimeout
from fogactors.tasks import slot
from fogactors.tasks.define.task import TaskDef
from fogactors.tasks.executor.admission import UNKNOWN_TASK
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import POSTPONING, Cancelled, Outcome, Suspended, delay_of
from fogactors.tasks.executor.transfers import MAX_WAITING_UPLOADS, SLOW_UPLOAD_S
from fogactors.tasks.run.process.relay import current_steps
from fogactors.util.bridge import LoopCall
from fogactors.util.clock import loop_time
from fogactors.util.entropy import jittered
from fogactors.wire.ids import GENERATED
from fogactors.wire.messages import TaskMessage

RETRY_S: Final = 0.5
CONCURRENT_RETRIES: Final = 16
"""The maximum number of steps that retry at the same time, so that they do not overload a store that has recovered."""
MAX_WAITING_STEPS: Final = 1000
"""The limit on steps waiting for the store, at which a new step raises `StepStoreUnavailable` instead of waiting.

A waiting step releases its task's slot, so a worker would otherwise take its queue's whole backlog during an outage.
"""
REQUEUE_MARGIN_S: Final = 1.0
_TASK_ID: Final = re.compile(rf'"({GENERATED}(?:(?:_[0-9a-f]+)?\.flow)?)"')
"""The JSON of the ID that `Submitter` gives to a task or a flow."""


class StepHooks(ExecutorHooks):
    """The hooks for tasks that take a `Context`, and the store client that all their steps share."""

    prepares = False

    def __init__(self, executor: ExecutorContext) -> None:
        super().__init__(executor)
        self._timings = executor.config.timings
        self._store = executor.store
        self._ttl_s = executor.config.step_ttl_s or PENDING_TTL_S
        self._loop = asyncio.get_running_loop()

        self._pins: defaultdict[str, list[object]] = defaultdict(list)
        """The pins that keep the payloads of each task's step results in the cache."""
        self._tasks_with_steps: set[str] = set()
        """The IDs of the tasks that have run steps and are not yet settled."""
        self._is_writable = True
        self._waiting_steps = 0
        self._retries = anyio.Semaphore(CONCURRENT_RETRIES)
        self._writes: set[asyncio.Task[str]] = set()
        self._uploads: dict[tuple[str, str], asyncio.Task[str]] = {}
        """The unfinished writes that have payloads, by task ID and step name."""
        self._deadlines: dict[str, float] = {}
        """The time at which each running task reaches its time limit."""
        self._saved: dict[HeldTask, SavedSteps] = {}
        self._running: dict[str, SavedSteps] = {}
        self.companions = [ResumptionHooks(executor, self._saved)]

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        return bool(definition.contexts) or definition is UNKNOWN_TASK

    def enter(self, held: HeldTask) -> None:
        current_steps.set(self)
        self._deadlines[held.task.id] = loop_time() + held.limit_s
        self._running[held.task.id] = self._saved.setdefault(held, SavedSteps(held))
        job = asyncio.current_task()
        if held.definition.mode == "async" and job is not None:
            current_attempt.set(AsyncAttempt(job, partial(self._suspend, held)))

    def _suspend(self, held: HeldTask, wait: Pending) -> None:
        self._executor.stop(held, Suspended(wait.delay_s, wait.note))

    def finished(self, held: HeldTask) -> None:
        task_id = held.task.id
        if self._running.get(task_id) is self._saved.get(held):
            self._running.pop(task_id, None)
        self._deadlines.pop(task_id, None)

        def on_expired(has_holds: int | None) -> None:
            if has_holds == 0:  # Otherwise, `forget` expires the steps and releases their holds.
                self._tasks_with_steps.discard(task_id)

        if task_id in self._tasks_with_steps:
            held.follow_ups += (expiry_follow_up(task_id, self._executor.config.result_ttl_s, on_expired),)

    async def settling(self, held: HeldTask, outcome: Outcome) -> None:
        """Renew the steps of a task that will run again, or cancel the work of one that will not."""
        task = held.task
        may_have_waited = task.first_step is not None or task.attempt > 1 or held.delivery.redelivered
        if isinstance(outcome, Cancelled) and not outcome.may_resume and may_have_waited:
            await cancel_children(self._executor, held, is_certain=task.first_step is not None)
        may_have_steps = held.started is not None or task.attempt > 1 or task.generation > 0 or task.hops > 0
        if may_have_steps and isinstance(outcome, POSTPONING):
            renew = partial(StepStore(self._store).renew, task.id, delay_of(outcome) + self._ttl_s)
            await self._executor.guarded.write(renew)

    def forget(self, held: HeldTask) -> None:
        self._saved.pop(held, None)
        self._pins.pop(held.task.id, None)
        has_steps = held.task.id in self._tasks_with_steps
        self._tasks_with_steps.discard(held.task.id)

        if held.result is not None:
            must_expire = has_steps
        else:  # A cancelled task may have run steps in an earlier attempt.
            is_over = isinstance(held.outcome, Cancelled) and not held.outcome.may_resume
            must_expire = is_over and (has_steps or held.may_have_run)
        if must_expire:
            self._executor.jobs.start(self._expire(held.task.id))

    async def get(self, task_id: str, name: str) -> str | None:
        self._tasks_with_steps.add(task_id)
        upload = self._uploads.get((task_id, name))
        if upload is not None:  # An earlier attempt has run the step.
            return await self._wait_for_upload(task_id, name, upload)
        value = await self._request(name, partial(self._get, task_id, name), has_run=False)
        if not value:
            return value
        return await self._fetch_result(task_id, name, value)

    async def put(self, task_id: str, name: str, value: str) -> str:
        """Store a step's result. The step has had its effects, so the write continues if the caller is cancelled."""
        write = asyncio.create_task(self._write(task_id, name, value))
        self._writes.add(write)
        write.add_done_callback(self._finish_write)
        raw = value.encode()
        if len(raw) <= self._executor.config.result_inline_bytes and not has_references(raw):
            return await asyncio.shield(write)
        self._uploads[task_id, name] = write
        write.add_done_callback(lambda _: self._uploads.pop((task_id, name), None))
        return await self._wait_for_upload(task_id, name, write)

    async def start_wait(self, task_id: str, name: str, value: str) -> tuple[str, float]:
        clock = self._store.clock
        if not clock.is_shared:  # A worker that started during an outage has only its own clock, which may be wrong.
            await self._request(name, self._store.read_clock, has_run=False)
        now = self._executor.config.now()
        new = replace(json.decode(value, type=Wait), since=now, clock_offset=clock.offset)
        stored = await self.get(task_id, name) or await self.put(task_id, name, json.encode(new).decode())
        wait = json.decode(stored, type=Wait)

        steps = self._running.get(task_id)
        if wait.child and steps is not None and wait.child not in steps.children:
            with suppress(StoreFull):  # The hold wakes the task, which also polls.
                await self._store.holds.hold(task_id, [wait.child], self._ttl_s + MAX_SUSPENSION_S)
            steps.children.add(wait.child)
        elapsed = clock.now_for(wait.clock_offset, now, wait.since) - (wait.since or now)
        return stored, elapsed.total_seconds()

    async def _wait_for_upload(self, task_id: str, name: str, upload: asyncio.Task[str]) -> str:
        """Wait for a write that has payloads. Just before the task's time limit, requeue the task instead."""
        await asyncio.wait([upload], timeout=SLOW_UPLOAD_S)
        if not upload.done():
            rest_s = self._deadlines.get(task_id, 0.0) - loop_time() - REQUEUE_MARGIN_S
            wait = partial(asyncio.wait, [upload], timeout=max(0.0, rest_s))
            if len(self._uploads) <= MAX_WAITING_UPLOADS:
                await slot.waiting(wait)
            else:
                await wait()
        if not upload.done():
            raise StepStoreUnavailable(f"step {name!r} ran, and its result is still being uploaded")
        return upload.result()

    async def _write(self, task_id: str, name: str, value: str) -> str:
        config = self._executor.config
        task_ids = _TASK_ID.findall(value)
        holder = Holder(f"steps {task_id}", "result", [steps_key(task_id)], ttl_s=2 * self._timings.step_wait_s)
        try:
            raw = await self._executor.payloads.put(Raw(value), config.result_inline_bytes, holder)
            value = bytes(raw).decode()
        except StoreUnreachable as error:
            raise StepStoreUnavailable(f"step {name!r}: {error}") from error
        except (StoreError, *PERMANENT) as error:
            raise TaskResultError(f"step {name!r} ran, but its result cannot be stored: {error}") from error
        stored = await self._request(name, partial(self._put, task_id, name, value, task_ids), has_run=True)
        return await self._fetch_result(task_id, name, stored)

    async def _fetch_result(self, task_id: str, name: str, value: str) -> str:
        """Download the payloads of a step's result, and return the result."""
        raw = value.encode()
        if has_references(raw):
            try:
                pins = await self._executor.payloads.fetch(raw, may_borrow=True)
            except StoreError as error:  # An outage must not use up an attempt.
                raise StepStoreUnavailable(f"step {name!r}: {error}") from error
            if task_id in self._tasks_with_steps:
                self._pins[task_id].append(pins)
        return value

    def _finish_write(self, write: asyncio.Task[str]) -> None:
        self._writes.remove(write)
        if not write.cancelled():
            write.exception()  # If the caller has been cancelled, the next attempt repeats the step.

    async def flush(self) -> None:
        """Wait briefly for the remaining writes, and then cancel them."""
        if self._writes:
            _, unfinished = await asyncio.wait(self._writes, timeout=self._timings.store_timeout_s)
            for write in unfinished:
                write.cancel()

    async def _request[T](self, name: str, call: Callable[[], Awaitable[T]], *, has_run: bool) -> T:
        """Call the store for a step. The task keeps its slot while the store is slow, but not during an outage."""
        with RequestTimeout(self._store.round_trip.extend(self._timings.store_timeout_s)):
            try:
                return await call()
            except StepStoreUnavailable:
                raise
            except StoreUnavailable:
                pass

        if self._waiting_steps >= MAX_WAITING_STEPS and not has_run:
            raise StepStoreUnavailable(f"step {name!r}: {self._waiting_steps} steps are already waiting for the store")
        return await slot.waiting(partial(self._retry, name, call))

    async def _retry[T](self, name: str, call: Callable[[], Awaitable[T]]) -> T:
        wait_s = self._timings.step_wait_s
        reason = "no reply"
        self._waiting_steps += 1
        try:
            with RequestTimeout(wait_s):
                while True:
                    async with self._retries:
                        try:
                            return await call()
                        except StepStoreUnavailable:
                            raise
                        except StoreUnavailable as error:
                            reason = str(error)
                        await anyio.sleep(jittered(RETRY_S))
        finally:
            self._waiting_steps -= 1
        raise StepStoreUnavailable(f"step {name!r}: the store was unavailable for {wait_s:g} s: {reason}")

    async def _get(self, task_id: str, name: str) -> str | None:
        try:
            steps = self._running.get(task_id)
            store = StepStore(self._store)
            value = await (store.get(task_id, name) if steps is None else steps.get(store, name))
        except StoreFull as error:
            # The task has no steps yet, so it can wait in the broker, where the wait does not use up its time limit.
            raise StepStoreUnavailable(f"step {name!r} cannot start: {error}") from error
        # A store that is full still allows reads. Without this check, a step would run again after every requeue, but
        # its result would never be stored.
        if value is None and not self._is_writable:
            await self._store.check_writable()
            self._is_writable = True
        return value

    async def _put(self, task_id: str, name: str, value: str, task_ids: list[str]) -> str:
        try:
            # A later attempt gets these IDs from the step, and may read their results.
            with suppress(StoreFull):  # `fogactors status` reports this. The results keep their normal retention.
                await self._store.holds.hold(task_id, task_ids, self._ttl_s)
            stored = await StepStore(self._store).put(task_id, name, value, self._ttl_s)
        except StoreUnavailable:
            self._is_writable = False
            raise
        steps = self._running.get(task_id)
        return stored if steps is None else steps.found(name, stored)

    async def _expire(self, task_id: str) -> None:
        """Apply the result TTL to a finished task's steps, and to the results that they refer to."""
        with suppress(StoreError):  # If this fails, the reaper reclaims the steps.
            await StepStore(self._store).expire(task_id, self._executor.config.result_ttl_s)

    def from_thread[T](self, method: Callable[..., Awaitable[T]], *args: Any) -> T:
        """Run an async method of this client in the executor's event loop, and wait for its result."""
        # Avoid `anyio.from_thread`, which rejects calls from a thread that has exceeded its time limit. The result of
        # that thread's step must still be stored. The call waits at most `step_wait_s` for the store. It then waits for
        # a slot, but not beyond the task's time limit.
        return LoopCall(self._loop, method, *args).result()
