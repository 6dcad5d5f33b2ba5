"""The delay of an event's retry is a lower bound, and is accurate."""

from __future__ import annotations

import anyio
import pytest

from fogactors import Retry, RetryPolicy
from fogactors.features.deadletters.replay import replay_of
from fogactors.features.messaging import Event
from tests.support.backend import OpenBackend, memory_backend
from tests.support.polling import eventually

from .support import word
from .test_events_faults import bus_at, letters

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]


@pytest.mark.parametrize("delay_s", [0.2, 1, 1.5, 15, 63.9, 100_000.25])
async def test_retry_starts_when_its_delay_ends(delay_s: float):
    starts: list[float] = []

    async def handler(event: Event[int]) -> None:
        starts.append(anyio.current_time())
        if len(starts) == 1:
            raise Retry(delay_s=delay_s)

    async with memory_backend() as backend, bus_at(backend, depth_poll_s=10_000) as (bus, _):
        await bus.subscribe("order.paid", handler, group="mail")
        await bus.publish("order.paid", 1)
        await anyio.sleep(delay_s + 5)
    assert starts[1] - starts[0] == pytest.approx(delay_s + 0.05, abs=0.0501)


@pytest.mark.slow_on_servers
async def test_retries_of_a_policy_never_start_early(open_backend: OpenBackend):
    starts: list[float] = []

    async def handler(event: Event[int]) -> None:
        starts.append(anyio.current_time())
        raise ConnectionError

    async with open_backend() as backend, bus_at(backend, store=backend.store) as (bus, _):
        name = word()
        retry = RetryPolicy(attempts=3, first_s=0.5, factor=5, jitter=False)
        await bus.subscribe(f"{name}.paid", handler, group="mail", retry=retry)
        await bus.publish(f"{name}.paid", 1)
        [dead_letter] = await letters(bus, 1, name)
    assert dead_letter.attempts == 3
    assert starts[1] - starts[0] >= 0.499
    assert starts[2] - starts[1] >= 2.499


async def test_waiting_retry_does_not_occupy_a_slot():
    handled: list[int] = []

    async def handler(event: Event[int]) -> None:
        handled.append(event.data)
        if handled == [1]:
            raise Retry(delay_s=0.9)

    async with memory_backend() as backend, bus_at(backend) as (bus, _):
        await bus.subscribe("order.paid", handler, group="mail")
        for number in (1, 2):
            await bus.publish("order.paid", number)
        await eventually(lambda: handled == [1, 2, 1])


async def test_failed_replay_of_an_event_has_the_next_generation():
    async def handler(event: Event[int]) -> None:
        raise ConnectionError

    async with memory_backend() as backend, bus_at(backend) as (bus, _):
        await bus.subscribe("order.paid", handler, group="mail", retry=RetryPolicy(attempts=1))
        await bus.publish("order.paid", 1)
        [first] = await letters(bus, 1, "mail")
        await bus.session.bus.purge("dlq")
        replay = replay_of(first)
        await bus.session.bus.publish(replay.exchange, replay.key, replay.message)
        [second] = await letters(bus, 1, "mail")
    assert (second.id, second.generation) == (first.id, 1)
