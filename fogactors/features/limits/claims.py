"""Exchange tasks with the store's fair queues, and deliver the claimed tasks as the broker would.

One request is in flight at a time. It carries everything that has happened since the previous one, so a busy worker
finishes, adds and claims tasks in batches.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from typing import Any, Final, Literal, NamedTuple

import anyio
from msgspec.structs import replace

from fogactors.bus.base import Consumer, DeliveryHandler
from fogactors.errors import BusError, StoreError, WireError
from fogactors.features.limits.backups import Backups, SavedTask
from fogactors.features.limits.store import (
    BATCH,
    CANCELLED,
    CLAIMS,
    DISMISSED,
    READY,
    Entry,
    Grant,
    LimitStore,
    Release,
    Reply,
    Request,
    Suspension,
)
from fogactors.store import Store
from fogactors.store.breaker import within
from fogactors.store.outage import ComponentOutage
from fogactors.tasks.define.limit import LEASE_S
from fogactors.tasks.define.retry import LimitPause
from fogactors.tasks.executor.hooks import ExecutorContext
from fogactors.tasks.executor.intake import StoredSource
from fogactors.tasks.executor.outcomes import Cancelled, Moved
from fogactors.tasks.executor.sources import SUBSCRIBE_S
from fogactors.util.entropy import jittered, random_hex

STORE_TIMEOUT_S: Final = 2.0
"""The timeout for one store request, in seconds."""
MIN_WAIT_S: Final = 0.005
"""The shortest wait for a schedule, in seconds. Above 200 starts per second, a worker claims several tasks at once."""
RENEW_AFTER: Final = 0.2
"""The interval at which permits are renewed, as a fraction of their lease."""
GRACE: Final = 0.5
"""The fraction of a lease to wait after an outage before releasing expired permits, so that they can be renewed."""


class Full(NamedTuple):
    """The result of adding a task that does not fit. The tasks ahead of it need at least `drain_s` seconds to start."""

    drain_s: float


AddResult = Literal["added", "cancelled", "unavailable"] | Full
"""The result of adding a task. After `Full` or `unavailable`, the task must stay in the broker."""
_Addition = tuple[SavedTask, "asyncio.Future[AddResult]"]


class Claim:
    """A claimed task, which implements `Delivery`.

    Attributes:
        claimed_at: When the claim was requested, on the event loop's clock.
        renewed_at: When the permit was last requested successfully, on the same clock.
        on_renewed: Called after a renewal. `renewed_at` is negative infinity if the permit is lost.
        has_started: Whether the task's function has been called.
        is_running: Whether the function or one of its threads is running, so that the permit must be kept.
        pause: The pause that starts when the claim is released.
        suspension: The suspension that starts when the claim is released.
    """

    exchange = ""
    type = "task"
    message_id = ""
    correlation_id = None
    reply_to = None
    user_id = None
    death = None
    offset = None

    def __init__(self, grant: Grant, requested_at: float, report: Callable[[Claim], None]) -> None:
        entry = grant.entry
        self.grant = grant
        self.body = grant.body
        self.queue = entry.queue
        self.routing_key = entry.queue
        self.content_type = entry.content_type
        self.priority = entry.priority
        self.redelivered = entry.is_redelivered
        self.delivery_count = entry.failures
        self.claimed_at = requested_at
        self.renewed_at = requested_at
        self.on_renewed: Callable[[], None] = lambda: None
        self.has_started = False
        self.is_running = False
        self.pause: LimitPause | None = None
        self.suspension: Suspension | None = None
        self.consumer: _Consumer | None = None
        self.settlement: Release | None = None
        self._report = report

    async def ack(self, *, can_delay: bool = False) -> None:
        self.settle(is_finished=True)

    async def requeue(self) -> None:
        self.settle(has_failed=True)

    async def reject(self) -> None:
        self.settle(has_failed=True)  # The store has no dead-letter exchange, but the executor limits the failures.

    async def release(self) -> None:
        self.settle()

    def settle(self, *, is_finished: bool = False, has_failed: bool = False) -> None:
        """Finish the task or return it to its list, unless it has already been settled."""
        if self.settlement is None:
            self.settlement = Release(
                self.grant.permit,
                is_finished,
                self.has_started,
                has_failed,
                pause=self.pause,
                suspension=self.suspension,
            )
            if self.consumer is not None:
                self.consumer.credit += 1
            self._report(self)

    def exited(self) -> None:
        """Record that the task's function and all its threads have exited."""
        if self.is_running:
            self.is_running = False
            if self.settlement is not None:
                self._report(self)


@asynccontextmanager
async def claim_waiting(store: Store, entries: Sequence[Entry]) -> AsyncGenerator[list[Claim]]:
    """Claim the waiting tasks among `entries`, regardless of their limits. On exit, requeue the unsettled ones."""
    slots = dict.fromkeys((entry.queue for entry in entries), 0)
    request = partial(Request, service="", holder=random_hex(8), lease_s=LEASE_S)
    dismissals = [entry.id for entry in entries]
    first = request(number=1, received=0, dismissals=dismissals, slots=slots, due=[CLAIMS])
    reply = await LimitStore(store).exchange(first)
    claims = [Claim(grant, 0.0, lambda _: None) for grant in reply.grants]
    try:
        yield claims
    finally:
        releases = [claim.settlement or Release(claim.grant.permit) for claim in claims]
        with anyio.move_on_after(LEASE_S, shield=True):
            await LimitStore(store).exchange(request(number=2, received=1, releases=releases))


@dataclass(slots=True, eq=False)
class _Consumer:
    """A `Consumer` of a fair queue. `credit` is the number of additional tasks that it may receive."""

    deliver: DeliveryHandler
    credit: int
    peers: list[_Consumer]

    async def cancel(self) -> None:
        if self in self.peers:
            self.peers.remove(self)

    async def close(self) -> None:
        await self.cancel()


@dataclass(slots=True)
class _Queue:
    """A queue that the executor serves."""

    source: StoredSource
    consumers: list[_Consumer] = field(default_factory=list[_Consumer])


class Claimer:
    """An executor's connection to the fair queues. It outlives the executor for as long as a thread needs its permit.

    Attributes:
        holder: The ID that its permits contain.
        is_renewal_failing: Whether the last request to renew the permits failed.
    """

    def __init__(self, executor: ExecutorContext, backups: Backups) -> None:
        config = executor.config
        self.is_renewal_failing = False
        self._executor = executor
        self._backups = backups
        self._store = LimitStore(executor.store)
        self._loop = asyncio.get_running_loop()
        self._lease_s = config.limit_lease_s
        self._outage = ComponentOutage("limits", config.worker, executor.emit)
        self.holder = random_hex(8)
        self._number = 0
        self._received = 0
        self._queues: dict[str, _Queue] = {}
        self._due: dict[str, float] = {}
        """The time at which each schedule may be due, on the event loop's clock."""
        self._claims: dict[str, Claim] = {}
        self._releases: list[Release] = []
        self._additions: list[_Addition] = []
        self._dismissals: list[str] = []
        self._grace_until = 0.0
        self._is_closed = False
        self._changed = asyncio.Event()
        self._replied = asyncio.Event()
        self._exchanging: asyncio.Task[None] | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._is_waiting = False
        """Whether a request is in flight."""
        self.start_grace_period()

    @property
    def timeout_s(self) -> float:
        """The timeout for one store request."""
        return self._executor.store.round_trip.extend(STORE_TIMEOUT_S)

    # -- requests from the executor

    def serve(self, queue: str) -> None:
        """Start delivering the tasks of a queue, if the executor serves it."""
        if queue not in self._queues:
            source = self._executor.attach(queue, partial(self._consume, queue))
            if source is not None:
                self._queues[queue] = _Queue(source)

    def expect(self, schedule: str, wait_s: float = 0.0) -> None:
        """Check a schedule, or `CLAIMS`, in `wait_s` seconds."""
        if schedule != CLAIMS:
            self.serve(schedule.removeprefix(READY).removeprefix(DISMISSED))
        due = self._loop.time()
        if wait_s:
            due += max(wait_s, MIN_WAIT_S)
        if due < self._due.get(schedule, math.inf):
            self._due[schedule] = due
            self._wake()

    def start_grace_period(self) -> None:
        """Delay the release of expired permits, because the store may have been unavailable to their holders."""
        self._grace_until = self._loop.time() + GRACE * self._lease_s

    async def add(self, task: SavedTask) -> AddResult:
        """Add a task to its list, and back it up."""
        if self._outage.is_active:
            return "unavailable"
        result: asyncio.Future[AddResult] = self._loop.create_future()
        self._additions.append((task, result))
        self.serve(task.entry.queue)
        self._wake()
        return await result

    def dismiss(self, task_id: str) -> None:
        """Deliver a task without waiting for its turn, if it is in a list, so that it can be settled."""
        if self._queues and not self._outage.is_active:
            self._dismissals.append(task_id)
            self._wake()

    async def _consume(self, queue: str, deliver: DeliveryHandler, prefetch: int) -> Consumer:
        consumers = self._queues[queue].consumers
        consumer = _Consumer(deliver, prefetch, consumers)
        consumers.append(consumer)
        self._wake()
        # The executor keeps capacity free until the consumer is confirmed, so confirm it after the first delivery.
        with anyio.move_on_after(SUBSCRIBE_S):
            if self._due.get(READY + queue, math.inf) <= self._loop.time():
                await self._replied.wait()
        return consumer

    async def close(self) -> None:
        """Return all tasks to their lists. The permits of stuck threads are released when the threads exit."""
        self._is_closed = True
        self._additions.clear()
        for claim in tuple(self._claims.values()):
            claim.settle(has_failed=claim.has_started)
        self._changed.set()
        with anyio.move_on_after(STORE_TIMEOUT_S):
            while (self._releases or self._is_waiting) and not self._outage.is_active:
                await self._replied.wait()
        if self._renewing is not None and not self._claims:
            self._renewing.cancel()

    # -- exchanging

    def _wake(self) -> None:
        self._changed.set()
        if self._exchanging is None:
            self._exchanging = self._start(self._exchange_until_closed())

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task that can outlive the executor's jobs. Like a job, it restarts the executor if it fails."""

        def report(task: asyncio.Task[None]) -> None:
            if not task.cancelled():
                self._executor.jobs.call_soon(task.result)

        task = self._loop.create_task(work, context=Context())
        task.add_done_callback(report)
        return task

    def _report(self, claim: Claim) -> None:
        """Queue the release of a claim that has been settled."""
        if claim.settlement is not None:
            self._releases.append(replace(claim.settlement, is_kept=claim.is_running))
            if not claim.is_running:
                self._claims.pop(claim.grant.permit, None)
            self._wake()

    async def _exchange_until_closed(self) -> None:
        while not self._is_closed or self._has_unfinished_work():
            self._changed.clear()
            slots = self._free_slots()
            times = self._due_times(slots)
            due = [schedule for schedule, time in times.items() if time <= self._loop.time()]
            has_changes = bool(self._releases or self._additions or self._dismissals)
            if due or has_changes or self._outage.is_active:
                await self._exchange(slots, due)
            else:
                with anyio.CancelScope(deadline=min(times.values(), default=math.inf)):
                    await self._changed.wait()
            await asyncio.sleep(0)  # Let the executor report other events that happened at the same time.

    def _has_unfinished_work(self) -> bool:
        can_release = bool(self._releases) and not self._outage.is_active
        return bool(self._claims) or can_release

    def _free_slots(self) -> dict[str, int]:
        """Return the number of tasks to claim from each queue, in order of priority."""
        executor = self._executor
        if self._is_closed or executor.guarded.is_draining or not executor.bus.is_open:
            return {}
        slots: dict[str, int] = {}
        for name, queue in sorted(self._queues.items(), key=lambda item: item[1].source.level):
            slots[name] = min(BATCH, sum(consumer.credit for consumer in queue.consumers))
        return slots

    def _due_times(self, slots: dict[str, int]) -> dict[str, float]:
        """Return the due times of the schedules that this worker can act on."""
        schedules = [DISMISSED + queue for queue in slots]
        schedules += [READY + queue for queue, count in slots.items() if count]
        times = {schedule: self._due[schedule] for schedule in schedules if schedule in self._due}
        if CLAIMS in self._due and not self._is_closed:
            times[CLAIMS] = max(self._due[CLAIMS], self._grace_until)
        return times

    async def _exchange(self, slots: dict[str, int], due: list[str]) -> None:
        additions = self._take_additions()
        self._number += 1
        request = Request(
            service=self._executor.config.scope,
            holder=self.holder,
            number=self._number,
            received=self._received,
            lease_s=self._lease_s,
            releases=self._releases[:BATCH],
            entries=[task.entry for task, _ in additions],
            dismissals=self._dismissals[:BATCH],
            queues=list(slots),
            slots=slots,
            due=due,
        )
        del self._dismissals[:BATCH]
        for schedule in due:  # Do this first, because a notification may arrive before the reply.
            del self._due[schedule]

        requested_at = self._loop.time()
        self._is_waiting = True
        try:
            reply = await within(self.timeout_s, self._store.exchange(request, [task.body for task, _ in additions]))
        except (StoreError, WireError) as error:
            await self._recover(error, due, additions)
        else:
            self._outage.update("")
            self._received = request.number
            del self._releases[: len(request.releases)]
            self._receive(reply, requested_at)
            if additions and not self._executor.jobs.is_closed:
                self._executor.jobs.start(self._back_up(reply, additions))
        self._is_waiting = False
        self._replied.set()
        self._replied = asyncio.Event()

    def _take_additions(self) -> list[_Addition]:
        count = self._backups.batch_length(task for task, _ in self._additions)
        additions = self._additions[:count]
        del self._additions[:count]
        return additions

    async def _recover(self, error: Exception, due: list[str], additions: list[_Addition]) -> None:
        """Leave the new tasks to other workers after a failed request, and wait before the next one."""
        self._outage.update(str(error) or type(error).__name__)
        _resolve([*additions, *self._additions], "unavailable")
        self._additions.clear()
        self._replied.set()
        await anyio.sleep(jittered(self._executor.config.timings.retry_s))
        self.start_grace_period()
        for schedule in due:
            self.expect(schedule)

    def _receive(self, reply: Reply, requested_at: float) -> None:
        for schedule, wait_s in reply.waits_s.items():
            self.expect(schedule, wait_s)
        for grant in reply.grants:
            claim = Claim(grant, requested_at, self._report)
            self._claims[grant.permit] = claim
            self._deliver(claim)
        if self._claims and (self._renewing is None or self._renewing.done()):
            self._renewing = self._start(self._renew_while_needed())

    def _deliver(self, claim: Claim) -> None:
        queue = self._queues[claim.queue]
        consumer = next((consumer for consumer in queue.consumers if consumer.credit > 0), None)
        if self._executor.jobs.is_closed:
            claim.settle()
        elif claim.grant.entry.is_replaced:
            queue.source.dismiss(claim, Cancelled(is_replaced=True))
        elif claim.grant.is_dismissed:
            queue.source.dismiss(claim, Moved())  # The checks that precede a move determine the outcome.
        elif consumer is None:
            claim.settle()
        else:
            consumer.credit -= 1
            claim.consumer = consumer
            consumer.deliver(claim)

    async def _back_up(self, reply: Reply, additions: list[_Addition]) -> None:
        tasks: list[SavedTask] = []
        for (task, result), position in zip(additions, reply.positions, strict=True):
            if position > 0:
                tasks.append(SavedTask(replace(task.entry, position=position), task.body))
            elif position == CANCELLED:
                _resolve([(task, result)], "cancelled")
            else:
                _resolve([(task, result)], Full(reply.drains_s.get(task.entry.id, 0)))
        try:
            await self._backups.declare()
            await self._backups.publish(reply.backup_id, tasks)
        except BusError:
            _resolve(additions, "unavailable")
        else:
            _resolve(additions, "added")

    # -- renewing

    async def _renew_while_needed(self) -> None:
        timeout_s = min(STORE_TIMEOUT_S, self._lease_s / 2)
        while self._claims:
            await anyio.sleep(self._lease_s * RENEW_AFTER)
            for held in batched(list(self._claims), BATCH, strict=False):
                permits = [permit for permit in held if permit in self._claims]
                requested_at = self._loop.time()
                try:
                    lost = await within(timeout_s, self._store.renew(permits, self._lease_s))
                except StoreError:
                    self.is_renewal_failing = True
                    self.start_grace_period()
                    break
                self.is_renewal_failing = False
                for permit in permits:
                    self._on_renewed(permit, -math.inf if permit in lost else requested_at)

    def _on_renewed(self, permit: str, renewed_at: float) -> None:
        claim = self._claims.get(permit)
        if claim is not None:
            claim.renewed_at = renewed_at
            claim.on_renewed()
        else:  # The release may have overtaken the renewal, which would then have reissued the permit.
            self._releases.append(Release(permit, has_started=True))
            self._wake()


def _resolve(additions: list[_Addition], result: AddResult) -> None:
    for _, future in additions:
        if not future.done():
            future.set_result(result)
