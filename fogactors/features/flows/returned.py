"""Replace a step with the flow that it returned.

`outline` runs in the same thread or process as the step's function, because it consumes the flow's generators. The
executor then stores the outline with a `Replacer`. No step starts until the whole outline is stored, so a run that
crashes or loses a race with another run has no effect.

A task that is not a step cannot be replaced, so the flow that it returns is submitted as a new flow.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import anyio
import anyio.lowlevel
from msgspec import Raw
from msgspec.structs import replace

from fogactors.errors import BusUnavailable, FlowDefinitionError, StoreUnavailable, StoreUnreachable
from fogactors.features.flows.define import Flow, Outlined, Plan, Planned, chain, empty_result
from fogactors.features.flows.model import END, PAGE, PAGE_BYTES, START, FlowHead, FlowNode, Replacement, Reservation
from fogactors.features.flows.store import FlowStore
from fogactors.features.flows.submit import Submission, announcing, draft, store_payloads, with_task
from fogactors.features.flows.typecheck import fits, type_name
from fogactors.payloads.references import has_references
from fogactors.store.loss import marked_flow_id
from fogactors.tasks import slot
from fogactors.tasks.define.task import Outline, TaskDef, Work
from fogactors.tasks.run.interception import relayed, submit_in_worker
from fogactors.util.clock import loop_time, utc_now
from fogactors.util.entropy import jittered, random_hex
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import TaskIds
from fogactors.wire.messages import TaskMessage
lazy from fogactors.features.flows.advance import Advancer
lazy from fogactors.tasks.client.submitter import SubmitterComponents


def outline(definition: TaskDef[..., Any], work: Work[Any]) -> object:
    """Check the flow or call that a task has returned. Return its `Outline`, or its result if it has no steps.

    Raises:
        FlowDefinitionError: The flow is invalid, or does not match the task's service or return annotation.
        Exception: Any exception that a generator of `gather` members raises is propagated.
    """
    flow = chain(cast("Flow[Any]", work))
    if flow.first is not None and flow.first.service is not definition.service:
        raise FlowDefinitionError(
            f"step {definition.name} cannot return a task of another service: {flow.first.name}; "
            "a flow can contain only the tasks of one service"
        )
    plan = Plan(flow)
    nodes = [encode(node) for node in draft_nodes(plan)]
    for returned, source in plan.types.items():
        if not fits(returned, definition.returns):
            raise FlowDefinitionError(
                f"step {definition.name} must produce {type_name(definition.returns)}, but it returned {source}, "
                f"which returns {type_name(returned)}; change one of the annotations"
            )
    if flow.first is None:
        return empty_result(flow)
    return Outline(nodes)


def draft_nodes(plan: Iterable[Planned]) -> Iterator[FlowNode]:
    """Yield the nodes of a plan, each with the message that `draft` returns for it."""
    now = utc_now()
    for planned in plan:
        task = draft(planned, now)
        if task is None:
            yield planned.node
        else:
            yield replace(planned.node, task=Raw(encode(task)))


@dataclass(frozen=True, slots=True)
class Replacer:
    """A client that stores returned flows."""

    components: "SubmitterComponents"

    async def submit(self, task: TaskMessage, returned: Outline, advancer: Advancer) -> str:
        """Submit the flow that an ordinary task has returned, and return its ID. Raises the errors of `Flow.submit`."""
        flow = Outlined(f"chain({task.name})", [decode(node, FlowNode) for node in returned.nodes])
        unique_id = TaskIds().new()
        mark = await advancer.store.loss.mark()
        flow_id = marked_flow_id(unique_id, mark)
        with relayed((task.headers, task.traceparent)):
            submission = Submission(flow, flow_id, self.components, advancer)
        await submit_in_worker(submission.run)
        return flow_id

    async def replace(self, flow_id: str, number: int, step: TaskMessage, returned: Outline) -> Replacement:
        """Store the flow that a step has returned.

        If the store or the flow is not ready, the task releases its slot and retries for `Timings.flow_submit_s`. The
        reply is `wait` if that time has elapsed.

        Raises:
            FogError: The flow cannot be stored, for example because it is too large or a step fits no tier.
        """
        head = FlowHead(
            id=flow_id,
            name=step.name,
            created=step.created,
            correlation_id=step.correlation_id or flow_id,
            traceparent=step.traceparent,
            headers=step.headers,
        )
        nodes, placements = await self._route(returned, head)
        uploads = (node for node in nodes if has_references(node.task))
        try:
            await store_payloads(self.components, flow_id, uploads, f"returned {number} ")
        except StoreUnreachable:
            return "wait"

        token = random_hex(8)
        deadline = loop_time() + self.components.timings.flow_submit_s

        async def attempt() -> Replacement:
            with suppress(StoreUnavailable, BusUnavailable):
                for placement in placements:
                    await self.components.prepare(placement)
                return await submit_in_worker(partial(self._store, head, number, step.generation, token, nodes))
            return "wait"

        async def retry() -> Replacement:
            while loop_time() < deadline:
                await anyio.sleep(jittered(self.components.timings.retry_s))
                reply = await attempt()
                if reply != "wait":
                    return reply
            return "wait"

        reply = await attempt()
        if reply == "wait":
            return await slot.waiting(retry)
        return reply

    async def _route(self, returned: Outline, head: FlowHead) -> tuple[list[FlowNode], set[str]]:
        """Select a queue for each task in an outline. Return the nodes, and the placements that they use."""
        nodes: list[FlowNode] = []
        placements: set[str] = set()
        for encoded in returned.nodes:
            node = decode(encoded, FlowNode)
            if node.is_finish:
                raise FlowDefinitionError(
                    f"step {head.name} returned a flow with on_finish({node.name}); "
                    "set it on the outermost flow, or start the returned flow with ctx.run"
                )
            if node.name:
                task = self.components.route(decode(bytes(node.task), TaskMessage))
                placements.add(task.tier)
                node = with_task(node, task, head)  # Check and measure the message before anything is stored.
            nodes.append(node)
            if len(nodes) % PAGE == 0:
                await anyio.lowlevel.checkpoint()
        return nodes, placements

    async def _store(
        self, head: FlowHead, number: int, generation: int, token: str, nodes: list[FlowNode]
    ) -> Replacement:
        flows = FlowStore(self.components.store)
        reserved = await flows.reserve(head.id, number, generation, token, nodes)
        if not isinstance(reserved, Reservation):
            return reserved
        reply: Replacement = "staged"
        remaining = len(nodes)
        for batch in _batches(_moved(node, reserved, head) for node in nodes):
            remaining -= len(batch)
            async with announcing(batch):
                reply = await flows.stage(head.id, number, generation, token, batch, is_last=not remaining)
            if reply != "staged":
                break
        return reply


def _moved(node: FlowNode, reserved: Reservation, head: FlowHead) -> FlowNode:
    """Renumber a node, and connect the exits of its flow to those of the step that it replaces."""
    step = reserved.step
    step_slot = step.slot or f"{step.number}:0"

    def renumber(number: int) -> int:
        offset = reserved.steps if number > START else reserved.gate  # `START` becomes the gate.
        return number + offset

    def move_slot(slot: str, end: str) -> str:
        if slot == END:
            return end
        if not slot:
            return ""
        gather, _, position = slot.partition(":")
        return f"{renumber(int(gather))}:{position}"

    is_step = node.number > START
    is_empty_gather = not node.name and not node.members
    after = renumber(node.after) if is_step or is_empty_gather else START

    success_slot = move_slot(node.slot, step_slot)
    skip_slot = ""
    if is_step:
        skip_slot = move_slot(node.skip_slot or node.slot, step.skip_slot or step_slot)
    if skip_slot == success_slot:
        skip_slot = ""

    handler = 0
    if node.handler:
        handler = renumber(node.handler)
    elif node.name and node.error_slot == END:
        handler = step.handler

    moved = replace(
        node,
        number=renumber(node.number),
        slot=success_slot,
        error_slot=move_slot(node.error_slot, step.error_slot),
        skip_slot=skip_slot,
        after=after,
        handler=handler,
        handles="part" if node.handles else "",
        parent=step.number,
    )
    if not node.name:
        return moved
    task = decode(bytes(node.task), TaskMessage)
    if task.after:
        task.after = after
    return with_task(moved, task, head)


def _batches(nodes: Iterator[FlowNode]) -> Iterator[list[FlowNode]]:
    batch: list[FlowNode] = []
    size = 0
    for node in nodes:
        if len(batch) == PAGE or size >= PAGE_BYTES:
            yield batch
            batch = []
            size = 0
        batch.append(node)
        size += len(node.task)
    yield batch
