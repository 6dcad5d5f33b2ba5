"""The components that features add to every process."""

from __future__ import annotations

from typing import Final

from fogactors.features.deadletters.replay import Replays
from fogactors.features.flows.loss import repair_flows
from fogactors.features.flows.tracking import FlowTracking
from fogactors.features.limits.store import limit_backlogs
from fogactors.features.limits.unique import UniqueKeys
from fogactors.store import Store
from fogactors.tasks.client.hooks import ClientHooks
from fogactors.wire.messages import LimitBacklog

CLIENT_HOOKS: Final = ClientHooks(
    results=(
        Replays,
        FlowTracking,
    ),
    keys=UniqueKeys,
)
REPAIRS: Final = [
    repair_flows,
]
"""The functions that repair the embedded store after its journal has been salvaged."""
BACKLOGS: Final = [
    limit_backlogs,
]
"""The functions that count the tasks that are waiting for permits."""


async def read_backlogs(store: Store) -> tuple[LimitBacklog, ...]:
    """Return the backlogs of all limits. Raises `StoreError`."""
    backlogs: list[LimitBacklog] = []
    for read in BACKLOGS:
        backlogs += await read(store)
    return tuple(backlogs)
