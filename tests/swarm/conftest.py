"""Module-scoped testbed fixtures. A machine can run only one testbed at a time."""

import time
from collections.abc import Iterator

import pytest

from tests.services import ServiceUnavailable, skip_or_fail
from tests.swarm.images import build
from tests.swarm.scenario import RABBITMQ, TLS
from tests.swarm.stack import Stack
from tests.swarm.testbed import Testbed
from tests.swarm.testbed import testbed as make_testbed


@pytest.fixture(scope="module")
def bed(request: pytest.FixtureRequest) -> Iterator[Testbed]:
    """Provide a Swarm and an engine for building images. The Swarm has five hosts, unless the module sets `SIZE`."""
    try:
        made = make_testbed()
        bed = made.__enter__()
    except ServiceUnavailable as error:
        skip_or_fail(error)
    try:
        bed.hosts.form_swarm(getattr(request.module, "SIZE", 5))
        yield bed
    finally:
        made.__exit__(None, None, None)


@pytest.fixture(scope="module")
def stack(bed: Testbed) -> Stack:
    """Deploy the stack on hosts that already have the images, and measure the time until it is healthy."""
    stack = Stack(bed, build(bed, RABBITMQ), tls=TLS)
    stack.add_roles(worker3=("task-worker", "task-submitter"), submitter=("task-submitter",))  # For durable actors.
    stack.prepare()
    stack.pull()
    began = time.monotonic()
    stack.deploy()
    stack.wait_whole(240)
    stack.cold_start_s = time.monotonic() - began
    stack.versions = stack.ask_versions()
    return stack
