"""The run queue of an executor: which tasks wait, which run, and how much of the tier they use.

No method awaits, so each call leaves consistent data, and the queue can be tested without an executor.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import islice

from fogactors.messages import Count
from fogactors.tasks.context import progress_of
from fogactors.tasks.executor.budget import Claimant
from fogactors.tasks.executor.policy import FairnessState, Source, choose, sources
from fogactors.tasks.executor.settle import HeldTask
from fogactors.tasks.requests import HeldTaskStatus
from fogactors.tasks.tiers import Amount, Tiers


@dataclass(frozen=True, slots=True)
class Load:
    """The load of one executor.

    Attributes:
        tier: its tier.
        size: what the tier has.
        free: the part of it that no task uses.
        running: tasks that run.
        waiting: tasks in the run queue.
        helping: whether it also takes tasks of smaller tiers.
        unrecorded: results that went to `results.pending` since its start, because the store was unavailable.
        limited: those of the waiting tasks that wait for a permit, and not for room.
        unknown: the names of the tasks that it has delayed because it does not know their name or signature.
    """

    tier: str
    size: Amount
    free: Amount
    running: Count
    waiting: Count
    helping: bool
    unrecorded: int = 0
    limited: Count = 0
    unknown: tuple[str, ...] = ()


class RunQueue:
    """The tasks of one executor, from their delivery to their end.

    Args:
        tiers: all tiers.
        own: the executor's tier.
        guarantee_every: see `policy.choose`.
        memory: the executor's part of the node's memory budget, which all tiers share; `None`: there is no budget.

    Attributes:
        free: what no task uses of the tier.
        expected_s: returns for how many seconds a delivery from a source is expected; see `Intake.expected_s`.
        deferred_s: how many seconds the last `start` holds a task back for such a delivery.
    """

    def __init__(self, tiers: Tiers, own: str, guarantee_every: int, memory: Claimant | None = None) -> None:
        self._own = own
        self._size = tiers.get(own).size
        self._least = tiers.lightest.share
        self._order = sources(tiers, own)
        self._before = {source: self._order[:at] for at, source in enumerate(self._order)}
        self._guarantee_every = guarantee_every
        self._waiting: dict[Source, deque[HeldTask]] = {}
        """Only sources of which a task waits."""
        self._limited: dict[HeldTask, None] = {}
        """The tasks that wait for a permit, as an ordered set."""
        self._running: set[HeldTask] = set()
        self._with_share: set[HeldTask] = set()
        self._turn = FairnessState()
        self._memory = memory
        self._waits_for_memory = False
        self._resuming: dict[HeldTask, Callable[[], None]] = {}
        self.free: Amount = self._size
        self.expected_s: Callable[[Source], float] = lambda _: 0.0
        self.deferred_s = 0.0

    @property
    def running(self) -> frozenset[HeldTask]:
        return frozenset(self._running)

    @property
    def suspended(self) -> int:
        """The number of running tasks that have released their share to wait for another task."""
        return sum(held.is_suspended for held in self._running)

    @property
    def waiting(self) -> int:
        return sum(map(len, self._waiting.values())) + self.limited

    @property
    def limited(self) -> int:
        """The number of tasks that wait for a permit."""
        return len(self._limited)

    def load(self, *, helping: bool, unrecorded: int, unknown: tuple[str, ...] = ()) -> Load:
        running = len(self._running)
        return Load(self._own, self._size, self.free, running, self.waiting, helping, unrecorded, self.limited, unknown)

    def where(self, task_id: str, worker: str, at: datetime, now: float) -> HeldTaskStatus | None:
        """Return the state of a task, or `None` if it is not here.

        Args:
            task_id: the task. Of several deliveries of it, one that runs is preferred.
            worker: the name of the executor.
            at: the time of day.
            now: the same moment on the event loop's clock.
        """
        waiting = (held for queue in self._waiting.values() for held in queue)
        held = next((held for held in (*self._running, *waiting, *self._limited) if held.task.id == task_id), None)
        return None if held is None else self._where(held, worker, at, now)

    def longest_running(self, max_count: int, worker: str, at: datetime, now: float) -> dict[str, HeldTaskStatus]:
        """Return the states of the running tasks by id, the oldest first. `where` describes the other arguments."""
        oldest = sorted(self._running, key=lambda held: held.started or at)[:max_count]
        return {held.task.id: self._where(held, worker, at, now) for held in oldest}

    def _where(self, held: HeldTask, worker: str, at: datetime, now: float) -> HeldTaskStatus:
        progress, note = (None, "waiting for a limit permit") if held in self._limited else progress_of(held.task.id)
        return HeldTaskStatus(
            state="running" if held in self._running else "waiting",
            name=held.task.name,
            attempt=held.task.attempt,
            since=held.started or at - timedelta(seconds=now - held.since),
            mode=held.definition.mode,
            worker=worker,
            progress=progress,
            note=note,
        )

    def put(self, held: HeldTask) -> None:
        """Append a task to the queue of its source."""
        queue = self._waiting.get(held.source)
        if queue is None:
            queue = self._waiting[held.source] = deque()
        queue.append(held)

    def pull(self, which: Callable[[HeldTask], bool] = lambda _: True) -> list[HeldTask]:
        """Remove and return the waiting tasks that `which` selects."""
        pulled = [held for held in self._limited if which(held)]
        for held in pulled:
            self._stop_waiting(held)
        for source, queue in list(self._waiting.items()):
            kept: deque[HeldTask] = deque()
            for held in queue:
                (pulled if which(held) else kept).append(held)
            self._waiting[source] = kept
            self._forget_if_empty(source)
        if pulled:  # the next task may be another one, and no other tier must wait for a task that has left
            self._stop_waiting_for_memory()
        return pulled

    def pull_beyond(self, max_count: int) -> list[HeldTask]:
        """Remove and return the tasks that wait behind the first `max_count` of their source."""
        excess = {held for queue in self._waiting.values() for held in islice(queue, max_count, None)}
        return self.pull(excess.__contains__) if excess else []

    # -- tasks that wait for a permit

    def set_aside(self, held: HeldTask) -> None:
        """Keep a task that got no permit out of the way of others, until `wake` or `pull`."""
        self._running.discard(held)
        self._limited[held] = None
        held.subscription.limited += 1

    def wake(self, held: HeldTask) -> None:
        """Make a task the next of its source, if it was set aside."""
        if held in self._limited:
            self._stop_waiting(held)
            self._waiting.setdefault(held.source, deque()).appendleft(held)

    def _stop_waiting(self, held: HeldTask) -> None:
        del self._limited[held]
        held.subscription.limited -= 1

    # -- shares of the tier

    def start(self) -> HeldTask | None:
        """Return the task that runs next, if one fits. It has its share until `release`."""
        self.deferred_s = 0.0
        if not self._waiting:
            return self._stop_waiting_for_memory()
        heads = {source: queue[0].amount for source, queue in self._waiting.items()}
        source, turn = choose(self.free, heads, self._order, self._turn, self._guarantee_every)
        if source is None or self._should_defer(source):
            return self._stop_waiting_for_memory()
        if not self._take_share(self._waiting[source][0]):
            return None  # it keeps its turn: starting smaller tasks instead would starve it
        self._turn = turn
        held = self._waiting[source].popleft()
        self._forget_if_empty(source)
        self._running.add(held)
        return held

    def _forget_if_empty(self, source: Source) -> None:
        if not self._waiting[source]:
            del self._waiting[source]

    def _should_defer(self, source: Source) -> bool:
        """Return whether to wait for a more urgent delivery, unless the guarantee gives this source its turn."""
        before = self._before[source]
        if not before or self._turn.skipped.get(source, 0) >= self._guarantee_every - 1:
            return False
        for each in before:
            if each not in self._waiting:
                self.deferred_s = max(self.deferred_s, self.expected_s(each))
        return self.deferred_s > 0

    def finished(self, held: HeldTask) -> None:
        """Remove a task from the running ones. It keeps its share until `release`, as an abandoned thread must."""
        self._running.discard(held)

    def release(self, held: HeldTask) -> None:
        """Free the share of a task, and forget that it asked for one. Idempotent."""
        if (ready := self._resuming.pop(held, None)) is not None:
            ready()
        if held in self._with_share:
            self._with_share.remove(held)
            if self._memory is not None:
                self._memory.release(held.amount.memory_mb)
            # An empty tier has its exact size: sums of fractions drift, and the drift would stay.
            self.free = self.free + held.amount if self._with_share else self._size

    def resume(self, held: HeldTask, ready: Callable[[], None]) -> None:
        """Ask for the share of a suspended task. `ready` is called when it has it, or is released again."""
        self._resuming[held] = ready

    def resume_suspended(self) -> bool:
        """Give shares to the tasks that asked for one by `resume`, in order.

        Return whether all have theirs. Until then no new task may start.
        """
        for held, ready in tuple(self._resuming.items()):
            if not self.free.fits(held.amount):
                self._stop_waiting_for_memory()
                return False
            if not self._take_share(held):
                return False
            del self._resuming[held]
            ready()
        return True

    def _take_share(self, held: HeldTask) -> bool:
        """Take the share of a task. Return `False` if the node has no memory for it now."""
        if self._memory is not None and not self._memory.take(held.amount.memory_mb):
            self._waits_for_memory = True
            return False
        self._with_share.add(held)
        self.free -= held.amount
        return True

    def _stop_waiting_for_memory(self) -> None:
        if self._waits_for_memory and self._memory is not None:
            self._waits_for_memory = False
            self._memory.withdraw()

    # -- helping smaller tiers

    @property
    def has_capacity(self) -> bool:
        """Return whether no task of the own tier waits, and the smallest share of the smallest tier would fit."""
        return not any(self._heads(own=True)) and self.free.fits(self._least)

    @property
    def helped_since(self) -> float | None:
        """When the oldest waiting task of a smaller tier arrived, on the event loop's clock."""
        return min((held.woken or held.since for held in self._heads(own=False)), default=None)

    def is_helped(self, held: HeldTask) -> bool:
        """Return whether a task belongs to a smaller tier."""
        return held.source.tier != self._own

    def _heads(self, *, own: bool) -> Iterable[HeldTask]:
        return (queue[0] for source, queue in self._waiting.items() if (source.tier == self._own) == own)
