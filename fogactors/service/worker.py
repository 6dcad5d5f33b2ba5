"""Run a service's tasks, handlers and background jobs in a `Program`."""

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext
from functools import partial

from fogactors.core import Backoff, ChildSpec, SupervisorSpec, scopes
from fogactors.core.loops import every
from fogactors.errors import StoreError
from fogactors.features.messaging import EventBus, RPCServer, Session
from fogactors.features.messaging.event import group_queue
from fogactors.payloads.client import Payloads
from fogactors.roles import background
from fogactors.roles.background import run_singleton
from fogactors.service.actors import serve_actors
from fogactors.service.connection import current_host
from fogactors.service.eligibility import Eligibility
from fogactors.service.internals import internals_of
from fogactors.store import Store
from fogactors.store.singletons import JobClaim
from fogactors.store.sites import SUBSCRIPTIONS
from fogactors.tasks.define.registry import services
from fogactors.tasks.define.resources import Use, injected
lazy from fogactors.runtime.program import Program, Workload
lazy from fogactors.service.background import BackgroundJob
lazy from fogactors.service.service import Service


class DeferredStarter:
    """A helper that starts handlers and jobs, and defers those whose resources are not open yet.

    Meanwhile, their events and calls wait in the broker, where other workers can take them.
    """

    def __init__(self) -> None:
        self._deferred: list[Callable[[], Coroutine[object, None, None]]] = []

    async def start(self, start: Callable[[], Awaitable[object]], uses: Mapping[str, Use]) -> None:
        """Call `start` now if the resources are open, and otherwise leave it to `starting_deferred`."""

        async def start_when_open() -> None:
            for use in uses.values():
                await use.resource.wait_until_started()
            await start()

        if any(use.resource.is_starting for use in uses.values()):
            self._deferred.append(start_when_open)
        else:
            await start()

    def starting_deferred(self) -> AbstractAsyncContextManager[None]:
        """Return a context manager within which the deferred handlers and jobs start as their resources open."""
        return scopes.background(*self._deferred) if self._deferred else nullcontext()


def workload_of(service: Service) -> Workload:
    """Return the workload of a program that runs only this service."""
    internals = service.internals
    has_actors = bool(internals.actor_types)
    needs = ("heartbeat", "task-worker") if internals.registry.names() or has_actors else ("heartbeat",)
    return Workload(registry=internals.registry, service=service.name, has_actors=has_actors, needs=needs)


@asynccontextmanager
async def serve(
    service: Service, program: Program, jobs: Iterable[BackgroundJob] | None = None
) -> AsyncGenerator[None]:
    """Run a service's tasks, schedules, handlers, actors and background jobs, and drain them on exit.

    Args:
        service: The service. Call this inside `opened`. Handlers and jobs start once their resources are open.
        program: The program that supervises the service's executors.
        jobs: The background jobs to run. Defaults to all of the service's jobs.
    """
    internals = service.internals
    settings = program.settings
    worker = _eligibility(program)
    starter = DeferredStarter()
    async with AsyncExitStack() as stack:
        if internals.has_messaging or internals.actor_types:
            session = await stack.enter_async_context(program.open_session(f"{service.name}-events"))
            payloads = Payloads(program.clients.store, settings.payloads, session.timings, scope=service.name)
            session.payloads = payloads
            await stack.enter_async_context(serve_actors(service, program, session, payloads, worker))
            store = None if worker is None else program.context.store
            messages = serve_messages(service, session, store, settings.tasks.unknown_for_s, starter, worker)
            await stack.enter_async_context(messages)

        if any(handler.group for handler in internals.event_handlers):
            list_subscriptions = partial(_list_subscriptions, service, program)
            factory = partial(background.CoroutineActor, list_subscriptions)
            await program.system.start(ChildSpec(id=f"subscriptions-{service.name}", factory=factory))
        if internals.registry.names():
            await program.serve(service.name, internals.registry, service.schedules.declared(settings.schedules))
            await program.wait_ready(service.name)
        if program.context.part.number <= 1:  # A background job runs in only one of a worker's processes.
            jobs = internals.background_jobs.values() if jobs is None else jobs
            await _start_jobs(service, jobs, program, starter)
        async with starter.starting_deferred():
            yield
        await program.drain()  # Tasks drain first, because they may need the handlers, remote functions and actors.


def _eligibility(program: Program) -> Eligibility | None:
    """Return the work that a worker can run, or `None` if it runs everything."""
    if any(program.context.executor(tier).runs_everything for tier in program.tiers):
        return None
    return Eligibility(program.settings, next(iter(program.tiers), ""))


async def start_guest_jobs(program: Program, running: Collection[Service]) -> None:
    """Start the guest jobs of the services that a worker has imported, other than those that it is running."""
    if program.context.part.number > 1:
        return
    for internals in map(internals_of, list(services.values())):
        if internals.service not in running:
            await _start_jobs(internals.service, internals.guest_jobs.values(), program, DeferredStarter())


async def _list_subscriptions(service: Service, program: Program) -> None:
    """Record the service's event queues in the store, so that site gateways can avoid overflowing them."""
    store = program.clients.store
    timings = program.context.timings
    grouped = [handler for handler in service.internals.event_handlers if handler.group]
    members = {f"{handler.pattern} {group_queue(handler.group, handler.pattern)}" for handler in grouped}

    async def record() -> None:
        recorded = await store.members(SUBSCRIPTIONS)
        for member in sorted(members - recorded):
            await store.join(SUBSCRIPTIONS, member)

    await every(timings.idle_s(timings.placement_poll_s), record, StoreError, immediately=True)


@asynccontextmanager
async def serve_messages(
    service: Service,
    session: Session,
    store: Store | None,
    unknown_for_s: float,
    starter: DeferredStarter | None = None,
    worker: Eligibility | None = None,
) -> AsyncGenerator[None]:
    """Handle a service's events and remote calls, and wait for running handlers on exit.

    Args:
        service: The service.
        session: The broker connection.
        store: The store in which workers record handled events, or `None` if this is the only worker.
        unknown_for_s: How long an event waits for a compatible worker if this worker's handler cannot decode the
            event's data, in seconds.
        starter: The starter that defers handlers. Without one, the service's resources must be open.
        worker: The work that the worker can run. By default, it runs everything.
    """
    starter = starter or DeferredStarter()
    async with AsyncExitStack() as stack:
        # A service without handlers may lack the broker permissions for events.
        if service.internals.event_handlers and (worker is None or worker.accepts(None)):
            host = current_host.get()
            handled = host.handled_events if host else None
            bus = EventBus(
                session, source=service.name, store_client=store, unknown_for_s=unknown_for_s, handled=handled
            )
            await stack.enter_async_context(bus)
            for subscription in service.internals.event_handlers:
                options = {"group": subscription.group, **subscription.options}
                subscribe = partial(bus.subscribe, subscription.pattern, subscription.handler, **options)
                await starter.start(subscribe, subscription.uses)
        for function in service.internals.functions.values():
            if worker is not None and not worker.accepts(function.on):
                continue
            server = RPCServer(session, function.name, concurrency=function.concurrency)
            server.register_handler(function.fn, by_name=True)
            await stack.enter_async_context(server)
            await starter.start(server.start, function.uses)
        yield


async def _start_jobs(
    service: Service, jobs: Iterable[BackgroundJob], program: Program, starter: DeferredStarter
) -> None:
    """Start those of a service's jobs that match the worker's labels and node name."""
    worker = _eligibility(program)
    for job in jobs:
        if worker is not None and not worker.accepts(job.on):
            continue
        claim = None
        if job.is_singleton:
            claim = JobClaim(program.clients.store.transport, f"{service.name}.{job.name}")
        tree = _job_tree(service, job, program.context.backoff, claim)
        await starter.start(partial(program.system.start, tree, context=service.internals.connection.lend()), job.uses)


def _job_tree(service: Service, job: BackgroundJob, backoff: Backoff, claim: JobClaim | None) -> SupervisorSpec:
    spec = job.target
    if callable(spec):
        function = injected(spec, job.uses)
        if claim is not None:
            function = partial(run_singleton, function, claim)
        factory = partial(background.CoroutineActor, function)
        spec = ChildSpec(id="coroutine", factory=factory, restart="transient", shutdown_s=job.shutdown_s)
    return background.tree(f"{service.name}.{job.name}", spec, backoff)
