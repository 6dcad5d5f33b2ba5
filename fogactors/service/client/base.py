"""The interface that every client implements."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import Any

from msgspec import Raw

from fogactors.errors import PartiallySubmitted, UsageError, WireError
lazy from fogactors.features.actors.store import KeyPage
lazy from fogactors.features.actors.turn import ActorSnapshot
lazy from fogactors.features.flows.define import Flow
lazy from fogactors.features.flows.model import FlowState, ResultPage, StepStatus
lazy from fogactors.features.flows.submit import FlowSubmission
lazy from fogactors.features.history.index import TaskFilter
lazy from fogactors.features.history.search import TaskSummary
lazy from fogactors.features.limits.manage import KnownLimit, LimitClient
lazy from fogactors.features.schedules.manage import ScheduleClient
lazy from fogactors.service.nodes import Node
lazy from fogactors.tasks.define.handle import Handle
lazy from fogactors.tasks.define.stream import StreamPage
lazy from fogactors.tasks.define.task import TaskCall
lazy from fogactors.wire.messages import ActorMessage, ActorReply, EventMessage, TaskMessage, TaskResult
lazy from fogactors.wire.operations import (
    MAX_ID_LENGTH,
    Cancellation,
    FlowRequest,
    Operation,
    TaskStatus,
)
lazy from fogactors.wire.sites import UplinkStatus


class Client:
    """The operations on one service.

    A subclass overrides the operations that work in its context. Every other operation raises the subclass's
    `rejection`, so a new operation cannot silently have the wrong effect. Procrastinate's `BaseConnector` is similar.
    """

    def rejection(self, action: str) -> UsageError:
        """Return the error for an unsupported action, such as `wait for a task`. It must suggest an alternative."""
        return UsageError(f"cannot {action} in this context; move this operation to an ordinary task")

    # -- submitting tasks

    async def submit[R](self, call: TaskCall[R], /) -> Handle[R]:
        """Submit a task. See `Submitter.submit`."""
        raise self.rejection("submit a task")

    async def submit_many[R](self, calls: Iterable[TaskCall[R]]) -> list[Handle[R]]:
        """Submit several tasks. See `Submitter.submit_many`."""
        handles: list[Handle[R]] = []
        try:
            for call in calls:
                handle = await self.submit(call)
                handles.append(handle)
        except Exception as error:
            text = f"{len(handles)} tasks were submitted before an error occurred: {error}"
            raise PartiallySubmitted(text, handles) from error
        return handles

    async def submit_raw(self, name: str, args: Raw, **options: Any) -> str:
        """Submit a task without its definition, and return its ID. See `Submitter.submit_raw`."""
        raise self.rejection("submit a task")

    async def validate(self, name: str, **options: Any) -> TaskMessage:
        """Return the message that `submit_raw` would publish for a task without arguments."""
        raise self.rejection("submit a task")

    async def upload(self, task_id: str, args: Raw) -> None:
        """Store the payloads of a task that is saved in a database outbox, so that any process can publish it."""
        raise self.rejection("use an outbox")

    # -- the operations of handles

    async def wait(self, task_id: str, timeout: float) -> TaskResult:
        """Wait up to `timeout` seconds for the outcome of a task or a flow. See `Handle.outcome`."""
        raise self.rejection("wait for a task")

    async def peek(self, task_id: str) -> TaskResult | None:
        """Return the outcome of a task or a flow, or `None` if it has not finished. Raises `ResultExpired`."""
        raise self.rejection("wait for a task")

    async def signal(self, task_id: str, name: str, value: bytes) -> None:
        """Send a signal, whose value is JSON. See `Handle.signal`."""
        raise self.rejection("send a signal")

    async def read_stream(self, task_id: str, run: str, number: int, timeout: float) -> StreamPage:
        """Wait up to `timeout` seconds for the items that follow item `number` of a run. See `Handle.stream`."""
        raise self.rejection("read a stream")

    async def read_many(self, task_ids: list[str]) -> list[TaskResult]:
        """Return a subset of these tasks' stored results. This is an optimization; callers `wait` for the rest."""
        return []

    async def fetch(self, value: Raw) -> object:
        """Download the payloads of a result, and return an object that keeps them in the cache."""
        raise self.rejection("download a result")

    async def cancel(self, task_id: str, *, name: str = "", result_ttl: float | None = None) -> Cancellation:
        """Cancel a task or a flow. See `Handle.cancel`."""
        raise self.rejection("cancel a task")

    async def where(self, task_id: str) -> TaskStatus:
        """Return the status of a task or a flow. See `Handle.status`."""
        raise self.rejection("read the status of a task")

    # -- flows

    async def new_flow_id(self) -> str:
        """Return an unused ID for a flow."""
        raise self.rejection("submit a flow")

    def flow_submission[R](self, flow: Flow[R], flow_id: str) -> FlowSubmission[R]:
        """Prepare the submission of a flow, without storing or sending anything."""
        raise self.rejection("submit a flow")

    async def flow_state(self, flow_id: str) -> FlowState | None:
        """Return the state of a flow. See `FlowStore.state`."""
        raise self.rejection("read a flow")

    async def flow_results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        """Return a page of a node's results. See `FlowStore.results`."""
        raise self.rejection("read a flow")

    async def flow_steps(self, flow_id: str, start: int) -> list[StepStatus]:
        """Return a page of a flow's steps. See `FlowStore.steps`."""
        raise self.rejection("read a flow")

    async def resume_flow(self, flow_id: str) -> bool:
        """Resume a failed flow. See `FlowHandle.resume`."""
        raise self.rejection("resume a flow")

    # -- events and remote functions

    async def publish(self, event: EventMessage) -> None:
        """Publish an event. The caller runs the submit hooks."""
        raise self.rejection("publish an event")

    async def call(self, function: str, args: Raw, timeout_s: float) -> Raw:
        """Call a remote function, and return its encoded value, which keeps its payloads in the cache."""
        raise self.rejection("call a remote function")

    # -- durable actors

    async def tell(self, message: ActorMessage) -> None:
        """Send a message to an actor. The caller runs the submit hooks."""
        raise self.rejection("send a message to an actor")

    async def ask(self, message: ActorMessage) -> ActorReply:
        """Send a message like `tell`, and return the reply, which keeps its payloads in the cache."""
        raise self.rejection("ask an actor")

    async def read_actor(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        """Return an actor's record. See `Sender.read`."""
        raise self.rejection("query an actor")

    async def actor_keys(self, path: str, cursor: str) -> KeyPage:
        """Return a page of the keys of an actor class. See `Service.actor_keys`."""
        raise self.rejection("list actors")

    # -- administration

    def schedules(self) -> ScheduleClient:
        """Return the client that manages schedules."""
        raise self.rejection("manage schedules")

    def limits(self, declared: Sequence[KnownLimit]) -> LimitClient:
        """Return the client that manages limits, given those that this process defines."""
        raise self.rejection("manage limits")

    async def find_tasks(self, wanted: TaskFilter, limit: int) -> list[TaskSummary]:
        """Search the history. See `Service.find_tasks`."""
        raise self.rejection("search the history")

    async def nodes(self, label: str | None) -> list[Node]:
        """Return the nodes that run the service. See `Service.nodes`."""
        raise self.rejection("list nodes")

    async def dead_letter(self, name: str, body: bytes, error: Exception) -> None:
        """Store malformed input as a dead letter. See `Service.dead_letter`."""
        raise self.rejection("store a dead letter")

    async def uplink(self) -> UplinkStatus | None:
        """Return the state of the uplink, or `None` outside an edge site."""
        raise self.rejection("read the state of the uplink")


class RelayClient(Client, ABC):
    """A client that sends operations to another process: a child process to its worker, or a site to the center."""

    service: str

    @abstractmethod
    async def _request(self, operation: Operation, returns: Any) -> Any:
        """Send an operation, and return its reply as the given type."""

    async def flow_state(self, flow_id: str) -> FlowState | None:
        return await self._request(FlowRequest(self.service, "state", checked_id(flow_id)), FlowState | None)

    async def flow_steps(self, flow_id: str, start: int) -> list[StepStatus]:
        request = FlowRequest(self.service, "steps", checked_id(flow_id), (start,))
        return await self._request(request, list[StepStatus])

    async def resume_flow(self, flow_id: str) -> bool:
        return await self._request(FlowRequest(self.service, "resume", checked_id(flow_id)), bool)


def checked_id(task_id: str) -> str:
    """Return an ID as a plain string. The worker would stop a child process that sent an invalid one."""
    if not 0 < len(task_id) <= MAX_ID_LENGTH:
        raise WireError(f"invalid ID {task_id!r:.60}: an ID has 1 to {MAX_ID_LENGTH} characters")
    return str.__str__(task_id)


def offload_rejection(task: TaskMessage, action: str) -> UsageError:
    """Return the error for an action that an offloadable task may not perform."""
    return UsageError(
        f"task {task.name} has offload=True, so it cannot {action}, because it may run at the center while its site "
        "is unreachable; pass the data as an argument, or submit a task without offload=True that does this"
    )
