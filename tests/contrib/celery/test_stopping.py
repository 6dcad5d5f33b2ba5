"""Tests for terminating Celery tasks, and for replacing child processes that use too much memory."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from typing import Any

import anyio
import pytest
from celery import exceptions

from fogactors.errors import ConfigError
from tests.contrib.celery.test_workers import WAIT_S, Shop, deployed, until
from tests.support.fog import Command, Services, with_empty_store

pytestmark = [pytest.mark.services, pytest.mark.filterwarnings("ignore:Call to deprecated setex")]  # In Celery

LIMIT_MB = 250


@pytest.fixture(scope="module")
def shop(services: Services, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    config = {"worker_concurrency": 1, "worker_max_memory_per_child": LIMIT_MB * 1024}
    with deployed(with_empty_store(services), tmp_path_factory.mktemp("shop"), **config) as shop:
        yield shop


@pytest.fixture(scope="module", autouse=True)
def worker(shop: Shop) -> Command:
    return shop.worker()


def wait_until_revoked(result: Any) -> None:
    with pytest.raises(exceptions.TaskRevokedError):
        result.get(WAIT_S)


def wait_until_idle(shop: Shop) -> None:
    """Wait until the worker's only slot has run all the tasks that were published earlier."""
    shop.code.echo.delay(None).get(WAIT_S)


# -- terminating


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "error"), [(None, "SystemExit"), ("HUP", "SystemExit"), ("SIGUSR1", "SoftTimeLimitExceeded")]
)
def test_terminated_task_receives_the_exception_and_can_publish(shop: Shop, name: str | None, error: str):
    result, file = shop.hold(shop.code.hold_and_publish)
    result.revoke(terminate=True, signal=name)
    until(lambda: shop.lines(f"{file}.cleanup") == [error])


@pytest.mark.parametrize("name", ["SIGTERM", "SIGUSR1"])
def test_terminated_task_neither_fails_nor_runs_again(shop: Shop, name: str):
    result, file = shop.hold(shop.code.hold_and_publish)
    result.revoke(terminate=True, signal=name)
    wait_until_revoked(result)
    wait_until_idle(shop)
    assert result.id not in shop.lines("failures") + shop.lines("published")
    assert len(shop.lines(f"{file}.runs")) == 1


def test_terminated_task_that_returns_is_still_revoked(shop: Shop):
    result, _ = shop.hold(shop.code.hold_and_return)
    result.revoke(terminate=True, signal="SIGUSR1")
    wait_until_revoked(result)


def test_terminate_runs_the_signal_handler_of_the_task(shop: Shop):
    result, file = shop.hold(shop.code.hold_with_handler)
    shop.code.app.control.terminate(result.id)
    wait_until_revoked(result)
    wait_until_idle(shop)  # The revocation may be recorded before the signal arrives.
    assert shop.lines(f"{file}.cleanup") == [str(signal.SIGTERM)]


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGUSR2])
def test_task_revoked_handler_receives_the_signal_number(shop: Shop, number: int):
    result, _ = shop.hold()
    result.revoke(terminate=True, signal=int(number))
    until(lambda: shop.lines(f"{result.id}.signum") == [str(number)])


def test_terminated_task_keeps_its_slot_during_cleanup(shop: Shop):
    result, file = shop.hold(shop.code.hold_twice)
    following = shop.code.note.delay("order", "next task")
    result.revoke(terminate=True)
    until(lambda: shop.lines(f"{file}.cleanup.runs"))
    shop.touch(f"{file}.cleanup")
    following.get(WAIT_S)
    assert shop.lines("order") == ["cleaned up", "next task"]


@pytest.mark.parametrize("name", ["SIGNOPE", "term", 999])
def test_invalid_signal_revokes_nothing(shop: Shop, name: str | int):
    result, file = shop.hold()
    with pytest.raises(ConfigError, match="invalid signal"):
        result.revoke(terminate=True, signal=name)
    shop.touch(file)
    assert result.get(WAIT_S) == "released"


# -- worker_max_memory_per_child


def test_child_within_the_memory_limit_is_reused(shop: Shop):
    first = shop.code.allocate.delay(1).get(WAIT_S)
    assert shop.code.allocate.delay(1).get(WAIT_S) == first


def test_child_is_replaced_after_exceeding_the_memory_limit(shop: Shop, worker: Command):
    first = shop.code.allocate.delay(LIMIT_MB).get(WAIT_S)
    assert shop.code.allocate.delay(1).get(WAIT_S) != first
    anyio.run(worker.line, "worker_max_memory_per_child is")
