"""The callers that are waiting for results."""

import asyncio
from collections import OrderedDict
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice

import anyio
from msgspec import Struct, field

from fogactors.store.results import CHANGED
from fogactors.wire.ids import notification_of


class Waiter(Struct, eq=False):
    """A caller that is waiting for the result of a task.

    Attributes:
        scope: The scope that enforces the caller's timeout.
        is_watcher: Whether the caller also waits for changes before the result.
        is_checked: Whether a poll has checked that the result has not already expired.
        finds: The number of polls that have found the result.
    """

    task_id: str
    scope: anyio.CancelScope
    is_watcher: bool = False
    is_checked: bool = False
    finds: int = 0
    woken: asyncio.Event = field(default_factory=asyncio.Event)


class Waiters:
    """A collection of waiters. The cost of waking and polling does not depend on the number of waiters."""

    def __init__(self) -> None:
        self._by_token: dict[str, dict[Waiter, None]] = {}
        """The waiters for each notification token. The inner dictionaries are used as ordered sets."""
        self._asleep: OrderedDict[Waiter, None] = OrderedDict()
        """The waiters that are not reading their results, starting with the least recently polled."""

    def __iter__(self) -> Iterator[Waiter]:
        return (waiter for waiters in self._by_token.values() for waiter in waiters)

    def __bool__(self) -> bool:
        return bool(self._by_token)

    @contextmanager
    def add(self, task_id: str, scope: anyio.CancelScope, *, is_watcher: bool = False) -> Generator[Waiter]:
        """Register a waiter for the duration of the `with` block."""
        waiter = Waiter(task_id, scope, is_watcher)
        _, token = notification_of(task_id)
        waiters = self._by_token.setdefault(token, {})
        waiters[waiter] = None
        try:
            yield waiter
        finally:
            self._asleep.pop(waiter, None)
            del waiters[waiter]
            if not waiters:
                del self._by_token[token]

    async def sleep(self, waiter: Waiter, at_most_s: float | None = None) -> None:
        """Wait until a waiter should read its result again."""
        if not waiter.woken.is_set():
            self._asleep[waiter] = None
            timer = None
            if at_most_s:
                timer = asyncio.get_running_loop().call_later(at_most_s, self.wake, [waiter])
            try:
                await waiter.woken.wait()
            finally:
                if timer:
                    timer.cancel()
        waiter.woken.clear()

    def wake(self, waiters: Iterable[Waiter]) -> None:
        """Make waiters read their results. A waiter that is already reading will read again."""
        for waiter in waiters:
            self._asleep.pop(waiter, None)
            waiter.woken.set()

    def notify(self, tokens: Iterable[str]) -> None:
        """Wake the waiters for the tokens in a notification."""
        for token in tokens:
            if token.endswith(CHANGED):
                waiters = self._by_token.get(token.removesuffix(CHANGED), ())
                self.wake(waiter for waiter in waiters if waiter.is_watcher)
            else:
                self.wake(self._by_token.get(token, ()))

    def next_to_poll(self, limit: int) -> list[Waiter]:
        """Return up to `limit` sleeping waiters. Successive calls cycle through all sleeping waiters."""
        waiters = list(islice(self._asleep, limit))
        for waiter in waiters:
            self._asleep.move_to_end(waiter)
        return waiters
