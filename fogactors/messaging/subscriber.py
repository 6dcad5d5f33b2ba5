"""The actor behind a subscription: takes events from its queue, calls the handler, and settles each event once.

| what happens | then |
|---|---|
| the handler returns | remembered as handled, acked |
| it was handled before | counted, acked |
| the handler raises, or runs too long | published to a delay queue for this group alone, acked; at last a dead letter |
| its data does not match the handler | delayed for another process of the group; a dead letter after `unknown_for_s` |
| the message is malformed | a dead letter at once |
| its process crashed with it too often | a dead letter, not run |

When the process is killed between any two steps, the broker delivers the event again. A retry waits at the broker and
not here, so that a failing event keeps no slot of the others. Without a group there is no queue that outlives the
connection: then a retry waits here, and an event that is given up is dropped.
"""

from __future__ import annotations

import inspect
import math
import secrets
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal

import anyio
from msgspec.structs import replace

from fogactors.bus.base import Bus, Delivery, Message
from fogactors.bus.consuming import CLOSE_S, retry_publish
from fogactors.calls import BAD_VALUE, Function, brief, error_info, is_json, reason
from fogactors.core import ChildSpec
from fogactors.errors import BusError, TimeLimitExceeded, WireError
from fogactors.messages import DeadLetter, ErrorInfo, EventMessage, Reason
from fogactors.messaging.consumer import ConcurrentConsumer
from fogactors.messaging.event import Event
from fogactors.messaging.log_events import EventDeadLettered, EventGroupFull, EventRetried, EventUnknown
from fogactors.store import Store
from fogactors.store.breaker import CircuitBreaker
from fogactors.tasks.deadletter import publish_dead_letter, unhandled, unreadable
from fogactors.tasks.retry import Retry, RetryPolicy, Skip, next_delay, retry_traceback, step_for
from fogactors.tasks.threads import ThreadLimiter, ThreadSlot
from fogactors.tasks.times import longest_s, utc_now
from fogactors.tasks.tracing import handling, join
from fogactors.tasks.unknown import next_delay_s, unmatched
from fogactors.timings import DEFAULT_TIMINGS
from fogactors.wire.codec import amend, decode
from fogactors.wire.topology import DLX, LIVE_PREFIX, RETRY_STEPS_S, Topology, retry_exchange

SUSPECT: Final = 2
"""After so many deliveries without an end an event is handled alone: it may have crashed its process."""
CRASH_LIMIT: Final = 10
"""After so many it is given up. A lost connection counts as well; the broker would discard the event after 20."""
MISMATCH_REPORT_S: Final = 60.0
"""The minimum interval between two `EventUnknown` warnings, so that a backlog does not flood the log."""
MAX_SEEN: Final = 100_000
"""Ids in memory, about 10 MiB. Beyond that the oldest are forgotten early."""
STORE_TIMEOUT_S: Final = 0.5
"""The timeout of a duplicate check. It is short because it delays the event."""


class EventHandler:
    """A function that handles events, plain or `async`.

    Args:
        fn: takes one `Event`.
        data_type: the type of the event's data; by default what the annotation says (`event: Event[PrintStarted]`).
        timeout: seconds of one run.
        concurrency: how many threads may run a plain function at the same time.

    Raises:
        ConfigError: the function cannot take one event, or its data has no JSON form.
    """

    def __init__(self, fn: Callable[[Any], Any], data_type: Any, timeout: float, concurrency: int) -> None:
        function = Function(fn)
        function.subject = f"{function.name} cannot handle events"
        self.name = function.name
        self.is_async = function.is_async
        self.timeout = timeout
        self.threads = ThreadLimiter(concurrency)
        self._fn = fn
        self._data = function.data_decoder(Event, data_type)
        self._data.ready()

    def decode(self, wire: EventMessage) -> Event[Any]:
        """Return the event as the function takes it. Raises `WireError` when its data is of another type."""
        try:
            data = self._data.decode(wire.data)
        except BAD_VALUE as error:
            text = f"event {wire.event_type}: its data does not fit {self.name}: {reason(error)}"
            raise WireError(text) from error
        return Event(
            event_id=wire.event_id,
            event_type=wire.event_type,
            timestamp=wire.timestamp,
            source=wire.source,
            data=data,
            correlation_id=wire.correlation_id,
            causation_id=wire.causation_id,
            attempt=wire.attempt,
        )

    async def run(self, event: Event[Any], slot: ThreadSlot | None) -> Literal[True]:
        """Call the function: in the thread of `slot`, or in the event loop. Raises what it raises."""
        returned = self._fn(event) if slot is None else await slot(partial(self._fn, event))
        if inspect.isawaitable(returned):  # of an async function, or of a lambda around one
            await returned
        return True

    def late(self, slot: ThreadSlot | None) -> TimeLimitExceeded:
        """Return the error of a run that took too long."""
        still_running = "" if slot is None else "; it is a thread and cannot be stopped, so it may still run"
        return TimeLimitExceeded(f"{self.name} ran longer than {self.timeout:g} s{still_running}")


class Deduplicator:
    """The events that one subscription has handled, used to drop duplicates.

    Memory is enough for a group of one process. Several processes share their events through the store, at two calls
    per event. An unavailable store lets duplicates through and blocks nothing.

    An event is marked only after its handler has returned, because a crash would otherwise lose it. Two copies that
    reach two processes at the same moment are therefore both handled.

    Args:
        name: of the subscription, in the store.
        window_s: how long an event is remembered; with 0 it is not.
        store: the store.
        clock: returns seconds.
        max_ids: how many events are kept in memory.
    """

    def __init__(
        self,
        name: str,
        window_s: float,
        store: Store | None = None,
        *,
        clock: Callable[[], float] = anyio.current_time,
        max_ids: int = MAX_SEEN,
    ) -> None:
        self._name = name
        self._window_s = window_s
        self._store = store if window_s > 0 else None
        self._clock = clock
        self._max_ids = max_ids
        self._me = secrets.token_hex(8)
        self._until: OrderedDict[str, float] = OrderedDict()
        self._holder: dict[str, str] = {}
        self._breaker = CircuitBreaker(STORE_TIMEOUT_S, DEFAULT_TIMINGS.retry_s)

    async def handled(self, event_id: str) -> bool:
        """Tell whether this process has handled an event, or another one according to the store."""
        self._forget()
        if event_id in self._until:
            return True
        store = self._store
        if store is None:
            return False
        claim = await self._breaker.try_call(lambda: store.claim(self._key(event_id), self._me, ttl_s=self._window_s))
        if claim is None:
            return False
        if claim.confirmed:
            self._remember(event_id)
            return True
        self._holder[event_id] = claim.task_id  # `mark` also confirms the claim of a process that crashed.
        return False

    async def mark(self, event_id: str) -> None:
        """Remember an event as handled."""
        self._remember(event_id)
        store, holder = self._store, self._holder.pop(event_id, None)
        if store is not None and holder is not None:
            await self._breaker.try_call(lambda: store.confirm(self._key(event_id), holder, ttl_s=self._window_s))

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
        while self._until and (next(iter(self._until.values())) <= now or len(self._until) > self._max_ids):
            self._until.popitem(last=False)


@dataclass(slots=True)
class EventStats:
    """Counts of a subscription in this process since it began.

    Attributes:
        full: how often its queue was found full; it is checked every few seconds.
        abandoned: events that were given up without a dead letter.
        retries_until: when the last retry that this process has published returns, by the loop's clock.
    """

    handled: int = 0
    duplicates: int = 0
    retried: int = 0
    dead_lettered: int = 0
    abandoned: int = 0
    full: int = 0
    retries_until: float = -math.inf


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionSpec:
    """A subscription. It outlives its actor, which ends with the connection.

    Attributes:
        queue: the group's; empty without a group, then the actor opens a queue of its own.
        bindings: exchange and key of each binding of such a queue.
        topology: what is declared before the queue is read.
    """

    queue: str
    handler: EventHandler
    retry: RetryPolicy
    concurrency: int
    prefetch: int
    seen: Deduplicator
    source: str
    topology: Topology
    bindings: tuple[tuple[str, str], ...]
    max_length: int
    depth_poll_s: float
    publish_timeout_s: float
    unknown_for_s: float
    drain_s: float
    stats: EventStats = field(default_factory=EventStats)


class _CheckDepth:
    """Check how many events wait."""


class Subscriber(ConcurrentConsumer):
    """Reads the queue of a subscription for as long as the connection lives."""

    def __init__(self, bus: Bus, spec: SubscriptionSpec) -> None:
        super().__init__(bus, spec.drain_s)
        self._spec = spec
        self._queue = spec.queue
        self._slots = anyio.Semaphore(spec.concurrency)
        self._isolation = anyio.Lock()
        self._has_dead_lettered = False
        self._next_mismatch_report = -math.inf
        self._in_progress: dict[str, anyio.Event] = {}

    async def on_start(self) -> None:
        spec = self._spec
        if spec.queue:
            await self.bus.declare(spec.topology)
        else:
            # With a limit, or a slow subscriber could fill the broker's memory.
            name = f"{LIVE_PREFIX}{secrets.token_hex(8)}"
            self._queue = await self.bus.open_exclusive(name, spec.bindings, max_length=spec.max_length)
        await self.consume(self._queue, self.put, spec.prefetch)
        if spec.max_length:
            self.ctx.send_every(spec.depth_poll_s, _CheckDepth())

    async def on_message(self, message: Delivery | _CheckDepth) -> None:
        if isinstance(message, _CheckDepth):
            await self._check_depth()
        else:
            self.start_job(self._work, message)

    async def _check_depth(self) -> None:
        try:
            ready = (await self.bus.inspect(self._queue)).ready
        except BusError:
            return
        if ready >= self._spec.max_length:
            self._spec.stats.full = total = self._spec.stats.full + 1
            if total & (total - 1) == 0:
                self.ctx.emit(EventGroupFull(at=utc_now(), queue=self._queue, ready=ready, total=total))

    # -- one event

    async def _work(self, delivery: Delivery) -> None:
        start_by = self._start_deadline()
        crashes = delivery.delivery_count or 0
        try:
            if crashes < SUSPECT:
                async with self._slots:
                    return await self._handle(delivery, start_by)
            async with self._isolation:  # it may crash the process, and should not take others with it
                for _ in range(self._spec.concurrency):
                    await self._slots.acquire()
                try:
                    await self._handle(delivery, start_by, crashes)
                finally:
                    for _ in range(self._spec.concurrency):
                        self._slots.release()
        except BusError:
            pass  # the connection is lost, and the broker delivers the event again

    async def _handle(self, delivery: Delivery, start_by: float, crashes: int = 0) -> None:
        """Handle and settle an event. Raises `BusError` when it cannot be settled."""
        if self.is_stopping:
            return None
        if not self._spec.queue:
            await delivery.ack()  # no other process could have it, and while it waits here it must keep no slot
        try:
            wire = decode(delivery.body, EventMessage, delivery.content_type)
        except WireError:
            return await self._reject(delivery, unreadable(delivery, EventMessage, utc_now(), self._spec.source))
        try:
            await self._handle_once(delivery, wire, start_by, crashes)
        except BusError:
            raise
        except Exception as error:  # a fault of ours: it ends this event, and not the subscription
            await self._reject(delivery, unhandled(delivery, error, utc_now(), self._spec.source))
        return None

    async def _handle_once(self, delivery: Delivery, wire: EventMessage, start_by: float, crashes: int) -> None:
        if crashes >= CRASH_LIMIT and not self._has_dead_lettered:
            # Only the first: the others may just have been beside it, and are run alone.
            self._has_dead_lettered = True
            error = ErrorInfo(type="WorkerLost", message=f"its process or connection was lost with it {crashes} times")
            return await self._fail_permanently(delivery, wire, "worker_lost", error)
        while (other := self._in_progress.get(wire.event_id)) is not None:
            await other.wait()  # a copy of this event; this one is a duplicate if that succeeds
        done = self._in_progress[wire.event_id] = anyio.Event()
        try:
            if await self._spec.seen.handled(wire.event_id):
                self._spec.stats.duplicates += 1
                return await self._ack(delivery)
            return await self._attempt(delivery, wire, start_by)
        finally:
            self._spec.seen.leave(wire.event_id)
            del self._in_progress[wire.event_id]
            done.set()

    def _start_deadline(self) -> float:
        """Return when a run must begin at the latest, so that the broker does not take the event back during it."""
        return anyio.current_time() + longest_s() - self._spec.handler.timeout

    async def _attempt(self, delivery: Delivery, wire: EventMessage, start_by: float) -> None:
        handler = self._spec.handler
        try:
            event = handler.decode(wire)
        except WireError as error:
            return await self._republish_unknown(delivery, wire, str(error))
        slot: ThreadSlot | None = None
        if not handler.is_async:
            # A thread that exceeded its time may still have the slot. This wait is no part of the next run's time.
            with self.waiting(start_by - anyio.current_time()) as waiting:
                slot = await handler.threads.acquire(self.pool, wire.event_id)
            if waiting.cancelled_caught:
                return None if self.is_stopping else await self._postpone(delivery, wire)
        with handling(wire, self._queue) as record_error:
            try:
                join(event.correlation_id or event.event_id, event.event_id)
                if not await self.limited(handler.timeout, handler.run(event, slot)):
                    raise handler.late(slot)
            except Skip:
                pass
            except BaseException as error:
                failure = self.failure_of(error)
                if failure is None:
                    raise
                record_error(error_info(failure))
                try:
                    return await self._failed(delivery, wire, failure)
                finally:
                    del failure  # It forms a reference cycle with this frame.
        self._spec.stats.handled += 1
        await self._spec.seen.mark(wire.event_id)
        return await self._ack(delivery)

    async def _ack(self, delivery: Delivery) -> None:
        if self._spec.queue:  # otherwise it was acked when it came
            await delivery.ack()

    async def _failed(self, delivery: Delivery, wire: EventMessage, error: BaseException) -> None:
        policy, requested_s = self._spec.retry, error.delay if isinstance(error, Retry) else None
        rng = self.ctx.system.rng
        wait_s = next_delay(policy, wire.attempt, rng, retryable=policy.retries(error), requested_s=requested_s)
        if wait_s is None:
            reason: Reason = "time_limit" if isinstance(error, TimeLimitExceeded) else "failed"
            return await self._fail_permanently(delivery, wire, reason, error_info(error))
        if self._spec.queue:
            wait_s = step_for(wait_s, RETRY_STEPS_S)
            await self._retry_later(delivery, wire, wait_s, wire.attempt + 1)
        else:
            self.tasks.start_soon(self._retry_here, delivery, replace(wire, attempt=wire.attempt + 1), wait_s)
        return self._retried(wire, error, wait_s)

    async def _republish_unknown(self, delivery: Delivery, wire: EventMessage, mismatch: str) -> None:
        """Delay an event that another version of the handler may accept, without counting an attempt."""
        timeout_s = self._spec.unknown_for_s
        if not self._spec.queue or wire.unknown_s >= timeout_s or not is_json(wire.data):
            error = WireError(unmatched(mismatch, wire.unknown_s))
            return await self._fail_permanently(delivery, wire, "bad_arguments", error_info(error))
        if (now := self.ctx.now()) >= self._next_mismatch_report:
            self._next_mismatch_report = now + MISMATCH_REPORT_S
            about = self._event_fields(wire.event_id, wire.event_type, wire)
            self.ctx.emit(EventUnknown(**about, mismatch=mismatch, timeout_s=timeout_s))
        step = step_for(min(timeout_s - wire.unknown_s, next_delay_s(wire.unknown_s)), RETRY_STEPS_S)
        return await self._retry_later(delivery, wire, step, wire.attempt, wire.unknown_s + step)

    async def _postpone(self, delivery: Delivery, wire: EventMessage) -> None:
        """Return an event to the group without an attempt: threads that exceeded their time keep all slots here, but
        another process may have one."""
        error = TimeLimitExceeded(f"no thread was free for it: calls of {self._spec.handler.name} do not end")
        if not self._spec.queue:
            return await self._fail_permanently(delivery, wire, "time_limit", error_info(error))
        await self._retry_later(delivery, wire, RETRY_STEPS_S[0], wire.attempt)
        return self._retried(wire, error, RETRY_STEPS_S[0])

    def _retried(self, wire: EventMessage, error: BaseException, wait_s: float) -> None:
        self._spec.stats.retried += 1
        info = error_info(error)
        self.ctx.emit(
            EventRetried(
                **self._event_fields(wire.event_id, wire.event_type, wire),
                attempt=wire.attempt,
                error=brief(info),
                delay_s=wait_s,
                traceback=retry_traceback(info, wire.attempt),
            )
        )

    async def _retry_later(
        self, delivery: Delivery, wire: EventMessage, step: int, attempt: int, unknown_s: float = 0
    ) -> None:
        body = amend(delivery.body, {"attempt": attempt, "unknown_s": unknown_s}, delivery.content_type)
        message = Message(
            body, type=delivery.type, content_type=delivery.content_type, correlation_id=wire.correlation_id
        )
        # The key is the queue, so that the event returns to this group only.
        publish = partial(self.bus.publish, retry_exchange(step), self._queue, message)
        await self._publish(publish)
        stats = self._spec.stats
        stats.retries_until = max(stats.retries_until, anyio.current_time() + step)
        await delivery.ack()

    async def _retry_here(self, delivery: Delivery, wire: EventMessage, wait_s: float) -> None:
        await anyio.sleep(wait_s)
        if not self.is_stopping:
            self.start_job(self._retry_now, delivery, wire)

    async def _retry_now(self, delivery: Delivery, wire: EventMessage) -> None:
        start_by = self._start_deadline()
        async with self._slots:
            await self._attempt(delivery, wire, start_by)

    async def _reject(self, delivery: Delivery, dead_letter: DeadLetter) -> None:
        """Give up an event that could not be read or handled at all."""
        dead_letter.id = f"{dead_letter.id}@{self._queue}"
        await self._dead_letter(delivery, dead_letter, delivery.message_id, "")

    async def _fail_permanently(self, delivery: Delivery, wire: EventMessage, reason: Reason, error: ErrorInfo) -> None:
        dead_letter = DeadLetter(
            id=f"{wire.event_id}@{self._queue}",  # each group has a letter of its own
            reason=reason,
            # A replay resets the attempt count and the waiting time.
            body=amend(delivery.body, {"attempt": 1, "unknown_s": 0}, delivery.content_type),
            content_type=delivery.content_type,
            error=error,
            name=wire.event_type,
            attempts=wire.attempt,
            worker=self._spec.source,
            origin=self._queue,
            first=wire.timestamp,
            last=utc_now(),
            correlation_id=wire.correlation_id,
            traceparent=wire.traceparent,
        )
        await self._dead_letter(delivery, dead_letter, wire.event_id, wire.event_type)

    async def _dead_letter(self, delivery: Delivery, dead_letter: DeadLetter, event_id: str, event_type: str) -> None:
        kept = bool(self._spec.queue)
        if kept:
            await self._publish(partial(publish_dead_letter, self.bus, DLX, dead_letter))
            self._spec.stats.dead_lettered += 1
        else:
            self._spec.stats.abandoned += 1
        self.ctx.emit(
            EventDeadLettered(
                **self._event_fields(event_id, event_type, dead_letter),
                reason=dead_letter.reason,
                error=brief(dead_letter.error),
                kept=kept,
                traceback=dead_letter.error and dead_letter.error.traceback,
            )
        )
        await self._ack(delivery)

    async def _publish(self, publish: Callable[..., Awaitable[None]]) -> None:
        await retry_publish(self.bus, partial(publish, timeout=self._spec.publish_timeout_s))

    def _event_fields(self, event_id: str, event_type: str, message: EventMessage | DeadLetter) -> dict[str, Any]:
        return {
            "at": utc_now(),
            "queue": self._queue,
            "event_id": event_id,
            "event_type": event_type,
            "correlation_id": message.correlation_id,
            "traceparent": message.traceparent,
        }


def child(id: str, bus: Bus, spec: SubscriptionSpec) -> ChildSpec:  # noqa: A002
    return ChildSpec(
        id=id,
        factory=lambda: Subscriber(bus, spec),
        start_s=15.0,
        shutdown_s=spec.drain_s + CLOSE_S,
        mailbox=2 * spec.prefetch + 16,
    )
