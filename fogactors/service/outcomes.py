"""Submit the tasks and flows of a turn, and read their outcomes. See `fogactors.features.actors.outcomes`.

This module connects durable actors and flows, so that neither package has to import the other.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, cast

import anyio
from msgspec import Raw, json

from fogactors.bus.base import Message
from fogactors.errors import (
    MessageTooLarge,
    PayloadLost,
    ResultExpired,
    StoreFull,
    TaskArgumentError,
    TaskCancelled,
    TaskDefinitionError,
    TaskError,
    WireError,
)
from fogactors.features.actors.outcomes import TaskFailure
from fogactors.features.actors.turn import MAX_MESSAGE_BYTES, check_size
from fogactors.features.flows.define import Flow, Outlined, Plan
from fogactors.features.flows.model import FlowNode
from fogactors.features.flows.returned import outline_nodes
from fogactors.features.flows.typecheck import fits, type_name
from fogactors.tasks.client.handle import Handle, encoded_value
from fogactors.tasks.interception import relayed, submit_in_worker
from fogactors.tasks.payloads.index import Holder
from fogactors.tasks.payloads.references import find_references, has_references
from fogactors.tasks.payloads.values import inflate
from fogactors.tasks.retry import Skip
from fogactors.tasks.task import TaskCall, TaskDef
from fogactors.util.tracing import correlation_id
from fogactors.wire.calls import error_info
from fogactors.wire.codec import decode
from fogactors.wire.ids import EMPTY_FLOW, FLOW
from fogactors.wire.messages import ActorMessage, TaskMessage, TaskResult

if TYPE_CHECKING:
    from fogactors.features.actors.define import Method
    from fogactors.service.internals import ServiceInternals
    from fogactors.service.link import Link

HOLD_S: Final = 30 * 86_400
"""The time in seconds for which the store keeps a result for an actor. Each poll renews the hold."""
READ_S: Final = 30.0
"""The timeout in seconds for reading an outcome, during which the actor handles no other message."""


def check_work(work: object, succeeded: Method, failed: Method) -> TaskDef[..., Any] | None:
    """Check that two methods accept the outcome of a call or a flow. Return its first task, if it has any."""
    if isinstance(work, TaskCall):
        task = cast("TaskCall[Any]", work).task
        name = task.name
        returns = task.returns
    elif isinstance(work, Flow):
        plan = Plan(cast("Flow[Any]", work), is_trial=True)
        for _ in plan:  # The plan determines the result type as a side effect of iteration.
            pass
        task = work.first
        name = work.name
        returns = plan.returns
    else:
        raise TaskDefinitionError(f"ctx.submit takes a task.call(...) or a flow, not {work!r:.80}")
    for method, received in ((succeeded, returns), (failed, TaskFailure)):
        parameter, (wanted, _) = next(iter(method.arguments.parameters.items()))
        if not fits(received, wanted):
            raise TaskArgumentError(
                f"{method.function.subject} receives {type_name(received)} from {name}, but its first parameter, "
                f"{parameter!r}, has the type {type_name(wanted)}; change one of the annotations"
            )
    return task


async def stage_flow(link: Link, flow: Flow[Any]) -> ActorMessage:
    """Check a flow, upload its payloads and run its submit hooks. Return it as a message for an outbox."""
    encoded = outline_nodes(Plan(flow))
    flow_id = link.submitter.new_id() + FLOW
    nodes = [decode(body, FlowNode) for body in encoded]
    submission = await link.flows.submission(Outlined(flow.name, nodes), flow_id)
    async with submission.hooks:
        submission.load()
        for node in nodes:
            if has_references(node.task):
                await link.submitter.components.payloads.store_references(node.task, Holder(f"{flow_id}.{node.number}"))

    headers, traceparent = submission.stamp
    args = Raw(json.encode((flow.name, list(map(Raw, encoded)))))
    return ActorMessage(
        id=flow_id, method="", args=args, correlation_id=correlation_id(), traceparent=traceparent, headers=headers
    )


async def publish_work(link: Link, message: ActorMessage, *, is_flow: bool) -> None:
    """Publish a task or a flow from an outbox. Repeating this after an error or a crash is safe."""
    await _hold(link, message.holder, message.id)
    try:
        if is_flow:
            await submit_in_worker(lambda: _publish_flow(link, message))
            return
        body = bytes(message.args)
        task = decode(body, TaskMessage)
        with relayed((task.headers, task.traceparent)):
            handle = await link.submitter.resubmit(Message(body), redirect=True)
    except (TaskError, MessageTooLarge, WireError) as error:  # The outbox does not retry these errors.
        if message.holder is not None:
            now = link.submitter.components.now()
            info = error_info(error)
            await link.store.record(TaskResult(task_id=message.id, name="", state="failed", error=info, finished=now))
        raise
    if handle.id != message.id:
        await _hold(link, message.holder, handle.id)
    return


async def _publish_flow(link: Link, message: ActorMessage) -> None:
    if await link.store.result(message.id) is not None:  # The flow has already finished, or was cancelled.
        return
    name, nodes = json.decode(message.args, type=tuple[str, list[Raw]])
    flow = Outlined(name, [decode(bytes(node), FlowNode) for node in nodes])
    with relayed((message.headers, message.traceparent)):
        submission = await link.flows.submission(flow, message.id)
    for batch in submission.batches():  # `Submission.run` would fail the flow after an error.
        await submission.add(batch)


async def _hold(link: Link, holder: str | None, task_id: str) -> None:
    # The center cannot wake an edge site's actors, so a site polls without a hold. `StoreFull` is ignored because
    # `fogactors status` reports a rejected hold.
    if holder is not None and link.central is None:
        with suppress(StoreFull):
            await link.store.holds.hold(holder, [task_id], HOLD_S)


async def release(link: Link, holder: str) -> None:
    """Release an actor's hold, so that the held results can expire."""
    if link.central is None:
        await link.store.holds.release(holder, link.submitter.components.result_ttl_s)


async def read_outcome(service: ServiceInternals, task_id: str, holder: str) -> tuple[str, Raw | TaskFailure | None]:
    """Return the ID of the task or flow that provides the outcome, and its value or its failure if it has finished.

    The ID differs from `task_id` if the task was a duplicate or has returned a flow.
    """

    async def peek(link: Link) -> TaskResult | None:
        await _hold(link, holder, task_id)  # Hold before reading, so that a later result wakes the actor.
        return await link.submitter.results.peek(task_id)

    with anyio.move_on_after(READ_S):
        while True:
            try:
                if task_id.startswith(EMPTY_FLOW):
                    result = await service.flow(task_id).outcome(0)
                else:
                    result = await service.connection.run(peek)
            except (ResultExpired, WireError) as error:
                return task_id, TaskFailure(task_id=task_id, state="unknown", error=error_info(error))
            if result is None:
                return task_id, None
            if result.see is None:
                outcome = await _outcome_of(service, result)
                return task_id, outcome
            task_id = result.see
    return task_id, None


async def _outcome_of(service: ServiceInternals, result: TaskResult) -> Raw | TaskFailure:
    task_id = result.task_id
    subject = f"the result of {result.name or result.task_id}"
    if result.state == "cancelled":
        return TaskFailure(
            task_id=task_id, state=result.state, error=error_info(TaskCancelled(f"{task_id} was cancelled"))
        )
    if result.error is not None:
        return TaskFailure(task_id=task_id, state=result.state, error=result.error)
    if result.skipped:
        return TaskFailure(task_id=task_id, state="skipped", error=error_info(Skip(f"{task_id} was skipped")))
    try:
        if task_id.endswith(FLOW):
            handle = service.flow(task_id)
        else:
            handle = Handle[Any](task_id, None, service)
        value = await encoded_value(handle, result)
        payload_bytes = sum(reference.size for reference in find_references(value))
        check_size(subject, len(value) + payload_bytes, MAX_MESSAGE_BYTES)
        if has_references(value):
            _pins = await service.fetch(value)  # The payloads stay in the cache while this object exists.
        return Raw(inflate(value))
    except (TaskError, MessageTooLarge, PayloadLost) as error:
        return TaskFailure(task_id=task_id, state=result.state, error=error_info(error))
