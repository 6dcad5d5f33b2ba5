"""The commands for suspended tasks, on RabbitMQ and Redis and on `fogactors up`."""

import json
from pathlib import Path

import pytest

from tests.cli.test_retire import live, retire
from tests.support.deployment import Deployment
from tests.support.errors import Mentions
from tests.support.polling import eventually

__all__ = ["live"]  # fixture

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.also_up, pytest.mark.slow]


@pytest.fixture
def app(fog, monkeypatch) -> Deployment:
    return Deployment(fog, Path(__file__).with_name("waiting_app.py"), monkeypatch)


async def suspended_task(app: Deployment):
    handle = await app.code.approve.submit()

    async def is_suspended() -> bool:
        return "discount" in (await handle.status()).note

    await eventually(is_suspended, "the suspension")
    return handle


async def test_suspended_task_is_reported_and_receives_a_signal(fog, app):
    await app.workers(1)
    queue = f"work.{app.name}"
    async with app.service:
        handle = await suspended_task(app)
        assert (await fog.run("task", "status", handle)).out == Mentions("signal 'discount': pending until")
        [step] = json.loads((await fog.run("task", "status", handle, "--json")).out)["steps"]
        assert (step["name"], step["kind"], step["state"]) == ("discount", "signal", "pending")

        report = json.loads((await fog.run("queues", queue, "--json")).out)
        assert ([(each["queued"], each["suspended"]) for each in report["queues"]], report["limits"]) == ([(0, 1)], [])
        assert (await fog.run("status")).out == Mentions(f"suspended in {queue}")
        assert (await fog.run("task", "purge", queue, "--yes")).err == Mentions("1 suspended task")

        for value, code, problem in [("many", 2, "must be JSON"), ('"many"', 1, "does not match")]:
            rejected = await fog.run("task", "signal", handle, "discount", value)
            assert (rejected.code, rejected.err) == (code, Mentions(problem))
        assert (await fog.run("task", "signal", handle, "discount", "15")).code == 0
        assert await handle.result(60) == 15


async def test_retirement_cancels_suspended_tasks(app):
    [worker] = await app.workers(1)
    async with app.service:
        handle = await suspended_task(app)
    await worker.stop()
    assert (await retire(app.name)).tasks.count == 1
    async with app.service:
        assert (await app.service.handle(handle.id).status()).state == "cancelled"
