"""A connection that recovers by itself, and the actors that use it. All patterns of messaging stand on it.

    async with Session.open("amqp://shop@rabbitmq1,rabbitmq2/%2Ffog", "shop") as session:
        await session.bus.publish(...)
        ref = await session.start(ChildSpec(id="reader", factory=lambda: Reader(session.bus)))

The supervision tree is `rest_for_one` with the connection first: when that is lost, all actors stop, the connection is
made again, and the actors start again. Each actor has a supervisor of its own, which retries by itself and reports
success at once. So an actor that fails (somebody deleted its queue) affects none of the others.
"""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, Self

import anyio

from fogactors.bus.base import MAX_BODY, PUBLISH_TIMEOUT_S, Bus, Message
from fogactors.bus.connect import create_bus
from fogactors.bus.embedded.registry import embedded_broker
from fogactors.bus.link import RECONNECT, link_spec
from fogactors.core import (
    ActorSystem,
    Backoff,
    ChildSpec,
    Events,
    Intensity,
    Ref,
    RemoveChild,
    StartChild,
    SupervisorSpec,
)
from fogactors.errors import (
    AccessRefused,
    ActorError,
    AskTimeout,
    BusUnavailable,
    ConfigError,
    MessageTooLarge,
    StartFailed,
    TopologyMismatch,
)
from fogactors.tasks.event_log import Log
from fogactors.tasks.routes import TaskRoutes
from fogactors.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire.topology import Exchange, Queue, Topology
from fogactors.wire.url import MEMORY

ATTEMPT_TIMEOUT_S: Final = 5.0
"""The longest attempt to connect: a host that drops packets must not take all of the time."""


@dataclass(eq=False, repr=False)
class Session:
    """A connection to a broker, and the actors that use it. Made by `Session.open`.

    Attributes:
        name: of the connection, as the broker shows it. On `memory://` it is what `kill_connection` takes.
        bus: the connection.
        actors: the system in which the actors run.
        max_body: bytes that a message of the application may have.
        timings: internal timeouts and intervals, for tests.
    """

    name: str
    bus: Bus
    actors: ActorSystem
    max_body: int = MAX_BODY
    timings: Timings = DEFAULT_TIMINGS

    @property
    def events(self) -> Events:
        """The log events of its actors."""
        return self.actors.events

    def ref(self, id: str) -> Ref[Any]:  # noqa: A002
        """Return the ref of the actor with this id, which need not have started yet."""
        return self.actors.ref(f"{self._root.path}/{id}/{id}")

    @classmethod
    @asynccontextmanager
    async def open(
        cls,
        broker: str | Session,
        name: str,
        *,
        timeout: float = 10.0,
        max_body: int = MAX_BODY,
        events: Events | None = None,
    ) -> AsyncGenerator[Session]:
        """Connect; on leaving, stop the actors in reverse order and disconnect.

        Args:
            broker: a URL, `amqp://user:password@host1,host2/%2Ffog`, or `memory://<name>` for a broker in this process,
                which all users of the same URL share. Or an open session, which stays open.
            name: of the connection.
            timeout: seconds to wait for the broker.
            max_body: bytes that a message may have.
            events: gets all log events; without it failures are logged.

        Raises:
            BusUnavailable: there is no broker.
            AccessRefused: the broker does not know the user or the password.
            ConfigError: this is no URL.
        """
        if isinstance(broker, Session):
            yield broker
            return
        async with AsyncExitStack() as stack:
            if broker.startswith(MEMORY):
                await stack.enter_async_context(embedded_broker(broker).running())
            bus = create_bus(broker, name, max_body)
            await _connect(bus, timeout)
            actors = await stack.enter_async_context(ActorSystem(events=events))
            if events is None:
                Log(lambda: bus.is_open).attach(actors.events)
            await actors.start(_recovering(_id(name), link_spec(bus, RECONNECT)))
            yield cls(name, bus, actors, max_body)

    async def publish(
        self, exchange: str, key: str, message: Message, *, mandatory: bool = True, timeout: float = PUBLISH_TIMEOUT_S
    ) -> None:
        """Publish a message of the application, as `Bus.publish`. Raises `MessageTooLarge` above `max_body`."""
        size = len(message.body)
        if size > self.max_body:
            text = f"publish to {exchange}, key {key}: the body has {size} bytes, more than {self.max_body}"
            raise MessageTooLarge(f"{text}; publish a reference to the data instead", unsent=message)
        await self.bus.publish(exchange, key, message, mandatory=mandatory, timeout=timeout)

    async def require_exchanges(self, *names: str) -> None:
        """Check that exchanges with these names exist, of any type. Raises `TopologyMismatch`."""
        if missing := await self.bus.check(Topology(exchanges=tuple(Exchange(name, "topic") for name in names))):
            raise TopologyMismatch(f"{self.name}: {missing[0]}; run `fogactors topology apply`")

    async def ensure_queues(self, routes: TaskRoutes) -> None:
        """Declare the queues of a service or task queue if possible, and otherwise check that they exist.

        Raises:
            TopologyMismatch: A queue is missing or has another type.
            BusUnavailable: The broker did not reply.
        """
        fix = "declare it in actors.toml and run `fogactors topology apply`"
        if (topology := routes.topology) is not None:
            with suppress(AccessRefused):  # Submitters lack this permission, because it implies read access.
                await self.bus.declare(topology)
                return
            fix = f"user {self.bus.user} may not create it; start a worker first"
        if missing := await self.bus.check(Topology(queues=tuple(map(Queue, routes.queues)))):
            raise TopologyMismatch(f"{routes.name}: {'; '.join(missing)}; {fix}")

    async def start(self, child: ChildSpec, *, timeout: float = 10.0) -> Ref[Any]:
        """Start an actor that uses the connection, and is started again with it. Return its ref, which stays valid.

        Args:
            child: its specification.
            timeout: seconds to wait for the connection.

        Raises:
            BusUnavailable: there is no connection.
            SpecError: the id is taken.
            Exception: what the first `on_start` raised; the actor is not started again then.
        """
        with anyio.move_on_after(timeout):
            await self.bus.wait_open()
        if not self.bus.is_open:
            raise BusUnavailable(f"{self.name}: {child.id} needs the broker, and there is none after {timeout:g} s")
        spec = _recovering(child.id, child)
        try:
            await self._root.ask(StartChild(spec), timeout=self.timings.supervisor_timeout_s)
        except StartFailed as failed:
            raise _first_cause(failed) from None
        except (AskTimeout, anyio.get_cancelled_exc_class()):
            await self._undo_start(spec)
            raise
        return self.ref(child.id)

    async def stop(self, id: str, *, drain_s: float = 0.0) -> None:  # noqa: A002
        """Stop an actor within its `shutdown_s`; no reconnect starts it again.

        Args:
            id: the actor's.
            drain_s: how many of these seconds it normally needs.

        Raises:
            NoSuchChild: there is no such actor.
        """
        await self._root.ask(RemoveChild(id), timeout=self.timings.supervisor_timeout_s + drain_s)

    async def _undo_start(self, spec: SupervisorSpec) -> None:
        """Stop a child whose start was cancelled: nobody else would."""
        supervisors = self.actors.supervisors
        root = supervisors.get(self._root.path)
        if root is None or all(each.spec is not spec for each in root.children):
            return  # the request was refused, or not read yet, and is ignored then
        starting = supervisors.get(f"{self._root.path}/{spec.id}")
        if starting is not None:
            starting.cancel_start()
        with anyio.CancelScope(shield=True), suppress(ActorError):
            await self._root.ask(RemoveChild(spec.id, spec), timeout=self.timings.supervisor_timeout_s)

    @property
    def _root(self) -> Ref[Any]:
        return self.actors.ref(_id(self.name))


class Connected:
    """An object that uses a session inside of `async with`."""

    _session: Session | None = None

    async def _open(self, stack: AsyncExitStack) -> Session:
        """Return the session. Leaving the stack closes what was opened."""
        raise NotImplementedError

    async def _close(self) -> None:
        """Stop the actors of this object."""
        raise NotImplementedError

    async def __aenter__(self) -> Self:
        """Connect.

        Raises:
            BusUnavailable: there is no broker.
            AccessRefused: the broker does not know the user or the password.
            TopologyMismatch: an exchange or a queue does not exist.
            ConfigError: a URL is invalid, or the object is open already.
        """
        if self._session is not None:
            raise ConfigError(f"{self!r} is open already; use it, or make another one", code="duplicate")
        async with AsyncExitStack() as stack:
            self._session = await self._open(stack)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        """Let running handlers finish, then disconnect."""
        try:
            with anyio.CancelScope(shield=True), suppress(ActorError):  # what remains ends with the session
                await self._close()
        finally:  # also when the caller is cancelled by asyncio itself, which no scope holds up
            self._session = None
            suppressed = await self._stack.__aexit__(kind, error, trace)
        return suppressed

    @property
    def session(self) -> Session:
        """The connection. Raises `ConfigError` outside of `async with`."""
        if self._session is None:
            raise ConfigError(f"{self!r} is not open; use it inside of `async with`")
        return self._session


def _id(name: str) -> str:
    return name.replace("/", "-")


def _recovering(id: str, *children: ChildSpec) -> SupervisorSpec:  # noqa: A002
    """Return a supervisor that waits for an unavailable broker, and retries whatever fails because of it."""
    return SupervisorSpec(
        id=id,
        strategy="rest_for_one",
        exceeded="pause",
        intensity=Intensity(max_restarts=3, period_s=5.0),
        backoff=Backoff(first_s=0.2, max_s=10.0),
        background_restart=True,
        children=children,
    )


def _first_cause(error: BaseException) -> BaseException:
    """Return why the child failed; its supervisor only says that it did not come up."""
    while isinstance(error, StartFailed) and error.__cause__ is not None:
        error = error.__cause__
    return error


async def _connect(bus: Bus, timeout: float) -> None:
    rng, attempt, deadline = random.Random(), 0, anyio.current_time() + timeout  # noqa: S311 - jitter
    while True:
        try:
            await bus.open(timeout=max(0.1, min(ATTEMPT_TIMEOUT_S, deadline - anyio.current_time())))
            return
        except AccessRefused:
            raise
        except BusUnavailable as error:
            if anyio.current_time() >= deadline:
                raise BusUnavailable(f"{error} (waited {timeout:g} s)") from error
        await anyio.sleep(min(RECONNECT.delay(attempt, rng), max(0.0, deadline - anyio.current_time())))
        attempt += 1
