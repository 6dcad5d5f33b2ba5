"""The circuit breaker for store calls."""

import asyncio

import anyio
import pytest

from fogactors.errors import StoreError, StoreUnavailable, WireError
from fogactors.store.breaker import CircuitBreaker
from fogactors.store.budget import Backpressure

pytestmark = pytest.mark.asyncio


async def reply() -> str:
    return "reply"


async def fail(error: Exception) -> None:
    raise error


async def test_timeout_opens_the_circuit_breaker():
    breaker = CircuitBreaker(timeout_s=0, retry_s=60)
    for function in (anyio.sleep_forever, reply):
        with pytest.raises(StoreUnavailable):
            await breaker.call(function)


async def test_outage_and_recovery_are_reported_once():
    changes: list[str] = []
    breaker = CircuitBreaker(60, 0, changes.append)
    for text in ("first", "second"):
        await breaker.try_call(fail, StoreUnavailable(text))
    for _ in range(2):
        await breaker.call(reply)
    assert changes == ["first", ""]


async def test_only_one_trial_call_runs_at_a_time():
    breaker = CircuitBreaker(60, 0)
    await breaker.try_call(fail, StoreUnavailable())
    assert await asyncio.gather(*(breaker.try_call(asyncio.sleep, 0, n) for n in range(3))) == [0, None, None]


async def test_read_that_succeeds_after_a_failure_does_not_close_the_breaker():
    breaker = CircuitBreaker(60, 0)
    await asyncio.gather(breaker.call(asyncio.sleep, 0, can_close=False), breaker.try_call(fail, StoreUnavailable()))
    assert breaker.is_open


@pytest.mark.parametrize("error", [StoreError(), WireError(), Backpressure()])
async def test_breaker_closes_when_trial_call_raises_non_outage_error(error: Exception):
    breaker = CircuitBreaker(60, 0, opens_on=StoreUnavailable)
    await breaker.try_call(fail, StoreUnavailable())
    with pytest.raises(type(error)):
        await breaker.call(fail, error)
    assert not breaker.is_open
