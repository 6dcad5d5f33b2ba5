"""The part of a `Service` that applications do not use: its definitions, its connection and its client."""

import itertools
import os
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import cached_property, partial
from pathlib import Path
from typing import Any, cast

from msgspec import Raw, Struct

from fogactors.errors import TaskDefinitionError, UsageError
from fogactors.features.actors.turn import current_turn
from fogactors.parts import required
from fogactors.service.connection import ServiceConnection
from fogactors.tasks.define.devices import needs_label
from fogactors.tasks.define.handle import Handle
from fogactors.tasks.define.registry import Registry
from fogactors.tasks.define.resources import Resource, Use
from fogactors.tasks.define.task import TaskCall, TaskDef, Work, call_advice, call_of
from fogactors.tasks.run.interception import sending
from fogactors.tasks.slot import is_child_process, offloadable_task
from fogactors.util.durations import Duration, to_seconds
from fogactors.util.entropy import random_hex
from fogactors.wire.signatures import Function
from fogactors.wire.topology import EVENTS
lazy from fogactors.features.actors.define import ActorClient, ActorType
lazy from fogactors.features.flows.define import Flow, chain
lazy from fogactors.features.flows.handle import FlowHandle
lazy from fogactors.features.flows.model import FlowState, ResultPage, StepStatus
lazy from fogactors.features.flows.returned import outline
lazy from fogactors.features.flows.submit import FlowSubmission
lazy from fogactors.features.messaging.event import Event, create_event, event_of
lazy from fogactors.features.messaging.events import checked_prefetch
lazy from fogactors.features.messaging.rpc_reply import decode_reply
lazy from fogactors.runtime.config.settings import Settings, load
lazy from fogactors.runtime.discovery import find_program_config
lazy from fogactors.service.actors import ServiceActors
lazy from fogactors.service.background import BackgroundJob
lazy from fogactors.service.client.base import Client
lazy from fogactors.service.client.child import ChildClient, perform
lazy from fogactors.service.client.direct import DirectClient
lazy from fogactors.service.client.turn import TurnClient
lazy from fogactors.service.eligibility import Eligibility
lazy from fogactors.service.link import open_link
lazy from fogactors.service.rpc import RemoteFunction
lazy from fogactors.service.service import Service
lazy from fogactors.tasks.client.bulk import MAX_IN_FLIGHT, submit_all
lazy from fogactors.tasks.define.stream import StreamPage
lazy from fogactors.tasks.define.task import RelayTarget
lazy from fogactors.tasks.run.devices import Devices
lazy from fogactors.tasks.run.process.frames import ServiceOperation
lazy from fogactors.wire.messages import TaskResult
lazy from fogactors.wire.operations import Cancellation, TaskStatus


class ServiceSubscription(Struct, frozen=True):
    """A function registered with `Service.on`."""

    pattern: str
    handler: Callable[..., Any]
    uses: dict[str, Use]
    group: str
    options: dict[str, Any]

    def validate(self) -> None:
        """Check the handler's options and annotations without opening its resources. Raises `ConfigError`."""
        checked_prefetch(self.options["concurrency"], None, to_seconds(self.options["time_limit"]))
        function = Function(self.handler)
        function.subject = f"handler {function.name} of {self.pattern}"
        function.pop_injected(Use)
        function.data_decoder(Event).validate()


class ServiceInternals:
    """The state of a `Service`, and the operations that the rest of fogactors performs on it.

    Tasks and handles hold this object instead of the service, so that the protocols that they require
    (`SubmitsTasks`, `TaskClient` and `FlowClient`) are not part of the service's public API.

    Attributes:
        title: The name of the service in error messages.
        origin: The directory in which the search for the service's `actors.toml` and `fogactors up` instance starts.
        guest_jobs: The background jobs for workers that import the service, but do not run it.
        connects_in_child: Whether a child process opens its own connections instead of using those of its worker.
    """

    def __init__(self, service: Service, origin: Path) -> None:
        self.service = service
        self.name = service.name
        self.title = f"service {self.name}" if self.name else "default_service"

        self.registry = Registry()
        self.event_handlers: list[ServiceSubscription] = []
        self.functions: dict[str, RemoteFunction[..., Any, Any]] = {}
        self.background_jobs: dict[str, BackgroundJob] = {}
        self.guest_jobs: dict[str, BackgroundJob] = {}
        self.actor_types: dict[str, ActorType] = {}
        self.all_resources: list[Resource[Any]] = []

        self.connection = ServiceConnection(self.title, self._open_link)
        self.origin = origin
        self.connects_in_child = False

    # -- definitions

    @property
    def has_messaging(self) -> bool:
        """Whether the service has any event handlers or remote functions."""
        return bool(self.event_handlers or self.functions)

    def resources(self, worker: Eligibility | None = None) -> list[Resource[Any]]:
        """Return the resources that a worker opens at startup. By default, the worker runs everything.

        These are the resources of its work, except for tasks with `process=True`, and those that no work uses.
        """
        own, _ = self._used_by(worker)
        in_workers, in_children = self._used_by(None)
        return [each for each in self.all_resources if each in own or each not in in_workers | in_children]

    def child_resources(self, worker: Eligibility) -> list[Resource[Any]]:
        """Return the resources that only a worker's child processes open, excluding those that need a device."""
        own, in_children = self._used_by(worker)
        return [each for each in self.all_resources if each in in_children - own and not each.per_device]

    def _used_by(self, worker: Eligibility | None) -> tuple[set[Resource[Any]], set[Resource[Any]]]:
        """Return the resources that a worker's work uses in the worker process, and in child processes."""
        placed = [
            *((None, handler.uses) for handler in self.event_handlers),
            *((each.on, each.uses) for each in (*self.functions.values(), *self.background_jobs.values())),
            *((actor.on, method.uses) for actor in self.actor_types.values() for method in actor.methods.values()),
        ]
        own = {use.resource for on, uses in placed if worker is None or worker.accepts(on) for use in uses.values()}
        in_children: set[Resource[Any]] = set()
        for task in self.registry.definitions():
            if worker is None or worker.can_run(task):
                (in_children if task.mode == "process" else own).update(task.resources.values())
        return own, in_children

    def on_demand_resources(self, devices: Devices, worker: Eligibility) -> set[Resource[Any]]:
        """Return those of `resources_on` that a worker needs only if a submission overrides a task's placement."""
        return set(self.resources_on(devices, excluded=self.resources(worker)))

    def resources_on(self, devices: Devices, excluded: Collection[Resource[Any]] = ()) -> list[Resource[Any]]:
        """Return `resources`, with a copy of each per-device resource for each device on which a task may need it."""
        resources: dict[Resource[Any], None] = {}
        tasks = [task for task in self.registry.definitions() if task.mode != "process" and task.settings.needs]
        for resource in self.resources():
            if resource in excluded:
                continue
            if not resource.per_device:
                resources[resource] = None
                continue
            for task in tasks:
                if resource in task.resources.values() and devices.slots(task.settings.needs):
                    resources |= dict.fromkeys(map(resource.on, devices.candidates(*task.settings.needs[0])))
        return list(resources)

    # -- the connection

    def load_settings(self) -> Settings:
        """Load the settings of the service's project, without looking for a broker. Raises `ConfigError`."""
        return load(find_program_config(self.origin), os.environ, default_ok=True)

    @property
    def is_relayed(self) -> bool:
        """Whether this is a child process whose worker performs the service's operations."""
        return is_child_process() and not self.connects_in_child

    def _open_link(self) -> AbstractAsyncContextManager[DirectClient]:
        if self.is_relayed:
            raise UsageError(f"{self.title} has no connection in a child process; use a task without process=True")
        return open_link(self.service)

    def use[T](self, operation: Callable[[Client], Awaitable[T]]) -> Awaitable[T]:
        """Run an operation with the client for the caller's context. See `fogactors.service.client`."""
        if self.is_relayed:
            return operation(ChildClient(self.name))
        turn = current_turn()
        if turn is not None:
            return self.connection.run(lambda direct: operation(TurnClient(direct, turn)))
        offloadable = offloadable_task()
        if offloadable is not None:
            return required("use_offloadable", "offload=True")(self, offloadable, operation)
        return self.connection.run(operation)

    def send[T](self, operation: Callable[[Client], Awaitable[T]]) -> Awaitable[T]:
        """Run an operation that creates work, which an actor's query must not do. See `use`."""
        turn = current_turn()
        if turn is not None and self.is_relayed:  # Only queries run in a child process.
            raise UsageError(f"a query of actor {turn.address} cannot send anything; remove @query from the method")
        return self.use(operation)

    async def perform(self, operation: ServiceOperation) -> object:
        """Perform an operation for a task in a child process, and return the result to send to the task."""
        return await self.send(partial(perform, operation))

    # -- submitting

    async def submit[R](self, task: TaskDef[..., R] | TaskCall[R] | Flow[R], /, *args: Any, **kwargs: Any) -> Handle[R]:
        """Submit a task or a flow. See `Service.submit`."""
        if isinstance(task, Work) and not isinstance(task, TaskCall):
            return await self.submit_flow(task, *args, **kwargs)
        call = call_of(task, args, kwargs)
        if call.task.returns_flow:  # Only a step can be replaced by a flow.
            return await self.submit(chain(call))
        self.check_owner(call.task)
        handle = await self.send(lambda client: client.submit(call))
        return handle.of(self)

    async def submit_flow[R](self, flow: Flow[R], /, *args: object, **kwargs: object) -> FlowHandle[R]:
        """Submit a flow. See `Flow.submit` and `submission`."""
        if flow.first is None:
            return await flow.submit()
        submission = await self.submission(flow, *args, **kwargs)
        await self.use(lambda _: submission.run())
        return submission.handle(self)

    async def submit_many[R](self, calls: Iterable[TaskCall[R] | Flow[R]]) -> list[Handle[R]]:
        """Submit several tasks and flows. See `Service.submit_many`."""
        if isinstance(calls, Work):
            raise TaskDefinitionError(f"submit_many takes a list, not {calls!r:.80}; use submit instead")
        remaining = map(self._checked, calls)
        flows: list[Flow[R]] = []

        def until_first_flow() -> Iterator[TaskCall[R]]:
            for work in remaining:
                if not isinstance(work, TaskCall):
                    flows.append(work)
                    return
                yield work

        # Some clients submit calls faster in batches than one at a time.
        leading = await self.send(lambda client: client.submit_many(until_first_flow()))
        handles = [handle.of(self) for handle in leading]
        if not flows:
            return handles
        in_flight = MAX_IN_FLIGHT if current_turn() is None else 1  # An actor's messages keep their order.
        return await submit_all(self._submit_one, itertools.chain(flows, remaining), handles, in_flight)

    async def _submit_one[R](self, work: TaskCall[R] | Flow[R]) -> Handle[R]:
        if not isinstance(work, TaskCall):
            return await self.submit_flow(work)
        handle = await self.send(lambda client: client.submit(work))
        return handle.of(self)

    def _checked[R](self, work: TaskCall[R] | Flow[R]) -> TaskCall[R] | Flow[R]:
        if isinstance(work, TaskCall):
            self.check_owner(work.task)
        elif not isinstance(work, Work):  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TaskDefinitionError(f"submit_many takes calls and flows, not {work!r:.80}; {call_advice(work)}")
        return work

    async def submit_each[R](self, task: TaskDef[..., R], /, *args: Any, **kwargs: Any) -> dict[str, Handle[R]]:
        """Submit a task once for each node. See `TaskDef.submit_each`."""
        self.check_owner(task)
        encoded = call_of(task, args, kwargs).args
        names = [node.name for node in await self.service.nodes(task.settings.on)]
        if task.settings.needs:
            equipped = {node.name for node in await self.service.nodes(needs_label(task.settings.needs))}
            names = [name for name in names if name in equipped]
        handles = await self.submit_many(TaskCall(task.for_node(name), encoded) for name in names)
        return dict(zip(names, handles, strict=True))

    async def reserve_id(self, work: Work[Any]) -> str:
        """Return an ID with which a call or a flow can be submitted more than once. See `Context.run`."""
        if isinstance(work, TaskCall) and not work.task.returns_flow:
            return work.task.settings.id or f"run-{random_hex(16)}"
        return await self.send(lambda client: client.new_flow_id())

    async def submit_reserved(self, work: Work[Any], work_id: str) -> str:
        """Submit a call or a flow with a reserved ID. Return that ID or, for a duplicate, that of the original task."""
        if isinstance(work, TaskCall) and not work.task.returns_flow:
            handle = await self.submit(TaskCall(work.task.options(id=work_id), work.args))
            return handle.id
        flow = chain(work) if isinstance(work, TaskCall) else cast("Flow[Any]", work)
        await self.send(lambda client: client.flow_submission(flow, work_id).run(is_repeatable=True))
        return work_id

    def check_owner(self, task: TaskDef[..., Any]) -> None:
        """Raise an error if the task belongs to another service, because it would be sent to the wrong workers."""
        owner = getattr(task, "service", None)
        if isinstance(owner, ServiceInternals) and owner is not self:
            raise TaskDefinitionError(f"task {task.name} belongs to {owner.title}; use that service instead")

    # -- the operations of task handles

    async def wait(self, task_id: str, timeout: Duration) -> TaskResult:
        """Wait for a task to finish, and return its outcome. See `Handle.outcome`."""
        return await self.use(lambda client: client.wait(task_id, to_seconds(timeout)))

    async def peek(self, task_id: str) -> TaskResult | None:
        """Return the outcome of a task or a flow, or `None` if it has not finished."""
        return await self.use(lambda client: client.peek(task_id))

    async def signal(self, task_id: str, name: str, value: bytes) -> None:
        """Send a signal to a task. See `Handle.signal`."""
        await self.send(lambda client: client.signal(task_id, name, value))

    async def read_stream(self, task_id: str, run: str, number: int, timeout: float) -> StreamPage:
        """Wait for the next items of a task's stream. See `Handle.stream`."""
        return await self.use(lambda client: client.read_stream(task_id, run, number, timeout))

    async def fetch(self, value: Raw) -> object:
        """Download the payloads of a result, and return an object that keeps them in the cache."""
        return await self.use(lambda client: client.fetch(value))

    async def read_many(self, task_ids: list[str]) -> list[TaskResult]:
        """Return the stored results of several tasks, without waiting. See `prefetch.ReadMany`."""
        return await self.use(lambda client: client.read_many(task_ids))

    async def cancel(self, task_id: str, *, name: str = "", result_ttl: float | None = None) -> Cancellation:
        """Cancel a queued or running task. See `Handle.cancel`."""
        return await self.use(lambda client: client.cancel(task_id, name=name, result_ttl=result_ttl))

    async def where(self, task_id: str) -> TaskStatus:
        """Return the status of a task. See `Handle.status`."""
        return await self.use(lambda client: client.where(task_id))

    # -- flows

    def flow(self, flow_id: str) -> FlowHandle[Any]:
        """Return a handle for an existing flow. `Handle.result` uses it to follow a flow that a task has returned."""
        return FlowHandle(flow_id, self)

    def restore_flow[R](self, task: TaskDef[..., R], flow_id: str) -> FlowHandle[R]:
        """Rebuild the handle of a submitted task that returns a flow."""
        return FlowHandle(flow_id, self, name=task.name, returns=task.returns)

    def outline(self, task: TaskDef[..., Any], returned: Work[Any]) -> object:
        """Convert the flow or call that a task has returned."""
        return outline(task, returned)

    async def submission[R](self, flow: Flow[R], /, *args: object, **kwargs: object) -> FlowSubmission[R]:
        """Prepare the submission of a flow without starting it.

        Raises:
            TaskDefinitionError: Arguments were passed, or the flow's first task belongs to another service.
        """
        if args or kwargs:
            raise TaskDefinitionError(f"{flow.name} takes no arguments; pass them to its first step with .call(...)")
        if flow.first is not None:
            self.check_owner(flow.first)

        async def prepare(client: Client) -> FlowSubmission[R]:
            flow_id = await client.new_flow_id()
            return client.flow_submission(flow, flow_id)

        return await self.send(prepare)

    async def flow_state(self, flow_id: str) -> FlowState | None:
        """Return the state of a flow. See `FlowStore.state`."""
        return await self.use(lambda client: client.flow_state(flow_id))

    async def flow_results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        """Return a page of a node's results. See `FlowStore.results`."""
        return await self.use(lambda client: client.flow_results(flow_id, node, start))

    async def flow_steps(self, flow_id: str, start: int) -> list[StepStatus]:
        """Return a page of a flow's steps. See `FlowStore.steps`."""
        return await self.use(lambda client: client.flow_steps(flow_id, start))

    async def resume_flow(self, flow_id: str) -> bool:
        """Resume a failed flow. See `FlowHandle.resume`."""
        return await self.send(lambda client: client.resume_flow(flow_id))

    # -- events, remote functions and actors

    async def publish(self, event_type: str, data: Any, event_id: str | None = None) -> Event[Any]:
        """Publish an event. See `Service.publish`."""
        event = create_event(self.name, event_type, data, event_id)
        async with sending(event, EVENTS):
            await self.send(lambda client: client.publish(event))
        return event_of(event, data)

    async def call(self, service: str, request: Raw, *, timeout: float, returns: Any) -> Any:
        """Call a remote function. See `RPCClient.call`."""
        value = await self.use(lambda client: client.call(service, request, timeout))
        return decode_reply(service, value, returns)

    @cached_property
    def actor_client(self) -> ActorClient:
        """The client through which references to the service's actors send messages."""
        return ServiceActors(self)


def internals_of(service: RelayTarget) -> ServiceInternals:
    """Return a task's service with its full interface, which the `tasks` package cannot import."""
    if not isinstance(service, ServiceInternals):
        raise TaskDefinitionError(f"{service.name} is not a Service; define the task with `@service.task`")
    return service
