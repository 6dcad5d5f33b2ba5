"""The events that a subscription has handled, so that it handles none twice.

They are kept in memory, which is enough for a group of one process. Several processes need a store to know of each
other's events; it is asked twice for each event. An unavailable store lets duplicates through, and stops nothing.

An event counts as handled when its handler has returned: if it were marked earlier, a crash would lose it. So two
copies of an event that arrive in two processes at the same moment are both handled.
"""

from __future__ import annotations

import secrets
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

import anyio

from fogactors.errors import StoreError
from fogactors.store.types import Store

MOST: Final = 100_000
"""Ids in memory, about 10 MiB. Beyond that the oldest are forgotten early."""
STORE_TIMEOUT_S: Final = 0.5
LATER_S: Final = 1.0
"""How long a store that did not answer is not asked again: each question delays an event."""

T = TypeVar("T")


class Seen:
    """The handled events of one subscription.

    Args:
        name: of the subscription, in the store.
        window_s: how long an event is remembered; with 0 it is not.
        store: the store.
        clock: returns seconds.
        most: how many events are kept in memory.
    """

    def __init__(
        self,
        name: str,
        window_s: float,
        store: Store | None = None,
        *,
        clock: Callable[[], float] = anyio.current_time,
        most: int = MOST,
    ) -> None:
        self._name = name
        self._window_s = window_s
        self._store = store if window_s > 0 else None
        self._clock = clock
        self._most = most
        self._me = secrets.token_hex(8)
        self._until: OrderedDict[str, float] = OrderedDict()
        self._holder: dict[str, str] = {}
        self._ask_again_at = 0.0

    async def handled(self, event_id: str) -> bool:
        """Tell whether this process has handled an event, or another one according to the store."""
        self._forget()
        if event_id in self._until:
            return True
        store = self._store
        if store is None:
            return False
        claim = await self._ask(lambda: store.claim(self._key(event_id), self._me, ttl_s=self._window_s))
        if claim is None:
            return False
        if claim.confirmed:
            self._remember(event_id)
            return True
        self._holder[event_id] = (
            claim.task_id
        )  # the claim may be of a process that crashed; `mark` confirms it all the same
        return False

    async def mark(self, event_id: str) -> None:
        """Remember an event as handled."""
        self._remember(event_id)
        store, holder = self._store, self._holder.pop(event_id, None)
        if store is not None and holder is not None:
            await self._ask(lambda: store.confirm(self._key(event_id), holder, ttl_s=self._window_s))

    def leave(self, event_id: str) -> None:
        """Forget the claim of an event that was not handled."""
        self._holder.pop(event_id, None)

    def _key(self, event_id: str) -> str:
        return f"{self._name} {event_id}"

    def _remember(self, event_id: str) -> None:
        if self._window_s > 0:
            self._until[event_id] = self._clock() + self._window_s
            self._until.move_to_end(event_id)
            self._forget()

    def _forget(self) -> None:
        now = self._clock()
        while self._until and (next(iter(self._until.values())) <= now or len(self._until) > self._most):
            self._until.popitem(last=False)

    async def _ask(self, question: Callable[[], Awaitable[T]]) -> T | None:
        """Return the store's answer, or `None` when it is unavailable."""
        now = anyio.current_time()
        if now < self._ask_again_at:
            return None
        try:
            with anyio.fail_after(STORE_TIMEOUT_S):
                return await question()
        except (StoreError, TimeoutError):
            self._ask_again_at = now + LATER_S
            return None
