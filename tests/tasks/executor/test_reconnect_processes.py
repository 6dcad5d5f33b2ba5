"""Test that a worker process keeps its running tasks across reconnects, and holds no tasks that it cannot start."""

from __future__ import annotations

import signal
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from fogactors.wire.topology import DLQ, TASK_DELIVERY_LIMIT
from tests.support import worker_tasks as tasks
from tests.support.fog import DEADLINE_S, connected, submitting
from tests.support.own import consumers, through, wait_consumers
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.services, pytest.mark.versions, pytest.mark.asyncio]


@pytest.fixture
def fog(fog, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]))
    fog.module = tasks.__name__
    return fog


async def test_task_runs_once_even_if_connection_losses_exceed_delivery_limit(fog, tmp_path):
    at = urlsplit(fog.services.amqp_url)
    async with TcpProxy.to(at.hostname, at.port) as proxy, submitting(fog.services) as submitter:
        worker = await fog.executor(services=through(fog.services, proxy.port))
        handle = await submitter.submit(tasks.wait_once, tmp_path)
        await eventually((tmp_path / "run 1").exists, "the first run")
        for number in range(TASK_DELIVERY_LIMIT + 3):
            assert proxy.cut()
            # The first result shows that the worker has received the requeued task. The next two round trips give it
            # time to replace that message with a copy, which takes a publish and an acknowledgment.
            for _ in range(3):
                assert await (await submitter.submit(tasks.square, number)).result(DEADLINE_S) == number**2
        (tmp_path / "go").touch()
        outcome = await handle.outcome(DEADLINE_S)
        assert (await worker.stop()).code == 0
    assert (outcome.state, outcome.attempts) == ("succeeded", 1)
    assert [path.name for path in tmp_path.glob("run *")] == ["run 1"]
    async with connected(fog.services) as bus:
        assert (await bus.inspect(DLQ)).ready == 0


@pytest.mark.slow
async def test_worker_survives_task_that_terminates_multiprocessing_children(fog):
    async with submitting(fog.services) as submitter:
        worker = await fog.executor()
        assert await (await submitter.submit(tasks.terminate_children)).result(DEADLINE_S) == -signal.SIGTERM
        assert await (await submitter.submit(tasks.square, 3)).result(DEADLINE_S) == 9
        assert (await worker.stop()).code == 0


@pytest.mark.slow
async def test_task_returned_by_a_full_worker_starts_on_an_idle_worker(fog, tmp_path):
    queue = "tasks.high_priority"
    async with submitting(fog.services) as submitter:
        await fog.executor("light", NODE__NAME="full", TIERS__LIGHT__SLOTS="1")
        running = await submitter.submit(tasks.wait_once, tmp_path)
        await eventually((tmp_path / "run 1").exists, "the only slot is taken")
        await fog.executor("heavy", NODE__NAME="idle")
        await wait_consumers(fog.services, queue, 2)
        # The broker delivers a light task to the light worker first, although that worker is full.
        outcome = await (await submitter.submit(tasks.square.options(priority="high"), 3)).outcome(DEADLINE_S)
        assert (outcome.state, outcome.worker, outcome.attempts) == ("succeeded", "idle/heavy", 1)
        assert await consumers(fog.services, queue) == {queue: 1}  # The full worker has cancelled its consumer.
        (tmp_path / "go").touch()
        assert await running.result(DEADLINE_S) == 1
