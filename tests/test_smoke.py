"""The only fast test that starts processes. It runs a task through a real worker, broker and store."""

from collections.abc import Iterator
from contextlib import ExitStack

import anyio
import pytest

from tests.integration.fog import Fog, Services, apply_topology, own_up
from tests.services import RabbitMQ, RedisServer, ServiceUnavailable, skip_or_fail
from tests.services.releases import version_here

pytestmark = [pytest.mark.smoke, pytest.mark.asyncio]


def start_servers(stack: ExitStack) -> Services:
    broker, store = RabbitMQ(version_here()), RedisServer()
    for server in (broker, store):
        try:
            anyio.run(server.start)
        except ServiceUnavailable as error:
            skip_or_fail(error)
        stack.callback(anyio.run, server.stop, 0)
    services = Services(broker.amqp_url, broker.management_url, store.url)
    anyio.run(apply_topology, services)
    return services


@pytest.fixture(params=["up", pytest.param("rabbitmq", marks=pytest.mark.services)])
def fog(request, tmp_path) -> Iterator[Fog]:
    with ExitStack() as stack:
        fog = Fog(stack.enter_context(own_up()) if request.param == "up" else start_servers(stack), tmp_path)
        stack.callback(fog.clean_up)
        yield fog


async def test_worker_process_runs_submitted_tasks_and_stops(fog):
    worker = await fog.executor()

    added = await fog.submit("add", "a=2", "b=3")
    assert (added.code, added.out.strip()) == (0, "5"), added.err

    in_child = await fog.submit("pid")
    assert in_child.code == 0, in_child.err
    assert int(in_child.out) in {child.pid for child in worker.children()}

    assert (await worker.stop()).code == 0
