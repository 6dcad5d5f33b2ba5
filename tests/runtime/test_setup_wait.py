"""A role that starts before the broker is set up: `[bus] setup_wait_s`."""

from __future__ import annotations

from urllib.parse import quote

import anyio
import pytest
from msgspec.structs import replace

from fogactors.errors import AccessRefused, TopologyMismatch
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.config.tables import BusSettings, StoreSettings
from fogactors.runtime.config.topology import topology_of
from fogactors.runtime.connect import connect, wait_for_servers
from tests.support.errors import raises
from tests.support.fog import DEADLINE_S, apply_topology

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


def settings(services, wait_s: float, url: str = "") -> Settings:
    bus = BusSettings(url=url or services.amqp_url, boot_wait_s=DEADLINE_S, setup_wait_s=wait_s)
    return Settings(bus=bus, store=StoreSettings(url=services.redis_url))


async def opened(asked: Settings, up: anyio.Event) -> None:
    async with connect(asked, "boot") as clients:
        await wait_for_servers(clients, topology_of(asked))
    up.set()


@pytest.mark.slow
async def test_role_waits_for_queues_to_be_created(bare):
    up = anyio.Event()
    with anyio.fail_after(2 * DEADLINE_S):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(opened, settings(bare, DEADLINE_S), up)
            with anyio.move_on_after(1.5):  # long enough for the second check to find no queues
                await up.wait()
            assert not up.is_set()
            await apply_topology(bare)
            await up.wait()


@pytest.mark.slow
async def test_role_waits_for_its_user_to_be_created(services):
    url = services.as_user("late", "late-password").amqp_url
    up = anyio.Event()
    try:
        with anyio.fail_after(2 * DEADLINE_S):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(opened, settings(services, DEADLINE_S, url), up)
                with anyio.move_on_after(1.5):
                    await up.wait()
                assert not up.is_set()
                services.api("PUT", "/users/late", {"password": "late-password", "tags": ""})
                all_of_it = {"configure": ".*", "write": ".*", "read": ".*"}
                services.api("PUT", f"/permissions/{quote(services.vhost, safe='')}/late", all_of_it)
                await up.wait()
    finally:
        services.api("DELETE", "/users/late")


async def test_role_exits_with_original_error_after_timeout(bare):
    with raises(TopologyMismatch, "fogactors topology apply"):
        await opened(settings(bare, 1.0), anyio.Event())
    nobody = bare.as_user("nobody", "x").amqp_url
    with raises(AccessRefused, "[bus] url"):
        await opened(settings(bare, 1.0, nobody), anyio.Event())


async def test_topology_mismatch_fails_without_waiting(services):
    asked = settings(services, 10 * DEADLINE_S)
    wanted = topology_of(asked)
    other = replace(wanted.exchanges[0], type="headers")
    with anyio.fail_after(DEADLINE_S), raises(TopologyMismatch, "fogactors topology diff"):
        async with connect(asked, "boot") as clients:
            await wait_for_servers(clients, replace(wanted, exchanges=(other, *wanted.exchanges[1:])))
