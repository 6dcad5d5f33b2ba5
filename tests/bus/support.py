"""Shared helpers for the bus tests: an inbox, waiting functions and small topologies."""

from __future__ import annotations

from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from uuid import uuid4

import anyio

from fogactors.bus import Bus, Delivery, Message
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.client import MemoryBus
from fogactors.wire import Binding, Exchange, Policy, Queue, Topology

DEADLINE_S = 10.0
"""The timeout for an expected event, in seconds. A passing test never reaches it."""


@dataclass
class Inbox:
    """A handler that collects deliveries for a test to wait on."""

    deliveries: list[Delivery] = field(default_factory=list)
    came: anyio.Event = field(default_factory=anyio.Event)

    def __call__(self, delivery: Delivery) -> None:
        self.deliveries.append(delivery)
        self.came.set()

    async def take(self, count: int = 1) -> list[Delivery]:
        """Return the next `count` deliveries, or fail on timeout."""
        with anyio.fail_after(DEADLINE_S):
            while len(self.deliveries) < count:
                self.came = anyio.Event()
                await self.came.wait()
        taken, self.deliveries = self.deliveries[:count], self.deliveries[count:]
        return taken

    async def one(self) -> Delivery:
        return (await self.take(1))[0]


class Names:
    """Names that are unique to one test, so that tests can share a broker without interfering."""

    def __init__(self) -> None:
        self.prefix = f"t{uuid4().hex[:8]}"

    def __call__(self, name: str) -> str:
        return f"{self.prefix}.{name}"


def work(n: Names, policy: Policy | None = None, **more: Policy) -> Topology:
    """Return a direct exchange `x` with a queue `q` bound to the key `k`. Extra queues are bound by their names."""
    queues = {"q": policy or Policy(), **more}
    return Topology(
        exchanges=(Exchange(n("x"), "direct"),),
        queues=tuple(Queue(n(name), policy=each) for name, each in queues.items()),
        bindings=tuple(Binding(n("x"), "k" if name == "q" else name, n(name)) for name in queues),
    )


async def send(bus: Bus, n: Names, *bodies: bytes, key: str = "k") -> None:
    for body in bodies:
        await bus.publish(n("x"), key, Message(body))


def bodies(deliveries) -> list[bytes]:
    return [each.body for each in deliveries]


def limited(n: Names, **policy) -> Policy:
    """Return a policy with at-least-once dead-lettering to the queue `dead`."""
    return Policy(
        overflow="reject-publish",
        dead_letter_exchange=n("x"),
        dead_letter_routing_key="dead",
        dead_letter_strategy="at-least-once",
        **policy,
    )


def ladder(n: Names, ttl_ms: int) -> Topology:
    policy = Policy(
        overflow="reject-publish",
        message_ttl_ms=ttl_ms,
        dead_letter_exchange="",
        dead_letter_strategy="at-least-once",
    )
    return Topology(
        (Exchange(n("retry"), "fanout"),),
        (Queue(n("retry"), policy=policy),),
        (Binding(n("retry"), "", n("retry")),),
    )


# -- helpers for the embedded broker only


def queue(policy: Policy | None = None, kind="quorum") -> Topology:
    return Topology(
        (Exchange("x", "direct"),),
        (Queue("q", kind, policy or Policy()),),
        (Binding("x", "k", "q"),),
    )


@asynccontextmanager
async def client(topology: Topology, **options):
    async with MemoryBroker(**options).running() as broker:
        broker.declare(topology)
        bus = MemoryBus(broker)
        await bus.open()
        yield broker, bus
