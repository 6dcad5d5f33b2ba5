"""Connect a command to the broker and to Redis, and through them to the running roles and tasks."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

import anyio

from fogactors.bus.amqp import AmqpBus
from fogactors.bus.base import MAX_BODY, Bus
from fogactors.config.settings import Settings
from fogactors.errors import AccessRefused, BusUnavailable, StoreUnavailable
from fogactors.messages import Command, ControlReply
from fogactors.store.connect import close_store, make_store
from fogactors.store.types import Store
from fogactors.tasks.client.tracker import Tracker
from fogactors.tasks.commands import ANSWER_S, CommandClient

_CLOSE_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class Clients:
    """The connections for a question: those that a program keeps, or by default new ones."""

    settings: Settings
    kept_bus: Bus | None = None
    kept_store: Store | None = None

    def bus(self, name: str) -> AbstractAsyncContextManager[Bus]:
        """Provide a bus, as `open_bus` does. While the kept one is down, the attempt to connect says why."""
        bus = self.kept_bus
        return nullcontext(bus) if bus is not None and bus.is_open else open_bus(self.settings, name)

    def store(self, name: str) -> AbstractAsyncContextManager[Store]:
        """Provide a client of the store, as `open_store` does."""
        return open_store(self.settings, name, self.kept_store)


@asynccontextmanager
async def open_bus(settings: Settings, name: str, max_body: int = MAX_BODY) -> AsyncGenerator[AmqpBus]:
    """Connect to the broker within `boot_wait_s`. Raises `BusUnavailable`, `AccessRefused`.

    Args:
        name: The connection's name at the broker, behind the node's.
        max_body: The largest message, in bytes.
    """
    bus = AmqpBus(settings.bus.url, name=f"{settings.node.name}/{name}", max_body=max_body)
    try:
        await _connect(bus, settings)
        yield bus
    finally:
        with anyio.move_on_after(_CLOSE_S, shield=True):
            await bus.close()


async def _connect(bus: AmqpBus, settings: Settings) -> None:
    try:
        await bus.open(timeout=max(1.0, settings.bus.boot_wait_s))
    except (BusUnavailable, AccessRefused) as error:
        raise broker_error(error) from error


def broker_error(error: BusUnavailable | AccessRefused) -> BusUnavailable | AccessRefused:
    """Return the error with the key that names the broker. It has the same type, so the exit code stays."""
    verb = "refuses" if isinstance(error, AccessRefused) else "cannot be reached"
    return type(error)(f"the broker ([bus] url) {verb}: {error}")


@asynccontextmanager
async def open_store(settings: Settings, name: str, kept: Store | None = None) -> AsyncGenerator[Store]:
    """Connect to the store; `name` is the connection's name, behind the node's. Raises `StoreUnavailable`,
    `StoreRejected`. A `kept` client is used instead of a new one, and stays open."""
    store = kept or make_store(settings.store.url, f"{settings.node.name}-{name}")
    try:
        try:
            await store.open()
        except StoreUnavailable as error:
            raise _store_error(error, settings.store.url) from error
        yield store
    finally:
        if kept is None:
            await close_store(store)


def _store_error(error: StoreUnavailable, url: str) -> StoreUnavailable:
    if not url.startswith("redis"):
        return error
    # The client's own text names classes and errno, and is the only place with the cause.
    text, parts = str(error), urlsplit(url)
    refused = "refused" in text or "Connect call failed" in text
    why = "refused the connection" if refused else f"cannot be reached: {text.rpartition('Error: ')[2]}"
    return StoreUnavailable(f"Redis at {parts.hostname or 'localhost'}:{parts.port or 6379} {why} ([store] url)")


# -- running roles and tasks


async def command_roles(
    settings: Settings,
    command: Command,
    *,
    node: str | None = None,
    role: str | None = None,
    wait_s: float = ANSWER_S,
) -> list[ControlReply]:
    """Send a command to all roles, or to those of a node or with a name, and collect their answers for `wait_s`
    seconds. Raises `BusUnavailable`, `AccessRefused`."""
    async with open_bus(settings, "order") as bus:
        return await CommandClient(bus).ask(command, node=node, role=role, wait_s=wait_s)


@asynccontextmanager
async def tracking(settings: Settings) -> AsyncGenerator[Tracker]:
    """Provide a tracker, which finds and cancels tasks.

    It connects to the broker in the background: some questions need only Redis, and only the others fail when the
    broker is down.
    """
    bus = _BackgroundBus(settings.bus.url, name=f"{settings.node.name}/order")
    store = make_store(settings.store.url, f"{settings.node.name}-order")
    async with anyio.create_task_group() as beside:
        beside.start_soon(bus.connect, settings)
        try:
            yield Tracker(bus, store, result_ttl_s=settings.store.result_ttl_s)
        finally:
            with anyio.move_on_after(_CLOSE_S, shield=True):
                await bus.close()
                await store.close()
            beside.cancel_scope.cancel()


class _BackgroundBus(AmqpBus):
    """A bus that is used before it is connected. `wait_open` raises the error of the first attempt."""

    def __init__(self, url: str, *, name: str) -> None:
        super().__init__(url, name=name)
        self._tried = anyio.Event()
        self._failure: BusUnavailable | AccessRefused | None = None

    async def connect(self, settings: Settings) -> None:
        try:
            await _connect(self, settings)
        except (BusUnavailable, AccessRefused) as error:
            self._failure = error
        finally:
            self._tried.set()

    async def wait_open(self) -> None:
        # Shielded, because callers allow only for a short reconnect; the first connect may take `boot_wait_s`.
        with anyio.CancelScope(shield=True):
            await self._tried.wait()
        if self._failure is not None:
            raise self._failure
        await super().wait_open()
