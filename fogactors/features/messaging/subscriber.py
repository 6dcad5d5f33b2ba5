"""The actor that consumes a subscription's queue and calls the handler for each event.

Each event is settled exactly once, as follows:

- If the handler returns, the event is recorded as handled and acknowledged.
- If the event was already handled, it is counted as a duplicate and acknowledged.
- If the handler raises an exception or times out, the event is published to a delay queue that returns it to this group
  only, and is then acknowledged. After the last attempt, it is dead-lettered.
- If a retry arrives before it is due, it is delayed again. It waits in this process for the last fraction of a second.
- If the data does not match the handler, the event is delayed so that another process in the group can take it. It is
  dead-lettered after `unknown_for_s`.
- If the message is malformed, it is dead-lettered immediately.
- If lost connections have caused many redeliveries, the event is replaced by a copy, which resets its delivery count.
- If processes have crashed too often while holding the event, it is dead-lettered without calling the handler.

If the process is killed between any two steps, the broker redelivers the event. Retries wait in the broker, so that a
failing event does not occupy a slot. A subscription without a group is an exception, because its queue is deleted when
the connection closes. Its retries wait in this process, and events that fail permanently are dropped.
"""

import math
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, Final

import anyio
from msgspec.structs import replace

from fogactors.bus.base import Bus, Delivery, Message
from fogactors.bus.consuming import CLOSE_S, retry_publish
from fogactors.core import ChildSpec
from fogactors.errors import BusError, StoreError, TimeLimitExceeded, WireError
from fogactors.features.messaging.consumer import ConcurrentConsumer
from fogactors.features.messaging.event import dead_letter_of
from fogactors.features.messaging.groups import hold_files, renew_files
from fogactors.features.messaging.log_events import EventGroupFull
from fogactors.features.messaging.retry_clock import RetryClock
from fogactors.features.messaging.subscription import Subscription
from fogactors.payloads.local import private_directory
from fogactors.payloads.references import has_references
from fogactors.payloads.retries import PERMANENT
from fogactors.store import Store
from fogactors.tasks.deadletter import publish_dead_letter, unhandled, unreadable
from fogactors.tasks.declaration import Declaration
from fogactors.tasks.define.retry import Skip, classify, retry_traceback, step_for, unknown_delay_s, unmatched
from fogactors.tasks.define.times import longest_s
from fogactors.tasks.events import MessageDeadLettered, MessageRetried, MessageUnknown
from fogactors.tasks.run.interception import Interceptor, intercept, report_unreadable
from fogactors.tasks.run.threads import ThreadSlot
from fogactors.util.clock import loop_time, utc_now
from fogactors.util.entropy import random_hex
from fogactors.util.tracing import join
from fogactors.wire.calls import is_json
from fogactors.wire.codec import amend, decode
from fogactors.wire.exceptions import brief, error_info, traceback_of
from fogactors.wire.messages import DeadLetter, ErrorInfo, EventMessage, Reason
from fogactors.wire.secrets import handling
from fogactors.wire.topology import (
    DLX,
    LIVE_PREFIX,
    RABBITMQ_CONSUMER_TIMEOUT_S,
    RETRY_STEPS_S,
    Binding,
    Queue,
    Topology,
    retry_exchange,
)

SUSPECT: Final = 2
"""The number of unacknowledged deliveries after which an event is suspected of crashing its consumers.

A suspect event is handled in isolation, with no other events running.
"""
CRASH_LIMIT: Final = 10
"""The number of unacknowledged deliveries after which an event is dead-lettered.

This limit must be below the broker's default delivery limit of 20, at which the broker would discard the event.
"""
RECYCLE_AFTER: Final = CRASH_LIMIT // 2
"""The number of unacknowledged deliveries after which an event is replaced by a copy, if it has not caused a crash.

The broker cannot distinguish a crash from a lost connection. A process can do so if it receives the same event again.
With many processes, that may happen too late, so a process that has lost a connection also replaces the event.
"""
MAX_SURVIVED: Final = 100
"""The number of redeliveries after which an event is no longer replaced, because it may be causing disconnects."""
MISMATCH_REPORT_S: Final = 60.0
"""The minimum interval between two `MessageUnknown` warnings, so that a backlog does not flood the log."""
DOWNLOAD_RETRY_S: Final = step_for(4, RETRY_STEPS_S)
"""The delay in seconds for an event whose payload cannot be downloaded."""


class Subscriber(ConcurrentConsumer):
    """The actor that consumes a subscription's queue for the lifetime of one connection."""

    def __init__(
        self, bus: Bus, spec: Subscription, declaration: Declaration | None, drain_s: float, clock: RetryClock
    ) -> None:
        super().__init__(bus, drain_s)
        self._clock = clock
        self._event_bus = spec.bus
        self._spec = spec
        self._queue = spec.queue
        self._declaration = declaration
        self._bindings = ((spec.bus.exchange, spec.pattern),)
        self._slots = anyio.Semaphore(spec.concurrency)
        self._isolation = anyio.Lock()
        self._has_dead_lettered = False
        self._has_reconnected = False
        self._has_received = False
        self._next_mismatch_report = -math.inf
        self._in_progress: dict[str, anyio.Event] = {}

    @property
    def _is_durable(self) -> bool:
        """Whether the queue outlives the connection. If not, it is an exclusive queue that this actor opens."""
        return bool(self._spec.queue)

    async def on_start(self) -> None:
        spec = self._spec
        if self._declaration is not None:
            await self._declaration.declare()
        elif not self._is_durable:
            # Limit the queue length, so that a slow subscriber cannot exhaust the broker's memory.
            name = f"{LIVE_PREFIX}{random_hex(8)}"
            limit = self._event_bus.max_length
            self._queue = await self.bus.open_exclusive(name, self._bindings, max_length=limit)
        self._has_reconnected = spec.count_start() > 0
        await self.consume(self._queue, self.put, spec.prefetch)

    async def on_message(self, message: Delivery) -> None:
        self._has_received = True
        self.start_job(self._work, message)

    async def monitor(self) -> None:
        timings = self._event_bus.session.timings
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._watch_depth)
            if self._declaration is not None:
                tasks.start_soon(self._declaration.keep, timings)
            elif not self._is_durable:
                tasks.start_soon(self.keep_bound, self._queue, self._bindings, timings.idle_s(timings.topology_poll_s))

    async def _watch_depth(self) -> None:
        """Emit a warning when the subscription's queue is full.

        Queues that the application declared itself are not monitored, because their length limits are unknown.
        """
        spec = self._spec
        limit = self._event_bus.max_length
        while limit and (spec.is_ours or not self._is_durable):
            await anyio.sleep(self._event_bus.depth_poll_s)
            if not (self._has_received or self._slots.value < spec.concurrency):
                continue  # The subscriber would not be idle if the queue had messages.
            self._has_received = False
            with suppress(BusError):
                queue = await self.bus.inspect(self._queue)
                if queue.ready >= limit:
                    self._report_full(queue.ready)

    def _report_full(self, ready: int) -> None:
        stats = self._spec.stats
        stats.full += 1
        is_power_of_two = stats.full.bit_count() == 1
        if is_power_of_two:
            self.ctx.emit(EventGroupFull(at=utc_now(), queue=self._queue, ready=ready, total=stats.full))

    # -- one event

    async def _work(self, delivery: Delivery) -> None:
        start_by = self._start_deadline()
        failed = delivery.delivery_count or 0
        survived = self._spec.count_survived(delivery) if failed else 0
        try:
            may_be_innocent = survived > 0 or self._has_reconnected
            if failed >= RECYCLE_AFTER and may_be_innocent and survived < MAX_SURVIVED:
                await self._delay(delivery, delivery.body, delivery.correlation_id, RETRY_STEPS_S[0])
                return
            if not await self._wait_until_due(delivery):
                return
            if failed < SUSPECT:
                async with self._slots:
                    await self._handle(delivery, start_by)
                    return
            # This event may crash the process, so handle it in isolation.
            async with self._isolation, AsyncExitStack() as slots:
                for _ in range(self._spec.concurrency):
                    await slots.enter_async_context(self._slots)
                await self._handle(delivery, start_by)
        except BusError:
            pass  # The connection was lost, so the broker will redeliver the event.

    async def _wait_until_due(self, delivery: Delivery) -> bool:
        """Wait until a retry is due. Return false if it has been delayed again instead."""
        if not self._is_durable or b"not_before" not in delivery.body:  # Avoid decoding every event twice.
            return True
        try:
            wire = decode(delivery.body, EventMessage, delivery.content_type)
        except WireError:
            return True
        rest_s = 0.0 if wire.delay is None else self._clock.rest_s(wire.delay)
        if rest_s <= 0:
            return True
        if self._clock.can_hold(rest_s):
            await anyio.sleep(rest_s)
            return True
        await self._retry_later(delivery, wire, rest_s, wire.attempt)
        return False

    async def _handle(self, delivery: Delivery, start_by: float) -> None:
        """Handle an event and settle its delivery. Raises `BusError` if the delivery cannot be settled."""
        if self.is_stopping:
            return
        if not self._is_durable:
            # Acknowledge now. The queue is exclusive, and local retries must not count toward the prefetch limit.
            await delivery.ack()
        try:
            wire = decode(delivery.body, EventMessage, delivery.content_type)
        except WireError:
            await self._reject(delivery, unreadable(delivery, EventMessage, utc_now(), self._event_bus.source))
            return
        await self._handle_or_reject(delivery, wire, start_by)

    async def _handle_or_reject(self, delivery: Delivery, wire: EventMessage, start_by: float) -> None:
        try:
            await self._handle_once(delivery, wire, start_by)
        except BusError:
            raise
        except Exception as error:  # An internal error fails this event but must not stop the subscription.
            await self._reject(delivery, unhandled(delivery, error, utc_now(), self._event_bus.source))

    async def _handle_once(self, delivery: Delivery, wire: EventMessage, start_by: float) -> None:
        while wire.event_id in self._in_progress:
            # Another copy of the event is being handled. Wait for it, because this copy is a duplicate if the other one
            # succeeds.
            await self._in_progress[wire.event_id].wait()

        done = anyio.Event()
        self._in_progress[wire.event_id] = done
        try:
            if await self._spec.seen.handled(wire.event_id):
                self._spec.stats.duplicates += 1
                await self._ack(delivery)
                return
            crashes = delivery.delivery_count or 0
            if crashes >= CRASH_LIMIT and not self._has_dead_lettered:
                # Dead-letter only the first event that reaches the limit. The others may not have caused the crashes.
                self._has_dead_lettered = True
                error = ErrorInfo(type="WorkerLost", message=f"the worker crashed or disconnected {crashes} times")
                await self._fail_permanently(delivery, wire, "worker_lost", error)
                return
            await self._attempt(delivery, wire, start_by)
            return
        finally:
            self._spec.seen.discard_claim(wire.event_id)
            del self._in_progress[wire.event_id]
            done.set()

    def _start_deadline(self) -> float:
        """Return the latest time at which an attempt can start and still finish before the consumer timeout."""
        return loop_time() + longest_s(RABBITMQ_CONSUMER_TIMEOUT_S) - self._spec.time_limit

    async def _attempt(self, delivery: Delivery, wire: EventMessage, start_by: float) -> None:
        async with private_directory():
            await self._run_handler(delivery, wire, start_by)

    async def _run_handler(self, delivery: Delivery, wire: EventMessage, start_by: float) -> None:
        spec = self._spec
        try:
            if has_references(wire.data):
                # This reference keeps the payloads in the cache until the method returns.
                _pins = await self._event_bus.session.fetch(wire.data)
            event = spec.decode(wire)
        except PERMANENT as error:
            await self._fail_permanently(delivery, wire, "bad_arguments", error_info(error))
            return
        except StoreError as error:
            await self._postpone(delivery, wire, error, "failed", DOWNLOAD_RETRY_S)
            return
        except WireError as error:
            await self._republish_unknown(delivery, wire, str(error))
            return

        slot: ThreadSlot | None = None
        if not spec.function.is_async:
            # A handler that timed out may still occupy the thread. Time spent waiting for the thread does not count
            # toward the time limit.
            with self.waiting(start_by - loop_time()) as waiting:
                slot = await spec.threads.acquire(self.pool, wire.event_id)
            if waiting.cancelled_caught:
                if self.is_stopping:
                    return
                error = TimeLimitExceeded(f"no thread is free: earlier calls to {spec.function.name} have not returned")
                await self._postpone(delivery, wire, error, "time_limit", RETRY_STEPS_S[0])
                return

        join(event.correlation_id or event.event_id, event.event_id, wire.traceparent)
        handling(wire.event_type, wire.data)
        interceptor = self._intercept(wire, is_started=True)
        try:
            await self.call_handler(
                partial(spec.handler, event), spec.function.name, spec.time_limit, interceptor, slot, spec.uses
            )
        except Skip:
            pass
        except BaseException as error:
            failure = self.failure_of(error)
            if failure is None:
                raise
            try:
                await self._retry_or_fail(delivery, wire, failure, interceptor, start_by)
                return
            finally:
                del failure  # Break the reference cycle between the exception and this frame.

        self._spec.stats.handled += 1
        await self._spec.seen.mark(wire.event_id)
        await self._ack(delivery)

    def _intercept(self, wire: EventMessage, *, is_started: bool) -> Interceptor | None:
        mode = "async" if self._spec.function.is_async else "thread"
        return intercept(wire, self._queue, self._spec.retry, is_started=is_started, mode=mode)

    async def _ack(self, delivery: Delivery) -> None:
        if self._is_durable:  # Deliveries from an exclusive queue were already acknowledged on arrival.
            await delivery.ack()

    async def _retry_or_fail(
        self,
        delivery: Delivery,
        wire: EventMessage,
        error: BaseException,
        interceptor: Interceptor | None,
        start_by: float,
    ) -> None:
        failure = classify(error, self._spec.retry)
        wait_s = failure.delay_s(self._spec.retry, wire.attempt, self.ctx.system.rng)
        if wait_s is None:
            await self._fail_permanently(delivery, wire, failure.reason, failure.error, interceptor)
            return

        if interceptor is not None:
            await interceptor.report(failure.error, failure.reason, is_final=False)
        retry = replace(wire, attempt=wire.attempt + 1)
        if not self._is_durable:
            self.start_job(self._retry_here, delivery, retry, wait_s)
        elif self._clock.can_hold(wait_s) and not delivery.delivery_count:  # A suspect event must run in isolation.
            self.start_job(self._retry_soon, delivery, retry, wait_s, start_by)
        else:
            await self._retry_later(delivery, wire, wait_s, retry.attempt)
        self._report_retry(wire, error, wait_s)

    async def _republish_unknown(self, delivery: Delivery, wire: EventMessage, mismatch: str) -> None:
        """Requeue an event with a delay, so that a process with a compatible handler can receive it.

        This does not count as an attempt.
        """
        timeout_s = self._event_bus.unknown_for_s or 0.0
        if not self._is_durable or wire.unknown_s >= timeout_s or not is_json(wire.data):
            error = WireError(unmatched(mismatch, wire.unknown_s))
            await self._fail_permanently(delivery, wire, "bad_arguments", error_info(error))
            return

        now = self.ctx.now()
        if now >= self._next_mismatch_report:
            self._next_mismatch_report = now + MISMATCH_REPORT_S
            fields = self._event_fields(wire.event_id, wire.event_type, wire)
            self.ctx.emit(MessageUnknown(**fields, mismatch=mismatch, timeout_s=timeout_s))
        step = step_for(min(timeout_s - wire.unknown_s, unknown_delay_s(wire.unknown_s)), RETRY_STEPS_S)
        await self._retry_later(delivery, wire, step, wire.attempt, wire.unknown_s + step)

    async def _postpone(
        self, delivery: Delivery, wire: EventMessage, error: Exception, reason: Reason, step: int
    ) -> None:
        """Delay an event whose handler cannot start, without using an attempt."""
        if not self._is_durable:
            await self._fail_permanently(delivery, wire, reason, error_info(error))
            return
        await self._retry_later(delivery, wire, step, wire.attempt)
        self._report_retry(wire, error, step)

    def _report_retry(self, wire: EventMessage, error: BaseException, wait_s: float) -> None:
        self._spec.stats.retried += 1
        info = error_info(error)
        self.ctx.emit(
            MessageRetried(
                **self._event_fields(wire.event_id, wire.event_type, wire),
                attempt=wire.attempt,
                error=brief(info),
                delay_s=wait_s,
                traceback=retry_traceback(info, wire.attempt),
            )
        )

    async def _retry_later(
        self, delivery: Delivery, wire: EventMessage, wait_s: float, attempt: int, unknown_s: float = 0
    ) -> None:
        """Replace a delivery with a message that is handled after at least `wait_s` seconds."""
        step = step_for(wait_s, RETRY_STEPS_S)
        changes: dict[str, Any] = {"attempt": attempt, "unknown_s": unknown_s}
        if wait_s > step:
            changes["delay"] = self._clock.delay(wait_s, step)
        elif wire.delay is not None:
            changes["delay"] = None
        if (payloads := self._event_bus.session.payloads) is not None:
            await renew_files(payloads, wire, wait_s)
        await self._delay(delivery, amend(delivery.body, changes, delivery.content_type), wire.correlation_id, step)

    async def _retry_soon(self, delivery: Delivery, wire: EventMessage, wait_s: float, start_by: float) -> None:
        """Hold a delivery for a retry whose delay is shorter than that of any delay queue."""
        with self.waiting():
            await anyio.sleep(wait_s)
        with suppress(BusError):  # The connection was lost, so the broker will redeliver the event.
            async with self._slots:
                if self.is_stopping or loop_time() > start_by:
                    await self._retry_later(delivery, wire, wait_s, wire.attempt)
                else:
                    await self._handle_or_reject(delivery, wire, start_by)

    async def _delay(self, delivery: Delivery, body: bytes, correlation_id: str | None, step: int) -> None:
        """Replace a delivery with a message that returns to the queue after `step` seconds."""
        message = Message(body, type=delivery.type, content_type=delivery.content_type, correlation_id=correlation_id)
        # The routing key is the queue name, so that the event returns to this group only.
        await self._publish(self.bus.publish, retry_exchange(step), self._queue, message)
        stats = self._spec.stats
        stats.retries_until = max(stats.retries_until, loop_time() + step)
        await delivery.ack()

    async def _retry_here(self, delivery: Delivery, wire: EventMessage, wait_s: float) -> None:
        with self.waiting():
            await anyio.sleep(wait_s)
        if self.is_stopping:
            return
        start_by = self._start_deadline()
        async with self._slots:
            await self._attempt(delivery, wire, start_by)

    async def _reject(self, delivery: Delivery, dead_letter: DeadLetter) -> None:
        """Dead-letter an event that could not be decoded or that caused an internal error."""
        dead_letter.id = f"{dead_letter.id}@{self._queue}"
        await report_unreadable("event", dead_letter, self._queue)
        await self._dead_letter(delivery, dead_letter, delivery.message_id, "")

    async def _fail_permanently(
        self,
        delivery: Delivery,
        wire: EventMessage,
        reason: Reason,
        error: ErrorInfo,
        interceptor: Interceptor | None = None,
    ) -> None:
        if interceptor is None:
            interceptor = self._intercept(wire, is_started=False)
        if interceptor is not None:
            await interceptor.report(error, reason, is_final=True)

        dead_letter = dead_letter_of(delivery, wire, reason, error, worker=self._event_bus.source, at=utc_now())
        payloads = self._event_bus.session.payloads
        if self._is_durable and payloads is not None:
            await hold_files(payloads, wire, dead_letter)
        await self._dead_letter(delivery, dead_letter, wire.event_id, wire.event_type)

    async def _dead_letter(self, delivery: Delivery, dead_letter: DeadLetter, event_id: str, event_type: str) -> None:
        kept = self._is_durable
        if kept:
            await self._publish(publish_dead_letter, self.bus, DLX, dead_letter)
            self._spec.stats.dead_lettered += 1
        else:
            self._spec.stats.abandoned += 1

        trace = traceback_of(dead_letter.error)
        self.ctx.emit(
            MessageDeadLettered(
                **self._event_fields(event_id, event_type, dead_letter),
                reason=dead_letter.reason,
                error=brief(dead_letter.error),
                kept=kept,
                traceback=trace,
            )
        )
        await self._ack(delivery)

    async def _publish(self, publish: Callable[..., Awaitable[None]], *args: object) -> None:
        await retry_publish(self.bus, partial(publish, *args, timeout=self._event_bus.publish_timeout_s))

    def _event_fields(self, event_id: str, event_type: str, message: EventMessage | DeadLetter) -> dict[str, Any]:
        return {
            "at": utc_now(),
            "kind": "event",
            "message_id": event_id,
            "name": event_type,
            "queue": self._queue,
            "correlation_id": message.correlation_id,
            "traceparent": message.traceparent,
        }


def child(spec: Subscription, store: Store | None) -> ChildSpec:
    session = spec.bus.session
    declaration = None
    if spec.is_ours:
        binding = Binding(spec.bus.exchange, spec.pattern, spec.queue)
        declaration = session.declaration(Topology(queues=(Queue(spec.queue),), bindings=(binding,)), store)
    drain_s = session.timings.event_drain_s
    if store is None and session.payloads is not None:
        store = session.payloads.store
    clock = RetryClock(session.bus, store)
    return ChildSpec(
        id=spec.id,
        factory=lambda: Subscriber(session.bus, spec, declaration, drain_s, clock),
        start_s=15.0,
        shutdown_s=drain_s + CLOSE_S,
        mailbox=2 * spec.prefetch + 16,
    )
