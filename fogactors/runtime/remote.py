"""Provide a program's broker and store over the network: wait for RabbitMQ and Redis, and make clients of them.

Imported only where it is needed, because their libraries take a third of a second.
"""

from __future__ import annotations

import random
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Final

import anyio

from fogactors.bus import Bus, QueueDepth
from fogactors.bus.amqp import AmqpBus
from fogactors.config.settings import Settings
from fogactors.config.topology import topology_of
from fogactors.core import Backoff
from fogactors.errors import (
    AccessRefused,
    BusError,
    BusUnavailable,
    FogError,
    StoppedAtBoot,
    StoreRejected,
    StoreUnavailable,
    TopologyMismatch,
)
from fogactors.runtime.reach import broker_error
from fogactors.store import Store
from fogactors.store.connect import make_store
from fogactors.wire import Topology

LOOK_EVERY_S: Final = 1.0
"""The age at which the lengths of the queues are read again: each costs the broker a passive declare."""


class Remote:
    """RabbitMQ and Redis."""

    is_embedded = False

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._hidden: set[str] = set()
        self._looker = AmqpBus(settings.bus.url, name="display")
        self._depths: dict[str, QueueDepth] = {}
        self._looked_at = float("-inf")

    @classmethod
    @asynccontextmanager
    async def open(
        cls, settings: Settings, wanted: Topology | None, stop: anyio.Event | None = None
    ) -> AsyncGenerator[Remote]:
        """Wait for the broker. An unavailable Redis does not delay the start, because results are then kept on the bus.

        Args:
            wanted: What the broker must have; None: wait for nothing, because this program starts the broker itself.
            stop: Ends the wait.

        Raises:
            BusUnavailable: There is no broker after `boot_wait_s`.
            AccessRefused: The broker refuses the login after `setup_wait_s`.
            StoreRejected: Redis does.
            TopologyMismatch: Something is missing after `setup_wait_s`, or has another type.
            StoppedAtBoot: `stop` was set.
        """
        refusal: FogError | None = None
        async with anyio.create_task_group() as waiting:

            async def watch(stop: anyio.Event) -> None:
                await stop.wait()
                waiting.cancel_scope.cancel()

            if stop is not None:
                waiting.start_soon(watch, stop)
            try:
                if wanted is not None:
                    await _await_broker(settings, wanted)
                    await _await_redis(settings)
            except FogError as error:
                refusal = error  # raised below: a task group would wrap it in an ExceptionGroup
            waiting.cancel_scope.cancel()
        if stop is not None and stop.is_set():
            raise StoppedAtBoot
        if refusal is not None:
            raise refusal
        services = cls(settings)
        try:
            yield services
        finally:
            with anyio.move_on_after(3.0, shield=True):
                await services._looker.close()

    def bus(self, name: str, *, max_body: int) -> Bus:
        return AmqpBus(self._settings.bus.url, name=f"{self._settings.node.name}/{name}", max_body=max_body)

    def store(self, name: str) -> Store:
        return make_store(self._settings.store.url, f"{self._settings.node.name}-{name}")

    async def depths(self) -> Mapping[str, QueueDepth]:
        now = time.monotonic()
        if now - self._looked_at >= LOOK_EVERY_S:
            self._looked_at = now
            with suppress(BusError):  # unavailable: show the last known lengths
                await self._looker.open(timeout=1.0)
                for queue in topology_of(self._settings).queues:
                    if queue.type == "quorum" and queue.name not in self._hidden:
                        await self._look_at(queue.name)
        return self._depths

    async def _look_at(self, queue: str) -> None:
        try:
            info = await self._looker.inspect(queue)
        except AccessRefused:
            self._hidden.add(queue)  # this user may not see it
        else:
            self._depths[queue] = QueueDepth(info.name, info.ready, info.consumers, unsettled=0, stalled=0)


async def _await_broker(settings: Settings, wanted: Topology) -> None:
    """Wait until the broker has the wanted topology."""
    backoff, tries = Backoff(first_s=0.2, max_s=2.0, jitter=0.2), 0
    began = anyio.current_time()
    deadline, set_up = began + settings.bus.boot_wait_s, began + settings.bus.setup_wait_s
    while True:
        bus = AmqpBus(settings.bus.url, name=f"{settings.node.name}/boot")
        try:
            await bus.open(timeout=max(1.0, min(5.0, deadline - anyio.current_time())))
            await _see_topology(bus, wanted)
            return
        except BusUnavailable as error:
            if anyio.current_time() >= deadline:
                text = f"{broker_error(error)} (waited {settings.bus.boot_wait_s:g} s: [bus] boot_wait_s)"
                raise BusUnavailable(text) from error
        except AccessRefused as error:  # the user may not exist yet
            if anyio.current_time() >= set_up:
                raise broker_error(error) from error
        except _NotThereYet:
            if anyio.current_time() >= set_up:
                raise
        finally:
            with anyio.move_on_after(3.0, shield=True):
                await bus.close()
        await anyio.sleep(backoff.delay(tries, random.Random()))  # noqa: S311 - jitter
        tries += 1


class _NotThereYet(TopologyMismatch):
    """Something is missing, and may be created soon."""


async def _see_topology(bus: Bus, wanted: Topology) -> None:
    """Raise `TopologyMismatch` when something is missing or has another type."""
    missing = await bus.check(wanted)
    if missing:
        more = f" (and {len(missing) - 1} more; `fogactors topology diff` lists them)" if len(missing) > 1 else ""
        raise _NotThereYet(f"{missing[0]}{more}; run `fogactors topology apply`")
    try:
        # Everything exists, so this creates nothing, but unlike a passive declare it compares the types. On a classic
        # queue a role would lose its limits, and a stream would refuse it at each restart.
        await bus.declare(replace(wanted, bindings=()))
    except AccessRefused:
        return  # a role needs no permission to declare
    except TopologyMismatch as error:
        text = f"the broker has another topology: {error}; `fogactors topology diff` lists all that is different"
        raise TopologyMismatch(text) from error


async def _await_redis(settings: Settings) -> None:
    """Wait until Redis accepts the login, but not for an unavailable one. Raises `StoreRejected` after
    `setup_wait_s`."""
    backoff, tries = Backoff(first_s=0.2, max_s=2.0, jitter=0.2), 0
    set_up = anyio.current_time() + settings.bus.setup_wait_s
    while True:
        store = make_store(settings.store.url, f"{settings.node.name}-boot")
        try:
            with suppress(StoreUnavailable):
                await store.open(timeout=2.0)
            return
        except StoreRejected:  # the user may not exist yet
            if anyio.current_time() >= set_up:
                raise
        finally:
            with anyio.move_on_after(1.0, shield=True), suppress(StoreUnavailable):
                await store.close()
        await anyio.sleep(backoff.delay(tries, random.Random()))  # noqa: S311 - jitter
        tries += 1
