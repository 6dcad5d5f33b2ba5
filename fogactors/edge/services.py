"""The client that a program at an edge site uses for a service that runs at the center."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import takewhile
from typing import Any

from msgspec import Raw, json

from fogactors.edge.client import LocalClient, SiteSubmitter, ask_relay
from fogactors.errors import TaskResultError, UsageError
from fogactors.features.actors.sender import Sender
from fogactors.features.actors.store import MAYBE_LOST, KeyPage
from fogactors.features.actors.turn import ActorSnapshot
from fogactors.features.flows.define import Flow
from fogactors.features.flows.model import ResultPage
from fogactors.features.flows.relayed import FlowOutline, RelayedSubmission
from fogactors.features.messaging.rpc_client import RPCClient
from fogactors.payloads.references import has_references
from fogactors.runtime.config.settings import Settings
from fogactors.service.client.base import RelayClient
from fogactors.service.nodes import Node
from fogactors.store import Store
from fogactors.tasks.define.stream import StreamPage
from fogactors.tasks.requests import CENTER
from fogactors.tasks.run.interception import relayed
from fogactors.wire.calls import from_json
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import ActorMessage, ActorReply, RpcReply, RpcRequest, TaskMessage
from fogactors.wire.operations import CallRequest, Operation
from fogactors.wire.work import actor_queue, work_topology
lazy from fogactors.features.history.index import TaskFilter
lazy from fogactors.features.history.search import TaskSummary
lazy from fogactors.features.limits.manage import KnownLimit, LimitClient
lazy from fogactors.features.schedules.manage import ScheduleClient


class SiteSender(Sender):
    """A sender that adds each `tell` to the site's backlog, and relays each `ask`."""

    async def ask(self, message: ActorMessage) -> ActorReply:
        body = await ask_relay(self._store, CallRequest("ask", json.encode(message), message.timeout_s))
        return decode(body, ActorReply)

    def _next_batch(self) -> list[Any]:
        """Return the next batch. A message with files is sent alone, because an unsendable file fails its batch."""
        calls = super()._next_batch()
        without_files = list(takewhile(lambda call: not has_references(call.item[1].encode()), calls))
        return without_files or calls[:1]

    async def _send_batch(self, unsent: list[Any]) -> None:
        await self._queue_batch(unsent)


@dataclass(eq=False, repr=False, kw_only=True)
class SiteRPCClient(RPCClient):
    """A client that relays its calls through the site's store."""

    store: Store

    async def _ask(self, request: RpcRequest) -> RpcReply:
        body = await ask_relay(self.store, CallRequest("rpc", encode(request), request.timeout_s))
        return decode(body, RpcReply)


class SiteClient(RelayClient, LocalClient):
    """A client that adds new work to the site's backlog, and relays the operations that need a reply.

    It does not relay submissions as a child process does, because they must be saved while the uplink is down.
    """

    is_forwarded = True
    create_submitter = SiteSubmitter

    def rejection(self, action: str) -> UsageError:
        return UsageError(
            f"service {self.service} runs at the center, so an edge site cannot {action}; "
            "submit a central task that does this"
        )

    async def _request(self, operation: Operation, returns: Any) -> Any:
        return from_json(await ask_relay(self.store, operation), returns)

    async def signal(self, task_id: str, name: str, value: bytes) -> None:
        raise self.rejection("send a signal to its tasks")

    async def read_stream(self, task_id: str, run: str, number: int, timeout: float) -> StreamPage:
        raise self.rejection("read the streams of its tasks")

    # -- flows

    async def new_flow_id(self) -> str:
        return self.submitter.new_id() + FLOW

    def flow_submission[R](self, flow: Flow[R], flow_id: str) -> RelayedSubmission[R]:
        return RelayedSubmission(flow, flow_id, self._forward_flow)

    async def _forward_flow(self, outline: FlowOutline) -> None:
        """Add a flow to the backlog, as a task that has the flow's ID and contains its nodes."""
        args = Raw(json.encode({"nodes": outline.nodes}))
        priorities = {decode(bytes(node.task), TaskMessage).priority for node in outline.nodes if node.name}
        priority = priorities.pop() if len(priorities) == 1 else "normal"
        with relayed((outline.headers, outline.traceparent)):
            await self.submitter.submit_raw(outline.name, args, task_id=outline.id, priority=priority)

    async def flow_results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        # The gateway adds the results of a gather to the flow's result, unless they have expired.
        raise TaskResultError(f"the results of flow {flow_id} have expired")

    async def resume_flow(self, flow_id: str) -> bool:
        is_resumed = await super().resume_flow(flow_id)
        await self.store.delete_result(flow_id)  # The site's copy of the failure is out of date.
        await self.store.reuse_id(flow_id)
        return is_resumed

    # -- remote functions and durable actors

    async def create_sender(self, settings: Settings, now: Callable[[], datetime] | None) -> Sender:
        backlog = work_topology(actor_queue(self.service).partition(".")[2], levels=True)
        await self.session.bus.declare(backlog)
        location = (settings.store.url, CENTER)
        ttl_s = settings.store.idempotency_ttl_s
        return SiteSender(self.service, self.store, self.session.bus, location, self.session.timings, ttl_s, now)

    def _create_rpc_client(self) -> SiteRPCClient:
        return SiteRPCClient(self.session, store=self.store)

    async def read_actor(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        if known is not None:
            raise UsageError(f"an edge site cannot wait for the central actor {address}; ask it periodically instead")
        return ActorSnapshot(MAYBE_LOST, self.store.clock.now(), 0.0)  # A site may not read states, so it must ask.

    async def actor_keys(self, path: str, cursor: str) -> KeyPage:
        raise self.rejection("list its actors")

    async def hold_result(self, holder: str, task_id: str, seconds: float) -> None:
        """Do nothing. The center cannot wake a site's actors, so they poll for their outcomes."""

    async def release_results(self, holder: str) -> None:
        """Do nothing, because no results are held."""

    # -- administration

    def schedules(self) -> ScheduleClient:
        raise self.rejection("manage its schedules")

    def limits(self, declared: Sequence[KnownLimit]) -> LimitClient:
        raise self.rejection("manage its limits")

    async def find_tasks(self, wanted: TaskFilter, limit: int) -> list[TaskSummary]:
        raise self.rejection("search its history")

    async def nodes(self, label: str | None) -> list[Node]:
        raise self.rejection("list its nodes")
