"""The clients for the flows, durable actors and remote functions of a central service. See also `client`."""

from __future__ import annotations

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast

from msgspec import Raw, json

from fogactors.bus.base import Delivery
from fogactors.edge.client import ask_relay
from fogactors.edge.protocol import CallRequest, FlowRequest
from fogactors.errors import TaskResultError
from fogactors.features.actors.sender import Sender
from fogactors.features.flows.relayed import RelayedFlows
from fogactors.features.messaging.rpc_client import RPCClient
from fogactors.store import Store
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.interception import relayed
from fogactors.tasks.process.frames import FlowOperation, QueryFlow, ReserveFlow, SubmitFlow
from fogactors.wire.calls import from_json
from fogactors.wire.codec import JSON, decode, encode
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import ActorMessage, ActorReply, RpcRequest
from fogactors.wire.topology import Topology
from fogactors.wire.work import actor_queue, work_topology


def site_flows(service: str, submitter: Submitter) -> RelayedFlows:
    """Return the client for flows. A flow is forwarded as a task that contains the flow's ID and nodes."""
    store = submitter.components.store

    async def perform(operation: FlowOperation, returns: Any) -> Any:
        match operation:
            case ReserveFlow():
                return submitter.new_id() + FLOW
            case SubmitFlow():
                nodes = Raw(json.encode({"nodes": list(map(Raw, operation.nodes))}))
                with relayed(operation.stamp):
                    return await submitter.submit_raw(operation.name, nodes, task_id=operation.flow_id)
            case QueryFlow(method="results"):  # The gateway adds the results of a gather to the flow's result.
                raise TaskResultError(f"the results of flow {operation.flow_id} have expired")
            case QueryFlow():
                request = FlowRequest(service, cast("Any", operation.method), operation.flow_id, operation.args)
                body = await ask_relay(store, request)
                reply = from_json(body, returns)
                if operation.method == "resume":  # The site's copy of the failure is out of date.
                    await store.delete_result(operation.flow_id)
                    await store.reuse_id(operation.flow_id)
                return reply

    return RelayedFlows(service, perform)


class SiteSender(Sender):
    """A sender that adds each `tell` to the site's backlog, and relays each `ask`."""

    @staticmethod
    def topology(service: str) -> Topology:
        """Return the backlog's queue, which the caller must declare."""
        return work_topology(actor_queue(service).partition(".")[2], levels=True)

    async def send(self, message: ActorMessage) -> ActorReply | None:
        if not message.timeout_s:
            return await super().send(message)
        body = await ask_relay(self._store, CallRequest("ask", json.encode(message), message.timeout_s))
        return decode(body, ActorReply)

    async def _send_batch(self, unsent: list[Any]) -> None:
        await self._queue_batch(unsent)


@dataclass(eq=False, repr=False, kw_only=True)
class SiteRPCClient(RPCClient):
    """A client that relays its calls through the site's store."""

    store: Store

    async def _ask(self, request: RpcRequest) -> Delivery:
        body = await ask_relay(self.store, CallRequest("rpc", encode(request), request.timeout_s))
        return cast("Delivery", SimpleNamespace(body=body, content_type=JSON))
