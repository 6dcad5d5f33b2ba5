"""A service whose limited task runs until it is cancelled. The variable `SERVICE` specifies its name."""

import os

import anyio

from fogactors import Service


async def sync(tenant: str) -> None:
    await anyio.sleep_forever()


def define(service: Service):
    return service.task(name="sync", per="tenant", at_once=1, time_limit=300, cpu=0.1)(sync)


shop = Service(os.environ.get("SERVICE", "limited"))
define(shop)
