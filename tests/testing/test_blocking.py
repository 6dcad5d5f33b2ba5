"""The test kit in synchronous tests."""

import pytest
from fastapi import FastAPI
from fastapi.testclient import TestClient

from fogactors import Durable, Service
from fogactors.errors import UsageError
from tests.support.errors import raises

shop = Service("synchronous")


@shop.task(retry=2)
def charge(cents: int) -> int:
    return cents


@shop.every(hours=1)
def report() -> None: ...


@shop.actor
class Till(Durable):
    total: int = 0

    async def add(self, cents: int) -> int:
        self.total += cents
        return self.total


def test_injected_failures_create_a_dead_letter():
    with shop.testing() as fog:
        fog.fail_next(charge, ConnectionError, times=3)
        handle = shop.blocking.submit(charge, 7)
        assert fog.wait_for_dead_letter(task=charge, timeout=30).attempts == 3
        assert [each.task_id for each in fog.dead_letters] == [handle.id]


def test_clock_controls_delays_and_schedules():
    with shop.testing(skip_delays=False) as fog:
        assert len(fog.run_schedules(hours=3, timeout=30)) == 3
        handle = shop.blocking.submit(charge.options(delay_s=256), 7)
        fog.advance(256)
        assert handle.result(30) == 7


def test_each_block_starts_an_empty_system():
    for _ in range(2):
        with shop.testing():
            assert Till.ref("a").blocking.ask(Till.add, 7) == 7


@shop.testing()
def test_web_client_uses_the_test_system():
    app = FastAPI(lifespan=shop.lifespan)

    @app.post("/")
    async def order() -> str:
        return (await charge.submit(7)).id

    with TestClient(app) as client:
        task_id = client.post("/").json()
    assert shop.blocking.handle(task_id).result(30) == 7


def test_unused_failure_is_reported():
    with raises(AssertionError, "fail_next"), shop.testing() as fog:
        fog.fail_next(charge, ConnectionError)


def test_unused_failure_does_not_hide_an_error():
    with pytest.raises(KeyError), shop.testing() as fog:  # noqa: PT012
        fog.fail_next(charge, ConnectionError)
        raise KeyError


@pytest.mark.usefixtures("in_memory")
def test_connected_service_is_rejected_with_advice():
    with shop.blocking, raises(UsageError, "disconnect()"), shop.testing():
        pass
