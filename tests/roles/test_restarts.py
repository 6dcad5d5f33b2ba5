"""Test the detection of actors that keep restarting, under real supervisors."""

from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest

from fogactors.core import ActorSystem, Backoff, ChildSpec, Events, SupervisorSpec
from fogactors.errors import BusUnavailable
from fogactors.roles.background import CoroutineActor
from fogactors.roles.restarts import STABLE_S, RestartTracker

pytestmark = [pytest.mark.asyncio, pytest.mark.virtual_time]

REPORTED = ("role/flaky",)


@asynccontextmanager
async def supervised(function, root: str = "role"):
    """Run a function and a sibling that restarts with it, and provide the tracker."""
    events = Events()
    tracker = RestartTracker()
    events.subscribe(tracker.on_event)
    children = (
        ChildSpec(id="flaky", factory=partial(CoroutineActor, function)),
        ChildSpec(id="sibling", factory=partial(CoroutineActor, anyio.sleep_forever)),
    )
    backoff = Backoff(first_s=100, max_s=100, jitter=0)
    async with ActorSystem(events=events) as system:
        await system.start(
            SupervisorSpec(id=root, strategy="rest_for_one", exceeded="pause", backoff=backoff, children=children)
        )
        yield tracker


def failing(times: int, after_s: float, error: type[Exception] = ValueError):
    """Return a function whose first calls fail after a delay, and whose next call runs forever."""
    failures = [error("no luck") for _ in range(times)]

    async def run() -> None:
        await anyio.sleep(after_s)
        if failures:
            raise failures.pop()
        await anyio.sleep_forever()

    return run


async def test_actor_is_reported_from_third_failure_until_stable():
    async with supervised(failing(3, after_s=20)) as tracker:
        await anyio.sleep(50)
        assert tracker.restarting_actors() == ()
        await anyio.sleep(20)
        assert tracker.restarting_actors() == REPORTED
        await anyio.sleep(STABLE_S)
        assert tracker.restarting_actors() == ()


async def test_occasional_failures_are_not_reported():
    async with supervised(failing(5, after_s=STABLE_S + 1)) as tracker:
        await anyio.sleep(5 * STABLE_S + 10)
        assert tracker.restarting_actors() == ()


async def test_actor_stays_reported_while_its_supervisor_pauses():
    async with supervised(failing(4, after_s=0.1)) as tracker:
        await anyio.sleep(STABLE_S + 30)
        assert tracker.restarting_actors() == REPORTED


async def test_actor_that_keeps_returning_is_reported():
    async with supervised(partial(anyio.sleep, 0.1)) as tracker:
        await anyio.sleep(250)
        assert tracker.restarting_actors() == REPORTED


async def test_restarts_during_a_broker_outage_are_not_reported():
    async with supervised(failing(100, after_s=0.1, error=BusUnavailable)) as tracker:
        await anyio.sleep(450)
        assert tracker.restarting_actors() == ()


async def test_actor_of_a_background_job_is_reported_as_that_job():
    async with supervised(failing(3, after_s=1), root="background-shop.watch") as tracker:
        await anyio.sleep(10)
        assert (tracker.failing_jobs(), tracker.restarting_actors()) == (("shop.watch",), ())
