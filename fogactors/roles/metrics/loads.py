"""Query the load of a process's executors, for heartbeats and metric reports."""

from __future__ import annotations

from typing import Final

import anyio

from fogactors.core import ActorSystem
from fogactors.errors import FogError
from fogactors.tasks.executor.inspection import Load
from fogactors.tasks.requests import GetLoad

LOAD_S: Final = 0.5
"""The timeout in seconds for an executor's reply."""


async def loads_of(system: ActorSystem, executors: tuple[str, ...]) -> list[Load]:
    """Return the executors' loads, one per capacity. Executors that are down or too busy to reply are omitted.

    The executors of several services share one capacity, so their loads are combined.
    """
    loads: dict[str, Load] = {}

    async def ask(path: str) -> None:
        try:
            loads[path] = await system.ref(path).ask(GetLoad(), timeout=LOAD_S)
        except FogError:
            return

    async with anyio.create_task_group() as asking:
        for path in executors:
            asking.start_soon(ask, path)
    by_tier: dict[str, Load] = {}
    for load in (loads[path] for path in executors if path in loads):
        by_tier[load.tier] = by_tier[load.tier].combined_with(load) if load.tier in by_tier else load
    return list(by_tier.values())
