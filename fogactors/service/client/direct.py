"""The client of a process that is connected to the service's broker and store."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import cached_property
from typing import Any, ClassVar

import anyio
from msgspec import Raw

from fogactors.bus.base import CONNECT_TIMEOUT_S, PUBLISH_TIMEOUT_S, Message
from fogactors.bus.commands import CommandClient
from fogactors.errors import (
    BusUnavailable,
    CallTimeout,
    ConfigError,
    IdempotencyConflict,
    MailboxFull,
    MessageTooLarge,
    QueueFull,
    StoreFull,
)
from fogactors.features import messaging
from fogactors.features.messaging.groups import OwnGroups
from fogactors.features.messaging.session import Connected, Session
from fogactors.parts import hooks
from fogactors.payloads.client import Payloads
from fogactors.payloads.index import Holder
from fogactors.payloads.references import has_references
from fogactors.payloads.values import pinned
from fogactors.service.client.base import Client
from fogactors.store import Store
from fogactors.tasks.client.submitter import Submitter
from fogactors.tasks.deadletter import from_input, publish_dead_letter
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.run.interception import relayed
from fogactors.tasks.slot import waiting
from fogactors.wire.codec import encode
from fogactors.wire.sites import UplinkStatus
from fogactors.wire.topology import DLX
lazy from fogactors.features.actors.files import message_holder, reply_holder
lazy from fogactors.features.actors.sender import Sender
lazy from fogactors.features.actors.store import ActorStore, KeyPage
lazy from fogactors.features.actors.turn import ActorSnapshot
lazy from fogactors.features.flows.define import Flow
lazy from fogactors.features.flows.model import FlowState, ResultPage, StepStatus
lazy from fogactors.features.flows.relayed import FlowOutline
lazy from fogactors.features.flows.submit import FlowSubmission, FlowSubmitter
lazy from fogactors.features.history.index import TaskFilter
lazy from fogactors.features.history.search import TaskSearch, TaskSummary
lazy from fogactors.features.limits.manage import KnownLimit, LimitClient
lazy from fogactors.features.schedules.manage import ScheduleClient
lazy from fogactors.features.steps.signals import send_signal
lazy from fogactors.features.streams.reader import StreamReader
lazy from fogactors.runtime.config.settings import Settings
lazy from fogactors.service.nodes import Node, live_nodes
lazy from fogactors.tasks.define.stream import StreamPage
lazy from fogactors.wire.messages import ActorMessage, ActorReply, EventMessage, TaskMessage, TaskResult

# A dataclass resolves the names in its annotations, but not those in an alias, so these imports stay lazy.
type _Actors = Sender | None
type _Scheduler = ScheduleClient | None
type _Events = messaging.EventBus | None
type _Calls = messaging.RPCClient | None


@dataclass
class DirectClient(Client):
    """A client that holds a service's connections, and supports every operation.

    Attributes:
        service: The name of the service.
        store: The store that holds the results and schedules.
        stack: The exit stack for the clients that are opened on first use.
        actors: The sender for the service's durable actors, if it has any.
        scheduler: The client for schedules. By default, it is created on first use.
        only_node: The node that runs every task, if the whole system runs in this process.
        hidden_arguments: The value of `[console] hide`.
        drain: A function that waits for the work running in this process, if it has workers.
        own_groups: The queues of the service's event handlers.
    """

    is_forwarded: ClassVar[bool] = False
    """Whether the service's work is forwarded to another broker, which has its queues and its workers."""
    create_submitter: ClassVar[Callable[..., Submitter]] = Submitter

    service: str
    submitter: Submitter
    session: Session
    store: Store
    stack: AsyncExitStack
    actors: _Actors = None
    scheduler: _Scheduler = None
    only_node: Node | None = None
    hidden_arguments: tuple[str, ...] = ()
    drain: Callable[[], Awaitable[None]] | None = None
    own_groups: OwnGroups = field(default_factory=OwnGroups)
    _events: _Events = None
    _calls: _Calls = None
    _opening: anyio.Lock = field(default_factory=anyio.Lock)

    @property
    def payloads(self) -> Payloads:
        """The client for the payload store."""
        return self.submitter.components.payloads

    # -- tasks

    def __post_init__(self) -> None:
        """Use the kernel's own methods for the operations that it implements."""
        self.submit = self.submitter.submit
        self.submit_many = self.submitter.submit_many
        self.submit_raw = self.submitter.submit_raw
        self.wait = self.submitter.results.wait
        self.read_many = self.submitter.results.read_many
        self.fetch = self.submitter.results.fetch
        self.cancel = self.submitter.results.cancel
        self.where = self.submitter.results.where

    async def validate(self, name: str, **options: Any) -> TaskMessage:
        return self.submitter.validate_raw(name, **options)

    async def peek(self, task_id: str) -> TaskResult | None:
        return await self.submitter.results.peek(task_id)

    async def signal(self, task_id: str, name: str, value: bytes) -> None:
        await send_signal(self.store, self.peek, task_id, name, value)

    @cached_property
    def _streams(self) -> StreamReader:
        return StreamReader(self.store, self.submitter.results)

    async def read_stream(self, task_id: str, run: str, number: int, timeout: float) -> StreamPage:
        return await self._streams.read(task_id, run, number, timeout)

    async def upload(self, task_id: str, args: Raw) -> None:
        await self.payloads.store_references(args, Holder(task_id))
        if has_references(args):
            await self.payloads.index.mark_outbox(self.service, "uploaded", self.store.clock.now().timestamp())

    # -- flows

    @cached_property
    def _flows(self) -> FlowSubmitter:
        return FlowSubmitter(self.submitter)

    async def new_flow_id(self) -> str:
        return await self._flows.new_id()

    def flow_submission[R](self, flow: Flow[R], flow_id: str) -> FlowSubmission[R]:
        return self._flows.submission(flow, flow_id)

    async def flow_state(self, flow_id: str) -> FlowState | None:
        return await self._flows.flow_state(flow_id)

    async def flow_results(self, flow_id: str, node: int, start: int) -> ResultPage | None:
        return await self._flows.advancer.flows.results(flow_id, node, start)

    async def flow_steps(self, flow_id: str, start: int) -> list[StepStatus]:
        return await self._flows.flow_steps(flow_id, start)

    async def resume_flow(self, flow_id: str) -> bool:
        return await self._flows.resume_flow(flow_id)

    # -- events and remote functions
    #
    # Their clients are opened on first use, because the broker user may lack permission for either feature.

    async def publish(self, event: EventMessage) -> None:
        if self._events is None:
            async with self._opening:
                self._events = self._events or await self._open(messaging.EventBus(self.session, source=self.service))
        await self.ensure_groups(event)
        await self._events.publish_message(event)

    async def ensure_groups(self, event: EventMessage) -> None:
        """Declare the queues of the service's handlers for an event, in case no worker has started them yet."""
        await self.own_groups.ensure(self.session.bus, self.store, event.event_type, PUBLISH_TIMEOUT_S)

    async def call(self, function: str, args: Raw, timeout_s: float) -> Raw:
        # Release the calling task's slot during the wait, because the remote function may need that slot.
        return await waiting(lambda: self._call(function, args, timeout_s))

    async def _call(self, function: str, args: Raw, timeout_s: float) -> Raw:
        if self._calls is not None:
            return await self._calls.call_raw(function, args, timeout_s)
        with anyio.move_on_after(timeout_s):  # Opening the client counts toward the timeout.
            async with self._opening:
                self._calls = self._calls or await self._open(self._create_rpc_client())
            return await self._calls.call_raw(function, args, timeout_s)
        if self._calls is None:
            raise BusUnavailable(f"call to {function}: the request could not be sent within {timeout_s:g} s")
        raise CallTimeout(f"call to {function}: no reply within {timeout_s:g} s; the handler may have run")

    def _create_rpc_client(self) -> messaging.RPCClient:
        return messaging.RPCClient(self.session)

    async def _open[C: Connected](self, client: C) -> C:
        with anyio.move_on_after(CONNECT_TIMEOUT_S):
            await self.session.bus.wait_open()
        return await self.stack.enter_async_context(client)

    # -- durable actors

    async def create_sender(self, settings: Settings, now: Callable[[], datetime] | None) -> Sender:
        """Return a sender for the service's actors. The caller must open it."""
        ttl_s = settings.store.idempotency_ttl_s
        return Sender(self.service, self.store, self.session.bus, settings.store.url, self.session.timings, ttl_s, now)

    async def tell(self, message: ActorMessage) -> None:
        await self._send_with_files(self._sender(message.address).tell, message)

    async def ask(self, message: ActorMessage) -> ActorReply:
        reply = await self._send_with_files(self._sender(message.address).ask, message)
        if has_references(reply.value):
            _pins = await self.payloads.fetch(reply.value)
            reply.value = pinned(reply.value)
            if not message.idempotency_key:  # Otherwise, a later ask may receive the same reply.
                await self.payloads.release(reply_holder(message, 0).name)
        if has_references(message.args):  # No local turn releases the files of a duplicate or of a site's ask.
            await self.payloads.release(message_holder(message).name)
        return reply

    async def _send_with_files[R](self, send: Callable[[ActorMessage], Awaitable[R]], message: ActorMessage) -> R:
        if not has_references(message.args):
            return await send(message)
        holder = message_holder(message)
        await self.payloads.store_references(message.args, holder)
        try:
            return await send(message)
        except IdempotencyConflict, MailboxFull, MessageTooLarge, QueueFull:
            # After any other error, the message may still be handled.
            await self.payloads.release(holder.name)
            raise

    async def read_actor(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        return await self._sender(address).read(address, known, timeout_s)

    async def actor_keys(self, path: str, cursor: str) -> KeyPage:
        return await ActorStore(self.store).keys(path, cursor)

    def _sender(self, address: str) -> Sender:
        if self.actors is None:
            raise ConfigError(f"actor {address} was defined after its service connected; import it earlier")
        return self.actors

    # -- administration

    @cached_property
    def commands(self) -> CommandClient:
        """The client for control commands. It is shared, because its reply queue lasts as long as the connection."""
        commands = CommandClient(self.session.bus)
        self.stack.push_async_callback(commands.close)
        return commands

    def schedules(self) -> ScheduleClient:
        if self.scheduler is None:
            self.scheduler = ScheduleClient(self.store)
        return self.scheduler

    def limits(self, declared: Sequence[KnownLimit]) -> LimitClient:
        return LimitClient(self.store, self.service, self.submitter.results.cancel_without_reply, declared)

    @cached_property
    def _search(self) -> TaskSearch:
        search = TaskSearch(self.store, self.hidden_arguments)
        self.stack.push_async_callback(search.aclose)
        return search

    async def find_tasks(self, wanted: TaskFilter, limit: int) -> list[TaskSummary]:
        components = self.submitter.components
        if components.history is None:
            raise ConfigError(
                "cannot search for tasks without a history; use `fogactors up` or Redis with [history] retention_s "
                "above 0, or `testing(history=True)` in a test"
            )
        await self.submitter.write_history()  # The caller expects to find the tasks that it has just submitted.
        return await self._search.find(wanted, components.now(), limit, components.routes.queue_patterns)

    async def nodes(self, label: str | None) -> list[Node]:
        if self.only_node is not None:
            return [self.only_node]
        return await live_nodes(self.store, self.service, label)

    async def dead_letter(self, name: str, body: bytes, error: Exception) -> None:
        dead_letter = from_input(name, body, error, self.submitter.components.now())
        await publish_dead_letter(self.session.bus, DLX, dead_letter, timeout=PUBLISH_TIMEOUT_S)

    async def uplink(self) -> UplinkStatus | None:
        return None

    # -- the work that a `DeferringClient` has saved
    #
    # Its submit hooks have already run. These methods are safe to repeat after an error or a crash.

    async def publish_task(self, task: TaskMessage) -> str:
        """Publish a task. Return its ID or, if it is a duplicate, that of the original task."""
        with relayed((task.headers, task.traceparent)):
            handle = await self.submitter.resubmit(Message(encode(task)), redirect=True)
        return handle.id

    async def publish_flow(self, outline: FlowOutline) -> None:
        """Store a flow and start it, unless it has already finished or was cancelled."""
        if await self.store.result(outline.id) is not None:
            return
        submission = outline.prepare(self.flow_submission)
        for batch in submission.batches():  # `run` would fail the flow after an error.
            await submission.add(batch)

    async def hold_result(self, holder: str, task_id: str, seconds: float) -> None:
        """Keep a task's result from expiring until `release_results` is called, or for at most `seconds`."""
        with suppress(StoreFull):  # `fogactors status` reports a rejected hold.
            await self.store.holds.hold(holder, [task_id], seconds)

    async def release_results(self, holder: str) -> None:
        """Release the results held by `hold_result`, so that they can expire."""
        await self.store.holds.release(holder, self.submitter.components.result_ttl_s)


async def client_class(store: Store, routes: TaskRoutes) -> type[DirectClient]:
    """Return the class of the client for some queues. A part may select it, if the store is embedded."""
    if store.transport.is_embedded:
        for select in hooks("client_class"):
            return await select(store, routes)
    return DirectClient
