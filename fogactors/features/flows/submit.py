"""Submit a flow in batches, so that its first steps can run while later steps are still being generated."""

from collections.abc import AsyncGenerator, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from datetime import datetime, timedelta
from typing import Final, Protocol

import anyio
from msgspec import Raw
from msgspec.structs import replace

from fogactors.core.scopes import background
from fogactors.errors import BusUnavailable, MessageTooLarge, StoreError, StoreFull, StoreUnavailable
from fogactors.features.flows.advance import Advancer, as_task, failure_of
from fogactors.features.flows.define import Flow, Plan, Planned
from fogactors.features.flows.handle import FlowClient, FlowHandle
from fogactors.features.flows.model import END, PAGE, PAGE_BYTES, FlowHead, FlowNode, FlowState, FlowWork, StepStatus
from fogactors.features.flows.store import FlowStore
from fogactors.logs.events import log_event
from fogactors.payloads.index import Holder
from fogactors.payloads.references import has_references
from fogactors.payloads.values import detach_files, shrink
from fogactors.store.loss import marked_flow_id
from fogactors.tasks.define.middleware import installed
from fogactors.tasks.run.interception import Sending, sending
from fogactors.util.clock import loop_time, monotonic
from fogactors.util.entropy import jittered
from fogactors.util.tracing import causation_id, correlation_id
from fogactors.wire.codec import decode, encode
from fogactors.wire.exceptions import error_info
from fogactors.wire.ids import flow_key
from fogactors.wire.messages import TaskMessage
lazy from fogactors.tasks.client.submitter import Submitter, SubmitterComponents

ABORT_S: Final = 3.0
RENEWALS_PER_LEASE: Final = 4
MAX_STEP_BYTES: Final = 512 * 1024
"""The maximum size of a step, in bytes. This limit ensures that a batch fits in one request to the embedded store."""


class FlowSubmitter:
    """A client that submits, resumes and reads flows over the connections of a task submitter."""

    def __init__(self, submitter: Submitter) -> None:
        components = submitter.components
        self._components = components
        self._new_id = submitter.new_id
        self.advancer = Advancer(
            bus=components.bus,
            store=components.store,
            now=components.now,
            result_ttl_s=components.result_ttl_s,
            worker="submitter",
            emit=log_event,
            history=components.history,
            timings=components.timings,
        )

    async def new_id(self) -> str:
        """Return an unused flow ID. Raises `StoreUnavailable`."""
        unique_id = self._new_id()
        mark = await self._components.store.loss.mark()
        return marked_flow_id(unique_id, mark)

    def submission[R](self, flow: Flow[R], flow_id: str) -> Submission[R]:
        """Prepare a flow for submission, without storing it or publishing anything."""
        return Submission(flow, flow_id, self._components, self.advancer)

    async def flow_state(self, flow_id: str) -> FlowState | None:
        return await self.advancer.flows.state(flow_id)

    async def flow_steps(self, flow_id: str, start: int) -> list[StepStatus]:
        return await self.advancer.flows.steps(flow_id, start)

    async def resume_flow(self, flow_id: str) -> bool:
        return await self.advancer.resume(flow_id)


class FlowSubmission[R](Protocol):
    """A flow submission that is in progress. `Submission` documents the methods.

    Either call `run`, or enter `hooks`, call `add` for each batch that `batches` yields, and call `abort` if an error
    occurs. `batches` does not need an event loop, so a blocking caller can consume the flow's generators in its thread.
    """

    hooks: Sending | nullcontext[None]

    async def run(self, *, is_repeatable: bool = False) -> None: ...
    def load(self) -> None: ...
    def batches(self) -> Iterator[list[FlowNode]]: ...
    async def add(self, batch: list[FlowNode]) -> None: ...
    async def abort(self, error: BaseException) -> None: ...
    def handle(self, service: FlowClient) -> FlowHandle[R]: ...


class Submission[R]:
    """A `FlowSubmission` that writes the flow to the store.

    Args:
        flow: The flow to submit.
        id_: The flow's ID.
        components: The components of the submitter that publishes the steps.
        advancer: The advancer that publishes the first steps.
    """

    def __init__(self, flow: Flow[R], id_: str, components: SubmitterComponents, advancer: Advancer) -> None:
        head = FlowHead(
            id=id_,
            name=flow.name,
            created=advancer.now(),
            correlation_id=correlation_id() or id_,
            causation_id=causation_id(),
        )
        self._head = head
        self._whole = as_task(head)
        self.hooks = sending(self._whole, flow.name, is_flow=True)
        """The submit middleware. It wraps the whole flow, and `add` also runs it for each step."""
        self._flow = flow
        self._plan = Plan(flow)
        self._nodes: Iterable[Planned] = self._plan
        self._components = components
        self._new_placements: set[str] = set()
        self._advancer = advancer
        self._last_batch: list[FlowNode] = []
        self._has_started = False
        self._is_finished = False

    async def run(self, batch_size: int = PAGE, *, is_repeatable: bool = False) -> None:
        """Submit the whole flow. Raises the same errors as `Flow.submit`.

        If the submission `is_repeatable`, an outage or an interruption does not fail the flow.
        """
        async with self.hooks:
            try:
                for batch in self.batches(batch_size):
                    await self.add(batch)
            except BaseException as error:
                is_transient = isinstance(error, StoreUnavailable | BusUnavailable) or not isinstance(error, Exception)
                if not (is_repeatable and is_transient):
                    await self.abort(error)
                raise

    def load(self) -> None:
        """Read the whole flow into memory and check every step now, instead of during the submission."""
        self._nodes = list(self._plan)
        for planned in self._nodes:
            self._with_task(planned)

    def batches(self, batch_size: int = PAGE) -> Iterator[list[FlowNode]]:
        """Yield the flow's nodes in batches. Stop early if the flow has finished and cannot be resumed."""
        self._head = replace(self._head, traceparent=self._whole.traceparent, headers=self._whole.headers)
        for _ in Plan(self._flow, is_trial=True):  # Find errors before any step can run.
            pass

        batch: list[FlowNode] = []
        size = 0
        until = monotonic() + self._advancer.timings.flow_batch_s
        has_step = False  # The first step creates the flow.
        for node in map(self._with_task, self._nodes):
            has_step = has_step or node.number > 0
            batch.append(node)
            # A step with payloads ends its batch, so that it can run while the payloads of later steps are uploaded.
            size += PAGE_BYTES if has_references(node.task) else len(node.task)
            is_full = len(batch) >= batch_size or size >= PAGE_BYTES
            if has_step and (is_full or monotonic() > until):
                yield batch
                if self._is_finished:
                    return
                batch = []
                size = 0
                until = monotonic() + self._advancer.timings.flow_batch_s
        if batch:
            yield batch

    async def add(self, batch: list[FlowNode]) -> None:
        """Store a batch of nodes, and publish the steps that are ready. Raises `StoreError` if the store fails."""
        advancer = self._advancer
        head = self._head
        while self._new_placements:  # Prepare placements now, as any worker or the reaper may publish the steps.
            await self._components.prepare(self._new_placements.pop())
        uploads = [node for node in batch if has_references(node.task)]
        if uploads:
            async with background(self._renew):
                await store_payloads(self._components, head.id, uploads)

        self._last_batch = batch
        async with announcing(batch):
            is_first = not self._has_started
            self._has_started = True
            work = await self._store(batch)
            self._is_finished = work is None
        if is_first and advancer.history is not None:
            advancer.history.add(as_task(head), None, "running", head.created, head.created)
        await advancer.advance(head.id, taken=work)

    async def _renew(self) -> None:
        """Resend the last batch periodically, so that the flow does not appear abandoned during a long upload."""
        abandoned_s = self._advancer.timings.flow_abandoned_s
        while self._last_batch:
            await anyio.sleep(abandoned_s / RENEWALS_PER_LEASE)
            with suppress(StoreError):
                await FlowStore(self._advancer.store).add(self._head, self._last_batch, abandoned_s)

    async def _store(self, batch: list[FlowNode]) -> FlowWork | None:
        """Call `FlowStore.add_and_take`, and retry while it is unknown whether the store has the batch.

        The caller cannot retry safely, because a new submission has a new ID. An outage that started before the
        submission causes no retries here, because creating the flow's ID requires the store and fails first.
        """
        head = self._head
        timings = self._advancer.timings
        deadline = loop_time() + timings.flow_submit_s
        is_in_doubt = False
        while True:
            try:
                return await self._advancer.flows.add_and_take(
                    head, batch, timings.flow_abandoned_s, timings.flow_window, timings.flow_lease_s
                )
            except StoreError as error:
                is_rejected = isinstance(error, StoreFull) or not isinstance(error, StoreUnavailable)
                if is_rejected and not is_in_doubt:
                    raise
                if is_rejected or loop_time() >= deadline:
                    raise StoreUnavailable(
                        f"the store did not confirm flow {head.id}, but the flow may run; "
                        f"check its status or cancel it before you submit it again ({error})"
                    ) from error
            is_in_doubt = True
            await anyio.sleep(jittered(timings.retry_s))

    async def abort(self, error: BaseException) -> None:
        """Mark the flow as failed.

        If the store is unavailable, an incomplete flow fails later, when it is detected as abandoned. A complete flow
        runs.
        """
        advancer = self._advancer
        if self._has_started:
            with anyio.move_on_after(ABORT_S, shield=True), suppress(StoreError):
                failure = failure_of(self._head, error_info(error), advancer.now())
                await advancer.store.record(failure, ttl_s=advancer.result_ttl_s)

    def handle(self, service: FlowClient) -> FlowHandle[R]:
        """Return the handle of the submitted flow."""
        return FlowHandle(self._head.id, service, name=self._head.name, returns=self._plan.returns)

    def _with_task(self, planned: Planned) -> FlowNode:
        task = draft(planned, self._advancer.now())
        if task is None:
            return planned.node
        routed = self._components.route(task)
        self._new_placements.add(routed.tier)
        if planned.node.slot == END:
            self._head = replace(self._head, result_ttl=task.result_ttl)
        return with_task(planned.node, task, self._head)


@asynccontextmanager
async def announcing(nodes: Iterable[FlowNode]) -> AsyncGenerator[None]:
    """Run each step's submit hooks around the block that stores it. Omit error handlers, because they rarely run."""
    async with AsyncExitStack() as hooks:
        if installed:
            for node in nodes:
                if node.name and not node.handles:
                    task = decode(bytes(node.task), TaskMessage)
                    await hooks.enter_async_context(Sending(task, node.queue, flow_id=task.causation_id))
        yield


def draft(planned: Planned, now: datetime) -> TaskMessage | None:
    """Return the part of a node's message that does not depend on its flow or its queue, or `None` for a gather."""
    if planned.call is None:
        if not planned.node.name:
            return None
        return decode(bytes(planned.node.task), TaskMessage)

    settings = planned.call.task.settings
    deadline = None
    if settings.deadline_s:
        deadline = now + timedelta(seconds=settings.deadline_s)
    fields = settings.message_fields()
    fields["tier"] = settings.placement or ""
    return TaskMessage(
        id="",
        name=planned.call.task.name,
        args=detach_files(planned.call.args),
        created=now,
        not_before=settings.not_before,
        wait_s=settings.delay_s,
        deadline=deadline,
        after=planned.node.after or None,
        parameter=planned.parameter,
        binary=planned.call.task.binary,
        **fields,
    )


def with_task(node: FlowNode, task: TaskMessage, head: FlowHead) -> FlowNode:
    """Complete a node's message, and add it to the node. `Advancer` publishes the message when the node is ready."""
    task.id = f"{head.id}.{node.number}"
    task.causation_id = head.id
    task.correlation_id = head.correlation_id
    task.traceparent = head.traceparent
    task.headers = head.headers
    task.is_optional = node.error_slot != END
    body = encode(task)
    if len(body) > MAX_STEP_BYTES:
        envelope_bytes = len(body) - len(task.args)
        task.args = Raw(shrink(bytes(task.args), MAX_STEP_BYTES - envelope_bytes))
        body = encode(task)
        if len(body) > MAX_STEP_BYTES:
            raise MessageTooLarge(f"the headers of step {task.name} exceed the limit of {MAX_STEP_BYTES} bytes")
    return replace(node, queue=task.origin or "", task=Raw(body))


async def store_payloads(
    components: SubmitterComponents, flow_id: str, nodes: Iterable[FlowNode], prefix: str = ""
) -> None:
    """Upload the payloads of steps and error handlers. Their holders are named after their task IDs and `prefix`."""
    for node in nodes:
        # The flow keeps the payloads once it is stored. A part's handler may be queued after the flow has expired.
        ttl_s = None if node.handles == "part" else 2 * components.timings.flow_abandoned_s
        holder = Holder(f"{prefix}{flow_id}.{node.number}", keys=[flow_key(flow_id)], ttl_s=ttl_s)
        await components.payloads.store_references(node.task, holder)
