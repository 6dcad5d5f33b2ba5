"""Move tasks from a site's local queues to the center, and track them until they have a result.

A task has one owner at a time. Its message stays in the local queue's journal throughout, but is *withdrawn*, so that
no local worker receives it:

| Stage | Owner | After a link failure or a restart |
|---|---|---|
| Its payloads are being uploaded | The site | The message returns to its position in the queue. |
| The `OfferRequest` may have been sent | The center | The site repeats the offer, which the center must accept. |
| The center has accepted it | The center | The site continues to wait for the result. |

Only a task that has never started is offloaded, because its steps and its crash count are in the site's store.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from itertools import groupby
from typing import Final

import anyio
from anyio.abc import TaskGroup
from msgspec import msgpack
from msgspec.structs import replace

from fogactors.core.scopes import move_on_when
from fogactors.edge.backlog import Backlog
from fogactors.edge.inbox import SiteInbox
from fogactors.edge.offload.policy import MAX_QUEUED, Conditions, Decision, decide
from fogactors.edge.protocol import OfferRequest, Quote, is_permanent, rank_of
from fogactors.edge.sender import UplinkSender
from fogactors.edge.uplink import Uplink
from fogactors.embedded.broker.channel import StoredMessage
from fogactors.embedded.broker.queue import MemoryQueue
from fogactors.errors import AccessRefused, FogError, PayloadLost, StoreError, StoreUnavailable, WireError
from fogactors.features.limits.unique import lock_s
from fogactors.features.limits.unique_store import UniqueStore
from fogactors.runtime.connect import Clients, tiers_of
from fogactors.store import PAUSED_QUEUES
from fogactors.store.statuses import StatusUpdate
from fogactors.tasks.client.idempotency import scoped_key
from fogactors.tasks.history import HistoryWriter
from fogactors.tasks.payloads.references import total_size
from fogactors.tasks.placement import Placement
from fogactors.tasks.requests import CENTER, OFFLOADED, HeldTaskStatus
from fogactors.tasks.tiers import Amount
from fogactors.util.clock import loop_time
from fogactors.wire.calls import error_info
from fogactors.wire.codec import decode, encode
from fogactors.wire.ids import FLOW, scoped
from fogactors.wire.messages import TaskMessage, TaskResult
from fogactors.wire.operations import Parcel
from fogactors.wire.topology import WORK_PREFIX
from fogactors.wire.work import is_backup_queue

SCAN_S: Final = 0.02
"""The minimum interval between scans of the queues, in seconds. A free worker receives a task before the scan."""
CHECK_S: Final = 0.2
QUOTE_S: Final = 1.0
"""The age in seconds at which a quote is renewed, if tasks are waiting."""
IDLE_WORKER_S: Final = 1.0
"""The time in seconds that a task waits for an idle worker, because the worker may be starting."""
FORGET_S: Final = 60.0
OVERDUE_S: Final = 600.0
"""The age in seconds after which an unfinished task may be stuck. It then no longer affects the estimates."""
REFUSED_S: Final = 10.0
"""The time in seconds before the site retries after the center has rejected a queue or a task name."""
MAX_FAILURES: Final = 3
"""The number of consecutive failures at the center after which a task name stays at the site for `FORGET_S`."""
RETRY_S: Final = 2.0
STATUS_S: Final = 10.0
DAY_S: Final = 86_400
REQUEST_BYTES: Final = 600
"""The approximate traffic of a request and its reply in bytes, excluding their content."""
MAX_TASKS: Final = 1000
"""The maximum number of unfinished offloaded tasks."""
MAX_FORCED_UPLOADS: Final = 4
"""The maximum number of concurrent uploads that have no timeout, because their tasks must run at the center."""
MAX_PROBLEM_LENGTH: Final = 1000
SCAN_PAUSE_FACTOR: Final = 20
"""The ratio of the pause after a scan to the duration of that scan. It limits the CPU time that scans use."""
TOO_LARGE: Final = Decision("it is too large for the site", MAX_QUEUED)
_KIND: Final = "offloaded"
"""The kind of the journal entries for the tasks that the center owns."""


@dataclass(slots=True)
class _Average:
    """A moving average of durations, which expires unless it receives new values."""

    _value: float = 0.0
    _expires: float = -math.inf

    def get(self) -> float | None:
        return self._value if loop_time() < self._expires else None

    def add(self, seconds: float) -> None:
        self._value = seconds if self.get() is None else 0.75 * self._value + 0.25 * seconds
        self._expires = loop_time() + FORGET_S + 4 * self._value


@dataclass(slots=True, eq=False)
class _Task:
    """A task that may be offloaded.

    Attributes:
        seen_at, accepted_at: The times at which the offloader first observed the task and the center accepted it.
        retry_at: The earliest time at which offloading may be retried after a failure.
        may_have_left: Whether the offer may have been sent, in which case the center owns the task.
        quote: The reply with which the center accepted the task, unless the site has restarted since.
    """

    message: TaskMessage
    queue: MemoryQueue
    stored: StoredMessage
    size: int
    seen_at: float = field(default_factory=loop_time)
    retry_at: float = 0.0
    decision: Decision | None = None
    may_have_left: bool = False
    accepted_at: float | None = None
    quote: Quote | None = None
    finished: asyncio.Event = field(default_factory=asyncio.Event)


class Offloader:
    """The observer of a site's local queues. Create it before the workers start, and then call `run`.

    Attributes:
        counts: The number of tasks with `offload=True` that have been `offloaded` and `kept`.
    """

    def __init__(
        self, backlog: Backlog, uplink: Uplink, sender: UplinkSender, inbox: SiteInbox, local: Clients
    ) -> None:
        self.counts: Counter[str] = Counter()
        self._failures: Counter[str] = Counter()
        self._problem = ""
        self._problem_at = -math.inf
        self._avoided: dict[str, tuple[str, float]] = {}
        """The reason and the expiry time for each task name that is excluded from offloading."""

        self._backlog = backlog
        self._uplink = uplink
        self._sender = sender
        self._inbox = inbox
        self._journal = backlog.journal
        self._store = local.store
        self._settings = local.settings
        self._history: HistoryWriter | None = None
        if local.settings.history.retention_s:
            self._history = HistoryWriter(local.store, CENTER)
        self._now = local.store.clock.now

        self._withdrawn: dict[str, _Task] = {}
        self._uploading: set[_Task] = set()
        self._averages: defaultdict[tuple[str, str], _Average] = defaultdict(_Average)
        """The run time by task name, local slot time by service, and central wait time per queued task by queue."""
        self._finished_at: defaultdict[str, float] = defaultdict(float)
        self._quotes: dict[str, tuple[Quote, float]] = {}
        self._quoting: set[str] = set()
        self._workers: dict[str, list[Amount]] = {}
        self._paused: set[str] = set()
        self._changed = asyncio.Event()
        self._unowned: list[_Task] = []
        """The withdrawn tasks for which `run` must start `_own`. anyio cannot start a task in a protocol callback."""
        self._forced_uploads = asyncio.Semaphore(MAX_FORCED_UPLOADS)

        self._day_ends = 0.0
        self._spent = 0
        if entry := self._journal.entries.get("uplink", {}).get("offload bytes"):
            self._day_ends, self._spent = msgpack.decode(entry[1], type=tuple[float, int])

        inbox.result_ttl_of = self._result_ttl_of
        backlog.broker.on_create = self._observe
        for queue in backlog.broker.queues.values():
            if isinstance(queue, MemoryQueue):
                self._observe(queue)
        self._restore()

    @property
    def spent(self) -> int:
        """The number of bytes that count toward the current day's budget."""
        return self._spent if self._journal.timeline.now() < self._day_ends else 0

    @property
    def problem(self) -> str:
        """A description of the most serious problem that needs an operator, or an empty string."""
        for task in self._withdrawn.values():
            run_s = task.message.time_limit or 4 * (self._averages["center", task.message.name].get() or 0)
            if task.accepted_at is not None and loop_time() > task.accepted_at + OVERDUE_S + run_s:
                return f"task {task.message.id}@{self._uplink.name} has been at the center for over {OVERDUE_S:g} s"
        return self._problem if loop_time() < self._problem_at + FORGET_S else ""

    def _report(self, problem: object) -> None:
        self._problem = str(problem)[:MAX_PROBLEM_LENGTH]
        self._problem_at = loop_time()

    def _result_ttl_of(self, task_id: str) -> float | None:
        task = self._withdrawn.get(task_id)
        return None if task is None else task.message.result_ttl

    async def run(self) -> None:
        """Offload tasks until cancelled."""
        self._unowned = list(self._withdrawn.values())
        self._quoting = set()
        try:
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(self._follow)
                if self._history is not None:
                    tasks.start_soon(self._history.run)
                while True:
                    started = loop_time()
                    self._changed = asyncio.Event()
                    is_waiting = self._scan(tasks)
                    while self._unowned:
                        tasks.start_soon(self._own, self._unowned.pop(0))
                    await anyio.sleep(max(SCAN_S, SCAN_PAUSE_FACTOR * (loop_time() - started)))
                    with anyio.move_on_after(0 if is_waiting else QUOTE_S):
                        await self._changed.wait()
        finally:
            if self._history is not None:
                await self._history.close()

    # -- observing the local queues

    def offered(self, queue: MemoryQueue, stored: StoredMessage) -> None:
        """Handle a new message before a worker can receive it."""
        task = self._read(queue, stored)
        if task is None:
            return
        self._changed.set()
        quote, quoted_at = self._quotes.get(queue.name, (Quote(), 0.0))
        is_refused = bool(quote.refusal) and loop_time() < quoted_at + REFUSED_S
        if self._uplink.is_connected and not is_refused and self._is_too_large(task):
            self._withdraw(task, TOO_LARGE)

    def acknowledged(self, queue: MemoryQueue, stored: StoredMessage, held_s: float) -> None:
        """Record the processing time of a message that a local worker has acknowledged."""
        service = _service_of(queue)
        self._averages["slot", service].add(held_s)
        self._finished_at[service] = loop_time()
        task = self._read(queue, stored)
        if task is None or not self._is_due(task) or self._is_too_large(task):
            return

        self._averages["site", task.message.name].add(held_s)
        self.counts["kept"] += 1
        if task.decision:
            reason = task.decision.reason
        elif not self._uplink.is_connected and self._backlog.age_s(stored) - held_s > CHECK_S:
            reason = "the uplink was down"
        else:
            reason = "a slot was free"
        self._explain(task, f"kept at the site, because {reason}", worker="")

    def _observe(self, queue: MemoryQueue) -> None:
        has_tasks = queue.name.startswith(WORK_PREFIX) and not is_backup_queue(queue.name)
        if has_tasks and not self._backlog.is_forwarded(queue.name):
            queue.observer = self

    def _queues(self) -> list[MemoryQueue]:
        """Return the task queues of the local services, sorted by service and priority."""
        queues = self._backlog.broker.queues.values()
        observed = [queue for queue in queues if isinstance(queue, MemoryQueue) and queue.observer]
        return sorted(observed, key=lambda queue: (_service_of(queue), rank_of(queue.name)))

    def _read(self, queue: MemoryQueue, stored: StoredMessage) -> _Task | None:
        """Return the task in a message if it may be offloaded. The message's annotation caches the outcome."""
        if stored.annotation is None:
            stored.annotation = False
            body = stored.message.body
            if b"offload" in body:
                with suppress(WireError):
                    message = decode(body, TaskMessage, stored.message.content_type)
                    has_started = message.generation or message.crashes
                    if message.offload and not has_started and FLOW not in message.id:
                        stored.annotation = _Task(message, queue, stored, total_size(body))
        return stored.annotation or None

    def _is_due(self, task: _Task) -> bool:
        not_before = task.message.not_before
        return not_before is None or self._seconds_until(task, not_before) < 1

    def _seconds_until(self, task: _Task, moment: datetime | None) -> float:
        if moment is None:
            return math.inf
        clock = self._store.clock
        now = clock.now_for(task.message.clock_offset, clock.now())
        return (moment - now).total_seconds()

    def _is_too_large(self, task: _Task) -> bool:
        message = task.message
        sizes = self._workers.get(_service_of(task.queue))
        if not sizes:
            return False
        tiers = tiers_of(self._settings)
        need = Amount(message.cpu or 0, message.memory_mb or 0)
        placement = Placement.parse(message.tier)
        for size in sizes:
            if size.fits(need) and placement.suits([tier.name for tier in tiers.served_by(size)], size, ()):
                return False
        return True

    # -- deciding

    def _scan(self, tasks: TaskGroup) -> bool:
        """Evaluate the waiting tasks in the order in which they would start. Return whether any task is waiting."""
        if not self._uplink.is_connected:
            return False
        is_waiting = False
        for service, group in groupby(self._queues(), _service_of):
            queues = list(group)
            withdrawn = sum(task.queue in queues for task in self._withdrawn.values())
            slots = sum(queue.unsettled for queue in queues) - withdrawn
            slot_s = 0.0
            if slots > 0:
                slot_s = (self._averages["slot", service].get() or 0) / slots

            ahead = 0
            for queue in queues:
                if queue.name in self._paused:
                    continue
                overdue = self._overdue(queue)
                for stored in list(queue.in_memory()):
                    # Redelivered tasks are skipped because they may have started.
                    task = None if stored.returns else self._read(queue, stored)
                    now = loop_time()
                    if task is not None and now >= task.retry_at and self._is_due(task):
                        is_waiting = True
                        stalled_s = now - max(task.seen_at, self._finished_at[service])
                        if now - task.seen_at >= SCAN_S and (slots > 0 or stalled_s >= IDLE_WORKER_S):
                            wait_s = max((ahead + 0.5) * slot_s, stalled_s)
                            if self._consider(tasks, task, wait_s, overdue):
                                continue
                    ahead += 1
        return is_waiting

    def _overdue(self, queue: MemoryQueue) -> dict[str | None, float]:
        """Return the lower bounds that the unfinished offloaded tasks imply.

        Each task name maps to its central run time. The key `None` maps to the central wait time per queued task.
        """
        bounds: defaultdict[str | None, float] = defaultdict(float)
        for task in self._withdrawn.values():
            if task.queue is not queue or task.quote is None:
                continue
            age_s = loop_time() - (task.accepted_at or 0)
            if age_s < OVERDUE_S:
                key = None if task.quote.queued else task.message.name
                bounds[key] = max(bounds[key], age_s / (task.quote.queued + 1))
        return bounds

    def _consider(self, tasks: TaskGroup, task: _Task, wait_s: float, overdue: dict[str | None, float]) -> bool:
        """Offload a task if it should run at the center, and return whether it was withdrawn."""
        name = task.message.name
        queue = task.queue.name
        quote, quoted_at = self._quotes.get(queue, (None, -math.inf))
        is_too_large = self._is_too_large(task)
        reserved = sum(upload.size for upload in self._uploading)
        budget = math.inf
        if not is_too_large:
            budget = self._uplink.settings.uplink.offload_mb * 2**20 - self.spent - reserved

        if task.size <= budget:
            quote_ttl_s = REFUSED_S if quote and quote.refusal else QUOTE_S
            if loop_time() > quoted_at + quote_ttl_s and queue not in self._quoting:
                self._quoting.add(queue)
                tasks.start_soon(self._renew_quote, queue)
            refusal = self._refusal(name, quote)
            if refusal:
                task.decision = Decision(refusal)
                if is_too_large and quote:
                    self._report(f"task {name} is too large for the site, and {refusal}")
                return False
        elif not reserved:
            self._report("the daily budget is exhausted; increase [uplink] offload_mb")

        if is_too_large:
            return self._withdraw(task, TOO_LARGE)
        decision = decide(self._conditions(task, quote, budget, wait_s, overdue))
        task.decision = decision
        if decision.max_queued is None:
            return False
        return self._withdraw(task, decision)

    def _refusal(self, name: str, quote: Quote | None) -> str:
        """Return the reason why the center cannot run the tasks named `name`, or an empty string."""
        reason, until = self._avoided.get(name, ("", 0.0))
        if loop_time() < until:
            return reason
        if quote is None:
            return "the center had not replied yet"
        return quote.refusal

    def _conditions(
        self, task: _Task, quote: Quote | None, budget: float, wait_s: float, overdue: dict[str | None, float]
    ) -> Conditions:
        """Return the measurements that the policy needs for a task."""
        name = task.message.name
        queue = task.queue.name
        local_run_s = self._averages["site", name].get()
        central_run_s = self._averages["center", name].get()
        pace_s = self._averages["pace", queue].get()
        if pace_s is None:
            pace_s = central_run_s or local_run_s or 0.0

        window = self._uplink.window
        round_trips = 1
        if task.size > len(task.stored.message.body):  # The task has payloads.
            round_trips += 1
        if task.size > window.large_bytes:
            round_trips += 1
        competing = [upload for upload in self._uploading if rank_of(upload.queue.name) <= rank_of(queue)]

        return Conditions(
            size=task.size,
            deadline_s=self._seconds_until(task, task.message.deadline),
            budget=budget,
            local_wait_s=wait_s,
            local_run_s=local_run_s,
            central_run_s=central_run_s or max(overdue[name], local_run_s or 0.0),
            queued=quote.queued if quote else 0,
            pace_s=max(overdue[None], pace_s),
            latency_s=window.base_s * round_trips,
            bytes_per_s=window.bytes_per_s,
            # Concurrent uploads share the link, so a small upload finishes before a large one.
            uploading=sum(min(upload.size, task.size) for upload in competing),
        )

    async def _renew_quote(self, queue: str) -> Quote:
        try:
            self._spend(REQUEST_BYTES)
            quote: Quote = await self._uplink.request(OfferRequest(queue), Quote)
        except FogError as error:
            quote = Quote(refusal=str(error))
            if isinstance(error, AccessRefused):
                self._report(error)
        self._quotes[queue] = quote, loop_time()
        self._quoting.discard(queue)
        return quote

    def _spend(self, size: int) -> None:
        now = self._journal.timeline.now()
        if now >= self._day_ends:
            self._day_ends = now + DAY_S
            self._spent = 0
        self._spent += size
        self._journal.put("uplink", "offload bytes", msgpack.encode((self._day_ends, self._spent)))

    # -- transferring ownership

    def _restore(self) -> None:
        """Withdraw the tasks that the center owned before a restart."""
        saved = self._journal.entries.pop(_KIND, {})
        if not saved:
            return
        for queue in self._queues():
            for stored in list(queue.in_memory()):
                key = str(stored.id)
                if key not in saved:
                    continue
                task = self._read(queue, stored)
                if task is None or not queue.withdraw(stored):
                    continue
                _, entry = saved.pop(key)
                is_accepted, reason = msgpack.decode(entry, type=tuple[bool, str])
                task.may_have_left = True
                task.decision = Decision(reason, MAX_QUEUED)
                task.accepted_at = loop_time() if is_accepted else None
                self._withdrawn[task.message.id] = task
        for key in saved:  # The site has run without its uplink, or the queue was deleted.
            self._journal.drop(_KIND, key)

    def _withdraw(self, task: _Task, decision: Decision) -> bool:
        withdrawn = self._withdrawn
        if len(withdrawn) >= MAX_TASKS or task.message.id in withdrawn or task.queue.name in self._paused:
            return False
        if not task.queue.withdraw(task.stored):
            return False
        task.decision = decision
        withdrawn[task.message.id] = task
        self._uploading.add(task)
        self._unowned.append(task)
        return True

    async def _own(self, task: _Task) -> None:
        """Transfer a withdrawn task to the center and wait for its result, or return it to its queue."""
        try:
            async with move_on_when(task.finished.wait):
                while task.accepted_at is None:
                    await self._try_offer(task)
                    if not task.may_have_left:
                        return
                await anyio.sleep_forever()
            while task.may_have_left:
                with suppress(StoreError):
                    await self._finish(task)
                    return
                await anyio.sleep(RETRY_S)
        finally:
            self._uploading.discard(task)
            if not task.may_have_left:
                if task.finished.is_set():
                    task.retry_at = math.inf
                del self._withdrawn[task.message.id]
                task.queue.settle_withdrawn(task.stored, is_done=False)

    async def _try_offer(self, task: _Task) -> None:
        try:
            await self._offer(task)
        except FogError as error:
            if not task.may_have_left:
                task.decision = Decision(str(error))
                task.retry_at = loop_time() + RETRY_S
                return
            if is_permanent(error) or isinstance(error, PayloadLost):
                failure = TaskResult(
                    task_id=task.message.id, name=task.message.name, state="failed", finished=self._now()
                )
                with suppress(StoreError):
                    await self._store.record(replace(failure, error=error_info(error)))
            elif self._uplink.is_connected:
                self._report(error)
            self._uploading.discard(task)
            await anyio.sleep(RETRY_S)

    async def _offer(self, task: _Task) -> None:
        message = task.message
        queue = task.queue.name
        is_resent = task.may_have_left
        uplink = self._uplink
        decision = task.decision or TOO_LARGE
        rank = rank_of(queue)

        uplink.require_connection()
        if not is_resent:
            if decision is TOO_LARGE:
                quote = await self._renew_quote(queue)
                if quote.refusal:
                    self._report(f"task {message.name} is too large for the site, and {quote.refusal}")
                    raise FogError(quote.refusal)
            await self._require_unfinished(task)

        body = encode(replace(message, idempotency_key=None, unique_until=None, offload=False))
        local_s = math.inf if is_resent else decision.local_s
        parcel, payload_bytes = await self._upload(body, rank, local_s)
        size = len(parcel) if isinstance(parcel, bytes) else 0
        async with uplink.window.sending(size, rank):
            if not is_resent:
                await self._depart(task)
            item = self._sender.item_of(task.stored, message, parcel, is_resent=is_resent)
            self._spend(size + REQUEST_BYTES)
            offer = OfferRequest(queue, item, decision.max_queued or 0, payload_bytes)
            quote: Quote = await uplink.request(offer, Quote)
        self._uploading.discard(task)

        if quote.is_accepted:
            self.counts["offloaded"] += 1
            task.accepted_at = loop_time()
            task.quote = quote
            self._save(task)
            self._inbox.await_results([message.id])
            self._explain(task, f"{OFFLOADED} as {scoped(message.id, uplink.name)}, because {decision.reason}")
            with suppress(StoreError):
                await self._write_statuses([task])
        else:
            task.decision = Decision(quote.refusal or f"{quote.queued} tasks were queued at the center")
            if quote.refusal:
                task.retry_at = loop_time() + FORGET_S
                self._avoided[message.name] = quote.refusal, loop_time() + REFUSED_S
            await self._stay(task)
        self._quotes[queue] = replace(quote, refusal=""), loop_time()

    async def _upload(self, body: bytes, rank: int, local_s: float) -> tuple[Parcel, int]:
        """Call `Uplink.pack`, with a timeout based on the task's estimated completion time at the site."""
        timeout_s = 2 * local_s + 10 * self._uplink.window.base_s + QUOTE_S
        limiter = self._forced_uploads if local_s == math.inf else nullcontext()
        with anyio.move_on_after(timeout_s):
            async with limiter:
                return await self._uplink.pack(body, rank, lambda size: self._spend(size + REQUEST_BYTES))
        raise FogError("its upload was slower than expected")

    async def _require_unfinished(self, task: _Task) -> None:
        if await self._store.result(task.message.id) or await self._store.has_cancelled([(task.message.id, 0)]):
            task.finished.set()
            raise FogError("it had finished or was cancelled")

    async def _depart(self, task: _Task) -> None:
        """Record on disk that a task may be sent to the center. If this raises an error, the site still owns it."""
        message = task.message
        await self._require_unfinished(task)
        if message.unique_until == "started":  # The task may start as soon as it is sent.
            await UniqueStore(self._store).release(scoped_key(_service_of(task.queue), message), message.id)
        task.may_have_left = True
        self._save(task)
        try:
            error = await self._journal.saved()
            if error:
                raise StoreUnavailable(error)
            self._uplink.require_connection()
        except FogError:
            await self._stay(task)
            raise

    def _save(self, task: _Task) -> None:
        if task.accepted_at is None:  # After a restart, a delivered message is in memory, where `_restore` finds it.
            self._journal.mark_delivered(task.stored.id, 0)
        reason = task.decision.reason if task.decision else None
        saved = (task.accepted_at is not None, reason)
        self._journal.put(_KIND, str(task.stored.id), msgpack.encode(saved))

    async def _stay(self, task: _Task) -> None:
        """Undo `_depart`."""
        task.may_have_left = False
        message = task.message
        self._journal.drop(_KIND, str(task.stored.id))
        if message.unique_until == "started":
            key = scoped_key(_service_of(task.queue), message)
            await UniqueStore(self._store).renew(key, message.id, 0, lock_s(message, 0), 0, may_acquire=True)

    async def _finish(self, task: _Task) -> None:
        """Handle the result of a task that the center owns, and remove its message."""
        message = task.message
        result = await self._store.result(message.id)
        if await self._store.has_cancelled([(message.id, 0)]):
            await self._sender.cancel(message.id)
        if result is not None:
            self._measure(task, result)
        self._journal.drop(_KIND, str(task.stored.id))
        del self._withdrawn[message.id]
        task.queue.settle_withdrawn(task.stored, is_done=True)

    def _measure(self, task: _Task, result: TaskResult) -> None:
        self._spend(total_size(bytes(result.value or b"")) + REQUEST_BYTES)
        run_time = None
        if result.started:
            run_time = max(result.finished - result.started, timedelta())

        name = task.message.name
        if result.state in ("failed", "worker_lost"):
            self._failures[name] += 1
        else:
            self._failures[name] = 0
        if self._failures[name] >= MAX_FAILURES:
            self._avoided[name] = "its recent runs at the center had failed", loop_time() + FORGET_S

        is_representative = result.state == "succeeded" and result.attempts == 1
        if is_representative and result.started and run_time is not None:
            self._averages["center", name].add(run_time.total_seconds())
            if task.quote and task.quote.queued:
                wait_s = max(0.0, result.started.timestamp() - task.quote.unix_time)
                self._averages["pace", task.queue.name].add(wait_s / (task.quote.queued + 1))

        if self._history is not None:
            ran = replace(task.message, attempt=max(1, result.attempts))
            now = self._now()
            started = None if run_time is None else now - run_time
            worker = result.worker or CENTER
            self._history.add(
                ran, task.queue.name, result.state, now, started, result.value, result.error, worker=worker
            )

    def _explain(self, task: _Task, note: str, worker: str = CENTER) -> None:
        if self._history is not None:
            recorded_at = self._now() if worker else task.message.created
            self._history.add(task.message, task.queue.name, "queued", recorded_at, worker=worker, note=note)

    # -- tracking offloaded tasks

    async def _follow(self) -> None:
        """Detect results and cancellations, and read the state of the site's workers."""
        store = self._store
        workers_at = 0.0
        statuses_at = 0.0
        while True:
            with suppress(StoreError):
                if loop_time() >= workers_at:
                    await self._read_workers()
                    workers_at = loop_time() + QUOTE_S
                tasks = dict(self._withdrawn)
                if tasks:
                    finished = await store.finished(list(tasks))
                    expired = await store.expired(list(tasks))
                    for task_id in finished + expired:
                        tasks[task_id].finished.set()
                    unfinished = [task for task in tasks.values() if not task.finished.is_set()]
                    self._inbox.await_results(task.message.id for task in unfinished if task.accepted_at is not None)
                    if loop_time() >= statuses_at:
                        statuses_at = loop_time() + STATUS_S / 3
                        await self._write_statuses([task for task in tasks.values() if task.may_have_left])
            await anyio.sleep(CHECK_S)

    async def _read_workers(self) -> None:
        """Read the paused queues, and the sizes of each service's workers."""
        beats = await self._store.heartbeats(prune=False)
        self._paused = set(await self._store.members(PAUSED_QUEUES))
        self._workers = {}
        for beat in beats:
            if beat.cpu:
                for service in beat.services:
                    self._workers.setdefault(service, []).append(Amount(beat.cpu, beat.memory_mb))

    async def _write_statuses(self, tasks: list[_Task]) -> None:
        now = self._now()
        updates: list[StatusUpdate] = []
        for task in tasks:
            since = now - timedelta(seconds=loop_time() - task.seen_at)
            state = "waiting" if task.quote and task.quote.queued else "running"
            status = HeldTaskStatus(
                state=state, name=task.message.name, attempt=1, since=since, mode="async", worker=CENTER
            )
            updates.append(StatusUpdate(task.message.id, round(now.timestamp() * 1e6), encode(status)))
        await self._store.statuses.update(updates, STATUS_S)


def _service_of(queue: MemoryQueue) -> str:
    return queue.name.removeprefix(WORK_PREFIX).partition(".")[0]
