"""Apply the topology of the settings to a broker, for `fogactors topology` and for programs with their own queues."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote, urlencode

import anyio

from fogactors.bus.embedded.registry import embedded_broker
from fogactors.bus.hosts import parse_hosts
from fogactors.bus.management import Difference, Management
from fogactors.config.settings import Settings
from fogactors.config.topology import topology_of
from fogactors.errors import BusUnavailable, ConfigError
from fogactors.wire.topology import Topology

HOST_TIMEOUT_S: Final = 3.0
"""Time for a broker's first answer, where another one may be asked."""


@dataclass(frozen=True, slots=True)
class Applied:
    """The result of `apply_topology`: the number of repaired differences, and those that are left."""

    topology: Topology
    applied: int
    left: list[Difference]


def management_urls(settings: Settings) -> list[str]:
    """Return `[bus] management_url`, or the usual port of each broker in `url`, with the same login."""
    if settings.bus.management_url:
        return [settings.bus.management_url]
    if settings.store.url.startswith("amqp"):
        raise ConfigError(
            "the broker of `fogactors up` has its topology from the start; if this is a RabbitMQ, name a Redis, "
            "too, e.g. by FOGACTORS_STORE__URL"
        )
    broker = parse_hosts(settings.bus.url)
    scheme, port = ("https", 15671) if broker.scheme == "amqps" else ("http", 15672)
    login = f"{quote(broker.user, safe='')}:{quote(broker.password, safe='')}"
    query = f"?{urlencode(broker.options)}" if broker.options else ""
    addresses = [f"[{host}]" if ":" in host else host for host, _ in broker.hosts]
    return [f"{scheme}://{login}@{address}:{port}{query}" for address in addresses]


@asynccontextmanager
async def open_management(settings: Settings) -> AsyncGenerator[Management]:
    """Connect to the management API of the first broker that answers: one of a cluster may be down.

    Raises:
        BusUnavailable: None answers.
        AccessRefused: It refuses the login.
    """
    urls, vhost = management_urls(settings), parse_hosts(settings.bus.url).vhost
    for url in urls:
        async with Management.open(url, vhost) as management:
            try:
                with anyio.fail_after(HOST_TIMEOUT_S):
                    await management.check_login()
            except (BusUnavailable, TimeoutError) as error:
                if url != urls[-1]:
                    continue
                if isinstance(error, TimeoutError):
                    text = f"{management} did not answer within {HOST_TIMEOUT_S:g} s; is [bus] management_url right?"
                    raise BusUnavailable(text) from None
                raise
            yield management
            return


async def apply_topology(settings: Settings, *, create_vhost: bool = False) -> Applied:
    """Create missing exchanges, queues and bindings, and update the policies. Deletes nothing, and can be repeated.

    The broker is that of `[bus] url` and `management_url`, or for a `memory://` URL the one in this event loop.

    Args:
        create_vhost: Also create the virtual host. The management API's user gets all permissions in it.

    Raises:
        ConfigError: A difference that the broker cannot change, such as a queue's type. Nothing was changed.
        BusUnavailable: The broker does not answer.
        AccessRefused: It refuses the login.
    """
    wanted = topology_of(settings)
    if settings.bus.is_embedded:
        embedded_broker(settings.bus.url).declare(wanted)
        return Applied(wanted, 0, [])
    from fogactors.bus.admin import BrokerAdmin  # aio-pika is slow to import.

    async with open_management(settings) as management:
        if create_vhost:
            await management.create_vhost()
        before = await management.diff(wanted)
        for each in before:
            if each.fatal:
                raise ConfigError(f"{each} (nothing was changed)")
        await management.apply_policies(wanted)
        async with BrokerAdmin.open(settings.bus.url, "topology") as admin:
            await admin.declare(wanted)
        left = await management.diff(wanted)
    return Applied(wanted, len(before) - len(left), left)
