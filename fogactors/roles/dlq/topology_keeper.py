"""Restore the configured exchanges, queues and bindings, if the reaper's broker user is allowed to create them.

That is the case in `fogactors up`, and for a user with all permissions. On a cluster, a sentinel restores them instead.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import anyio

from fogactors.bus.base import Bus
from fogactors.core import Actor, Stop, StopRequested
from fogactors.core.scopes import move_on_when
from fogactors.errors import AccessRefused, BusError
from fogactors.tasks.declaration import Declaration
from fogactors.util.timings import Timings


class TopologyKeeper(Actor[Any]):
    """The actor that restores the configured topology. It exits if the broker denies it access."""

    def __init__(self, bus: Bus, declaration: Declaration, timings: Timings) -> None:
        self._bus = bus
        self._declaration = declaration
        self._timings = timings

    async def run(self) -> None:
        async with move_on_when(self.ctx.wait_stop):
            await self._wait_until_applied()
            # Check immediately, because this actor is also restarted if the reaper keeps failing without its queues.
            await self._declaration.check()
            await self._declaration.keep(self._timings)
        raise StopRequested

    async def _wait_until_applied(self) -> None:
        """Wait for `fogactors topology apply`. A new queue would have no policy if this actor created it."""
        declaration = self._declaration
        while not declaration.should_exist:
            with suppress(BusError):
                try:
                    if not await self._bus.check(declaration.topology):
                        await declaration.declare()
                        return
                except AccessRefused:
                    raise Stop from None
            await anyio.sleep(self._timings.idle_s(self._timings.topology_poll_s))
