"""Replace a step with the flow that it returned.

`outline` runs in the same thread or process as the step's function, because it consumes the flow's generators. The
executor then stores the outline with a `Replacer`. No step starts until the whole outline is stored, so a run that
crashes or loses a race with another run has no effect.

A task that is not a step cannot be replaced, so the flow that it returns is submitted as a new flow.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import anyio
import anyio.lowlevel
from msgspec import Raw
from msgspec.structs import replace

from fogactors.errors import BusUnavailable, FlowDefinitionError, StoreUnavailable, StoreUnreachable
from fogactors.features.flows.define import Flow, Outlined, Plan, chain, empty_result
from fogactors.features.flows.model import END, PAGE, PAGE_BYTES, START, FlowHead, FlowNode, Replacement, Reservation
from fogactors.features.flows.store import FlowStore
from fogactors.features.flows.submit import Submission, announcing, draft, store_payloads, with_task
from fogactors.features.flows.typecheck import fits, type_name
from fogactors.store.loss import marked_flow_id
from fogactors.tasks import slot
from fogactors.tasks.interception import relayed, submit_in_worker
from fogactors.tasks.payloads.references import has_references
from fogactors.tasks.task import Outline, TaskDef, Work
from fogactors.util.clock import loop_time, utc_now
from fogactors.util.entropy import random_hex
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import TaskIds
from fogactors.wire.messages import TaskMessage

if TYPE_CHECKING:
    from fogactors.features.flows.advance import Advancer
    from fogactors.tasks.client.submitter import SubmitterComponents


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
    nodes = outline_nodes(plan := Plan(flow))
    for given, source in plan.types.items():
        if not fits(given, definition.returns):
            raise FlowDefinitionError(
                f"step {definition.name} must produce {type_name(definition.returns)}, but it returned {source}, "
                f"which returns {type_name(given)}; change one of the annotations"
            )
    return empty_result(flow) if flow.first is None else Outline(nodes)


def outline_nodes(plan: Plan) -> list[bytes]:
    """Encode the nodes of a plan, each with the message that `draft` returns for it."""
    now = utc_now()
    nodes = (replace(each.node, task=Raw(encode(task))) if (task := draft(each, now)) else each.node for each in plan)
    return [encode(node) for node in nodes]


@dataclass(frozen=True, slots=True)
class Replacer:
    """A client that stores returned flows."""

    components: SubmitterComponents

    async def submit(self, task: TaskMessage, returned: Outline, advancer: Advancer) -> str:
        """Submit the flow that an ordinary task has returned, and return its ID. Raises the errors of `Flow.submit`."""
        flow = Outlined(f"chain({task.name})", [decode(each, FlowNode) for each in returned.nodes])
        flow_id = marked_flow_id(TaskIds().new(), await advancer.store.loss.mark())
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
        nodes = list[FlowNode]()
        placements = set[str]()
        for each in returned.nodes:
            node = decode(each, FlowNode)
            if node.name:
                task = self.components.route(decode(bytes(node.task), TaskMessage))
                placements.add(task.tier)
                node = with_task(node, task, head)  # Check and measure the message before anything is stored.
            nodes.append(node)
            if len(nodes) % PAGE == 0:
                await anyio.lowlevel.checkpoint()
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
                await anyio.sleep(self.components.timings.retry_s)
                if (reply := await attempt()) != "wait":
                    return reply
            return "wait"

        reply = await attempt()
        return await slot.waiting(retry) if reply == "wait" else reply

    async def _store(
        self, head: FlowHead, number: int, generation: int, token: str, nodes: list[FlowNode]
    ) -> Replacement:
        reserved = await FlowStore(self.components.store).reserve(head.id, number, generation, token, nodes)
        if not isinstance(reserved, Reservation):
            return reserved
        stage = partial(FlowStore(self.components.store).stage, head.id, number, generation, token)
        reply: Replacement = "staged"
        remaining = len(nodes)
        for batch in _batches(_moved(node, reserved, head) for node in nodes):
            remaining -= len(batch)
            async with announcing(batch):
                reply = await stage(batch, is_last=not remaining)
            if reply != "staged":
                break
        return reply


def _moved(node: FlowNode, reserved: Reservation, head: FlowHead) -> FlowNode:
    """Renumber a node, and connect the exits of its flow to those of the step that it replaces."""
    step = reserved.step
    own = step.slot or f"{step.number}:0"

    def number_of(number: int) -> int:
        return number + (reserved.steps if number > START else reserved.gate)  # `START` becomes the gate.

    def slot_of(slot: str, end: str) -> str:
        gather, _, position = slot.partition(":")
        return end if slot == END else slot and f"{number_of(int(gather))}:{position}"

    is_step = node.number > START
    is_empty_gather = not node.name and not node.members
    filled = slot_of(node.slot, own)
    skip_slot = slot_of(node.skip_slot or node.slot, step.skip_slot or own) if is_step else filled
    inherited = step.handler if node.name and node.error_slot == END else 0
    moved = replace(
        node,
        number=number_of(node.number),
        slot=filled,
        error_slot=slot_of(node.error_slot, step.error_slot),
        skip_slot="" if skip_slot == filled else skip_slot,
        after=number_of(node.after) if is_step or is_empty_gather else START,
        handler=number_of(node.handler) if node.handler else inherited,
        handles=node.handles and "part",
        parent=step.number,
    )
    if not node.name:
        return moved
    task = decode(bytes(node.task), TaskMessage)
    task.after = task.after and moved.after
    return with_task(moved, task, head)


def _batches(nodes: Iterator[FlowNode]) -> Iterator[list[FlowNode]]:
    batch = list[FlowNode]()
    size = 0
    for node in nodes:
        if len(batch) == PAGE or size >= PAGE_BYTES:
            yield batch
            batch = []
            size = 0
        batch.append(node)
        size += len(node.task)
    yield batch
