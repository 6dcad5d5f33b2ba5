"""The state machine of a worker. It makes every scheduling decision, and does no I/O.

The executor reports each event by calling a method of `WorkerState`. It then calls `step`, which returns instructions.
`TRANSITIONS` lists every state of a task and every way to leave it. The design follows `worker_state_machine.py` in
Dask's `distributed` package, except that events are method calls and one `step` can cover many of them, for speed.

An attempt belongs to the process, not to the connection. If its delivery is lost, the attempt continues. When the
broker redelivers the task to this worker, the new delivery joins the attempt. Another worker skips the task if its
result has been stored, and otherwise runs it again.

A *batch* is an extra entry that holds the reservation for its members. It opens when its first member starts, and runs
once it is full or that member has waited long enough. Meanwhile, matching tasks join it without needing capacity.

`Stage` describes each state. `python -m docs.state_diagram` draws the transitions in docs/images/states.svg.
"""

import math
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from itertools import islice
from typing import Any, Final, Literal, Self, cast

from msgspec import Struct
from msgspec.structs import replace

from fogactors.tasks.define.devices import Needs
from fogactors.tasks.define.tiers import MAX_SLOTS, NONE, Amount
from fogactors.tasks.executor.outcomes import (
    CONCLUSIVE,
    Cancelled,
    Moved,
    NotRun,
    Outcome,
    Postponed,
    Recorded,
    Recycled,
    Returned,
)
from fogactors.tasks.executor.policy import (
    REFILL_ROUND_TRIPS,
    SchedulingPolicy,
    adjust_lookahead,
    adjust_remote_lookahead,
)
from fogactors.tasks.executor.sources import ConsumerInstruction, Grouping, QueueConsumer, Source
from fogactors.tasks.run.capacity import Budget, Want
from fogactors.tasks.run.devices import Devices, Reservation
from fogactors.tasks.run.timeshare import RECENT_S, SAMPLE_S
from fogactors.util.latency import REMOTE_S

Stage = Literal[
    "received",
    "queued",
    "preparing",
    "downloading",
    "isolated",
    "running",
    "suspended",
    "resuming",
    "settling",
    "orphaned",
    "done",
]
"""The state of a task within a worker. Only `preparing` and `running` tasks, and stuck threads, hold capacity.

* `received`: The task has just been delivered.
* `queued`: The task is waiting for capacity.
* `preparing`: The executor is reading a flow member's input, or checking for earlier runs.
* `downloading`: The task is waiting for its payloads, or for the last fraction of a second of its delay.
* `isolated`: The task is suspected of crashing workers, and is waiting until it can run alone.
* `running`: The task's function is running.
* `suspended`: The function is waiting for another task or for the store.
* `resuming`: The function is waiting for capacity so that it can continue.
* `settling`: The executor is recording the outcome and acknowledging the delivery, or returning the task to the broker.
* `orphaned`: The attempt finished after its delivery was lost. The outcome is kept in case the task is redelivered.
* `done`: The executor has forgotten the task.
"""

_WAITING: Final[dict[str, Stage]] = {"stop": "settling", "lose delivery": "done"}


def _started(stage: Stage) -> dict[str, Stage]:
    return {"finish": "settling", "abandon": "done", "stop": stage, "lose delivery": stage, "join": stage}


TRANSITIONS: Final[Mapping[Stage, Mapping[str, Stage]]] = {
    "received": {"admit": "queued", "stop": "settling", "join": "done"},
    "queued": {"start": "running", "prepare": "preparing", **_WAITING},
    "preparing": {
        "start": "running",
        "download": "downloading",
        "isolate": "isolated",
        "finish": "settling",
        "abandon": "done",
        "stop": "preparing",
        "lose delivery": "preparing",
    },
    "downloading": {"wake": "queued", **_WAITING},
    "isolated": {"prepare": "preparing", **_WAITING},
    "running": {"suspend": "suspended", **_started("running")},
    "suspended": {"resume": "resuming", **_started("suspended")},
    "resuming": {"start": "running", "suspend": "suspended", **_started("resuming")},
    "settling": {"acknowledge": "done", "orphan": "orphaned", "lose delivery": "settling", "join": "settling"},
    "orphaned": {"join": "settling", "retry": "settling", "expire": "done"},
    "done": {},
}
"""The transition table. `TRANSITIONS[stage][trigger]` is the next stage. Any other transition is a bug."""

WAITING: Final = ("queued", "downloading", "isolated")
STARTED: Final = ("running", "suspended", "resuming")

HOLD_S: Final = 0.02
BUSY_HOLD_S: Final = 0.1
"""Seconds to hold a queue's tasks if none of them starts. The tasks are then returned to the broker.

`BUSY_HOLD_S` applies instead of `HOLD_S` if the worker's recent throughput suggests that capacity will become free
within that time. It also applies to prefetched tasks, and during a recall (see `fogactors.runtime.workers.shares`).
"""
HIGH_HOLD_S: Final = 0.002
"""Seconds to hold a high-priority task, unless its queue is busy enough to be prefetched.

The hold is short because the broker may offer the task to each full process in turn. Meanwhile, other processes start
lower-priority tasks.
"""
MAX_HOLD_S: Final = 1.0
"""The maximum number of seconds that a task may wait for capacity, even if the tasks ahead of it keep starting."""
MISSED_LOAN_S: Final = 3.0
"""Seconds after returning a task within which the next delivery from its queue is presumed to be the same task."""
STALL_S: Final = 0.02
"""Seconds by which a step may be late before the process is considered stalled, for example by a CPU quota."""
PEAK_HALF_LIFE_S: Final = 4.0
"""The half-life, in seconds, of the extra time for which prefetched tasks are held after a long round trip."""
QUICK_DOWNLOAD_S: Final = 0.1
"""The time in seconds within which a download is expected to finish. Until then, its task's slot is not refilled."""
RECHECK_S: Final = 0.5
"""The time in seconds for which the executor assumes that a task it requeued is still queued, before checking again."""
SHARED_RECHECK_S: Final = 0.1
"""The interval that replaces `RECHECK_S` during a recall.

Requesting capacity for a task that is no longer queued can stall every process.
"""
RATE_WINDOW_S: Final = 0.25
"""The minimum interval between throughput measurements, in seconds."""
ORPHAN_RETRY_S: Final = 1.0
"""Seconds between attempts to record the outcome of a task whose delivery was lost."""
ORPHAN_S: Final = 300.0
"""The time for which a connected worker keeps a task's outcome after the task's delivery is lost, in seconds.

This exceeds the time that the broker needs to detect a dead connection and to redeliver its messages.
"""
DUPLICATE_DELAY_S: Final = 4.0
"""The delay for a duplicate of a task that is already running, in seconds."""
GROWTH_DIVISOR: Final = 16
"""The ratio of a queue's unfinished tasks to the minimum prefetch of its next consumer."""
DEVICE_POLL_S: Final = 0.02
"""The interval in seconds at which a waiting task looks for a device, which another process may release."""

ISOLATING: Final = "another task must run alone"
_NOTHING: Final = Amount(-1.0, -1.0)
"""The free capacity while it is another executor's turn. No task fits in it."""


class Entry(Struct, eq=False):
    """The state machine's record of a task. The executor's `HeldTask` adds the message and the definition.

    Attributes:
        key: The identity of the message. Deliveries with equal keys can join the same attempt.
        subscription: The subscription that delivered the task most recently.
        amount: The CPU and memory to reserve.
        needs_preparation: Whether the task must pass through `preparing`.
        is_pinned: Whether a full worker keeps the task, instead of returning it, if it is the next in its queue.
        stage: The current state.
        outcome: The outcome. It is set before the attempt finishes if the executor stops the attempt.
        queued_at: When the task last entered `queued`.
        dequeued_at: When the task last left `queued` in order to start.
        orphaned_at: When the task first entered `orphaned`.
        retry_at: When to try again to record an orphaned task's outcome.
        has_capacity: Whether `amount` is reserved.
        redelivery: A delivery that arrived during `settling`, and that joins the task afterward.
        needs: The devices to reserve.
        reservation: The reserved devices. Once the task runs, the executor releases them, because a suspended task or
            a stuck thread still uses them.
        grouping: How the task is batched, if it is.
        batch: The batch that the task has joined.
        members: The tasks that have joined this batch, as an ordered set.
    """

    key: Hashable
    subscription: QueueConsumer[Any]
    amount: Amount
    needs_preparation: bool = False
    is_pinned: bool = False
    stage: Stage = "received"
    outcome: Outcome | None = None
    queued_at: float = 0.0
    dequeued_at: float = 0.0
    orphaned_at: float = math.inf
    retry_at: float = math.inf
    has_capacity: bool = False
    redelivery: Self | None = None
    needs: Needs = ()
    reservation: Reservation | None = None
    grouping: Grouping | None = None
    batch: Self | None = None
    members: dict[Self, None] = {}

    @property
    def identity(self) -> Hashable:
        """The identity of the attempt. Unlike `key`, it is the same if the attempt is published twice."""
        return self.key

    def adopt(self, redelivery: Self) -> None:
        """Attach a redelivery to this attempt, replacing the previous delivery."""
        self.subscription = redelivery.subscription

    def new_batch(self) -> Self:
        """Return an empty batch that has the requirements of this task."""
        return replace(self, key=object(), members={})


Action = Literal["prepare", "run", "interrupt", "resume", "detach", "rejoin", "settle", "forget"]
"""An instruction about one task.

* `prepare`: Do the checks that precede the attempt, and report back with `prepared`.
* `run`: Run the attempt, and report back with `finished`.
* `interrupt`: Cancel the running function.
* `resume`: Let a suspended function continue.
* `detach`: The delivery was lost, but this process is alive. Ensure that this does not count as a crash.
* `rejoin`: A new delivery has joined the attempt. A crash must count again.
* `settle`: Carry out the task's `outcome`, and report back with `settled`.
* `forget`: Release everything that is still held for the task.
"""

type Instruction[T: Entry] = tuple[Action, T] | ConsumerInstruction[T]

Verdict = Literal["start", "download", "isolate"]
"""The result of preparing a task that has no outcome yet."""


class WorkerState[T: Entry]:
    """The tasks, consumers and capacity of one executor. Times are in seconds on a monotonic clock.

    Args:
        budget: The worker's capacity.
        sources: The queues to consume from.
        wake: Called when `step` should run because of a change in a budget that is shared with other executors.
        fixed_lookahead: The number of tasks per queue that may wait in this worker indefinitely. By default there are
            none, and the prefetch adapts to the throughput.
        devices: The worker's devices, if it has any.

    Attributes:
        tasks: The tasks that are not `done`, as an ordered set.
        stuck: The tasks whose threads kept running after the attempt ended. They hold capacity until the threads exit.
        suspect: The task that must run alone, if any.
        rate: The recent number of task starts per second.
        round_trip_s: The round-trip time to the broker and the store, which the executor keeps up to date.
        wake_at: The time at which `step` must run again if no event occurs first.
    """

    def __init__(
        self,
        budget: Budget,
        sources: Iterable[Source[T]],
        wake: Callable[[], None] = lambda: None,
        fixed_lookahead: int | None = None,
        devices: Devices | None = None,
    ) -> None:
        self.budget = budget
        self.sources = list(sources)
        self.tasks: dict[T, None] = {}
        self.stuck: dict[T, None] = {}
        self.suspect: T | None = None
        self.is_connected = False
        self.rate = 0.0
        self.round_trip_s = 0.0
        self.wake_at = math.inf
        self._wake = wake
        self._fixed_lookahead = fixed_lookahead
        self._devices = devices or Devices()
        self._pinning: dict[T, None] = {}
        """The tasks that have been suspended while they hold devices."""
        self._batches: dict[T, None] = {}
        self._open_batches: dict[Grouping, T] = {}
        self._policy = SchedulingPolicy()
        self._blocks: list[str] = []
        self._attempts: dict[Hashable, T] = {}
        self._resuming: dict[T, None] = {}
        self._downloading: dict[T, None] = {}
        self._orphans: dict[T, None] = {}
        self._report_at = -math.inf
        self._connected_at = 0.0
        self._measured_at = 0.0
        self._stepped_at = 0.0
        self._stalled_until = -math.inf
        self._peak_refill_s = 0.0
        """The recent maximum of `_refill_s`. Tasks that were prefetched for a long round trip need time to start."""
        self._utilization = 0.0
        self._busy_s = 0.0
        """The integral of `_utilization` since the last throughput measurement."""
        self._instructions: list[Instruction[T]] = []

    @property
    def block_reason(self) -> str | None:
        """The reason why the worker accepts no tasks, or `None` if it accepts them."""
        return self._blocks[-1] if self._blocks else None

    @property
    def is_idle(self) -> bool:
        """Whether all tasks have been settled and all consumers have been closed."""
        return len(self.tasks) == len(self._orphans) and not any(source.subscriptions for source in self.sources)

    @property
    def _refill_s(self) -> float:
        """The time that a remote worker needs to replace a finished task, or 0 if the servers are nearby."""
        if self.round_trip_s < REMOTE_S:
            return 0.0
        return REFILL_ROUND_TRIPS * self.round_trip_s

    def attempt_of(self, key: Hashable) -> T | None:
        """Return the running or orphaned task that matches a delivery's key, or `None` if there is no match."""
        return self._attempts.get(key)

    # -- events about the worker

    def connected(self, now: float) -> None:
        """Start consuming. Even a full worker subscribes, so that it can match redeliveries to its running attempts."""
        self.is_connected = True
        self._connected_at = now
        for source in self.sources:
            source.must_subscribe = not source.active
            source.retry_at = -math.inf
            source.failures = 0

    def disconnected(self, now: float) -> None:
        """Record that the broker connection and all of its deliveries have been lost."""
        self.is_connected = False
        for source in self.sources:
            if source.is_stored:
                continue
            for subscription in tuple(source.subscriptions):
                self.subscription_lost(subscription, now)

    def block(self, reason: str, source: Source[T] | None = None) -> None:
        """Stop accepting tasks until `unblock` is called with the same arguments, and requeue the waiting tasks.

        This applies to all queues unless `source` is given.
        """
        blocks = self._blocks if source is None else source.blocks
        if reason not in blocks:
            blocks.append(reason)

    def unblock(self, reason: str, source: Source[T] | None = None) -> None:
        blocks = self._blocks if source is None else source.blocks
        if reason in blocks:
            blocks.remove(reason)

    def pause_queues(self, queues: Collection[str]) -> None:
        """Stop consuming from the given queues, and resume all other queues."""
        for source in self.sources:
            source.is_paused = source.queue in queues

    def close(self) -> None:
        """Release all capacity, because other executors may share the budget."""
        for task in (*self.tasks, *self._batches, *self.stuck):
            self._reclaim(task)
            self._unlist(task)
        self.budget.isolation.release(self)
        self.budget.forget(self)
        self.budget.leave_line(self)
        self._offer(self.budget.free, None)

    # -- events about consumers

    def subscribed(self, subscription: QueueConsumer[T], now: float) -> None:
        self._instructions += subscription.source.subscribed(subscription, now)

    def unsubscribed(self, subscription: QueueConsumer[T]) -> None:
        self._instructions += subscription.source.unsubscribed(subscription)

    def subscription_lost(self, subscription: QueueConsumer[T], now: float) -> None:
        """Record that a consumer failed to start or was lost. The broker will redeliver its unsettled tasks."""
        if subscription.is_closed:
            return
        self._instructions += subscription.source.lost(subscription, now)
        if not subscription.unsettled:
            return

        for task in tuple(self.tasks):
            if task.redelivery is not None and task.redelivery.subscription is subscription:
                task.redelivery = None
            if task.subscription is subscription:
                self._dequeue(task)
                self._move(task, "lose delivery")
                self._instructions.append(("detach", task))
                if task.stage == "done":
                    self._forget(task)

    def stalled(self, source: Source[T], now: float) -> None:
        """Replace the consumers of a queue that has messages but does not deliver them."""
        if source.credit > 0:
            self._instructions.append(source.subscribe(source.credit, now, replace=True))

    def rejecting(self, subscription: QueueConsumer[T], now: float) -> None:
        """Count a delivery that is not a valid task. After settling the delivery, call `rejected`."""
        subscription.source.delivered(subscription)
        subscription.source.finished(subscription, now)

    def rejected(self, subscription: QueueConsumer[T], now: float) -> None:
        self._instructions += subscription.source.settled(subscription, now)

    # -- events about tasks

    def delivered(self, task: T, now: float) -> None:
        """Accept a delivery. If its `outcome` is already set, it is settled without running."""
        source = task.subscription.source
        source.delivered(task.subscription)

        attempt = self._attempts.get(task.key)
        if attempt is not None and not isinstance(task.outcome, Recycled):
            if attempt.subscription.is_closed and attempt.redelivery is None:
                self._move(task, "join")
                self._join(attempt, task, now)
                return
            # Do not simply acknowledge this copy. It may be a redelivery of the same message from a channel whose loss
            # has not been detected yet.
            task.outcome = Postponed(DUPLICATE_DELAY_S)

        self.tasks[task] = None
        source.is_moving = isinstance(task.outcome, Moved) and not source.is_stored
        if source.is_moving:
            source.starts += 1  # The prefetch also limits how fast tasks are moved.
        if task.outcome is not None:
            self._settle(task, "stop", task.outcome, now)
        else:
            self._move(task, "admit")
            task.queued_at = now
            source.waiting.append(task)

    def prepared(self, task: T, verdict: Verdict | Outcome, now: float) -> None:
        """Record that a task's `prepare` instruction is complete, and act on the verdict."""
        reason = self._refusal(task.subscription.source)
        if reason == ISOLATING and task is self.suspect:
            reason = None

        if not isinstance(verdict, str):
            self.finished(task, verdict, now)
        elif task.outcome is not None:
            self.finished(task, task.outcome, now)
        elif reason or task.subscription.is_closed:
            self.finished(task, Returned(reason or ""), now)
        elif verdict == "start":
            self._run(task, now)
        else:
            self._set_aside(task, verdict)

    def _set_aside(self, task: T, verdict: Verdict) -> None:
        """Release the capacity of a prepared task that must wait for a download or for its isolation."""
        self._release(task)
        self._move(task, verdict)
        if verdict == "isolate":
            self.suspect = task
            self.block(ISOLATING)
        else:
            self._downloading[task] = None
            task.subscription.source.starts -= 1  # The task starts again later, and must be counted only once.
            self._end_isolation(task)

    def wake(self, task: T, now: float) -> None:
        """Let a `downloading` task be prepared again, ahead of the other tasks from its queue."""
        if task.stage != "downloading":
            return
        # Another worker would have to repeat the download, so the task may wait here as long as the download took.
        download_s = now - task.dequeued_at
        task.queued_at = now + download_s + MAX_HOLD_S
        self._downloading.pop(task, None)
        self._move(task, "wake")
        task.subscription.source.waiting.appendleft(task)

    def suspend(self, task: T) -> None:
        """Release the capacity of a running task that is waiting for something else."""
        if task.stage in ("running", "resuming"):
            self._resuming.pop(task, None)
            self._move(task, "suspend")
            self._release(task)
            for each in task.members or [task]:  # Otherwise, the task that this one is waiting for could never run.
                self._end_isolation(each)
            if task.reservation is not None:
                self._pinning[task] = None

    def resume(self, task: T) -> None:
        """Request capacity for a suspended task. A `resume` instruction is issued when the task can continue."""
        if task.stage == "suspended":
            self._move(task, "resume")
            self._resuming[task] = None
        elif task.stage != "resuming":
            self._instructions.append(("resume", task))

    def stop(self, task: T, outcome: Outcome, now: float) -> None:
        """Settle a task without running it, or interrupt its attempt. A task that has finished is not affected."""
        if task.stage in WAITING:
            self._dequeue(task)
            self._settle(task, "stop", outcome, now)
        elif task.stage == "preparing" or task.stage in STARTED:
            self._move(task, "stop")
            if task.outcome is None and task.stage in STARTED:  # A second interruption would abort the task's cleanup.
                self._instructions.append(("interrupt", task))
            if task.outcome is None or isinstance(outcome, Cancelled):
                task.outcome = outcome

    def finished(self, task: T, outcome: Outcome, now: float, *, is_stuck: bool = False) -> None:
        """Record the end of an attempt. If `is_stuck` is true, its capacity is held until `thread_exited` is called."""
        task.subscription.source.ran_for(now - task.dequeued_at)
        self._exit(task, is_stuck=is_stuck)
        is_conclusive = task.stage != "preparing" and isinstance(outcome, CONCLUSIVE)
        if not is_conclusive:
            self._unlist(task)  # A redelivery of this task must run again instead of joining this attempt.
        if is_conclusive or not task.subscription.is_closed:
            self._settle(task, "finish", outcome, now)
        else:
            self._move(task, "abandon")  # The broker has already requeued the task.
            self._forget(task)

    def batch_finished(self, batch: T, outcomes: Mapping[T, Outcome], now: float, *, is_stuck: bool = False) -> None:
        """Record the end of a batch, and the outcome of each of its members."""
        del self._batches[batch]
        self._exit(batch, is_stuck=is_stuck)
        batch.stage = "done"
        for task, outcome in outcomes.items():
            self.finished(task, outcome, now)

    def _exit(self, task: T, *, is_stuck: bool) -> None:
        self._stop_resuming(task)
        self._pinning.pop(task, None)
        if is_stuck:
            self.stuck[task] = None
            if task.has_capacity:
                self.budget.stuck[task] = task.amount
        else:
            self._release(task)

    def thread_exited(self, task: T) -> None:
        """Forget a stuck task, and release its capacity."""
        if task in self.stuck:
            del self.stuck[task]
            self._reclaim(task)

    def _reclaim(self, task: T) -> None:
        self.budget.stuck.pop(task, None)
        self._release(task)

    def settled(self, task: T, now: float, *, is_recorded: bool = True) -> None:
        """Record that a `settle` instruction is complete. `is_recorded` is false if the outcome could not be saved."""
        subscription = task.subscription
        if not subscription.is_closed:
            self._instructions += subscription.source.settled(subscription, now)
        elif self._attempts.get(task.key) is task:
            self._orphan(task, now, is_recorded=is_recorded)
            return
        self._move(task, "acknowledge")
        self._forget(task)

    def _orphan(self, task: T, now: float, *, is_recorded: bool) -> None:
        """Keep the outcome of an attempt whose delivery was lost, until the task is redelivered."""
        self._move(task, "orphan")
        self._end_isolation(task)
        self._orphans[task] = None
        task.orphaned_at = min(task.orphaned_at, now)
        if is_recorded:
            task.outcome = Recorded()
            task.retry_at = math.inf
        else:
            task.retry_at = now + ORPHAN_RETRY_S

        redelivery = task.redelivery
        if redelivery is not None:
            task.redelivery = None
            self._join(task, redelivery, now)

    # -- decisions

    def step(self, now: float) -> list[Instruction[T]]:
        """Process the events since the last step, and return the resulting instructions in order."""
        if now - self.wake_at > STALL_S:
            self._stalled_until = now
        self.wake_at = math.inf
        self._busy_s += self._utilization * (now - self._stepped_at)
        if now - self._measured_at >= RATE_WINDOW_S:
            self._adjust_prefetch(now)
        if self._orphans:
            self._review_orphans(now)

        for batch in tuple(self._open_batches.values()):
            self._fill(batch, now)
        contenders = self._find_contenders(now)
        self._start_tasks(contenders, now)
        if self._batches:
            self._run_batches(now)
        self._report_usage(now)
        for source in self.sources:
            if source.waiting or source.is_returning:
                self._return_if_overdue(source, now)

        self._utilization = self.budget.utilization
        self._stepped_at = now
        instructions = self._instructions
        self._instructions = []
        return instructions

    def _report_usage(self, now: float) -> None:
        """Report the queues' usage every `SAMPLE_S`, until it can no longer change without an event."""
        if now >= self._report_at:
            self._report_at = now + SAMPLE_S
            since = now - RECENT_S - self._refill_s
            samples = [source.usage(since) for source in self.sources]
            usages = [usage for usage in samples if usage is not None]
            self.budget.report(self, usages, now)
            if not self.budget.deferred and not any(usage.is_waiting or usage.is_served for usage in usages):
                return
        self._wake_by(self._report_at)

    def _find_contenders(self, now: float) -> list[Source[T]]:
        """Open and close consumers as required. Return the queues known or presumed to have a waiting task."""
        contenders: list[Source[T]] = []
        for source in self.sources:
            self._update_refusal(source)
            if source.refusal is not None or not self.is_connected:
                continue

            can_subscribe = source.can_subscribe(now)
            if source.must_subscribe and can_subscribe:
                detached = sum(task.subscription.source is source for task in self.tasks)
                prefetch = max(self._slots_for(source) + self._extra_tasks(source), detached)
                self._instructions.append(source.subscribe(prefetch, now))
            elif now < source.retry_at:
                self._wake_by(source.retry_at)

            may_hide_tasks = source.credit <= 0 and can_subscribe
            if source.waiting or now < source.expected_until or may_hide_tasks:
                contenders.append(source)
            else:
                source.skipped = 0
                source.passed = 0
        return contenders

    def _update_refusal(self, source: Source[T]) -> None:
        """Start returning a queue's tasks if the queue has become blocked, or subscribe again if it no longer is."""
        refusal = self._refusal(source)
        if refusal != source.refusal:
            source.refusal = refusal
            source.must_subscribe = True
            if refusal is not None:
                self._start_returning(source)

    def _start_tasks(self, contenders: list[Source[T]], now: float) -> None:
        """Allocate free capacity to suspended and isolated tasks first, and then to the queues."""
        has_resumed_all = self._resume_tasks(now)
        if has_resumed_all and self.suspect is not None:
            self._start_suspect(self.suspect, now)
        first_in_line = self.suspect or self._next_to_resume()
        if first_in_line is not None:
            self._keep_capacity_for(first_in_line)
            return

        for source in contenders:
            if source.waiting:
                _presume(source)
        if self.budget.stuck or self.budget.frozen != NONE:
            contenders = self._without_unreachable(contenders, now)
        if self.budget.deferred:
            contenders = self._without_deferred(contenders, now)
        self._serve_queues(contenders, now)

    def _keep_capacity_for(self, task: T) -> None:
        """Start no queued task, because an isolated or resuming task takes precedence."""
        budget = self.budget
        budget.join_line(self, self._wake)  # This also blocks the other executors that share the budget.
        if task.has_capacity or task.stage not in ("isolated", "resuming"):
            self._offer(budget.free, None)
        elif budget.free.fits(task.amount):
            self._offer(budget.free - task.amount, None)
        else:
            self._offer(budget.free, Want(task.amount, task.subscription.source.priority))

    def _serve_queues(self, contenders: list[Source[T]], now: float) -> None:
        """Start or request the queues' tasks in the order set by the policy, until no further task may start."""
        budget = self.budget
        free = budget.free if budget.is_turn_of(self) else _NOTHING
        undecided = contenders.copy()
        want = None
        awaited = NONE
        busy_kinds: set[str] = set()
        without_devices: list[Source[T]] = []
        while undecided:
            source, blockers = self._policy.choose(undecided, free)
            if source is None:
                for unserved in undecided:
                    unserved.waited_at = now
                    self._stop_claiming(unserved, free)
                self._recheck(undecided, blockers, free, now)
                want = self._want(undecided, blockers)
                break

            if source.needs and not self._secure_devices(source, busy_kinds, now):
                undecided.remove(source)
                contenders.remove(source)  # It must not keep other executors waiting.
                without_devices.append(source)
                continue

            if not source.waiting:
                remaining = self._request(source, free, now)
                if remaining == free:
                    awaited += source.need
                else:
                    busy_kinds.update(kind for kind, _ in source.needs)
                free = remaining
                undecided.remove(source)
                continue

            self._policy.record_start(source, contenders + without_devices, free)
            free -= source.need
            self._start_next(source, now)
            if source.grouping is not None:  # The batch may have taken the tasks of other queues too.
                undecided = self._after_batch(undecided, contenders, source, now)
            if source.waiting:
                _presume(source)
            elif source.credit > 0 and now >= source.expected_until:
                undecided.remove(source)
                contenders.remove(source)
            if budget.is_wanted_by_others(self):
                budget.leave_line(self)
                break

        if contenders:
            budget.join_line(self, self._wake)
        else:
            budget.leave_line(self)
        self._offer(free - awaited, want)

    def _stop_claiming(self, source: Source[T], free: Amount) -> None:
        """Prevent a finished task's slot from being refilled from the store if another queue has taken it for long.

        Such a claim could not start. Until it was returned, the other workers would pass over its key.
        """
        is_slow = self.rate * BUSY_HOLD_S < 2
        if source.is_stored and source.settling and not source.waiting and is_slow and not free.fits(source.need):
            self._instructions += source.unsubscribe(source.active)
            source.expected_until = -math.inf

    def _after_batch(
        self, undecided: list[Source[T]], contenders: list[Source[T]], first: Source[T], now: float
    ) -> list[Source[T]]:
        """Return the queues that may still have a task, and remove the others from `contenders`."""
        for source in undecided:
            if source.waiting:
                _presume(source)
            elif source is not first and source.credit > 0 and now >= source.expected_until:
                contenders.remove(source)
        return [source for source in undecided if source in contenders]

    def _secure_devices(self, source: Source[T], busy_kinds: set[str], now: float) -> bool:
        """Reserve the devices for a queue's next task, or check that they are free if that task is only presumed.

        If they are not, add their kinds to `busy_kinds`, so that later queues cannot starve the task.
        """
        kinds = [kind for kind, _ in source.needs]
        reservation = self._devices.reserve(source.needs) if busy_kinds.isdisjoint(kinds) else None
        if reservation is None:
            # A suspended task may be waiting for one of those queues, and a stuck thread may never exit.
            pinned = {kind for task in (*self._pinning, *self.stuck) for kind, _ in task.needs}
            busy_kinds.update(kind for kind in kinds if kind not in pinned)
            self._wake_by(now + DEVICE_POLL_S)
            self._recheck_devices(source, now)
        elif source.waiting:
            source.waiting[0].reservation = reservation
        else:
            reservation.release()
        return reservation is not None

    def _recheck_devices(self, source: Source[T], now: float) -> None:
        """Fetch one task from a queue that lacks devices, because its next task may now need fewer or none."""
        is_hidden = source.credit <= 0 and not (source.waiting or source.settling) and source.can_subscribe(now)
        if is_hidden and now >= max(source.returned_at + RECHECK_S, source.expected_until):
            self._instructions.append(source.subscribe(1, now))

    def _want(self, unserved: list[Source[T]], blockers: list[Source[T]]) -> Want:
        """Describe the next task that lacks capacity. During a recall, also list the smaller tasks that could start."""
        first = blockers[0] if blockers else min(unserved, key=self._policy.rank)
        if not self.budget.is_wanted_elsewhere():
            return Want(first.need, first.priority)
        smaller = [source for source in self._policy.candidates(unserved) if not source.need.fits(first.need)]
        return Want(first.need, first.priority, tuple((source.need, source.priority) for source in smaller))

    def _offer(self, idle: Amount, want: Want | None) -> None:
        if self.budget.is_turn_of(self):
            self.budget.offer(idle, want)

    def _slots_for(self, source: Source[T]) -> int:
        """Return how many of a queue's tasks can run at once. A task that exceeds this process's share can borrow."""
        slots = self.budget.size.count(source.need)
        if source.needs:
            slots = min(slots, self._devices.slots(source.needs))
        return max(1, slots) * source.batch_size

    def _extra_tasks(self, source: Source[T]) -> int:
        """Return how many of a queue's tasks may wait in this worker indefinitely."""
        if source.is_stored:
            return 0
        return self._fixed_lookahead or 0

    def _without_unreachable(self, contenders: list[Source[T]], now: float) -> list[Source[T]]:
        """Filter out queues whose next task must wait for a stuck thread or process, so that they block no others."""
        usable = self.budget.usable
        unreachable = [source for source in contenders if not usable.fits(source.need)]
        if unreachable:
            self._recheck(unreachable, [], self.budget.free, now)
            self._wake_by(now + RECHECK_S)  # Poll, because the stuck thread may belong to another executor.
        return [source for source in contenders if source not in unreachable]

    def _without_deferred(self, contenders: list[Source[T]], now: float) -> list[Source[T]]:
        """Filter out the queues that have had more than their share of the worker's time."""
        allowed: list[Source[T]] = []
        for source in contenders:
            if source.account in self.budget.deferred:
                source.waited_at = now
            else:
                allowed.append(source)
        return allowed

    def _start_next(self, source: Source[T], now: float) -> None:
        task = source.waiting.popleft()
        self._reserve_for(task, now)
        self._start(task, now)
        if task.grouping is not None and task.batch is not None:
            self._open_batches[task.grouping] = task.batch  # This closes any earlier one.
            self._fill(task.batch, now)

    def _reserve_for(self, task: T, now: float) -> None:
        """Reserve the capacity for a task, or for a new batch that has the task as its first member."""
        if task.grouping is None:
            self._reserve(task)
            return
        batch = task.new_batch()
        batch.stage = "preparing"
        batch.queued_at = min(task.queued_at, now)  # `wake` sets a later time.
        task.reservation = None
        task.batch = batch
        batch.members[task] = None
        self._batches[batch] = None
        self._reserve(batch)

    def _start(self, task: T, now: float) -> None:
        source = task.subscription.source
        task.dequeued_at = now
        source.starts += 1
        source.started_at = now
        source.returned_at = -math.inf
        if task.needs_preparation:
            self._move(task, "prepare")
            self._instructions.append(("prepare", task))
        else:
            self._run(task, now)

    def _fill(self, batch: T, now: float) -> None:
        """Add waiting tasks to an open batch, from the queue whose turn it is and then by priority, or close it."""
        grouping = cast("Grouping", batch.grouping)
        due = batch.queued_at + grouping.within_s
        first = batch.subscription.source
        for source in sorted(self.sources, key=lambda source: (source is not first, source.level)):
            room = grouping.size - len(batch.members)
            if not room or self._refusal(source):
                continue
            joining = list(islice((task for task in source.waiting if task.grouping == grouping), room))
            for task in joining:
                source.waiting.remove(task)
                source.grouping = grouping
                task.batch = batch
                batch.members[task] = None
                self._start(task, now)

            if source.grouping == grouping and len(joining) < room and now < due:
                if source.credit + source.settling <= 0 and self.is_connected and source.can_subscribe(now):
                    self._instructions.append(source.subscribe(room - len(joining), now))
                if now < source.expected_until:  # Its tasks go before those of lower priorities.
                    self._wake_by(source.expected_until)
                    break

        if len(batch.members) >= grouping.size or now >= due or self._blocks:
            del self._open_batches[grouping]
        else:
            self._wake_by(due)

    def _run_batches(self, now: float) -> None:
        """Run each closed batch once none of its members is being prepared."""
        for batch in tuple(self._batches):
            if batch.stage != "preparing" or self._open_batches.get(cast("Grouping", batch.grouping)) is batch:
                continue
            if not batch.members:
                del self._batches[batch]
                self._release(batch)
                self._wake_by(now)
            elif all(task.stage != "preparing" for task in batch.members):
                self._move(batch, "start")
                self._instructions.append(("run", batch))

    def _request(self, source: Source[T], free: Amount, now: float) -> Amount:
        """Request the tasks that are presumed to be in a broker queue. Return the capacity left for other queues."""
        room = min(free.count(source.need), self._policy.starts_due(source) or MAX_SLOTS)
        if source.needs:
            room = min(room, max(1, self._devices.free_slots(source.needs)))
        room *= source.batch_size
        if self._downloading:
            room -= self._awaited_downloads(source, room, now)
        if source.credit <= 0 and room > source.settling and source.can_subscribe(now):
            # Grow geometrically, so that thousands of suspended tasks do not need thousands of channels.
            unfinished = sum(subscription.unsettled - subscription.settling for subscription in source.subscriptions)
            prefetch = max(room - source.settling, unfinished // GROWTH_DIVISOR)
            if not source.active:
                prefetch += self._extra_tasks(source)
            self._instructions.append(source.subscribe(prefetch, now))

        if now >= source.expected_until or source.is_moving:
            return free
        self._wake_by(source.expected_until)
        return free - source.need * math.ceil(min(room, source.credit + source.settling) / source.batch_size)

    def _awaited_downloads(self, source: Source[T], room: int, now: float) -> int:
        """Return the number of free slots to keep for a queue's downloading tasks instead of requesting more tasks.

        Small tasks may overtake a slow download, but a worker must not take a whole queue of tasks that need downloads.
        """
        downloading = [task for task in self._downloading if task.subscription.source is source]
        deadlines = [task.dequeued_at + QUICK_DOWNLOAD_S for task in downloading]
        quick = [deadline for deadline in deadlines if deadline > now]
        if quick:
            self._wake_by(min(quick))
        if len(downloading) > self._slots_for(source):
            return room
        return min(room, len(quick))

    def _recheck(self, sources: list[Source[T]], blockers: list[Source[T]], free: Amount, now: float) -> None:
        """Recheck each queue for which capacity is kept idle because the queue's next task is presumed too large.

        This fetches one task. Another worker may have taken the presumed task, so the queue may now be empty or start
        with a smaller task.
        """
        budget = self.budget
        is_blocking_others = free is not _NOTHING and (budget.is_wanted_by_others(self) or budget.is_wanted_elsewhere())
        recheck_s = SHARED_RECHECK_S if budget.is_wanted_elsewhere() else RECHECK_S
        for source in sources:
            if now < source.expected_until:
                self._wake_by(source.expected_until)
                continue
            is_busy = source.waiting or source.is_returning or source.settling
            if is_busy or free.fits(source.need):
                continue

            delays_others = is_blocking_others or budget.deferred or source in blockers
            if delays_others or free.fits(source.least):
                if now >= source.returned_at + recheck_s:
                    self._instructions.append(source.subscribe(1, now))
                self._wake_by(max(source.returned_at + recheck_s, source.expected_until))

    def _resume_tasks(self, now: float) -> bool:
        """Resume suspended tasks in order. Return `False` if any must wait for running tasks to release capacity."""
        if self.suspect is not None and self.suspect.stage != "isolated":
            return True
        while task := self._next_to_resume():
            if not self.budget.free.fits(task.amount):
                return False
            self._stop_resuming(task)
            self._reserve(task)
            self._move(task, "start")
        if self._resuming:
            self._wake_by(now + RECHECK_S)  # Poll, because the stuck thread may belong to another executor.
        return True

    def _next_to_resume(self) -> T | None:
        if not self._resuming:
            return None
        usable = self.budget.usable
        for task in self._resuming:
            if usable.fits(task.amount):
                return task
        return None

    def _start_suspect(self, suspect: T, now: float) -> None:
        """Start the isolated task once nothing else is running in this process."""
        budget = self.budget
        if suspect.stage != "isolated":
            return
        if not budget.usable.fits(suspect.amount):
            self._release(suspect)
            self._settle(suspect, "stop", NotRun("stuck threads are holding the capacity that it needs"), now)
            return

        if suspect.needs and suspect.reservation is None:  # Another process would take them while this one drains.
            suspect.reservation = self._devices.reserve(suspect.needs)
        has_capacity = budget.is_turn_of(self) and budget.is_idle and budget.free.fits(suspect.amount)
        if not has_capacity or not self._is_alone(suspect):
            return
        if not budget.isolation.acquire(self):
            self._wake_by(now + RECHECK_S)
            return

        if suspect.needs and suspect.reservation is None:
            self._settle(suspect, "stop", NotRun("other tasks are holding the devices that it needs"), now)
            return
        self._reserve_for(suspect, now)
        self._move(suspect, "prepare")
        self._instructions.append(("prepare", suspect))

    def _is_alone(self, suspect: T) -> bool:
        # Do not wait for suspended tasks, because they may be waiting for the isolated task.
        stages = ((task.batch or task).stage for task in self.tasks if task is not suspect)
        return all(stage in ("suspended", "resuming", "orphaned") for stage in stages)

    def _return_if_overdue(self, source: Source[T], now: float) -> None:
        """Return a queue's waiting tasks to the broker if they will not start soon."""
        allowed = self._extra_tasks(source)
        if _is_next_pinned(source):
            allowed = max(allowed, 1)
        if not source.is_returning and len(source.waiting) > allowed:
            due = self._return_at(source, now)
            if now < due:
                self._wake_by(due)
                return
            self._start_returning(source)

        # Wait until the consumers are cancelled, or the broker would immediately redeliver the tasks to them.
        if source.is_returning and not source.is_cancelling:
            source.is_returning = False
            self._return_tasks(source, now)
            self._wake_by(now)

    def _return_at(self, source: Source[T], now: float) -> float:
        """Return the time at which a queue's waiting tasks become overdue."""
        since = source.waiting[0].queued_at
        if self._has_missed_loan(source):
            return since + MAX_HOLD_S

        last_progress = max(since, source.started_at)
        # Prefetched tasks can still be waiting after the lookahead has been reduced.
        is_prefetched = source.lookahead > 0 or len(source.waiting) > self._slots_for(source)
        if not is_prefetched:
            return min(last_progress + self._hold_s(source), since + MAX_HOLD_S)

        # No task can start while the process is stalled. Schedule frequent steps, because a late step reveals a stall.
        self._wake_by(now + STALL_S)
        last_progress = max(last_progress, self._stalled_until)
        due = min(last_progress + BUSY_HOLD_S, since + MAX_HOLD_S)
        # A remote worker prefetches tasks that take up to twice the refill time, so a slot may be busy that long.
        return due + 2 * self._peak_refill_s

    def _has_missed_loan(self, source: Source[T]) -> bool:
        """Return whether a task was returned, and the capacity borrowed for it was given back before it came again.

        The task must then wait for a second loan. Otherwise, it could miss every loan while the host or the broker is
        slow, and never run although the worker is idle.
        """
        task = source.waiting[0]
        is_recent = task.queued_at < source.returned_at + MISSED_LOAN_S
        return is_recent and self.budget.last_loan.fits(task.amount) and not self.budget.owned.fits(task.amount)

    def _hold_s(self, source: Source[T]) -> float:
        if source.priority == "high":
            return HIGH_HOLD_S
        expected_starts = self.rate * BUSY_HOLD_S
        if expected_starts >= 2 or self.budget.is_wanted_elsewhere():
            return BUSY_HOLD_S
        return HOLD_S

    def _start_returning(self, source: Source[T]) -> None:
        self._instructions += source.unsubscribe(source.active)
        source.is_returning = True
        source.expected_until = -math.inf
        # Start again with a minimal prefetch. Fetching the same backlog again would change the order of the tasks.
        source.rate = 0.0
        source.starts = 0
        source.lookahead = 0

    def _return_tasks(self, source: Source[T], now: float) -> None:
        reason = self._refusal(source)
        if source.waiting:
            source.returned_at = now
            self.budget.last_loan = NONE
            amounts = [source.least, *(task.amount for task in source.waiting)]
            source.least = Amount(min(amount.cpu for amount in amounts), min(amount.memory_mb for amount in amounts))

        kept: list[T] = []
        if _is_next_pinned(source) and not reason:
            kept.append(source.waiting.popleft())
        while source.waiting:
            self._settle(source.waiting.popleft(), "stop", Returned(reason or ""), now)
        source.waiting.extend(kept)
        if not reason:
            return

        # The queue is blocked, so also return its tasks that are waiting for something other than capacity.
        for task in tuple(self.tasks):
            is_unwanted = task.stage == "downloading" or (task.stage == "isolated" and reason != ISOLATING)
            if is_unwanted and task.subscription.source is source:
                self._dequeue(task)
                self._settle(task, "stop", Returned(reason), now)

    def _adjust_prefetch(self, now: float) -> None:
        """Measure each queue's throughput, and replace any consumers whose prefetch is too high or too low for it."""
        elapsed_s = now - self._measured_at
        self._measured_at = now
        utilization = self._busy_s / elapsed_s
        self._busy_s = 0.0
        self._peak_refill_s = max(self._refill_s, self._peak_refill_s * 0.5 ** (elapsed_s / PEAK_HALF_LIFE_S))

        for source in self.sources:
            source.rate = max(source.starts / elapsed_s, source.rate / 2)
            source.starts = 0
            if source.is_stored:  # A prefetched task would hold a permit, and would go ahead of other keys.
                continue
            slots = self._slots_for(source)
            busy = 1.0 if source.needs else utilization  # Idle cores would not make its tasks start sooner.
            if self._refill_s:
                wanted = adjust_remote_lookahead(source, slots, busy, self._refill_s)
            else:
                wanted = adjust_lookahead(source, slots, busy, self._utilization)
            if any(task.subscription.source is source for task in self._downloading):
                wanted = min(wanted, source.lookahead)  # More prefetched tasks would only wait for their downloads.
            # A remote worker may become idle only in a later measurement than the one in which its credit ran out.
            source.ran_out = self._refill_s > 0 and source.credit <= 0

            can_replace = self._fixed_lookahead is None and source.active and now >= source.retry_at
            # A new consumer starts with full credit, so each replacement would grow the backlog if the store is slow.
            has_backlog = source.backlog > slots + source.lookahead
            if can_replace and not has_backlog and wanted != source.lookahead:
                source.lookahead = wanted
                self._instructions.append(source.subscribe(slots + wanted, now, replace=True))
        self.rate = sum(source.rate for source in self.sources)

    def _review_orphans(self, now: float) -> None:
        for task in tuple(self._orphans):
            expires_at = math.inf
            if self.is_connected:
                expires_at = max(task.orphaned_at, self._connected_at) + ORPHAN_S

            if now >= expires_at:
                del self._orphans[task]
                self._move(task, "expire")
                self._forget(task)
            elif now >= task.retry_at:
                del self._orphans[task]
                self._move(task, "retry")
                self._instructions.append(("settle", task))
            else:
                self._wake_by(min(expires_at, task.retry_at))

    # -- transitions

    def _move(self, task: T, trigger: str) -> None:
        try:
            task.stage = TRANSITIONS[task.stage][trigger]
        except KeyError:
            raise RuntimeError(f"invalid transition: {trigger!r} in the state {task.stage!r}") from None

    def _run(self, task: T, now: float) -> None:
        is_copy = task.needs_preparation and task.identity in self.budget.attempts
        if is_copy or self._attempts.get(task.key, task) is not task:
            # Another copy of the attempt has started, possibly in another process of this worker.
            self._release(task)
            trigger = "stop" if task.stage == "queued" else "finish"
            self._settle(task, trigger, Postponed(DUPLICATE_DELAY_S), now)
            return

        self._attempts[task.key] = task
        self.budget.attempts.add(task.identity)
        source = task.subscription.source
        source.ran_at = now
        if source.credit <= 0:  # The broker probably has more tasks.
            source.waited_at = now
        self._move(task, "start")
        if task.batch is None:
            self._instructions.append(("run", task))

    def _settle(self, task: T, trigger: str, outcome: Outcome, now: float) -> None:
        self._move(task, trigger)
        task.outcome = outcome
        task.subscription.source.finished(task.subscription, now)
        self._instructions.append(("settle", task))

    def _join(self, attempt: T, redelivery: T, now: float) -> None:
        if attempt.stage == "settling":
            self._move(attempt, "join")
            attempt.redelivery = redelivery
            return
        attempt.adopt(redelivery)
        if attempt.stage == "orphaned" and attempt.outcome is not None:
            del self._orphans[attempt]
            self._settle(attempt, "join", attempt.outcome, now)
        else:
            self._move(attempt, "join")
            self._instructions.append(("rejoin", attempt))

    def _forget(self, task: T) -> None:
        del self.tasks[task]
        self._unlist(task)
        self._end_isolation(task)
        self._instructions.append(("forget", task))

    def _unlist(self, task: T) -> None:
        if self._attempts.get(task.key) is task:
            del self._attempts[task.key]
            self.budget.attempts.discard(task.identity)

    def _dequeue(self, task: T) -> None:
        self._downloading.pop(task, None)
        if task.stage == "queued":
            task.subscription.source.waiting.remove(task)
        elif task.stage == "isolated":
            self._release(task)

    def _reserve(self, task: T) -> None:
        task.has_capacity = True
        source = task.subscription.source
        source.held_cpu += task.amount.cpu
        source.held_mb += task.amount.memory_mb
        self.budget.reserve(task.amount)

    def _release(self, task: T) -> None:
        if task.batch is not None:
            del task.batch.members[task]
            task.batch = None
        if task.reservation is not None and task.stage in ("queued", "preparing", "isolated"):
            task.reservation.release()
            task.reservation = None
        if task.has_capacity:
            task.has_capacity = False
            source = task.subscription.source
            source.held_cpu -= task.amount.cpu
            source.held_mb -= task.amount.memory_mb
            self.budget.release(task.amount)

    def _stop_resuming(self, task: T) -> None:
        if task in self._resuming:
            del self._resuming[task]
            self._instructions.append(("resume", task))

    def _end_isolation(self, task: T) -> None:
        if task is self.suspect:
            self.suspect = None
            self.budget.isolation.release(self)
            self.unblock(ISOLATING)

    def _refusal(self, source: Source[T]) -> str | None:
        """Return why the worker accepts no tasks from a queue, or `None` if it accepts them."""
        if source.is_paused:
            return "its queue is paused"
        if source.is_stored and not self.is_connected:  # A retry or a dead letter could not be published.
            return "the broker is unavailable"
        for reason in self._blocks + source.blocks:
            if reason != ISOLATING:
                return reason
        return self.block_reason

    def _wake_by(self, time: float) -> None:
        self.wake_at = min(self.wake_at, time)


def _presume[T: Entry](source: Source[T]) -> None:
    """Assume that a queue's hidden tasks are like the next waiting one."""
    task = source.waiting[0]
    source.need = task.amount
    source.needs = task.needs
    source.grouping = task.grouping


def _is_next_pinned[T: Entry](source: Source[T]) -> bool:
    return bool(source.waiting) and source.waiting[0].is_pinned
