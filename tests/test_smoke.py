"""The only fast test that starts processes. It runs a task through a real worker, broker and store."""

import os
from collections.abc import Iterator
from contextlib import ExitStack

import anyio
import pytest

from tests.services import RabbitMQ, RedisServer, ServiceUnavailable, service_url, skip_or_fail
from tests.services.releases import version_here
from tests.services.routes import cached_route
from tests.services.server import Server
from tests.support.fog import Fog, Services, apply_topology, own_up, own_vhost

pytestmark = [pytest.mark.smoke, pytest.mark.asyncio]

NOT_CACHED = (
    "the smoke test needs RabbitMQ and Redis; `make test-smoke` downloads them (with Docker or as root) and runs it"
)


def start_if_cached(server: Server, stack: ExitStack) -> dict[str, str]:
    """Start a server and return its variables. Skip the test if that would require an installation."""
    server.route = anyio.run(cached_route, server.release)
    if server.route is None:
        skip_or_fail(ServiceUnavailable(NOT_CACHED))
    anyio.run(server.start)
    stack.callback(anyio.run, server.stop, 0)
    return server.variables()


def open_servers(stack: ExitStack) -> Services:
    """Provide a temporary virtual host. Start the servers whose URLs are not in the environment."""
    variables = dict(os.environ)
    if not variables.get("FOGACTORS_TEST_REDIS_URL"):
        variables |= start_if_cached(RedisServer(), stack)
    if not variables.get("FOGACTORS_TEST_AMQP_URL"):
        variables |= start_if_cached(RabbitMQ(version_here()), stack)
    servers = Services(
        variables["FOGACTORS_TEST_AMQP_URL"],
        variables.get("FOGACTORS_TEST_MANAGEMENT_URL") or service_url("FOGACTORS_TEST_MANAGEMENT_URL"),
        variables["FOGACTORS_TEST_REDIS_URL"],
    )
    services = stack.enter_context(own_vhost(servers))
    anyio.run(apply_topology, services)
    return services


@pytest.fixture(params=["up", pytest.param("rabbitmq", marks=pytest.mark.services)])
def fog(request, tmp_path, monkeypatch) -> Iterator[Fog]:
    with ExitStack() as stack:
        fog = Fog(stack.enter_context(own_up()) if request.param == "up" else open_servers(stack), tmp_path)
        stack.callback(fog.clean_up)
        # The commands do not inherit FOGACTORS_CACHE_DIR, so they would write to the user's payload cache.
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
        yield fog


async def test_worker_process_runs_submitted_tasks_and_stops(fog):
    worker = await fog.executor()

    added = await fog.submit("add", "a=2", "b=3")
    assert (added.code, added.out.strip()) == (0, "5"), added.err

    in_child = await fog.submit("pid")
    assert in_child.code == 0, in_child.err
    assert int(in_child.out) in {child.pid for child in worker.children()}

    assert (await worker.stop()).code == 0
