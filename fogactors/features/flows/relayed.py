"""Submit and read flows through another process: the worker of a task's child process, or an edge site's gateway."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from typing import Any, Generic, TypeVar

from fogactors.features.flows.advance import as_task
from fogactors.features.flows.define import Flow, Outlined, Plan
from fogactors.features.flows.handle import FlowClient, FlowHandle
from fogactors.features.flows.model import FlowHead, FlowNode, FlowState, ResultPage, StepStatus
from fogactors.features.flows.returned import outline_nodes
from fogactors.features.flows.submit import FlowSubmitter
from fogactors.tasks.interception import relayed, sending, submit_in_worker
from fogactors.tasks.process.frames import FlowOperation, QueryFlow, ReserveFlow, Stamp, SubmitFlow
from fogactors.util.clock import utc_now
from fogactors.util.tracing import correlation_id
from fogactors.wire.codec import decode

R = TypeVar("R")
Request = Callable[[FlowOperation, Any], Awaitable[Any]]
"""A function that sends an operation to the worker, and decodes the reply as the given type."""


class RelayedFlows:
    """The stand-in for `FlowSubmitter`, its advancer and its store."""

    def __init__(self, service: str, request: Request) -> None:
        self.service = service
        self.request = request
        self.advancer = self
        self.flows = self

    async def new_id(self) -> str:
        return await self.request(ReserveFlow(self.service), str)

    async def submission(self, flow: Flow[R], flow_id: str = "") -> RelayedSubmission[R]:
        if not flow_id:
            flow_id = await self.new_id()
        return RelayedSubmission(self, flow, flow_id)

    async def state(self, flow_id: str) -> FlowState | None:
        return await self.request(QueryFlow(self.service, "state", flow_id), FlowState | None)

    async def results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        return await self.request(QueryFlow(self.service, "results", flow_id, (node, start)), ResultPage | None)

    async def steps(self, flow_id: str, start: int) -> list[StepStatus]:
        return await self.request(QueryFlow(self.service, "steps", flow_id, (start,)), list[StepStatus])

    async def resume(self, flow_id: str) -> bool:
        return await self.request(QueryFlow(self.service, "resume", flow_id), bool)


class RelayedSubmission(Generic[R]):
    """The stand-in for `Submission`. It sends the whole flow as one batch."""

    def __init__(self, flows: RelayedFlows, flow: Flow[R], id_: str) -> None:
        self._flows = flows
        self._plan = Plan(flow)
        head = FlowHead(id=id_, name=flow.name, created=utc_now(), correlation_id=correlation_id() or id_)
        self._whole = as_task(head)
        self._name = flow.name
        self.hooks = sending(self._whole, flow.name, is_flow=True)

    @property
    def stamp(self) -> Stamp:
        return self._whole.headers, self._whole.traceparent

    def load(self) -> None:
        """Do nothing, because the receiver checks the steps."""

    async def run(self) -> None:
        async with self.hooks:
            await self.add(next(self.batches()))

    def batches(self) -> Iterator[list[bytes]]:
        yield outline_nodes(self._plan)

    async def add(self, nodes: list[bytes]) -> None:
        await self._flows.request(SubmitFlow(self._flows.service, self._whole.id, self._name, nodes, self.stamp), None)

    async def abort(self, error: BaseException) -> None:
        """Do nothing, because the worker aborts a flow that it fails to submit."""

    def handle(self, service: FlowClient) -> FlowHandle[R]:
        return FlowHandle(self._whole.id, service, name=self._name, returns=self._plan.returns)


async def perform(operation: FlowOperation, flows: FlowSubmitter) -> object:
    """Perform an operation in the worker, and return a result that can be encoded as JSON."""
    match operation:
        case ReserveFlow():
            return await flows.new_id()
        case SubmitFlow():
            flow = Outlined(operation.name, [decode(node, FlowNode) for node in operation.nodes])
            with relayed(operation.stamp):
                submission = await flows.submission(flow, operation.flow_id)
            return await submit_in_worker(submission.run)
        case QueryFlow(method="resume"):
            return await flows.advancer.resume(operation.flow_id)
        case QueryFlow():
            return await getattr(flows.advancer.flows, operation.method)(operation.flow_id, *operation.args)
