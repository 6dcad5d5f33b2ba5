"""The requests of an idle worker, and its reaction to new work, in virtual time."""

from __future__ import annotations

from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import anyio
import pytest

from fogactors import Service
from fogactors.core import ChildSpec, SupervisorSpec
from fogactors.embedded.broker.client import MemoryBus
from fogactors.embedded.store.local import LocalTransport
from fogactors.errors import StoreRejected
from fogactors.features.schedules.manage import ScheduleClient
from fogactors.features.schedules.rules import RunSubmitted, ScheduleChanged
from fogactors.features.schedules.scheduler import SchedulerActor
from fogactors.testing import run_virtual
from fogactors.util.timings import Timings

MIDNIGHT = datetime(2027, 1, 4, tzinfo=UTC)
METERED, UNMETERED = Timings(is_metered=True), Timings()


def virtual_now() -> datetime:
    return MIDNIGHT + timedelta(seconds=anyio.current_time())


async def start_scheduler(fog, name: str, **changes) -> ScheduleClient:
    client = ScheduleClient(fog.scheduler.store, virtual_now)
    actor = ChildSpec(id="actor", factory=lambda: SchedulerActor(replace(fog.scheduler, client=client, **changes)))
    await fog.actors.start(SupervisorSpec(id=name, children=(actor,)))
    return client


@asynccontextmanager
async def idle_worker(timings: Timings = METERED):
    """Run a worker that has a limit, an event handler, and a schedule that is due at 00:17."""
    shop = Service("shop")

    @shop.every("17 0 * * *")
    @shop.task(at_once=1)
    async def report() -> None: ...

    @shop.on("order.paid")
    async def pack(event) -> None: ...

    options = {"roles": ("tier-executor",), "serve": ("light",), "skip_delays": False}
    async with shop.testing(start=MIDNIGHT, timings=timings, **options) as fog:
        schedules = await start_scheduler(fog, "worker", timings=timings)
        await anyio.sleep(5.5)
        yield fog, schedules


def count_calls(monkeypatch, owner: type, method: str) -> Counter[str]:
    """Count the calls of a method by their first argument."""
    calls, original = Counter[str](), getattr(owner, method)

    def counted(self, first, *args, **kwargs):
        calls[first] += 1
        return original(self, first, *args, **kwargs)

    monkeypatch.setattr(owner, method, counted)
    return calls


@pytest.mark.expensive
def test_metered_worker_sends_no_store_requests_between_polls(monkeypatch):
    async def scenario():
        async with idle_worker():
            requests = count_calls(monkeypatch, LocalTransport, "command")
            await anyio.sleep(280)
            assert not requests
            await anyio.sleep(300)
            assert 0 < requests.total() <= 12, requests

    run_virtual(scenario)


def test_idle_scheduler_does_not_poll_every_second(monkeypatch):
    async def scenario():
        async with idle_worker(UNMETERED):
            requests = count_calls(monkeypatch, LocalTransport, "command")
            await anyio.sleep(60)
            assert 0 < requests["read the due schedules"] <= 10

    run_virtual(scenario)


def test_idle_subscriber_queries_its_queue_only_to_check_the_topology(monkeypatch):
    async def scenario():
        async with idle_worker(UNMETERED):
            queues = count_calls(monkeypatch, MemoryBus, "inspect")
            await anyio.sleep(30)
            assert queues["events.shop.order.paid"] == 30 // UNMETERED.topology_poll_s

    run_virtual(scenario)


@pytest.mark.expensive
def test_metered_worker_submits_scheduled_run_on_time():
    async def scenario():
        async with idle_worker() as (fog, _):
            await anyio.sleep_until(17 * 60 - 0.1)
            assert not fog.recorder.of(RunSubmitted)
            await anyio.sleep(0.2)
            assert fog.recorder.of(RunSubmitted)

    run_virtual(scenario)


def test_requested_run_wakes_metered_worker():
    async def scenario():
        async with idle_worker() as (fog, schedules):
            await schedules.run("shop/report")
            await anyio.sleep(0.1)
            assert fog.recorder.of(RunSubmitted)

    run_virtual(scenario)


def test_scheduler_polls_if_subscription_is_denied(monkeypatch):
    async def scenario():
        async with idle_worker() as (fog, schedules):
            await schedules.run("shop/report")
            await anyio.sleep(1)
            assert fog.recorder.of(RunSubmitted)

    monkeypatch.setattr(LocalTransport, "listen", Mock(side_effect=StoreRejected("NOPERM")))
    run_virtual(scenario)


@pytest.mark.expensive
def test_other_workers_keep_schedule_that_metered_worker_declares():
    async def scenario():
        async with idle_worker() as (fog, schedules):
            await start_scheduler(fog, "other", declared={})
            await anyio.sleep(700)
            assert await schedules.ids() == ["shop/report"]
            assert len(fog.recorder.of(ScheduleChanged)) == 1

    run_virtual(scenario)
