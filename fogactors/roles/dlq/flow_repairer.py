"""Resume flows that were stalled by a crash, an outage or a full queue. This is part of the `dlq-reaper` role."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import anyio

from fogactors.bus.base import Bus
from fogactors.core import Actor
from fogactors.core.scopes import move_on_when
from fogactors.errors import StoreError
from fogactors.roles.base import RoleContext
from fogactors.tasks.flows.advance import Advancer
from fogactors.tasks.history import HistoryWriter

CONCURRENCY: Final = 8
"""The maximum number of flows to advance concurrently.

The limit keeps some store connections free for processing dead letters.
"""


class FlowRepairer(Actor[None]):
    """The actor that periodically resumes stalled flows. Several instances can safely run at the same time."""

    def __init__(self, context: RoleContext, bus: Bus, history: HistoryWriter | None) -> None:
        self._store = context.store
        self._timings = context.timings
        self._bus = bus
        self._advancer = Advancer(
            bus,
            context.store,
            context.now,
            context.executor(context.tiers.lightest.name).result_ttl_s,
            f"{context.node}/dlq-reaper",
            lambda event: self.ctx.emit(event),
            history,
            context.timings,
        )

    async def on_start(self) -> None:
        self.ctx.send_after(self._timings.flow_repair_s, None)

    async def handle(self, message: None) -> None:
        advanced: list[bool] = []

        async def advance(flow_id: str) -> None:
            advanced.append(await self._advancer.advance(flow_id) is not None)

        # Stop promptly, because the broker link cannot reconnect until this actor exits. If stopping interrupts the
        # publishing of a flow's steps, those steps are published again when their lease expires.
        async with move_on_when(self.ctx.wait_stop), anyio.create_task_group() as group:
            for flow_id in await self._due():
                group.start_soon(advance, flow_id)
        self.ctx.send_after(
            0.0 if len(advanced) == CONCURRENCY and any(advanced) else self._timings.flow_repair_s, None
        )

    async def _due(self) -> list[str]:
        if not self._bus.is_open:
            return []
        # Ignore store outages here, because the heartbeat already reports them.
        with anyio.move_on_after(self._timings.store_timeout_s), suppress(StoreError):
            return await self._store.flows.due(CONCURRENCY)
        return []
