"""The client that waits for the results of tasks.

A result is always stored. It reaches its caller in one of four ways:

1. **Notification and read.** The store announces the result on the channel of the task's submitter. The reader then
   wakes the caller, which reads the result from the store. Other readers can also subscribe; see `foreign`.
2. **Push.** If the caller is likely to wait, the notification includes the result, which saves the read. See `push`.
3. **Poll.** A notification can be lost. The reader therefore also looks for the awaited results periodically, and
   wakes their callers.
4. **Prefetch.** A caller that has many handles reads their results in batches with `read_many`, and waits only for the
   missing ones. See `prefetch`.
"""

import asyncio
import math
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from typing import Any, Final

import anyio
from anyio.abc import TaskGroup
from msgspec import Raw

from fogactors.errors import ResultTimeout, StoreError, StoreUnavailable, SubmitterClosed, WireError
from fogactors.payloads.client import Payloads
from fogactors.store import Store
from fogactors.store.results import DONE, ResultsReady, holder_of
from fogactors.store.timeouts import RequestTimeout
from fogactors.tasks.client.check import OPTIONAL_REQUEST_S, StoreCheck
from fogactors.tasks.client.foreign import ForeignChannels
from fogactors.tasks.client.push import FIRST_READ_S, Push, Pushes
from fogactors.tasks.client.tracker import Tracker, expiry_error
from fogactors.tasks.client.waiters import Waiter, Waiters
from fogactors.tasks.define.handle import Handle
from fogactors.tasks.slot import waiting
from fogactors.util.clock import loop_time
from fogactors.util.durations import Duration, to_seconds
from fogactors.util.timings import Timings
from fogactors.wire.ids import FLOW, notification_of
from fogactors.wire.messages import TaskMessage, TaskResult
from fogactors.wire.operations import Cancellation, TaskStatus

MAX_READS: Final = 100
"""The maximum number of concurrent result lookups. More could exceed the store client's limit on pending requests."""
MAX_UNAWAITED: Final = 50
"""The number of consecutive notifications without a waiter after which the reader unsubscribes."""
POLL_SIZE: Final = 1000
"""The number of awaited results that one poll looks for."""
MEMORY_S: Final = 10.0
"""The interval in seconds between checks for a full store while callers are waiting for results."""
FULL: Final = "the store is low on memory, which delays results; run `fogactors status` for the memory usage"


class ResultReader:
    """A client that waits for results. Each `Submitter` has one, which is also the `TaskClient` of its handles.

    Args:
        channel: The channel on which the results of the submitter's tasks are announced.
        store: The store client.
        check: The submitter's check of the store.
        tracker: The client that looks up and cancels tasks.
        payloads: The client that downloads large values and files.
        timings: Internal timeouts and intervals.
    """

    def __init__(
        self, channel: str, store: Store, check: StoreCheck, tracker: Tracker, payloads: Payloads, timings: Timings
    ) -> None:
        self._channel = channel
        self._store = store
        self._check = check
        self._tracker = tracker
        self._payloads = payloads
        self._timings = timings

        self._waiters = Waiters()
        self._reads = asyncio.Semaphore(MAX_READS)
        self._diagnosis = _Diagnosis(store)
        self._is_closed = False

        self._pushes = Pushes(channel, self._note_wait)
        self._latest_token = ""
        """The notification token of the latest submission, until that notification arrives."""
        self._unawaited = 0
        """The number of consecutive notifications that arrived while there was no waiter."""
        self._needs_own_channel = asyncio.Event()
        self._foreign = ForeignChannels(channel, store, self._waiters, timings.retry_s)

    def start(self, group: TaskGroup) -> None:
        """Start listening for notifications and polling, until `group` is cancelled."""
        self._is_closed = False
        group.start_soon(self._listen_for_own_ids, name=f"results of {self._channel}")
        group.start_soon(self._foreign.run, name=f"foreign results of {self._channel}")
        group.start_soon(self._poll, name=f"result poll of {self._channel}")

    async def close(self) -> None:
        """Make all current and future waits raise `SubmitterClosed`, and close the tracker."""
        self._is_closed = True
        for waiter in self._waiters:
            waiter.scope.cancel()
        self._waiters.wake(waiter for waiter in self._waiters if waiter.is_watcher)
        await self._tracker.close()

    def expect(self, task: TaskMessage, *, has_new_id: bool) -> Push | None:
        """Prepare for the result of a task that is about to be published, and request a push if that is worthwhile."""
        _, self._latest_token = notification_of(task.id)
        if has_new_id and self._pushes.is_wanted and self._store.transport.publishes_after_commit:
            return self._pushes.request(task)
        return None

    @property
    def waiters(self) -> list[Waiter]:
        """The callers that are waiting for results."""
        return list(self._waiters)

    def wake_all(self) -> None:
        """Make every waiter check the store again."""
        self._waiters.wake(self._waiters)

    # Operations on tasks

    def handle(self, task_id: str) -> Handle[Any]:
        """Return a handle for a task that any process has submitted, without checking that the task exists."""
        return Handle(task_id, None, self)

    async def wait(self, task_id: str, timeout: Duration) -> TaskResult:
        """Wait for a task to finish.

        If the caller is itself a task, it releases its slot in the executor during the wait.

        Args:
            task_id: The ID of the task.
            timeout: The maximum time to wait, in seconds.

        Returns:
            The task's result record, whether or not the task succeeded.

        Raises:
            ResultTimeout: No result was available within the timeout.
            ResultExpired: The task has finished, but its result has expired. This is a subclass of `ResultTimeout`.
            SubmitterClosed: The submitter was closed.
            StoreUnsupported: The store's version, mode or configuration is not supported.
        """
        started = loop_time()
        timeout_s = to_seconds(timeout)
        result = await waiting(lambda: self._wait(task_id, timeout_s))
        holder = holder_of(result)
        if holder is None:
            return result

        # The task is a duplicate, so its result is that of the task that holds its idempotency key.
        remaining_s = round(max(0.0, started + timeout_s - loop_time()), 3)
        try:
            return await waiting(lambda: self._wait(holder, remaining_s))
        except ResultTimeout as error:
            raise type(error)(f"{task_id} has the same idempotency key as {holder}: {error}") from None

    async def peek(self, task_id: str) -> TaskResult | None:
        """Return a task's result, or `None` if it has not finished. Raises `ResultExpired` and `StoreError`."""
        return await self._tracker.peek(task_id)

    def watch(self, task_id: str) -> AbstractContextManager[Waiter]:
        """Register a waiter that the task's result or a `change_notification` wakes. See `wait_for_change`."""
        self._check.require_supported()
        self._listen_for(task_id)
        return self._waiters.add(task_id, anyio.CancelScope(), is_watcher=True)

    async def wait_for_change(self, waiter: Waiter, deadline: float) -> None:
        """Wait for a notification, the next poll or a deadline on the event loop's clock. Raises `SubmitterClosed`."""
        rest_s = deadline - loop_time()
        if rest_s > 0 and not self._is_closed:
            await self._waiters.sleep(waiter, min(rest_s, self._timings.result_poll_s))
        if self._is_closed:
            raise self._no_result(waiter.task_id, 0, "")

    async def read_many(self, task_ids: list[str]) -> list[TaskResult]:
        """Return the stored results of several tasks, without waiting. See `prefetch.ReadMany`."""
        with suppress(StoreError, WireError), RequestTimeout(self._store.round_trip.extend(OPTIONAL_REQUEST_S)):
            return await self._store.results(task_ids)
        return []  # `wait` retries, and explains the problem.

    async def fetch(self, value: Raw) -> object:
        """Download the payloads of a result. See `Payloads.fetch`."""
        return await self._payloads.fetch(value)

    async def where(self, task_id: str) -> TaskStatus:
        """Look up the status of a task. See `Handle.status`."""
        return await self._tracker.where(task_id)

    async def cancel(self, task_id: str, *, name: str = "", result_ttl: float | None = None) -> Cancellation:
        """Cancel a task, and record `name` as the task name in its result. See `Handle.cancel`."""
        return await self._tracker.cancel(task_id, name=name, result_ttl=result_ttl)

    async def cancel_without_reply(self, task_id: str) -> bool:
        """Cancel one of many tasks. See `Tracker.cancel_without_reply`."""
        return await self._tracker.cancel_without_reply(task_id)

    # Waiting

    async def _wait(self, task_id: str, timeout_s: float) -> TaskResult:
        """Read a task's result, and read it again whenever a notification or a poll wakes the waiter."""
        token = self._listen_for(task_id)
        scope = anyio.move_on_after(0 if self._is_closed else timeout_s)
        decode_error = ""
        was_woken = False
        with self._waiters.add(task_id, scope) as waiter, scope:
            if token == self._latest_token and timeout_s >= self._timings.result_poll_s:
                await self._waiters.sleep(waiter, FIRST_READ_S)  # The result is unlikely to exist yet.
            while True:
                self._check.require_supported()
                pushed = self._pushes.take(task_id)
                if pushed is not None:
                    return pushed
                try:
                    async with self._reads:
                        result = await self._tracker.result(task_id)
                        if result is not None:
                            return result
                        if was_woken and await self._tracker.has_expired(task_id):
                            raise expiry_error(task_id)
                except StoreError as error:
                    self._diagnosis.note_error(error)
                except WireError as error:
                    decode_error = f"its record cannot be read: {error}"
                else:
                    self._diagnosis.note_reply()
                    decode_error = ""
                await self._waiters.sleep(waiter)
                was_woken = True
        raise self._no_result(task_id, timeout_s, decode_error)

    def _listen_for(self, task_id: str) -> str:
        """Subscribe to a task's channel if necessary, and return its token."""
        self._note_wait()
        channel, token = notification_of(task_id)
        if channel == self._channel:
            self._needs_own_channel.set()
        else:
            self._foreign.add(channel)
        return token

    def _note_wait(self) -> None:
        """Record that a caller is waiting, and so will probably also wait for the next task."""
        self._unawaited = 0
        self._pushes.is_wanted = True

    def _no_result(self, task_id: str, timeout_s: float, decode_error: str) -> SubmitterClosed | ResultTimeout:
        """Return the error for a wait that finished without a result."""
        if self._is_closed:
            return SubmitterClosed(
                f"no result for {task_id}: the client was closed; "
                "the task is unaffected and can be looked up by ID from another client"
            )
        text = f"no result for {task_id} within {timeout_s:g} s; it may still run, or its result may have expired"
        if cause := self._diagnosis.explain(task_id, decode_error):
            text += f"; {cause}"
        return ResultTimeout(text)

    # Notifications and pushes

    async def _listen_for_own_ids(self) -> None:
        """Receive the notifications and pushes for the submitter's tasks.

        The reader unsubscribes while there are no waiters, because a notification costs almost as much CPU time as a
        submission.
        """

        def receive(ready: ResultsReady) -> None:
            self._receive(ready)
            if self._waiters:
                return
            self._unawaited += 1
            if self._unawaited == MAX_UNAWAITED:
                self._needs_own_channel = asyncio.Event()
                subscription.cancel()

        while True:
            with anyio.CancelScope() as subscription:
                await self._subscribe(receive)
            await self._needs_own_channel.wait()

    async def _subscribe(self, receive: Callable[[ResultsReady], None]) -> None:
        """Pass each notification to `receive`, until this method is cancelled."""
        has_caught_up = False

        def catch_up() -> None:
            """Wake the waiters whose notifications may have been sent before the subscription started."""
            nonlocal has_caught_up
            if not has_caught_up:  # After a reconnect, the poll finds the results without a burst of reads.
                has_caught_up = True
                self._waiters.wake(waiter for waiter in self._waiters if waiter.task_id.startswith(self._channel))

        names = [DONE + self._channel, DONE + self._pushes.channel]
        await self._store.subscribe(names, ResultsReady, receive, retry_s=self._timings.retry_s, on_subscribed=catch_up)

    def _receive(self, ready: ResultsReady) -> None:
        self._pushes.receive(self._channel, ready)
        self._waiters.notify(ready.tokens)
        if self._latest_token in ready.tokens:
            self._latest_token = ""

    # Polling

    async def _poll(self) -> None:
        """Poll for awaited results, in case a notification was lost.

        Each poll covers a limited number of waiters. The next one follows immediately only if this one found results,
        so the cost depends on the number of results rather than on the number of waiters.
        """
        known_loss = None
        is_productive = False
        while True:
            await anyio.sleep(0 if is_productive else self._timings.result_poll_s)
            waiters = self._waiters.next_to_poll(POLL_SIZE)
            is_productive = False
            try:
                finished = await self._wake_finished(waiters)
                await self._diagnosis.check_memory(has_waiters=bool(waiters))
                if any(waiter.task_id.endswith(FLOW) for waiter in waiters):
                    loss = await self._store.loss.check()
                    if loss != known_loss:  # A flow that the store has lost gets a result only when it is read.
                        known_loss = loss
                        self._waiters.wake(waiter for waiter in self._waiters if waiter.task_id.endswith(FLOW))
            except StoreUnavailable as error:
                self._diagnosis.note_error(error)
            except StoreError:  # Let each waiter read its own result, so that it receives any error.
                self._waiters.wake(waiters)
            else:
                self._diagnosis.note_reply()
                # A waiter that is found repeatedly has an unreadable result, and must not cause a busy loop.
                is_productive = len(waiters) == POLL_SIZE and any(waiter.finds == 1 for waiter in finished)

    async def _wake_finished(self, waiters: list[Waiter]) -> list[Waiter]:
        """Wake the waiters whose tasks have finished, and return those that have a result.

        Expired results are also detected here, so that a short wait needs no additional request.
        """
        finished_ids = set(await self._store.finished([waiter.task_id for waiter in waiters]))
        finished = [waiter for waiter in waiters if waiter.task_id in finished_ids]
        self._waiters.wake(finished)

        unchecked = [waiter for waiter in waiters if not waiter.is_checked and waiter.task_id not in finished_ids]
        expired_ids = set(await self._store.expired([waiter.task_id for waiter in unchecked]))
        self._waiters.wake(waiter for waiter in unchecked if waiter.task_id in expired_ids)

        for waiter in waiters:
            waiter.is_checked = True
        for waiter in finished:
            waiter.finds += 1
        return finished


class _Diagnosis:
    """The store's known problems, which are used to explain a timeout."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._lookup_error = ""
        """The store error from the most recent result lookup, or an empty string if the store replied."""
        self._is_full = False
        self._has_flow_backpressure = False
        self._measured_at = -math.inf

    def note_reply(self) -> None:
        self._lookup_error = ""

    def note_error(self, error: StoreError) -> None:
        if isinstance(error, StoreUnavailable):
            self._lookup_error = f"the store is unavailable: {error}"
        else:
            self._lookup_error = f"the store rejected the lookup: {error}"

    async def check_memory(self, *, has_waiters: bool) -> None:
        """Forget an outdated measurement of the store's memory, and take a new one if any caller is waiting."""
        now = loop_time()
        if now < self._measured_at + MEMORY_S:
            return
        self._is_full = False
        self._has_flow_backpressure = False
        if has_waiters:
            memory = await self._store.budget.usage()
            self._measured_at = now
            self._is_full = memory.has_backpressure or memory.used >= memory.limit
            self._has_flow_backpressure = memory.has_flow_backpressure

    def explain(self, task_id: str, decode_error: str) -> str:
        """Return the most likely reason that a task has no result, or an empty string if none is known."""
        if self._lookup_error:
            return self._lookup_error
        if decode_error:
            return decode_error
        if self._is_full or (self._has_flow_backpressure and FLOW in task_id):
            return FULL
        return ""
