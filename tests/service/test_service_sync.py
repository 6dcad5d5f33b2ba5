"""`Service` without an event loop: its blocking facade, its name, and the place where a worker finds it."""

from __future__ import annotations

import socket

import pytest

from fogactors import Service
from fogactors.errors import BusUnavailable, ConfigError, TaskDefinitionError, TaskFailed
from fogactors.service.loading import find_service
from tests.support.errors import Mentions, raises

shop = Service("shop")
empty = Service("empty")
other = 1


@shop.task
def shout(text: str) -> str:
    return text.upper()


@shop.task
def fail() -> None:
    raise ConnectionError("not yet")


def test_programs_without_await_use_its_blocking_facade():
    with shop.blocking as service:
        handle = service.submit(shout, "fog")
        assert handle.result(timeout=10) == "FOG"
        assert service.handle(handle.id).status().state == "succeeded"
        with pytest.raises(TaskFailed, match="not yet"):
            service.submit(fail).result(timeout=10)


def test_two_tasks_of_one_name_are_refused():
    def elsewhere() -> None: ...

    with raises(TaskDefinitionError, "shout", "elsewhere"):
        shop.task(name=shout.name)(elsewhere)


def test_a_type_that_no_json_can_be_is_refused_at_the_definition():
    def listen(connection: socket.socket) -> None: ...

    with raises(TaskDefinitionError, "connection", "socket", "JSON"):
        shop.task(name="listen")(listen)


def test_without_a_broker_it_says_which_one_it_has_tried(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FOGACTORS_BUS__BOOT_WAIT_S", "0.2")
    away = Service("away", url="amqp://127.0.0.1:1", store="redis://127.0.0.1:1")
    with pytest.raises(BusUnavailable, match=r"127\.0\.0\.1:1: .*refused"):
        away.blocking.connect()


def test_after_disconnect_it_says_what_to_do():
    shop.blocking.disconnect()
    with raises(ConfigError, "shop", "connect()"):
        shop.blocking.submit(shout, "fog")


@pytest.mark.parametrize("name", ["", "Shop", "a b", "x" * 51, "shop.orders"])
def test_an_invalid_name_is_refused(name):
    with raises(ConfigError, code="invalid_name"):
        Service(name)


@pytest.mark.parametrize(
    ("place", "text"),
    [
        ("shop", ("MODULE:NAME", "shop.jobs:shop")),
        ("nowhere.jobs:shop", ("nowhere.jobs", "ModuleNotFoundError")),
        (f"{__name__}:sohp", (f"{__name__}:sohp", "Service", f"{__name__}:shop")),
        (f"{__name__}:other", (f"{__name__}:other", "Service", f"{__name__}:shop")),
        (f"{__name__}:empty", (f"{__name__}:empty", "@empty.task")),
    ],
)
def test_a_worker_says_what_is_wrong_with_its_service(place, text):
    with pytest.raises(ConfigError) as error:
        find_service(place)
    assert str(error.value) == Mentions(text)
