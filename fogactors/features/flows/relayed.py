"""Submit and read flows through another component, such as a child process's worker or an edge site's gateway."""

from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from msgspec import Struct

from fogactors.features.flows.advance import as_task
from fogactors.features.flows.define import Flow, Outlined, Plan
from fogactors.features.flows.handle import FlowClient, FlowHandle, FlowQueries
from fogactors.features.flows.model import FlowHead, FlowNode
from fogactors.features.flows.returned import draft_nodes
from fogactors.features.flows.submit import FlowSubmission
from fogactors.tasks.run.interception import relayed, sending
from fogactors.util.clock import utc_now
from fogactors.util.tracing import correlation_id
from fogactors.wire.messages import Headers
from fogactors.wire.operations import FlowRequest


class FlowOutline(Struct, frozen=True):
    """A flow that can be submitted without the definitions of its tasks. Its submit hooks have already run."""

    id: str
    name: str
    nodes: list[FlowNode]
    headers: Headers | None = None
    traceparent: str | None = None
    is_repeatable: bool = False

    def prepare(self, create: Callable[[Flow[Any], str], FlowSubmission[Any]]) -> FlowSubmission[Any]:
        """Return the submission that `create` prepares from the flow and its ID. It does not repeat the hooks."""
        with relayed((self.headers, self.traceparent)):
            return create(Outlined(self.name, self.nodes), self.id)


class RelayedSubmission[R]:
    """A `FlowSubmission` that passes the whole flow to the function `send`."""

    def __init__(self, flow: Flow[R], id_: str, send: Callable[[FlowOutline], Awaitable[None]]) -> None:
        self._plan = Plan(flow)
        self._name = flow.name
        self._send = send
        self._is_repeatable = False
        head = FlowHead(id=id_, name=flow.name, created=utc_now(), correlation_id=correlation_id() or id_)
        self._whole = as_task(head)
        self.hooks = sending(self._whole, flow.name, is_flow=True)

    def load(self) -> None:
        """Do nothing, because the receiver checks the steps."""

    async def run(self, *, is_repeatable: bool = False) -> None:
        self._is_repeatable = is_repeatable
        async with self.hooks:
            await self.add(next(self.batches()))

    def batches(self) -> Iterator[list[FlowNode]]:
        yield list(draft_nodes(self._plan))

    async def add(self, batch: list[FlowNode]) -> None:
        whole = self._whole
        await self._send(
            FlowOutline(whole.id, self._name, batch, whole.headers, whole.traceparent, self._is_repeatable)
        )

    async def abort(self, error: BaseException) -> None:
        """Do nothing, because the receiver aborts a flow that it fails to submit."""

    def handle(self, service: FlowClient) -> FlowHandle[R]:
        return FlowHandle(self._whole.id, service, name=self._name, returns=self._plan.returns)


async def query_flow(request: FlowRequest, flows: FlowQueries) -> object:
    """Perform a request from a child process or an edge site, and return a result that can be encoded as JSON."""
    match request.method:
        case "state":
            return await flows.flow_state(request.flow_id)
        case "steps":
            start = request.args[0] if request.args else 1
            return await flows.flow_steps(request.flow_id, start)
        case "resume":
            return await flows.resume_flow(request.flow_id)
