"""Query the load of a process's executors, for heartbeats and metric reports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

import anyio

from fogactors.core import ActorSystem
from fogactors.errors import FogError
from fogactors.tasks.requests import GetLoad
from fogactors.wire.messages import Load

LOAD_S: Final = 0.5
"""The timeout in seconds for an executor's reply."""
_RESOURCES: Final = ("cpu", "memory_mb", "cpu_used", "memory_used_mb")
_COUNTS: Final = ("running", "waiting", "limited", "unrecorded")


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
    found = [loads[path] for path in executors if path in loads]
    return [total([each for each in found if each.tier == tier]) for tier in {each.tier: None for each in found}]


def total(loads: Sequence[Load]) -> Load:
    """Sum the loads. Loads of the same tier share their capacity, so that capacity is counted once."""
    sizes = {each.tier: each for each in loads}.values()
    amounts: dict[str, Any] = {name: round(sum(map(attrgetter(name), sizes)), 3) for name in _RESOURCES}
    amounts |= {name: sum(map(attrgetter(name), loads)) for name in _COUNTS}
    return Load(
        tier=",".join(each.tier for each in sizes),
        **amounts,
        unknown=tuple(sorted({name for each in loads for name in each.unknown})),
        stuck=dict(sum((Counter(each.stuck) for each in loads), Counter[str]())),
        quarantined=tuple(sorted({queue for each in loads for queue in each.quarantined})),
        too_large={name: need for each in loads for name, need in each.too_large.items()},
        isolated=tuple(sorted({name for each in loads for name in each.isolated})),
    )
