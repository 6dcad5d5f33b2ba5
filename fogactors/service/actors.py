"""Connect durable actors to their service: route messages, publish the outboxes, and run the host."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import anyio
from msgspec import Raw

from fogactors.bus.base import PUBLISH_TIMEOUT_S, Message
from fogactors.core import Backoff, ChildSpec, SupervisorSpec
from fogactors.errors import ActorDead, BusUnavailable, ConfigError, FogError, PayloadLost, StoreUnavailable
from fogactors.features.actors.fallback import FallbackConsumer, FallbackQueue
from fogactors.features.actors.files import FILES
from fogactors.features.actors.host import RELEASE_S, Host, HostConfig
from fogactors.features.actors.store import ActorStore
from fogactors.features.actors.turn import FLOW_KIND, OUTGOING, RELEASE_KIND, ActorSnapshot, current_turn
from fogactors.payloads.index import event_holder, unsent_holder
from fogactors.payloads.references import has_references
from fogactors.roles.background import CoroutineActor
from fogactors.service.internals import internals_of
from fogactors.tasks.continuity import ContinuityGuard
from fogactors.tasks.deadletter import publish_dead_letter
from fogactors.tasks.define.registry import services
from fogactors.tasks.define.task import Work
from fogactors.tasks.define.tiers import Amount
from fogactors.tasks.run.capacity import Budget
from fogactors.tasks.run.interception import sending
from fogactors.util.tracing import correlation_id
from fogactors.wire.codec import decode
from fogactors.wire.messages import ActorMessage, ActorReply, DeadLetter, EventMessage
from fogactors.wire.topology import DLX, EVENTS
lazy from fogactors.features.actors.define import Method
lazy from fogactors.features.actors.outcomes import TaskFailure
lazy from fogactors.features.messaging import Session
lazy from fogactors.payloads.client import Payloads
lazy from fogactors.runtime.program import Program
lazy from fogactors.service import outcomes
lazy from fogactors.service.client.direct import DirectClient
lazy from fogactors.service.eligibility import Eligibility
lazy from fogactors.service.internals import ServiceInternals
lazy from fogactors.service.outcomes import read_outcome, submit_awaited
lazy from fogactors.service.service import Service

_BACKOFF: Final = Backoff(max_s=2.0)


class ServiceActors:
    """The `ActorClient` of a service."""

    def __init__(self, service: ServiceInternals) -> None:
        self._service = service

    async def tell(self, message: ActorMessage) -> None:
        """Send a message to one of the service's actors, or add it to the caller's turn."""
        turn = current_turn()
        if turn is not None:
            sender_service = turn.address.partition("/")[0]
            if sender_service != self._service.name:
                await _check_same_store(_find(sender_service), self._service)
        message.correlation_id = correlation_id()
        async with sending(message, message.address):
            await self._service.send(lambda client: client.tell(message))

    async def ask(self, message: ActorMessage) -> ActorReply:
        """Send a message to one of the service's actors, and return the reply."""
        message.correlation_id = correlation_id()
        async with sending(message, message.address):
            return await self._service.send(lambda client: client.ask(message))

    async def read(self, address: str, known: str | None, timeout_s: float) -> ActorSnapshot:
        """Return an actor's record. See `Sender.read`."""
        return await self._service.use(lambda client: client.read_actor(address, known, timeout_s))

    async def submit(self, work: Work[Any], succeeded: Method, failed: Method, holder: str) -> tuple[str, str]:
        """Add work to the caller's turn, and return its service and ID."""
        return await submit_awaited(self._service, work, succeeded, failed, holder)


async def _check_same_store(own: ServiceInternals, other: ServiceInternals) -> None:
    async def locate(client: DirectClient) -> object:
        return None if client.actors is None else client.actors.location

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
    return internals_of(service)


async def _publish(own: ServiceInternals, session: Session, message: ActorMessage) -> None:
    """Publish a message from an outbox. Its submit hooks have already run in the turn."""
    kind, _, name = message.method.partition(" ")
    body = bytes(message.args)
    if not session.bus.is_open and kind != RELEASE_KIND:
        raise BusUnavailable("the broker is unavailable")
    if kind == OUTGOING[DeadLetter]:
        await publish_dead_letter(session.bus, DLX, decode(body, DeadLetter), timeout=PUBLISH_TIMEOUT_S)
        return

    async def publish(client: DirectClient) -> None:
        if kind == OUTGOING[EventMessage]:
            await _publish_event(client, body)
        elif kind == RELEASE_KIND:
            await _release(client, message.holder or "")
        else:
            await outcomes.publish_work(client, message, is_flow=kind == FLOW_KIND)

    service = own if name == own.name else _find(name)
    await service.connection.run(publish)


async def _publish_event(client: DirectClient, body: bytes) -> None:
    """Publish an event from an outbox.

    A site releases the `event` holder if it rejects the event, so the `unsent` holder keeps the files for a retry.
    """
    event = decode(body, EventMessage)
    with suppress(PayloadLost):  # This may be a retry after a crash. Otherwise, the handlers report the loss.
        await client.payloads.store_references(event.data, event_holder(event.event_id))
    outgoing = Message(body, type="event", correlation_id=event.correlation_id)
    await client.ensure_groups(event)
    await client.session.publish(EVENTS, event.event_type, outgoing, mandatory=False)
    if has_references(event.data):
        await client.payloads.release(unsent_holder(event.event_id).name)


async def _release(client: DirectClient, holder: str) -> None:
    if holder.startswith(FILES):
        await client.payloads.index.release(holder)
    else:
        await client.release_results(holder)


async def _read_outcome(
    own: ServiceInternals, name: str, task_id: str, holder: str
) -> tuple[str, Raw | TaskFailure | None]:
    try:
        service = own if name == own.name else _find(name)
        return await read_outcome(service, task_id, holder)
    except StoreUnavailable, BusUnavailable:  # The timer will poll again.
        return task_id, None


@asynccontextmanager
async def serve_actors(
    service: Service, program: Program, session: Session, payloads: Payloads, worker: Eligibility | None
) -> AsyncGenerator[None]:
    """Run a service's durable actors, and wait for running turns on exit.

    Args:
        service: The service. Its resources must be open.
        worker: The work that the worker can run, or `None` to run every actor class.
    """
    types = list(service.internals.actor_types.values())
    if worker is not None:
        types = [actor_type for actor_type in types if worker.accepts(actor_type.on)]
    if not types:
        yield
        return
    for actor_type in types:
        actor_type.validate()

    settings = program.settings
    store = program.context.store
    idempotency_ttl_s = settings.store.idempotency_ttl_s
    fallback = FallbackQueue(service.name, session.bus)
    config = HostConfig(
        service=service.name,
        node=settings.node.name,
        types=types,
        store=store,
        continuity=ContinuityGuard(store, session.bus, session.timings, has_actors=True),
        payloads=payloads,
        publish=partial(_publish, service.internals, session),
        read_outcome=partial(_read_outcome, service.internals),
        has_backlog=fallback.has_backlog,
        budget=program.context.budget or Budget(Amount(1, 1)),
        now=program.context.now,
        idempotency_ttl_s=idempotency_ttl_s,
        unknown_for_s=settings.tasks.unknown_for_s,
        timings=session.timings,
        **(program.overrides.actor_host if program.overrides else {}),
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
    root = await program.system.start(tree, context=service.internals.connection.lend())
    try:
        yield
    finally:
        with anyio.CancelScope(shield=True), suppress(ActorDead):  # The host's shutdown timeout bounds this wait.
            await program.system.stop(root)
