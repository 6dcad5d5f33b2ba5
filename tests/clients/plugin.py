"""A pytest plugin that runs the tests of another AMQP client against a port.

The client's pytest loads this plugin from the client's source directory. Its tests normally start RabbitMQ in Docker,
so this plugin gives them the port instead.
"""

from __future__ import annotations

import json
import os

import pytest
from yarl import URL

from tests import docker_client  # the client's `tests` package

ADDRESS = URL(os.environ["AMQP_URL"]).with_user("guest")  # the client's tests expect this user
EXCEPTIONS = json.loads(os.environ["EXCEPTIONS"])
"""Pairs of a test ID substring and whether matching tests are expected to fail. If not, they are deselected."""


class Docker:
    def __init__(self, _: object = None) -> None: ...

    def run(self, *_: object, **__: object) -> docker_client.ContainerInfo:
        return docker_client.ContainerInfo("fogactors", {"5672/tcp": ADDRESS.port, "5671/tcp": 1}, ADDRESS.host)

    def kill(self, _: str) -> None: ...

    def remove(self, _: str) -> None: ...


docker_client.DockerClient = Docker
docker_client.check_docker_available = lambda: None


@pytest.fixture(scope="session")
def rabbitmq_container() -> docker_client.ContainerInfo:
    return Docker().run()


@pytest.fixture(scope="session")
def amqp_direct_url() -> URL:
    return ADDRESS


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Function]) -> None:
    chosen, others = [], []
    for item in items:
        fails = min((fails for part, fails in EXCEPTIONS if part in item.nodeid), default=None)
        runs = "amqp_direct_url" in item.fixturenames and fails is not False
        (chosen if runs else others).append(item)
        if fails:
            item.add_marker(pytest.mark.xfail(strict=True))
        if "memory_tracer" in item.fixturenames:  # this slow fixture only checks the client for leaks
            item.fixturenames.remove("memory_tracer")
    config.hook.pytest_deselected(items=others)
    items[:] = chosen
