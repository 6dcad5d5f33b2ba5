"""Connect durable actors to their service: route messages, stage a turn's tasks and events, and run the host."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection, Iterable
from contextlib import asynccontextmanager, suppress
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, cast

import anyio
from msgspec import json

from fogactors.actors.fallback import FallbackConsumer
from fogactors.actors.host import RELEASE_S, Host, HostConfig
from fogactors.actors.turn import MAX_MESSAGE_BYTES, OUTGOING, Turn, check_size, current_turn
from fogactors.bus.base import PUBLISH_TIMEOUT_S, Message
from fogactors.core import ActorSystem, Backoff, ChildSpec, SupervisorSpec
from fogactors.errors import ActorDead, BusUnavailable, ConfigError, FogError
from fogactors.messaging.events import create_event, event_of
from fogactors.payloads.index import Holder
from fogactors.roles.background import CoroutineActor
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.deadletter import publish_dead_letter
from fogactors.tasks.interception import relayed, sending
from fogactors.tasks.process.target import services
from fogactors.tasks.task import TaskCall, TaskDef, call_of
from fogactors.util.tracing import correlation_id
from fogactors.wire.codec import decode, encode
from fogactors.wire.messages import ActorMessage, ActorReply, DeadLetter, EventMessage, TaskMessage
from fogactors.wire.topology import DLX, EVENTS

if TYPE_CHECKING:
    from fogactors.messaging import Session
    from fogactors.messaging.event import Event
    from fogactors.service.link import Link
    from fogactors.service.service import Service
    from fogactors.store import Store

_BACKOFF: Final = Backoff(max_s=2.0)


async def send(service: Service, message: ActorMessage) -> ActorReply | None:
    """Send a message to one of a service's actors, or add it to the caller's turn."""
    message.correlation_id, turn = correlation_id(), current_turn()
    async with sending(message, message.address):
        if turn is None:
            return await service.connection.run(lambda link: link.send_to_actor(message), creates_work=True)
        if message.idempotency_key:
            raise ConfigError("a message that a turn sends is delivered exactly once; remove its idempotency_key")
        if (own := turn.address.partition("/")[0]) != service.name:
            await _check_same_store(_find(own), service)
        message.depth = turn.depth + 1
        body = json.encode(message)
        check_size(f"the message {message.method} for actor {message.address}", len(body), MAX_MESSAGE_BYTES)
        turn.tell(message.address, body)
        return None


async def _check_same_store(own: Service, other: Service) -> None:
    async def locate(link: Link) -> object:
        return link.actors and link.actors.location

    if await own.connection.run(locate) != await other.connection.run(locate):
        raise ConfigError(
            f"the actors of services {own.name} and {other.name} are in different stores, so a turn cannot commit a "
            f"message to {other.name}; submit a task of {other.name} that sends the message"
        )


def _find(name: str) -> Service:
    if (service := services.get(name)) is None:
        raise ConfigError(f"the worker has not imported service {name}; import it at the top of the actor's module")
    return cast("Service", service)


class TurnLink:
    """The replacement for a service's `Link` and its `Submitter` during a turn. It adds messages to the turn."""

    def __init__(self, service: str, link: Link, turn: Turn) -> None:
        self._service, self._link, self._turn = service, link, turn
        self.submitter = self

    def __getattr__(self, name: str) -> NoReturn:
        raise ConfigError(
            f"actor {self._turn.address}: a turn can only commit messages, tasks and events; move other operations, "
            "such as starting a flow or changing a schedule, to a task"
        )

    async def submit(self, task: TaskDef[..., Any] | TaskCall[Any], /, *args: Any, **kwargs: Any) -> Handle[Any]:
        return (await self.submit_many([call_of(task, args, kwargs)]))[0]

    async def submit_many(self, calls: Iterable[TaskCall[Any]]) -> list[Handle[Any]]:
        handles: list[Handle[Any]] = []
        for call in calls:
            task = self._link.submitter.validate(call)
            async with sending(task, task.origin or ""):
                await self._link.submitter.store_payloads(task)
                self._turn.publish(self._service, task.id, task)
            handles.append(Handle(task.id, call.task, self._link.submitter, name=task.name))
        return handles

    async def publish(self, source: str, event_type: str, data: Any) -> Event[Any]:
        event = create_event(source, event_type, data)
        async with sending(event, EVENTS):
            await self._link.session.attach(event, "data", Holder(f"event {event.event_id}", "event"))
            check_size(f"event {event_type}", len(encode(event)), self._link.session.max_body)
            self._turn.publish(self._service, event.event_id, event)
        return event_of(event, data)


async def _publish(own: Service, session: Session, message: ActorMessage) -> None:
    """Publish a message from an outbox. Its submit hooks have already run in the turn."""
    if not session.bus.is_open:
        raise BusUnavailable("the broker is unavailable")
    (kind, _, name), body = message.method.partition(" "), bytes(message.args)
    if kind == OUTGOING[DeadLetter]:
        return await publish_dead_letter(session.bus, DLX, decode(body, DeadLetter), timeout=PUBLISH_TIMEOUT_S)

    async def publish(link: Link) -> None:
        if kind == OUTGOING[EventMessage]:
            event = decode(body, EventMessage)
            outgoing = Message(body, type="event", correlation_id=event.correlation_id)
            await link.session.publish(EVENTS, event.event_type, outgoing, mandatory=False)
        else:
            task = decode(body, TaskMessage)
            with relayed((task.headers, task.traceparent)):
                await link.submitter.resubmit(Message(body), redirect=True)

    return await (own if name == own.name else _find(name)).connection.run(publish)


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
    unknown_for_s: float,
    skips_retry_delays: bool = False,
) -> AsyncGenerator[None]:
    """Run a service's durable actors, and wait for running turns on exit.

    Args:
        service: The service. Its resources must be open.
        labels: The worker's labels and node name, or `None` to run every actor class.
    """
    types = [each for each in service.actor_types.values() if labels is None or each.on in (None, *labels)]
    if not types:
        yield
        return
    for each in types:
        each.ready()
    config = HostConfig(
        service=service.name,
        node=node,
        types=types,
        store=store,
        publish=partial(_publish, service, session),
        now=now,
        unknown_for_s=unknown_for_s,
        timings=session.timings,
        skips_retry_delays=skips_retry_delays,
    )

    async def connect() -> None:
        """Connect the service now, because turns need the connection to validate tasks during a broker outage."""
        with suppress(FogError):
            await service.connection.run(lambda _: anyio.lowlevel.checkpoint())

    # The host does not depend on the broker link, so turns continue while the broker is unavailable.
    children = (
        ChildSpec(id="connect", factory=lambda: CoroutineActor(connect), restart="temporary"),
        ChildSpec(id="host", factory=lambda: Host(config), shutdown_s=session.timings.event_drain_s + RELEASE_S + 1),
    )
    await session.start(ChildSpec(id="actors", factory=lambda: FallbackConsumer(service.name, session.bus, store)))
    tree = SupervisorSpec(id=f"actors-{service.name}", children=children, exceeded="pause", backoff=_BACKOFF)
    root = await system.start(tree, context=service.connection.lend())
    try:
        yield
    finally:
        with anyio.CancelScope(shield=True), suppress(ActorDead):  # The host's shutdown timeout bounds this wait.
            await system.stop(root)
