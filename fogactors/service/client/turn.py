"""The client of a durable actor's method. `fogactors.service.actors` publishes its messages after the commit."""

from msgspec import Raw, json

from fogactors.errors import UsageError
from fogactors.features.actors.files import message_holder
from fogactors.features.actors.turn import FLOW_KIND, MAX_MESSAGE_BYTES, ActorSnapshot, Turn, check_size
from fogactors.payloads.index import Holder, unsent_holder
from fogactors.payloads.references import has_references
from fogactors.payloads.values import detach_files
from fogactors.service.client.deferring import DeferringClient
from fogactors.util.tracing import correlation_id
from fogactors.wire.codec import encode
from fogactors.wire.messages import ActorMessage, EventMessage, TaskMessage, TaskResult
lazy from fogactors.features.actors.store import KeyPage
lazy from fogactors.features.flows.model import StepStatus
lazy from fogactors.features.flows.relayed import FlowOutline
lazy from fogactors.service.client.direct import DirectClient
lazy from fogactors.service.nodes import Node
lazy from fogactors.wire.operations import Cancellation, TaskStatus


class TurnClient(DeferringClient):
    """A client that adds tasks, flows, events and actor messages to a turn.

    Args:
        direct: The service's client.
        turn: The running turn.
        holder: The name under which the actor holds the result of the submitted work, if it waits for the outcome.
    """

    def __init__(self, direct: DirectClient, turn: Turn, holder: str | None = None) -> None:
        super().__init__(direct)
        self._turn = turn
        self._holder = holder

    def rejection(self, action: str) -> UsageError:
        return UsageError(
            f"actor {self._turn.address} cannot {action}, because a turn can commit only messages, tasks, flows and "
            "events; move this operation to a task"
        )

    async def wait(self, task_id: str, timeout: float) -> TaskResult:
        raise UsageError(
            f"actor {self._turn.address} cannot wait for a task, because tasks are submitted only when the turn "
            "commits; use self.ctx.submit to receive the result as a message",
            code="deadlock",
        )

    # -- operations that take effect when the turn commits

    async def _save_task(self, task: TaskMessage) -> None:
        task.args = detach_files(task.args)
        await self._direct.submitter.store_payloads(task)
        self._turn.publish(self._direct.service, task.id, task, self._holder)

    async def _save_flow(self, outline: FlowOutline) -> None:
        for node in outline.nodes:
            await self._direct.payloads.store_references(node.task, Holder(f"{outline.id}.{node.number}"))
        message = ActorMessage(
            id=outline.id,
            method=f"{FLOW_KIND} {self._direct.service}",
            args=Raw(json.encode((outline.name, outline.nodes))),
            holder=self._holder,
            correlation_id=correlation_id(),
            traceparent=outline.traceparent,
            headers=outline.headers,
        )
        self._turn.enqueue(message, ".flows")

    async def publish(self, event: EventMessage) -> None:
        session = self._direct.session
        await session.attach(event, "data", unsent_holder(event.event_id))
        check_size(f"event {event.event_type}", len(encode(event)), session.max_body)
        self._turn.publish(self._direct.service, event.event_id, event)

    async def tell(self, message: ActorMessage) -> None:
        turn = self._turn
        if message.idempotency_key:
            raise UsageError("a message that a turn sends is delivered exactly once; remove its idempotency_key")
        message.depth = turn.message.depth + 1
        message.sent_ms = turn.clock.latest_ms()
        body = json.encode(message)
        check_size(f"the message {message.method} for actor {message.address}", len(body), MAX_MESSAGE_BYTES)
        if has_references(message.args):
            holder = message_holder(message)
            turn.uploads.append(holder.name)
            await self._direct.payloads.store_references(message.args, holder)
        turn.tell(message.address, body)

    # -- operations that take effect immediately

    async def upload(self, task_id: str, args: Raw) -> None:
        await self._direct.upload(task_id, args)

    async def cancel(self, task_id: str, *, name: str = "", result_ttl: float | None = None) -> Cancellation:
        return await self._direct.cancel(task_id, name=name, result_ttl=result_ttl)

    async def where(self, task_id: str) -> TaskStatus:
        return await self._direct.where(task_id)

    async def flow_steps(self, flow_id: str, start: int) -> list[StepStatus]:
        return await self._direct.flow_steps(flow_id, start)

    async def call(self, function: str, args: Raw, timeout_s: float) -> Raw:
        return await self._direct.call(function, args, timeout_s)

    async def read_actor(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        return await self._direct.read_actor(address, known, timeout_s)

    async def actor_keys(self, path: str, cursor: str) -> KeyPage:
        return await self._direct.actor_keys(path, cursor)

    async def nodes(self, label: str | None) -> list[Node]:
        return await self._direct.nodes(label)
