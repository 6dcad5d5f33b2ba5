"""The executor's support for flows.

The executor reads a step's input before the step runs, stores any flow that the step returns, and advances the flow
afterward.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

import anyio
from msgspec import Raw
from msgspec.structs import replace

from fogactors.core.loops import retrying
from fogactors.errors import FogError, StoreError, StoreUnavailable, TaskResultError, WireError
from fogactors.features.flows.advance import Advancer
from fogactors.features.flows.model import FlowWork, ResultPage, WindowTurn
from fogactors.features.flows.results import current_results, fetch_payloads, paged_type, read_items, read_value
from fogactors.features.flows.returned import Replacer
from fogactors.features.flows.store import FlowStore, decode_work, take_follow_up
from fogactors.payloads.values import decode_value
from fogactors.tasks import slot
from fogactors.tasks.client.hooks import ClientHooks
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.define.retry import backoff_for_hops
from fogactors.tasks.define.task import Outline, TaskDef
from fogactors.tasks.define.times import longest_s
from fogactors.tasks.executor.held import HeldTask
from fogactors.tasks.executor.hooks import ExecutorContext, ExecutorHooks
from fogactors.tasks.executor.outcomes import (
    AttemptOutcome,
    Cancelled,
    Duplicate,
    FailedPermanently,
    Mismatch,
    NotRun,
    Outcome,
    Postponed,
    Returned,
    Succeeded,
    Suspended,
)
from fogactors.util.entropy import jittered
from fogactors.wire.calls import BAD_VALUE, from_json, to_json
from fogactors.wire.codec import amend, encode
from fogactors.wire.exceptions import error_info
from fogactors.wire.ids import FLOW, flow_of, is_replay, node_of
from fogactors.wire.messages import TaskMessage

COLLECT_S: Final = 0.1
"""The delay in seconds before advancing a flow that has a full window in flight. Larger batches are cheaper."""
TURNS: Final = 8
"""The maximum number of waiting flows per queue that an executor advances concurrently."""
_PAST_END: Final = 2**32
"""A position after the last result of any gather. Reading from there transfers no results."""
_REPLACED: Final = "it returned a flow, whose result goes to the next step or to the enclosing flow"


class FlowHooks(ExecutorHooks):
    """The hooks that prepare flow steps and advance their flows."""

    settles = False

    def __init__(self, executor: ExecutorContext) -> None:
        super().__init__(executor)
        config = executor.config
        store = executor.store
        self._advancer = Advancer.of(executor.bus, store, config, executor.emit, executor.history, config.step_ttl_s)
        submitter = Submitter(
            executor.bus,
            store,
            executor.tiers,
            ClientHooks(),
            max_time_limit_s=longest_s(config.consumer_timeout_s),
            routes=config.routes,
            timings=config.timings,
        )
        self._replacer = Replacer(replace(submitter.components, payloads=executor.payloads))
        self._flows = FlowStore(store)
        self._window = config.timings.flow_window
        self._store = executor.guarded
        self._jobs = executor.jobs
        self._readers: dict[HeldTask, Callable[[], AsyncIterator[Any]]] = {}
        """The function that reads the input of each step that takes a `Results` argument."""
        self._finished_cache: dict[str, asyncio.Future[Cancelled | None]] = {}
        self._advancing: dict[str, bool] = {}
        """Maps each flow that is being advanced to whether another of its steps has finished in the meantime."""
        self._received: dict[str, int] = {}
        """Maps each queue whose window is being released to the highest sequence number received from that queue."""

    def applies_to(self, task: TaskMessage, definition: TaskDef[..., Any]) -> bool:
        return FLOW in task.id

    async def prepare(self, held: HeldTask) -> Outcome | None:
        """Add the previous step's result to a step's arguments. A limit's key may depend on that result."""
        prepared = await self._with_input(held)
        if not isinstance(prepared, TaskMessage):
            return prepared
        held.task = prepared
        reason = held.definition.mismatch(prepared.args)
        return Mismatch(reason) if reason else None

    def enter(self, held: HeldTask) -> None:
        if held in self._readers:
            current_results.set(self._readers[held])

    def forget(self, held: HeldTask) -> None:
        self._readers.pop(held, None)

    async def _with_input(self, held: HeldTask) -> TaskMessage | Outcome:
        """Return a step with the previous result added to its arguments, or its outcome if it must not run."""
        task = held.task
        flow_id = flow_of(task)
        if flow_id is None:
            return task
        self._on_received(task)
        if is_replay(task):
            outcome = await self._hand_over(task)
            if outcome is not None:
                return outcome
            return await self._add_input(held, flow_id)
        if task.parameter is None:
            outcome = await self._check_flow(task, flow_id)
            return outcome or task
        # The two requests share one round trip. An error must not cancel the check, which other steps may await.
        outcome, prepared = await asyncio.gather(self._check_flow(task, flow_id), self._add_input(held, flow_id))
        return outcome or prepared

    async def _add_input(self, held: HeldTask, flow_id: str) -> TaskMessage | Outcome:
        task = held.task
        if task.after is None or task.parameter is None:
            return task
        parameter = held.definition.parameters.get(task.parameter)
        try:
            args = from_json(task.args, dict[str, Raw])
            item_type = None if parameter is None else paged_type(parameter.type)
            if item_type is not None and held.definition.batching:  # The items of a batch share one context.
                raise TaskResultError("an item of a batch cannot have the type Results; use a list instead")
            if item_type is not None:
                if await self._is_ahead(task, flow_id, task.after):
                    return Postponed(backoff_for_hops(task.hops))
                self._readers[held] = partial(self._read_with_retry, flow_id, task.after, item_type)
                value = b"{}"
            elif task.parameter in args:  # The step is a replay, or has already waited here for a download.
                return task
            elif self._store.is_unavailable:
                raise StoreUnavailable
            else:
                read = partial(self._flows.results, flow_id)
                try:
                    value = await read_value(read, task.after)
                except TaskResultError:
                    if await self._is_ahead(task, flow_id, task.after):
                        return Postponed(backoff_for_hops(task.hops))
                    value = await read_value(read, task.after)  # The input may have arrived since the first read.
            return replace(task, args=Raw(to_json(args | {task.parameter: Raw(value)})))
        except StoreError as error:
            return NotRun(f"the previous step's result cannot be read: {error}")
        except (TaskResultError, WireError, *BAD_VALUE) as error:
            return FailedPermanently("bad_arguments", error_info(error))

    async def replace(self, task: TaskMessage, returned: Outline) -> AttemptOutcome:
        """Replace a step with the flow that it returned, and return the outcome of the step's attempt.

        For any other task, submit the flow. An error is then raised as if the task had called `Flow.submit` itself.
        """
        node = node_of(task.id)
        if node is None or node[0] != task.causation_id or is_replay(task):
            flow_id = await self._replacer.submit(task, returned, self._advancer)
            return Succeeded(Raw(b"null"), f"it is the result of the flow {flow_id}", flow_id=flow_id)
        try:
            reply = await self._replacer.replace(*node, task, returned)
        except FogError as error:  # A retry would return the same flow.
            return FailedPermanently("failed", error_info(error))
        if reply == "wait":
            return NotRun("its flow is still being submitted, or the store is unavailable or low on memory")
        if reply == "replaced":
            return Succeeded(Raw(b"null"), _REPLACED)
        return Cancelled()

    def cancelled(self, task_id: str) -> None:
        """Discard a flow's cached state, so that its next step reads the state from the store."""
        self._finished_cache.pop(task_id, None)

    def finished(self, held: HeldTask) -> None:
        """Add a follow-up, so that the script that stores a step's result also takes the next steps."""
        flow_id = flow_of(held.task)
        if flow_id is not None:
            on_taken = partial(self._on_taken, held.task, flow_id)
            held.follow_ups += (take_follow_up(flow_id, self._window, self._advancer.timings.flow_lease_s, on_taken),)

    def _on_taken(self, task: TaskMessage, flow_id: str, reply: Any) -> None:
        work = None
        if reply is not None:
            with suppress(WireError):
                work = decode_work(flow_id, reply)
        if work is None:  # Fall back to a separate request, which reports any error.
            self._advance_after(task)
        else:
            self._jobs.start(self._perform(flow_id, work))

    async def _perform(self, flow_id: str, work: FlowWork) -> None:
        is_cancelled = self._executor.is_cancelled(flow_id)
        await self._advancer.advance(flow_id, taken=work, is_cancelled=is_cancelled, has_step=True)

    def settled(self, held: HeldTask, outcome: Outcome) -> None:
        if not isinstance(outcome, Returned):
            self._advance_after(held.task)

    def rejected(self, task: TaskMessage) -> None:
        self._advance_after(task)

    def _advance_after(self, task: TaskMessage) -> None:
        """Advance a step's flow. If the store is unavailable, the reaper advances the flow later."""
        flow_id = flow_of(task)
        if flow_id is not None and not self._store.is_unavailable:
            self._on_received(task)
            if flow_id not in self._advancing:
                self._jobs.start(self._advance(flow_id))
            self._advancing[flow_id] = True

    async def _advance(self, flow_id: str) -> None:
        while self._advancing[flow_id]:
            self._advancing[flow_id] = False
            is_cancelled = self._executor.is_cancelled(flow_id)
            in_flight = await self._advancer.advance(flow_id, is_cancelled=is_cancelled, has_step=True)
            window_used = min(1, (in_flight or 0) / self._window)
            await asyncio.sleep(COLLECT_S * window_used)
        del self._advancing[flow_id]

    async def defer(self, held: HeldTask, changes: dict[str, Any], delay_s: float) -> bool:
        """Try to defer an updated copy of a step in the store. Return `False` if it must use a delay queue instead."""
        if not held.task.sequence or isinstance(held.outcome, Suspended):
            return False
        node = node_of(held.task.id)
        # The start time of a deferred step can only be checked with the store's clock.
        if node is None or not self._store.clock.is_shared:
            return False
        copy = amend(held.delivery.body, changes | {"wait_s": None}, held.delivery.content_type)
        is_deferred = await self._store.read(partial(self._flows.defer, *node, copy, delay_s, self._window))
        return bool(is_deferred)

    def _on_received(self, task: TaskMessage) -> None:
        """Release the window up to a step's sequence number. Do not call this for a step that may be requeued."""
        if task.sequence and task.origin:
            if task.origin not in self._received:
                self._jobs.start(self._release(task.origin))
            self._received[task.origin] = max(task.sequence, self._received.get(task.origin, 0))

    async def _release(self, queue: str) -> None:
        """Report a queue's progress to the store, and advance the flows that are waiting for its window."""
        timings = self._advancer.timings
        reported = 0
        turns: list[WindowTurn] = []
        while turns or reported < self._received[queue]:
            sequence = self._received[queue]
            release = partial(self._flows.release, queue, sequence, self._window, timings.flow_lease_s, TURNS)
            reply = await self._store.read(release)
            if reply is None:
                if self._store.is_draining:  # The next report or a probe replaces this one.
                    break
                await asyncio.sleep(timings.retry_s)
                continue
            reported = sequence
            turns = reply
            async with anyio.create_task_group() as group:
                for turn in turns:
                    group.start_soon(self._advancer.advance, turn.flow_id, turn)
            if len(turns) < TURNS:
                await asyncio.sleep(COLLECT_S)
        del self._received[queue]

    async def _is_ahead(self, task: TaskMessage, flow_id: str, after: int) -> bool:
        """Return whether a step's input is missing because the store was restored to a time before it was recorded.

        The step must then wait for the earlier steps to run again.
        """

        async def is_input_missing() -> bool:
            page = await self._flows.results(flow_id, after, _PAST_END)
            return page is None

        if is_replay(task):
            return False
        return bool(await self._store.read(is_input_missing))

    async def _hand_over(self, replay: TaskMessage) -> Duplicate | NotRun | None:
        """Resume a replayed step's flow, which republishes the step. Return `None` if the step must run without it.

        `fogactors dlq replay` resumes flows itself, so this applies to the automatic replays of the reaper.
        """
        flow_id, number = cast("tuple[str, int]", node_of(replay.id))
        try:
            reply = await self._advancer.replay(flow_id, number, encode(replay), replay.generation)
        except StoreError as error:
            return NotRun(f"its flow cannot be resumed: {error}")
        return Duplicate() if reply in ("resumed", "unchanged") else None

    async def _check_flow(self, task: TaskMessage, flow_id: str) -> Cancelled | None:
        """Return a step's outcome if its flow has finished or expired. Return `None` if the store does not reply."""
        reply = self._finished_cache.get(flow_id)
        if reply is not None:
            outcome = await asyncio.shield(reply)
            if outcome is None or not task.flow_generation:  # The flow may have been resumed since it was cached.
                return outcome

        async def read_outcome() -> Cancelled | None:
            state = await self._flows.state(flow_id)
            if state is None:
                return Cancelled()
            if state.end is None:
                return None
            return Cancelled(may_resume=state.has_failed)

        reply = self._jobs.loop.create_future()
        self._finished_cache[flow_id] = reply
        outcome = await self._store.read(read_outcome)
        reply.set_result(outcome)
        self._jobs.loop.call_later(self._advancer.timings.flow_cache_s, self.cancelled, flow_id)
        return outcome

    async def _read_with_retry(self, flow_id: str, gather: int, item_type: Any) -> AsyncIterator[Any]:
        """Yield a gather's results to a running task.

        If the store is unavailable, the task releases its slot and retries until it reaches its time limit.
        """

        async def read(node: int, start: int) -> ResultPage | None:
            with suppress(StoreUnavailable):
                return await self._flows.results(flow_id, node, start)
            return await slot.waiting(partial(retry, node, start))

        async def retry(node: int, start: int) -> ResultPage | None:
            read = partial(self._flows.results, flow_id, node, start)
            return await retrying(read, StoreUnavailable, lambda _: jittered(self._advancer.timings.retry_s))

        payloads = self._executor.payloads
        async for item in read_items(read, gather, payloads):
            _pins = await fetch_payloads(item, payloads)  # The payloads stay in the cache while this reference exists.
            yield decode_value(item, item_type, allows_subset=False)
