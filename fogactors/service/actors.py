"""Connect durable actors to their service: route messages, stage a turn's tasks and events, and run the host."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

import anyio
from msgspec import Raw, json
from msgspec.structs import replace

from fogactors.bus.base import PUBLISH_TIMEOUT_S, Message
from fogactors.core import ActorSystem, Backoff, ChildSpec, SupervisorSpec
from fogactors.errors import ActorDead, BusUnavailable, ConfigError, FogError, StoreUnavailable, UsageError
from fogactors.features.actors.context import required_turn
from fogactors.features.actors.fallback import FallbackConsumer, FallbackQueue
from fogactors.features.actors.host import RELEASE_S, Host, HostConfig
from fogactors.features.actors.store import ActorStore
from fogactors.features.actors.turn import (
    FLOW_KIND,
    MAX_MESSAGE_BYTES,
    OUTGOING,
    RELEASE_KIND,
    ActorSnapshot,
    Turn,
    check_size,
    current_turn,
)
from fogactors.features.messaging.events import create_event, event_of
from fogactors.roles.background import CoroutineActor
from fogactors.tasks.capacity import Budget
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.deadletter import publish_dead_letter
from fogactors.tasks.interception import sending
from fogactors.tasks.payloads.index import Holder
from fogactors.tasks.process.target import services
from fogactors.tasks.task import TaskCall, TaskDef, call_of
from fogactors.tasks.tiers import Amount
from fogactors.util.tracing import correlation_id
from fogactors.wire.codec import decode, encode
from fogactors.wire.messages import ActorMessage, ActorReply, DeadLetter, EventMessage
from fogactors.wire.topology import DLX, EVENTS

if TYPE_CHECKING:
    from fogactors.features.actors.define import Method
    from fogactors.features.actors.outcomes import TaskFailure
    from fogactors.features.flows.define import Flow
    from fogactors.features.messaging import Session
    from fogactors.features.messaging.event import Event
    from fogactors.service.internals import ServiceInternals
    from fogactors.service.link import Link
    from fogactors.service.service import Service
    from fogactors.store import Store

_BACKOFF: Final = Backoff(max_s=2.0)


class ServiceActors:
    """The `ActorClient` of a service."""

    def __init__(self, service: ServiceInternals) -> None:
        self._service = service

    async def send(self, message: ActorMessage) -> ActorReply | None:
        """Send a message to one of the service's actors, or add it to the caller's turn."""
        service = self._service
        message.correlation_id = correlation_id()
        turn = current_turn()
        async with sending(message, message.address):
            if turn is None:
                return await service.connection.run(lambda link: link.send_to_actor(message), creates_work=True)
            if message.idempotency_key:
                raise UsageError("a message that a turn sends is delivered exactly once; remove its idempotency_key")
            sender_service = turn.address.partition("/")[0]
            if sender_service != service.name:
                await _check_same_store(_find(sender_service), service)

            message.depth = turn.message.depth + 1
            message.sent_ms = turn.clock.latest_ms()
            body = json.encode(message)
            check_size(f"the message {message.method} for actor {message.address}", len(body), MAX_MESSAGE_BYTES)
            turn.tell(message.address, body)
            return None

    async def read(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        """Return an actor's record. See `Sender.read`."""
        return await self._service.connection.run(lambda link: link.read_actor(address, known, timeout_s))

    async def submit(self, work: object, succeeded: Method, failed: Method, holder: str) -> tuple[str, str]:
        """Add work to the caller's turn, and return its service and ID."""
        from fogactors.service.outcomes import check_work

        task = check_work(work, succeeded, failed)
        turn = required_turn("ctx")
        if task is None:
            empty_flow = await cast("Flow[Any]", work).submit()
            return self._service.name, empty_flow.id
        service = cast("ServiceInternals", task.service)

        async def submit(link: Link) -> str:
            staged = TurnLink(service.name, link, turn, holder)
            if isinstance(work, TaskCall):
                handle = await staged.submit(cast("TaskCall[Any]", work))
                return handle.id
            return await staged.submit_flow(cast("Flow[Any]", work))

        work_id = await service.connection.run(submit)
        return service.name, work_id


async def _check_same_store(own: ServiceInternals, other: ServiceInternals) -> None:
    async def locate(link: Link) -> object:
        return None if link.actors is None else link.actors.location

    own_location = await own.connection.run(locate)
    other_location = await other.connection.run(locate)
    if own_location != other_location:
        raise ConfigError(
            f"the actors of services {own.name} and {other.name} are in different stores, so a turn cannot commit a "
            f"message to {other.name}; submit a task of {other.name} that sends the message"
        )


def _find(name: str) -> ServiceInternals:
    service = services.get(name)
    if service is None:
        raise ConfigError(f"the worker has not imported service {name}; import it at the top of the actor's module")
    return cast("ServiceInternals", service)


class TurnLink:
    """The replacement for a service's `Link` and its `Submitter` during a turn. It adds messages to the turn."""

    def __init__(self, service: str, link: Link, turn: Turn, holder: str | None = None) -> None:
        self._service = service
        self._link = link
        self._turn = turn
        self._holder = holder
        self.submitter = self

    def __getattr__(self, name: str) -> NoReturn:
        raise UsageError(
            f"actor {self._turn.address}: a turn can only commit messages, tasks, flows and events; move other "
            "operations, such as changing a schedule, to a task"
        )

    async def submit(self, task: TaskDef[..., Any] | TaskCall[Any], /, *args: Any, **kwargs: Any) -> Handle[Any]:
        (handle,) = await self.submit_many([call_of(task, args, kwargs)])
        return handle

    async def submit_many(self, calls: Iterable[TaskCall[Any]]) -> list[Handle[Any]]:
        handles: list[Handle[Any]] = []
        for call in calls:
            task = self._link.submitter.validate(call)
            async with sending(task, task.origin or ""):
                await self._link.submitter.store_payloads(task)
                self._turn.publish(self._service, task.id, task, self._holder)
            handles.append(Handle(task.id, call.task, self._link.submitter.results, name=task.name))
        return handles

    async def submit_flow(self, flow: Flow[Any]) -> str:
        from fogactors.service.outcomes import stage_flow

        message = await stage_flow(self._link, flow)
        self._turn.enqueue(replace(message, method=f"{FLOW_KIND} {self._service}", holder=self._holder), ".flows")
        return message.id

    async def publish(self, source: str, event_type: str, data: Any) -> Event[Any]:
        event = create_event(source, event_type, data)
        async with sending(event, EVENTS):
            await self._link.session.attach(event, "data", Holder(f"event {event.event_id}", "event"))
            check_size(f"event {event_type}", len(encode(event)), self._link.session.max_body)
            self._turn.publish(self._service, event.event_id, event)
        return event_of(event, data)


async def _publish(own: ServiceInternals, session: Session, message: ActorMessage) -> None:
    """Publish a message from an outbox. Its submit hooks have already run in the turn."""
    kind, _, name = message.method.partition(" ")
    body = bytes(message.args)
    if not session.bus.is_open and kind != RELEASE_KIND:
        raise BusUnavailable("the broker is unavailable")
    if kind == OUTGOING[DeadLetter]:
        await publish_dead_letter(session.bus, DLX, decode(body, DeadLetter), timeout=PUBLISH_TIMEOUT_S)
        return

    async def publish(link: Link) -> None:
        from fogactors.service import outcomes

        if kind == OUTGOING[EventMessage]:
            event = decode(body, EventMessage)
            outgoing = Message(body, type="event", correlation_id=event.correlation_id)
            await link.session.publish(EVENTS, event.event_type, outgoing, mandatory=False)
        elif kind == RELEASE_KIND:
            await outcomes.release(link, message.holder or "")
        else:
            await outcomes.publish_work(link, message, is_flow=kind == FLOW_KIND)

    service = own if name == own.name else _find(name)
    await service.connection.run(publish)


async def _read_outcome(
    own: ServiceInternals, name: str, task_id: str, holder: str
) -> tuple[str, Raw | TaskFailure | None]:
    from fogactors.service.outcomes import read_outcome

    try:
        service = own if name == own.name else _find(name)
        return await read_outcome(service, task_id, holder)
    except (StoreUnavailable, BusUnavailable):  # The timer will poll again.
        return task_id, None


@asynccontextmanager
async def serve_actors(
    service: Service,
    system: ActorSystem,
    session: Session,
    store: Store,
    *,
    node: str,
    labels: Collection[str] | None,
    now: Callable[[], datetime],
    budget: Budget | None,
    idempotency_ttl_s: float,
    unknown_for_s: float,
    **test_options: Any,
) -> AsyncGenerator[None]:
    """Run a service's durable actors, and wait for running turns on exit.

    Args:
        service: The service. Its resources must be open.
        labels: The worker's labels and node name, or `None` to run every actor class.
        budget: The capacity that the process's executors share, if they share one.
        **test_options: The `HostConfig` fields that only the test kit sets.
    """
    types = list(service.internals.actor_types.values())
    if labels is not None:
        types = [actor_type for actor_type in types if actor_type.on in (None, *labels)]
    if not types:
        yield
        return
    for actor_type in types:
        actor_type.validate()

    fallback = FallbackQueue(service.name, session.bus)
    config = HostConfig(
        service=service.name,
        node=node,
        types=types,
        store=store,
        publish=partial(_publish, service.internals, session),
        read_outcome=partial(_read_outcome, service.internals),
        has_backlog=fallback.has_backlog,
        budget=budget or Budget(Amount(1, 1)),
        now=now,
        idempotency_ttl_s=idempotency_ttl_s,
        unknown_for_s=unknown_for_s,
        timings=session.timings,
        **test_options,
    )

    async def connect() -> None:
        """Connect the service now, because turns need the connection to validate tasks during a broker outage."""
        with suppress(FogError):
            await service.internals.connection.run(lambda _: anyio.lowlevel.checkpoint())

    # The host does not depend on the broker link, so turns continue while the broker is unavailable.
    children = (
        ChildSpec(id="connect", factory=lambda: CoroutineActor(connect), restart="temporary"),
        ChildSpec(id="host", factory=lambda: Host(config), shutdown_s=session.timings.event_drain_s + RELEASE_S + 1),
    )
    declaration = session.declaration(fallback.topology, store)
    consumer = partial(FallbackConsumer, fallback, ActorStore(store, idempotency_ttl_s), declaration, session.timings)
    await session.start(ChildSpec(id="actors", factory=consumer))
    tree = SupervisorSpec(id=f"actors-{service.name}", children=children, exceeded="pause", backoff=_BACKOFF)
    root = await system.start(tree, context=service.internals.connection.lend())
    try:
        yield
    finally:
        with anyio.CancelScope(shield=True), suppress(ActorDead):  # The host's shutdown timeout bounds this wait.
            await system.stop(root)
