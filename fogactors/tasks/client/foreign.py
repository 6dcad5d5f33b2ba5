"""The subscription to the results of *foreign* tasks, whose IDs were chosen by another submitter or by the application.

A task's ID determines the channel on which its result is announced, so any process can subscribe to it. On Redis, each
subscription needs a connection. All foreign channels therefore share one, which is replaced when the channels change.
"""

import asyncio
from collections import deque
from contextlib import suppress
from itertools import islice
from typing import Final

import anyio

from fogactors.errors import StoreError
from fogactors.store import Store
from fogactors.store.results import DONE, PUSHED, ResultsReady
from fogactors.tasks.client.waiters import Waiters
from fogactors.wire.ids import notification_of

MAX_CHANNELS: Final = 256
"""The maximum number of foreign channels. The results on any other channel are found by polling."""
UNUSED_S: Final = 10.0
"""The interval in seconds at which unused channels are dropped."""
REPLACE_S: Final = 0.05
"""The minimum lifetime of a subscription in seconds, which limits the rate of new connections."""
CATCH_UP_SIZE: Final = 200
"""The number of recent waiters whose results are looked up when a subscription starts."""


class ForeignChannels:
    """A subscription that wakes the waiters of foreign tasks.

    Args:
        own_channel: The submitter's channel, which has a separate subscription.
        store: The store client.
        waiters: The waiters of all tasks.
        retry_s: The delay in seconds before a failed subscription is retried.
    """

    def __init__(self, own_channel: str, store: Store, waiters: Waiters, retry_s: float) -> None:
        self._own_channel = own_channel
        self._store = store
        self._waiters = waiters
        self._retry_s = retry_s
        self._channels: set[str] = set()
        self._recently_used: set[str] = set()
        self._changed = asyncio.Event()

    def add(self, channel: str) -> None:
        """Subscribe to a channel, unless the limit has been reached."""
        if channel not in self._channels:
            if len(self._channels) >= MAX_CHANNELS:
                return
            self._channels.add(channel)
            self._changed.set()
        self._recently_used.add(channel)

    async def run(self) -> None:
        """Maintain the subscription until cancelled."""
        await self._changed.wait()
        async with anyio.create_task_group() as group:
            group.start_soon(self._drop_unused)
            while True:
                await self._listen_until_changed()

    async def _listen_until_changed(self) -> None:
        self._changed.clear()
        async with anyio.create_task_group() as group:
            if self._channels:
                group.start_soon(self._listen)
                await anyio.sleep(self._store.round_trip.extend(REPLACE_S))
            await self._changed.wait()
            group.cancel_scope.cancel()

    async def _listen(self) -> None:
        names = [DONE + channel + suffix for channel in sorted(self._channels) for suffix in ("", PUSHED)]
        async with anyio.create_task_group() as group:

            def on_subscribed() -> None:
                group.start_soon(self._catch_up)

            await self._store.subscribe(
                names, ResultsReady, self._receive, retry_s=self._retry_s, on_subscribed=on_subscribed
            )

    def _receive(self, ready: ResultsReady) -> None:
        self._waiters.notify(ready.tokens)

    async def _catch_up(self) -> None:
        """Wake the waiters whose results were announced before the subscription started."""
        self._waiters.wake(waiter for waiter in self._waiters if waiter.is_watcher)
        waiters = deque(self._waiters, maxlen=CATCH_UP_SIZE)
        with suppress(StoreError):  # The poll retries, and reports the error.
            finished = set(await self._store.finished([waiter.task_id for waiter in waiters]))
            self._waiters.wake(waiter for waiter in waiters if waiter.task_id in finished)

    async def _drop_unused(self) -> None:
        """Drop the channels that no caller needs, because a busy submitter's notifications cost CPU time."""
        while True:
            await anyio.sleep(UNUSED_S)
            awaited = [notification_of(waiter.task_id)[0] for waiter in self._waiters]
            needed = dict.fromkeys([*awaited, *sorted(self._recently_used)])
            needed.pop(self._own_channel, None)
            self._recently_used.clear()

            channels = set(islice(needed, MAX_CHANNELS))
            if channels != self._channels:
                self._channels = channels
                self._changed.set()
