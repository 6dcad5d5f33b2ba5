"""Automatic pipelining, which lets concurrent Redis requests share a round trip and a disk write.

An idle client sends a request immediately, together with the others from the same iteration of the event loop. While a
batch is in flight, requests are queued until it finishes, or for at most `LINGER_S`. Batches therefore grow with the
load, and each request becomes cheaper. The Redis clients ioredis and rueidis pipeline requests in a similar way.

A long queue shows that the store is slow, not that it is unavailable. If queued requests timed out, their callers would
retry them, which adds load. Their timeouts therefore restart whenever another batch receives its replies.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any, Final

from fogactors.errors import StoreOverloaded, StoreUnavailable
from fogactors.store.scripts import LuaScript
from fogactors.store.timeouts import RESTART_INTERVAL_S, RequestTimeout, current_timeout
from fogactors.util.clock import loop_time

CONNECTIONS: Final = 16
"""The maximum number of batches in flight. Each uses one connection."""
LINGER_S: Final = 0.002
"""The maximum time in seconds that a request waits for a batch in flight, if another connection is free."""
BATCH_REQUESTS: Final = 100
BATCH_BYTES: Final = 64 * 1024
"""The maximum size of a batch, so that small requests do not wait for an upload. A larger request is sent alone."""
MAX_WAIT_S: Final = 10.0
"""The maximum time in seconds that a request may be queued. This bounds the queue if callers do not await replies."""
MAX_SILENCE_S: Final = 0.5
"""The queueing time in seconds after which a request fails along with a batch, if no other batch received a reply."""


@dataclass(slots=True, eq=False)
class Request:
    """A command, and the caller that awaits its reply.

    Attributes:
        size: The number of bytes that the request adds to its batch.
        is_replicated: Whether replicas must confirm the request. All requests in a batch have the same value.
        script: The script that the command runs, if any.
        reply: The future whose result is the reply or an exception. It is cancelled if the caller stops waiting.
    """

    command: str
    arguments: list[bytes]
    size: int
    is_replicated: bool
    script: LuaScript | None = None
    reply: asyncio.Future[Any] = field(default_factory=asyncio.Future[Any])
    timeout: RequestTimeout | None = field(default_factory=current_timeout)
    queued_at: float = field(default_factory=loop_time)

    @property
    def is_abandoned(self) -> bool:
        """Whether the caller has stopped waiting, or has already received an error."""
        return self.reply.done()

    def resolve(self, reply: object) -> None:
        if not self.reply.done():
            self.reply.set_result(reply)


class Pipeline:
    """A first-in, first-out queue of requests, and the tasks that send them in batches.

    A batch continues even if its callers stop waiting, because interrupting it would close its connection.

    Args:
        send: Sends a batch, and returns a reply or an exception for each request. It must apply a timeout, and must
            not send or retry a request that is abandoned, because that could undo the caller's next request.
    """

    def __init__(self, send: Callable[[list[Request]], Awaitable[list[Any]]]) -> None:
        self._send = send
        self._queue: deque[Request] = deque()
        self._senders: set[asyncio.Task[None]] = set()
        self._is_sender_starting = False
        self._replied_at = -math.inf
        self._restarted_at = -math.inf

    async def request(self, request: Request) -> Any:
        """Return the reply to a request, or the exception that it caused. Other requests may share that exception.

        The exception is `StoreOverloaded` if the request was not sent because it had been queued for `MAX_WAIT_S`.
        """
        self._queue.append(request)
        # A sender that has just delivered its replies is removed only after their callers have continued.
        is_busy = not all(sender.done() for sender in self._senders)
        self._add_sender(LINGER_S if is_busy else 0)
        return await request.reply

    async def close(self) -> None:
        """Fail all unfinished requests."""
        self._fail_queue(StoreUnavailable("this client is closed"))
        for sender in self._senders:
            sender.cancel()
        if self._senders:
            await asyncio.wait(self._senders)

    def _add_sender(self, delay_s: float) -> None:
        if self._is_sender_starting or len(self._senders) >= CONNECTIONS:
            return
        self._is_sender_starting = True
        # The empty context keeps the timeouts of the current caller from applying to other callers' batches.
        sender = asyncio.create_task(self._send_queue(delay_s), name="store pipeline", context=Context())
        self._senders.add(sender)
        sender.add_done_callback(self._remove_sender)

    def _remove_sender(self, sender: asyncio.Task[None]) -> None:
        self._senders.remove(sender)
        if sender.cancelled():
            self._is_sender_starting = False
        if self._queue:  # At exit, `asyncio.run` cancels the senders, and other tasks then make their last requests.
            self._add_sender(0)

    async def _send_queue(self, delay_s: float) -> None:
        if delay_s:
            await asyncio.sleep(delay_s)
        self._is_sender_starting = False
        while batch := self._take_batch():
            if self._queue:
                self._add_sender(0)
            await self._send_batch(batch)

    def _take_batch(self) -> list[Request]:
        """Remove and return the oldest request, and the following ones that can share its round trip."""
        batch: list[Request] = []
        skipped: list[Request] = []
        size = 0
        overdue_at = loop_time() - MAX_WAIT_S
        while self._queue and len(batch) + len(skipped) < BATCH_REQUESTS:
            request = self._queue.popleft()
            if request.queued_at < overdue_at:
                request.resolve(StoreOverloaded(f"the store is overloaded; the request waited for {MAX_WAIT_S:g} s"))
            if request.is_abandoned:
                continue
            if batch and (size + request.size > BATCH_BYTES or request.is_replicated != batch[0].is_replicated):
                skipped.append(request)
            else:
                batch.append(request)
                size += request.size
        self._queue.extendleft(reversed(skipped))
        return batch

    async def _send_batch(self, batch: list[Request]) -> None:
        sent_at = loop_time()
        try:
            replies = await self._send(batch)
        except Exception as error:  # Each caller raises this error in its own task.
            replies = [error] * len(batch)
            if self._replied_at < sent_at:
                self._fail_queue(error, queued_before=loop_time() - MAX_SILENCE_S)
        except asyncio.CancelledError:
            for request in batch:
                request.resolve(StoreUnavailable("this client is closed"))
            raise
        else:
            self._record_reply()
        for request, reply in zip(batch, replies, strict=True):
            request.resolve(reply)

    def _fail_queue(self, error: Exception, queued_before: float = math.inf) -> None:
        while self._queue and self._queue[0].queued_at < queued_before:
            self._queue.popleft().resolve(error)

    def _record_reply(self) -> None:
        self._replied_at = loop_time()
        if self._replied_at >= self._restarted_at + RESTART_INTERVAL_S:
            self._restarted_at = self._replied_at
            for request in self._queue:
                if request.timeout is not None:
                    request.timeout.restart()
