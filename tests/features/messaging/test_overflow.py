"""No confirmed event is dropped, even if its group is full or has not started yet."""

from __future__ import annotations

from contextlib import asynccontextmanager

import anyio
import pytest

from fogactors import Event, EventBus, Service
from fogactors.embedded.store.registry import local_store
from fogactors.errors import FogError, QueueFull
from fogactors.features.deadletters.policy import DlqConfig
from fogactors.ops.dlq import Operator, Selection
from fogactors.ops.groups import delete_group
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.config.tables import EventsSettings
from fogactors.runtime.connect import connect
from fogactors.wire import Policy, Queue, Topology
from tests.features.deadletters.test_commands import listed, services
from tests.support.errors import Mentions
from tests.support.fog import connected
from tests.support.polling import eventually
from tests.tasks.harness import fog as in_memory

__all__ = ["services"]  # a fixture

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]

QUEUE = "events.audit.order.+"


async def ignore(event: Event[int]) -> None: ...


@asynccontextmanager
async def stopped_group(overflow="dead-letter", hard_limit=None):
    """Yield a system and a bus. The group `audit` has a queue for 10 events, but no subscriber."""
    settings = Settings(events=EventsSettings(max_length=10, overflow=overflow))
    async with (
        in_memory(roles=("dlq-reaper",), settings=settings, dlq=DlqConfig(max_mb=1)) as system,
        EventBus(system.url, source="shop", store=system.url) as bus,
    ):
        if hard_limit:
            policy = Policy(max_length=hard_limit, overflow="reject-publish")
            system.broker.declare(Topology(queues=(Queue(QUEUE, policy=policy),)))
        subscription = await bus.subscribe("order.*", ignore, group="audit")
        await subscription.unsubscribe()
        yield system, bus


async def publish(bus, numbers):
    for number in numbers:
        await bus.publish("order.paid", number)
    await anyio.sleep(15)


async def test_overflow_becomes_dead_letters_that_can_be_replayed():
    handled: list[int] = []

    async def audit(event: Event[int]) -> None:
        handled.append(event.data)

    async with stopped_group() as (system, bus):
        await publish(bus, range(25))
        assert [each.error.type for each in system.dead_letters] == ["EventOverflow"] * 15
        await bus.subscribe("order.*", audit, group="audit")
        await Operator(system.bus, local_store(system.store)).replay(Selection())
        await eventually(lambda: len(handled) == 25)
    assert handled == [*range(15, 25), *range(15)]


async def test_publish_is_rejected_after_the_share_is_used():
    async with stopped_group(hard_limit=60) as (system, bus):
        await publish(bus, range(60))
        moved = len(system.dead_letters)
        assert 20 <= moved <= 25  # 10% of 1 MiB, at about 4.5 KiB each
        with pytest.raises(QueueFull) as raised:
            await publish(bus, range(60))
        assert str(raised.value) == Mentions("group audit", "fogactors topology remove-group audit 'order.*'")
        await anyio.sleep(15)
        assert (len(system.dead_letters), system.broker.depths()[QUEUE].ready) == (moved, 61)


async def test_dropping_is_an_option():
    async with stopped_group("drop-head") as (system, bus):
        await publish(bus, range(25))
        assert (len(system.dead_letters), system.broker.depths()[QUEUE].ready) == (0, 10)


async def test_group_is_removed_only_without_subscribers():
    async with stopped_group() as (system, bus), connect(system.settings, "operator") as clients:
        subscription = await bus.subscribe("order.*", ignore, group="audit")
        with pytest.raises(FogError):
            await delete_group(clients, "audit", "order.*")
        await subscription.unsubscribe()
        await publish(bus, range(3))
        assert await delete_group(clients, "audit", "order.*") == {QUEUE: 3}
        assert QUEUE not in system.broker.queues


@pytest.mark.services
async def test_overflow_on_rabbitmq_becomes_dead_letters(fog):
    async with EventBus(fog.services.amqp_url, source="shop") as bus:
        subscription = await bus.subscribe("order.*", ignore, group="audit")
        await subscription.unsubscribe()
        for number in range(300):
            await bus.publish("order.paid", number)
    await fog.role("dlq-reaper", EVENTS__MAX_LENGTH="10")

    async def is_moved() -> bool:
        return len(await listed(fog, "--limit", "1000")) == 290

    await eventually(is_moved, "the dead letters", timeout=60)
    removed = await fog.run("topology", "remove-group", "audit")
    assert (removed.code, removed.out) == (0, f"removed {QUEUE} with 10 events\n")


@pytest.mark.services
async def test_own_event_waits_for_the_first_worker(services):
    shop = Service("shop", url=services.amqp_url, store=services.redis_url)
    shop.on("order.*")(ignore)
    async with shop:
        await shop.publish("order.paid", 1)
    async with connected(services) as bus:
        assert (await bus.inspect("events.shop.order.+")).ready == 1
