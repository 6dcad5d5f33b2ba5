"""Run a service's tasks, handlers and background jobs for `fogactors worker`, `fogactors up` and in-process mode."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Collection
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import TYPE_CHECKING

import anyio

from fogactors.core import ActorSystem, Backoff, ChildSpec
from fogactors.errors import StoreError
from fogactors.features.messaging import EventBus, RPCServer, Session
from fogactors.features.messaging.event import group_queue
from fogactors.roles import background
from fogactors.runtime.connect import open_session
from fogactors.service.actors import serve_actors
from fogactors.service.connection import current_host
from fogactors.store.sites import SUBSCRIPTIONS
from fogactors.tasks.payloads.client import Payloads
from fogactors.tasks.resources import injected

if TYPE_CHECKING:
    from fogactors.runtime.program import Program
    from fogactors.service.service import Service


@asynccontextmanager
async def serve(service: Service, program: Program, store: str | None) -> AsyncGenerator[None]:
    """Run a service's tasks, schedules, handlers, actors and background jobs, and drain them on exit.

    Args:
        service: The service. Its resources must be open.
        program: The program that supervises the service's executors.
        store: See `serve_messages`.
    """
    internals = service.internals
    settings = program.settings
    is_alone = program.context.executor(program.tier).runs_everything
    labels = None if is_alone else (settings.node.name, *settings.node.labels)
    async with AsyncExitStack() as stack:
        if internals.has_messaging or internals.actor_types:
            session = await stack.enter_async_context(open_session(settings, f"{service.name}-events"))
            session.payloads = Payloads(program.clients.store, settings.payloads, settings.timings, scope=service.name)
            actors = serve_actors(
                service,
                program.system,
                session,
                program.clients.store,
                session.payloads,
                node=settings.node.name,
                labels=labels,
                now=program.context.now,
                budget=program.context.budget,
                idempotency_ttl_s=settings.store.idempotency_ttl_s,
                unknown_for_s=settings.tasks.unknown_for_s,
            )
            await stack.enter_async_context(actors)
            await stack.enter_async_context(serve_messages(service, session, store, settings.tasks.unknown_for_s))

        if any(handler.group for handler in internals.event_handlers):
            list_subscriptions = partial(_list_subscriptions, service, program)
            factory = partial(background.CoroutineActor, list_subscriptions)
            await program.system.start(ChildSpec(id=f"subscriptions-{service.name}", factory=factory))
        if internals.registry.names():
            await program.serve(service.name, internals.registry, service.schedules.declared(settings.schedules))
            await program.wait_ready(service.name)
        if program.context.part.number <= 1:  # A background job runs in only one of a worker's processes.
            await start_background(service, program.system, program.context.backoff, labels)
        yield
        await program.drain()  # Tasks drain first, because they may need the handlers, remote functions and actors.


async def _list_subscriptions(service: Service, program: Program) -> None:
    """Record the service's event queues in the store, so that site gateways can avoid overflowing them."""
    store = program.clients.store
    timings = program.settings.timings
    grouped = [handler for handler in service.internals.event_handlers if handler.group]
    members = {f"{handler.pattern} {group_queue(handler.group, handler.pattern)}" for handler in grouped}
    while True:
        with suppress(StoreError):
            recorded = await store.members(SUBSCRIPTIONS)
            for member in sorted(members - recorded):
                await store.join(SUBSCRIPTIONS, member)
        await anyio.sleep(timings.idle_s(timings.placement_poll_s))


@asynccontextmanager
async def serve_messages(
    service: Service, session: Session, store: str | None, unknown_for_s: float
) -> AsyncGenerator[None]:
    """Handle a service's events and remote calls, and wait for running handlers on exit.

    Args:
        service: The service. Its resources must be open.
        session: The broker connection.
        store: The URL of the store in which workers record handled events, or `None` if this is the only worker.
        unknown_for_s: How long an event waits for a compatible worker if this worker's handler cannot decode the
            event's data, in seconds.
    """
    async with AsyncExitStack() as stack:
        if service.internals.event_handlers:  # A service without handlers may lack the broker permissions for events.
            host = current_host.get()
            handled = host.handled_events if host else None
            bus = EventBus(session, source=service.name, store=store, unknown_for_s=unknown_for_s, handled=handled)
            await stack.enter_async_context(bus)
            for subscription in service.internals.event_handlers:
                await bus.subscribe(
                    subscription.pattern, subscription.handler, group=subscription.group, **subscription.options
                )
        for function in service.internals.functions.values():
            server = RPCServer(session, function.name, concurrency=function.concurrency)
            server.register_handler(function.fn, by_name=True)
            await stack.enter_async_context(server)
            await server.start()
        yield


async def start_background(
    service: Service, system: ActorSystem, backoff: Backoff, labels: Collection[str] | None = None
) -> None:
    """Start a service's background jobs.

    Args:
        service: The service. Its resources must be open.
        system: The actor system that runs the jobs.
        backoff: The delays between restarts.
        labels: The worker's labels and node name, or `None` to start every job.
    """
    for job in service.internals.background_jobs.values():
        if labels is not None and job.on not in (None, *labels):
            continue
        spec = job.target
        if callable(spec):
            factory = partial(background.CoroutineActor, injected(spec, job.uses))
            spec = ChildSpec(id="coroutine", factory=factory, restart="transient", shutdown_s=job.shutdown_s)
        tree = background.tree(f"{service.name}.{job.name}", spec, backoff)
        await system.start(tree, context=service.internals.connection.lend())
