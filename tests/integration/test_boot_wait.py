"""Tests for `[bus] boot_wait_s`, which applies when a worker's broker connections fail during startup."""

from dataclasses import replace
from urllib.parse import urlsplit

import pytest

from tests.integration.fog import DEADLINE_S, Fog
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


class FlakyProxy(TcpProxy):
    """A proxy that refuses the third connection. The first two only check the broker and its topology."""

    async def _serve(self, client) -> None:
        self.refusing = self.accepted == 2
        await super()._serve(client)


async def test_worker_starts_even_if_broker_fails_after_first_check(fog: Fog):
    broker = urlsplit(fog.services.amqp_url)
    async with FlakyProxy.to(broker.hostname, broker.port) as proxy:
        url = fog.services.amqp_url.replace(fog.services.address, f"127.0.0.1:{proxy.port}")
        worker = await fog.executor(services=replace(fog.services, amqp_url=url), BUS__BOOT_WAIT_S=str(DEADLINE_S))
        assert (await fog.submit("add", "a=1")).code == 0
        assert (await worker.stop()).code == 0
