"""Query the load of a process's executors, for heartbeats and metric reports."""

from collections import Counter
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

import anyio

from fogactors.core import ActorSystem
from fogactors.errors import FogError
from fogactors.tasks.requests import GetLoad
from fogactors.wire.monitoring import Load

LOAD_S: Final = 0.5
"""The timeout in seconds for an executor's reply."""
_RESOURCES: Final = ("cpu", "memory_mb", "cpu_used", "memory_used_mb")
_COUNTS: Final = ("running", "waiting", "unrecorded")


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

    by_tier: dict[str, list[Load]] = {}
    for path in executors:
        if path in loads:
            by_tier.setdefault(loads[path].tier, []).append(loads[path])
    return [total(tier_loads) for tier_loads in by_tier.values()]


def total(loads: Sequence[Load]) -> Load:
    """Sum the loads. Loads of the same tier share their capacity, so that capacity is counted once."""
    capacities = {load.tier: load for load in loads}.values()
    amounts: dict[str, Any] = {name: round(sum(map(attrgetter(name), capacities)), 3) for name in _RESOURCES}
    amounts |= {name: sum(map(attrgetter(name), loads)) for name in _COUNTS}
    devices = {(device.kind, device.name): device for load in loads for device in load.devices}  # These are shared too.
    return Load(
        tier=",".join(load.tier for load in capacities),
        **amounts,
        unknown=tuple(sorted({name for load in loads for name in load.unknown})),
        stuck=dict(sum((Counter(load.stuck) for load in loads), Counter[str]())),
        quarantined=tuple(sorted({queue for load in loads for queue in load.quarantined})),
        too_large={name: need for load in loads for name, need in load.too_large.items()},
        isolated=tuple(sorted({name for load in loads for name in load.isolated})),
        devices=tuple(devices.values()),
        missing_devices={name: label for load in loads for name, label in load.missing_devices.items()},
    )
