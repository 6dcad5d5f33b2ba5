"""Keeps this node among the members in Redis, and holds the master lease or waits for it.

The holder removes members whose heartbeat has stopped. Redis may be unavailable for any time: nothing here touches a
broker.
"""

from __future__ import annotations

from typing import Final

import anyio

from fogactors.core import Exit
from fogactors.errors import LeaseLost, StoreError
from fogactors.roles.sentinel.state import SentinelActor, SentinelState, StoreLost, StoreRecovered
from fogactors.store import CLUSTER_MASTER, CLUSTER_MEMBERS

STORE_S: Final = 5.0
RETRY_S: Final = 1.0
"""Seconds until the next turn while Redis is unavailable: after its recovery the cluster soon has a master again."""


class LeaseKeeper(SentinelActor):
    """Renews the lease three times within its lifetime. `beats_s`: seconds for which a heartbeat lives."""

    def __init__(self, state: SentinelState, beats_s: float) -> None:
        super().__init__(state)
        self._beats_s = beats_s
        self._unavailable = False

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        state = self._state
        if exit.kind == "stopped" and state.master is not None:  # the next holder need not wait until it expires
            with anyio.move_on_after(2.0, shield=True):
                try:
                    await state.store.release(state.master)
                except StoreError:
                    return
                state.master = None

    async def _tick(self) -> float:
        state, error = self._state, ""
        try:
            with anyio.fail_after(STORE_S):
                await self._renew()
        except LeaseLost:
            self._drop()
        except (StoreError, TimeoutError) as failure:
            error = str(failure) or "no answer in time"
        if bool(error) != self._unavailable:
            self._unavailable = bool(error)
            if error:
                self.ctx.emit(StoreLost(at=state.now(), broker=state.node, error=error))
            else:
                self.ctx.emit(StoreRecovered(at=state.now(), broker=state.node))
        rest_s = state.config.lease_s / 3
        return min(rest_s, RETRY_S) if self._unavailable else rest_s

    async def _renew(self) -> None:
        state = self._state
        if state.settled:
            await state.store.join(CLUSTER_MEMBERS, state.node)
        if not state.has_majority:
            await self._renew_without_majority()
            return
        held = state.master
        lease = await state.store.acquire(CLUSTER_MASTER, state.node, state.config.lease_s)
        if lease is None:
            self._drop()
            return
        state.master = lease
        if held is None or held.token != lease.token:
            state.notify_changed()
        await state.store.expire_members(lease, self._beats_s)

    async def _renew_without_majority(self) -> None:
        state = self._state
        if state.master is None or not state.server.running:
            return
        if not state.has_started:
            await state.store.renew(state.master)  # our node begins the cluster, and no other may do so meanwhile
        # Our node is cut off, or its broker pauses: the lease runs out, and a node with a majority takes it. It is not
        # released at once, because a cluster that adds a member looks the same for a moment.
        elif await state.store.holder(CLUSTER_MASTER) != state.node:
            self._drop()

    def _drop(self) -> None:
        if self._state.master is not None:
            self._state.master = None
            self._state.notify_changed()
