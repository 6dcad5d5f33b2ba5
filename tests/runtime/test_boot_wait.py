"""Tests for `[bus] boot_wait_s`, which applies when a worker's broker connections fail during startup."""

from dataclasses import replace

import pytest

from tests.support.fog import DEADLINE_S, Fog
from tests.support.proxy import Link, TcpProxy

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


class FlakyLink(Link):
    """A link that fails once, when a role declares its control queue. The check of the broker has passed by then."""

    has_failed = False

    async def transmit(self, source, direction) -> bytes:
        chunk = await super().transmit(source, direction)
        if b"ctl." in chunk and not self.has_failed:
            self.has_failed = True
            raise ConnectionResetError
        return chunk


async def test_worker_starts_even_if_broker_fails_after_first_check(fog: Fog):
    async with TcpProxy.to_url(fog.services.amqp_url, link := FlakyLink()) as proxy:
        worker = await fog.executor(
            services=replace(fog.services, amqp_url=proxy.url), BUS__BOOT_WAIT_S=str(DEADLINE_S)
        )
        assert link.has_failed
        assert (await fog.submit("add", "a=1")).code == 0
        assert (await worker.stop()).code == 0
