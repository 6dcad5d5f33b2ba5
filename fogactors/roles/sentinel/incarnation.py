"""Finds out which of a node's data is its latest, by a number that is stored with the data.

Data gets a number when the node begins or joins a cluster with it, larger than any before. Once the node has settled,
the number is also in Redis and among the cluster's global parameters. If the node is moved back to a host with an older
volume, it would vote without the messages that it confirmed elsewhere; the smaller number reveals that. Redis may have
lost its data in the same move, so the running nodes are asked as well.

Numbers have an order, which random names have not: if Redis was restored from a backup, then Redis is behind, and the
broker's data is good.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import anyio

from fogactors.cluster.ctl import CtlFailed
from fogactors.cluster.peers import probe_peers
from fogactors.errors import StoreError, StoreRejected
from fogactors.roles.sentinel.state import SentinelState

QUERY_TIMEOUT_S: Final = 2.0
"""Seconds for which a start with data, or the next look at the cluster, may wait for Redis."""


def incarnation_key(node: str) -> str:
    """Return the key of a set whose largest number counts. The others are about to be removed."""
    return f"fog:incarnation:{node}"


class Incarnations:
    """The incarnation numbers of one node's data. They are milliseconds of its clock, but only their order counts."""

    def __init__(self, state: SentinelState) -> None:
        self._state = state
        self._key = incarnation_key(state.node)
        self._parameter = f"fog.incarnation.{state.node}"
        self._in_cluster = 0

    async def in_redis(self) -> int:
        """Return the latest number that Redis knows; 0: none. Raises `StoreUnavailable`."""
        try:
            return max(await self._known(), default=0)
        except StoreRejected:  # a Redis of an earlier version, whose rules do not allow this key, has no number either
            return 0

    async def latest(self, peers: Iterable[str], port: int) -> int:
        """Return the latest number that Redis or the first running peer knows; 0: none, or neither answers.

        The peers' port mappers (at `port`) are asked first, so nodes that are down cost no time.
        """
        in_cluster = in_redis = 0
        reached = await probe_peers(peers, port)
        for peer in (name for name, how in reached.items() if how == "up"):
            with suppress(CtlFailed):  # this one boots as well
                number = (await self._state.ctl.parameters(peer)).get(self._parameter, "")
                in_cluster = int(number) if number.isdecimal() else 0
                break
        with (
            suppress(StoreError, TimeoutError),
            anyio.fail_after(QUERY_TIMEOUT_S),
        ):  # the brokers must start without Redis
            in_redis = await self.in_redis()
        return max(in_cluster, in_redis)

    def next(self, latest: int) -> int:
        """Return a number larger than all before, even if the clock was set back."""
        return max(round(self._state.now().timestamp() * 1000), latest + 1, self._state.data.incarnation() + 1)

    async def save_to_cluster(self) -> None:
        """Store our data's number in the cluster, once for each number. Raises `CtlFailed`."""
        own = self._state.data.incarnation()
        if own != self._in_cluster:
            await self._state.ctl.set_parameter(self._parameter, str(own))
            self._in_cluster = own

    async def save_to_redis(self) -> int:
        """Make our data the latest in Redis, now that the node has settled with it.

        While Redis is unavailable it does nothing; it is called again at each look. Returns the number of later data
        of which nobody knew when the node started, or 0. Raises `DataError`.
        """
        data = self._state.data
        with suppress(StoreError, TimeoutError), anyio.fail_after(QUERY_TIMEOUT_S):
            known, own = await self._known(), data.incarnation()
            latest = max(known, default=0)
            later = latest if latest > own else 0
            if later or own == 0:
                own = self.next(latest)
                data.set_incarnation(own)
            if own not in known:
                await self._state.store.join(self._key, str(own))
            for older in known - {own}:
                await self._state.store.leave(self._key, str(older))
            return later
        return 0

    async def _known(self) -> frozenset[int]:
        return frozenset(int(each) for each in await self._state.store.members(self._key) if each.isdecimal())
