"""The operations of the clients. Each one uses a feature through the public API and checks its guarantees.

To add a feature, define its tasks in `app`, write an `Operation`, and list it in `FEATURES`.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from typing import Any

from msgspec import json
from sqlalchemy.orm import Session

from fogactors import File, Handle, StreamRestart, chain, gather
from fogactors.errors import (
    FlowNotResumable,
    FogError,
    ResultExpired,
    SignalRejected,
    StreamLost,
    TaskFailed,
    WorkerLost,
)
from fogactors.payloads.references import MAX_INLINE_BYTES
from fogactors.wire.ids import scoped
from fogactors.wire.messages import PRIORITIES, DeadLetter, TaskResult
from tests.simulation.app import (
    AT_ONCE,
    ATTEMPTS,
    DEBOUNCE_MAX_S,
    DEBOUNCE_S,
    PAUSE_S,
    SITE,
    SLEEP_S,
    STREAM_ITEMS,
    TIMER_S,
)
from tests.simulation.history import Run
from tests.simulation.invariants import RECOVERY_S, Guarantee, could_use, was_frozen
from tests.simulation.system import System

ACCOUNTS = ("a", "b", "c", "d")
CANCEL_S = 5.0
CALL_S = 5.0
EARLY_S = 0.05
"""How early a delayed task may start: the error in the submitter's estimate of the store's clock."""
CLOCK_ERROR_S = 0.3
"""The error in the estimates of the store's clock that can change the order of a timer and a message."""
LATE_REQUEST_S = 30.0
"""The time after which a request that has timed out can no longer arrive."""
CRASHES = 4
"""The number of crashes after which a task or an actor's message fails permanently."""


@dataclass
class Client:
    """A client process.

    Attributes:
        sent: The account and the job of each `tell`, in the order in which the client sent them.
    """

    system: System
    app: SimpleNamespace
    sent: list[tuple[str, str]] = field(default_factory=list)


@dataclass
class FinalState:
    """The state of the system after all work has finished.

    Attributes:
        dead_letters: The dead letters that no operation has accounted for yet.
        accounts: The entries and the credits of each actor in `ACCOUNTS`.
    """

    dead_letters: list[DeadLetter]
    accounts: dict[str, tuple[list[str], list[str]]]

    def take_dead_letters(self, job: str) -> list[DeadLetter]:
        found = [each for each in self.dead_letters if f'"{job}"'.encode() in each.body]
        self.dead_letters = [each for each in self.dead_letters if each not in found]
        return found


async def retry[T](request: Callable[[], Awaitable[T]]) -> T:
    """Retry a request until it succeeds. The run's deadline limits the wait."""
    while True:
        with suppress(FogError):
            return await request()
        await asyncio.sleep(1)


class Operation:
    """One use of a feature.

    Attributes:
        job: The name of the operation, which its messages carry.
        liveness: The guarantee that is violated if the operation never finishes.
    """

    liveness = Guarantee.FINISHES

    def __init__(self, client: Client, job: str, rng: Random) -> None:
        self.client, self.app, self.job, self.rng = client, client.app, job, rng
        self.system, self.history = client.system, client.system.history
        self.started = self.now
        self.seconds = rng.choice((0, 0, 0.03, 0.03, 0.4, 2))
        """The duration of the application's code."""

    async def run(self) -> None:
        """Perform the operation during the faults. A `FogError` means that the system did not confirm it."""
        raise NotImplementedError

    async def verify(self, state: FinalState) -> None:
        """Check the guarantees after all work has finished."""

    @property
    def now(self) -> float:
        return self.system.world.elapsed_s

    def runs(self, name: str = "") -> list[Run]:
        return self.history.runs_of(self.job, name)

    def log(self, text: str) -> None:
        self.history.add("work", self.job, text)

    def require(self, condition: object, guarantee: Guarantee, detail: str) -> bool:
        return self.history.require(condition, guarantee, self.job, detail)

    def may_have_crashed(self) -> bool:
        """Return whether this job may have reached the crash limit.

        A worker can die before the job's code starts, and a run that is interrupted can be mistaken for a crash. The
        limit can also be one lower if a first delivery is lost.
        """
        deaths = sum(each > self.started for each in self.system.worker_exits)
        runs = max(Counter(run.name for run in self.runs()).values(), default=0)
        return deaths + max(0, runs - 1) >= CRASHES - 1


# -- tasks


class PlainTask(Operation):
    """A task that must succeed. This is also the base class of every operation that has a handle."""

    attempts = 1
    handle: Handle[Any] | None = None
    result: TaskResult | None = None

    async def run(self) -> None:
        await self.confirm(self.submit())
        await self.wait()

    def submit(self) -> Awaitable[Handle[Any]]:
        priority = self.rng.choice(("high", "normal", "normal", "low"))
        return self.app.plain.options(priority=priority).submit(self.job, self.seconds)

    async def confirm(self, submission: Awaitable[Handle[Any]]) -> None:
        self.handle = await submission
        self.confirmed = self.now
        self.history.ids[self.job].add(self.handle.id)
        self.log(f"confirmed as {self.handle.id}")

    async def wait(self) -> None:
        self.result = await retry(lambda: self.handle.outcome(timeout=30))
        self.finished = self.now
        self.log(f"the outcome is {self.outcome}")

    @property
    def outcome(self) -> str:
        return _describe(self.result)

    @property
    def value(self) -> Any:
        return json.decode(self.result.value) if self.result.state == "succeeded" else None

    async def verify(self, state: FinalState) -> None:
        dead_letters = state.take_dead_letters(self.job)
        self.dead_letter_reasons = {dead_letter.reason for dead_letter in dead_letters}
        self.has_lost_step = "worker_lost" in self.dead_letter_reasons
        if self.result is None:
            return
        again = _describe(await retry(lambda: self.handle.outcome(timeout=5)))
        self.require(again == self.outcome, Guarantee.FIRST_RESULT, f"the outcome changed to {again}")
        if self.result.state in ("failed", "worker_lost"):
            self.require(dead_letters, Guarantee.DEAD_LETTER, "there is no dead letter")
        if "WorkerLost" in self.outcome:
            self.require(self.may_have_crashed(), Guarantee.CRASH_LIMIT, f"it failed after {len(self.runs())} runs")
        else:
            self.check_outcome()
        self.check_runs()

    def check_outcome(self) -> None:
        numbers = [run.number for run in self.runs() if run.returned]
        self.require(self.value in numbers, Guarantee.FINISHES, f"{self.outcome}, but the runs returned {numbers}")

    def check_runs(self) -> None:
        runs = [run for run in self.runs() if run.task_id == self.handle.id]
        for run in runs:
            self.require(run.attempt <= self.attempts, Guarantee.RUN_LIMIT, f"{run} is attempt {run.attempt}")
            if self.result.state == "succeeded" and run.started > self.finished + 1:
                self.require(not could_use(self.history, run, "store"), Guarantee.NO_RERUN, f"{run} started later")
        for earlier, later in pairwise(runs):
            if later.attempt <= earlier.attempt:
                self.require(self.may_repeat(later), Guarantee.RUN_LIMIT, f"{later} repeats an attempt without a fault")

    def may_repeat(self, run: Run) -> bool:
        """Return whether a fault affected the client, or one of the workers that ran this job earlier."""
        processes = {each.process for each in self.runs() if each.started <= run.started}
        nodes = {self.job.partition("/")[0], *(each.node for each in processes)}
        since, resources = self.started - RECOVERY_S, ("broker", "store", "cpu")
        has_exited = any(each.exited_at < run.started + RECOVERY_S for each in processes)
        return has_exited or any(self.history.outages(node, resources, since, run.started) for node in nodes)


def _describe(result: TaskResult) -> str:
    detail = result.error.type if result.error else bytes(result.value or b"").decode()
    return f"{result.state} {detail}".rstrip()


class Probe(PlainTask):
    """A short task or flow that needs both servers. Its throughput shows whether the system has recovered."""

    def submit(self) -> Awaitable[Handle[Any]]:
        if self.rng.random() < 0.5:
            return chain(self.app.plain.call(self.job, 0)).submit()
        return self.app.plain.options(idempotency_key=self.job).submit(self.job, 0)


class TaskInTransaction(PlainTask):
    """A task that is submitted through the outbox, in a transaction that may be rolled back."""

    liveness = Guarantee.OUTBOX

    async def run(self) -> None:
        self.commits = self.rng.random() < 0.7
        if self.commits:
            await super().run()
        else:
            await self.submit()

    async def submit(self) -> Handle[Any]:
        with Session(self.app.outbox.engine) as session:
            handle = self.app.outbox.submit(session, self.app.plain.call(self.job, self.seconds))
            if self.commits:
                session.commit()
        return self.app.service.handle(handle.id)

    async def verify(self, state: FinalState) -> None:
        self.require(self.commits or not self.runs(), Guarantee.OUTBOX, "it ran after a rollback")
        await super().verify(state)

    def may_repeat(self, run: Run) -> bool:
        return bool(self.system.plan.faults)  # Any process may have published the row.


class CollectedTask(PlainTask):
    """A task whose value is first read with `as_completed` and `results`."""

    collected: list[Any] | None = None

    async def wait(self) -> None:
        with suppress(FogError):
            finished = [each async for each in self.app.service.as_completed([self.handle], timeout=5)]
            self.collected = await self.app.service.results(finished, timeout=5)
        await super().wait()

    def check_outcome(self) -> None:
        super().check_outcome()
        self.require(self.collected in (None, [self.value]), Guarantee.FIRST_RESULT, f"it returned {self.collected}")


class DelayedTask(PlainTask):
    def submit(self) -> Awaitable[Handle[Any]]:
        self.delay_s = self.rng.choice((2, 3, 10))
        return self.app.plain.options(delay_s=self.delay_s).submit(self.job, self.seconds)

    def check_runs(self) -> None:
        super().check_runs()
        for run in self.runs():
            waited_s = run.started - self.started
            self.require(waited_s > self.delay_s - EARLY_S, Guarantee.DELAY, f"it started after {waited_s:.3f} s")


class TaskWithDeadline(PlainTask):
    def submit(self) -> Awaitable[Handle[Any]]:
        self.deadline_s = self.rng.choice((1, 4))
        self.discards = self.rng.random() < 0.5
        task = self.app.plain.options(deadline_s=self.deadline_s)
        if self.discards:  # The checks read the result long after the default TTL of a discarded task.
            task = task.options(discard_expired=True, result_ttl=3600)
        return task.submit(self.job, self.seconds)

    async def verify(self, state: FinalState) -> None:
        await super().verify(state)
        if self.discards:
            self.require("expired" not in self.dead_letter_reasons, Guarantee.DISCARDED, "it has a dead letter")

    def check_outcome(self) -> None:
        if self.result.state == "expired":
            waited_s = self.finished - self.started
            self.require(waited_s > self.deadline_s - 0.1, Guarantee.DELAY, f"it expired after {waited_s:.3f} s")
        else:
            super().check_outcome()
        # A task counts as started once a worker has registered it, even if that worker dies before calling it.
        deadline = self.confirmed + self.deadline_s + 0.5 + self.history.unknown_downtime_s(self.started)
        if not any(self.started < each < deadline + RECOVERY_S for each in self.system.worker_exits):
            for run in self.runs()[:1]:
                is_late = run.started > deadline and could_use(self.history, run, "store")
                self.require(not is_late, Guarantee.DEADLINE, f"{run} started after its {self.deadline_s} s deadline")


class RetriedTask(PlainTask):
    attempts = ATTEMPTS

    def submit(self) -> Awaitable[Handle[Any]]:
        self.failures = self.rng.randint(1, ATTEMPTS)
        return self.app.flaky.submit(self.job, self.seconds, self.failures)

    def check_outcome(self) -> None:
        if self.failures < ATTEMPTS:
            super().check_outcome()
        else:
            is_right = self.outcome == "failed PlannedFailure" and self.result.attempts >= ATTEMPTS
            self.require(is_right, Guarantee.FINISHES, f"{self.outcome} after {self.result.attempts} attempts")


class TaskWithStep(PlainTask):
    attempts = ATTEMPTS

    def submit(self) -> Awaitable[Handle[Any]]:
        return self.app.stepped.submit(self.job, self.seconds)

    def check_runs(self) -> None:
        super().check_runs()
        # The steps of a finished task expire, so only earlier runs can rely on them.
        stored = [run.notes for run in self.runs("stepped") if run.notes and run.started < self.finished]
        values, stored_at = {each["drawn"] for each in stored}, min((each["drawn_at"] for each in stored), default=0)
        self.require(len(values) <= 1, Guarantee.STEP, f"the step has the values {sorted(values)}")
        for run in self.runs("draw"):
            is_repeated = stored_at + 1 < run.started < self.finished and could_use(self.history, run, "store")
            self.require(not (stored and is_repeated), Guarantee.STEP, f"{run} started after the step was stored")


class Workflow(PlainTask):
    """A task that runs another, sleeps, and waits for a signal that races with its timeout."""

    is_signalled: bool | None = None

    def submit(self) -> Awaitable[Handle[Any]]:
        task = self.rng.choice((self.app.workflow, self.app.workflow, self.app.limited_workflow))
        return task.submit(self.job, self.seconds, self.rng.choice((1, 1, 100)))

    async def wait(self) -> None:
        await asyncio.sleep(self.rng.choice((0, 1, 2, 2.05, 3)))
        self.is_signalled = await retry(self.signal)
        await super().wait()

    async def signal(self) -> bool:
        try:
            await self.handle.signal("answer", 7)
        except SignalRejected:
            return False
        return True

    def check_outcome(self) -> None:
        if not self.require(self.value, Guarantee.FINISHES, self.outcome):
            return
        child, answer = self.value
        self.require(child in [run.number for run in self.runs("plain")], Guarantee.FINISHES, self.outcome)
        self.require((answer == 7) == self.is_signalled, Guarantee.SIGNAL, f"{self.outcome}; {self.is_signalled=}")

    def check_runs(self) -> None:
        runs = [run for run in self.runs("workflow") if run.notes and run.started < self.finished]
        self.require({run.attempt for run in runs} <= {1}, Guarantee.WAIT, "a wait used an attempt")
        self.require(len({run.notes["drawn"] for run in runs}) <= 1, Guarantee.STEP, "the step has several values")
        children = {run.task_id for run in self.runs("plain")}
        self.require(len(children) <= 1, Guarantee.WAIT, f"it ran the tasks {children}")
        rested_s = min((run.notes["rested_at"] - self.started for run in runs if "rested_at" in run.notes), default=9)
        self.require(rested_s > SLEEP_S - CLOCK_ERROR_S, Guarantee.DELAY, f"it woke after {rested_s:.3f} s")


class CancelledWorkflow(Workflow):
    """A task that is cancelled while it waits for a long task."""

    def submit(self) -> Awaitable[Handle[Any]]:
        return self.app.workflow.submit(self.job, 100, 1)

    async def wait(self) -> None:
        await asyncio.sleep(self.rng.choice((0, 0.02, 0.1, 3)))
        await retry(self.handle.cancel)
        await PlainTask.wait(self)

    def check_outcome(self) -> None:
        self.require(self.result.state == "cancelled", Guarantee.FINISHES, self.outcome)
        has_finished = any(run.returned and run.stopped > self.finished + 60 for run in self.runs("plain"))
        self.require(not has_finished, Guarantee.CANCEL_CHILD, "its task finished")


class StreamedTask(PlainTask):
    """A generator that yields its run and an index. Its reader reconnects at random, and after any error."""

    attempts = ATTEMPTS

    def submit(self) -> Awaitable[Handle[Any]]:
        self.failures = self.rng.choice((0, 0, 1, ATTEMPTS))
        return self.app.streamed.submit(self.job, self.seconds, self.failures)

    async def wait(self) -> None:
        self.items: list[tuple[int, int]] = []
        self.cursor = None
        self.is_complete = False
        while not await retry(self.read):  # noqa: ASYNC110
            await asyncio.sleep(self.rng.choice((0, 0.3)))
        await super().wait()

    async def read(self) -> bool:
        """Read some items, and return whether the stream has ended."""
        try:
            async for item in self.handle.stream(after=self.cursor, timeout=30):
                self.cursor = item.cursor
                if isinstance(item, StreamRestart):
                    self.items = []
                else:
                    self.receive(*item.value)
                if self.rng.random() < 0.1:
                    return False
            self.is_complete = True
        except (TaskFailed, WorkerLost, StreamLost) as error:
            self.log(f"the stream raised {error!r}")
        return True

    def receive(self, run: int, index: int) -> None:
        detail = f"{(run, index)} follows {self.items}"
        self.require(all(run == earlier for earlier, _ in self.items), Guarantee.STREAM_RESTART, detail)
        self.require(index == len(self.items), Guarantee.STREAM_ORDER, detail)
        self.items.append((run, index))

    def check_outcome(self) -> None:
        expected = "succeeded null" if self.failures < ATTEMPTS else "failed PlannedFailure"
        self.require(self.outcome == expected, Guarantee.FINISHES, self.outcome)
        detail = f"{self.outcome}, but the stream ended with {self.items}"
        self.require(self.is_complete == (self.failures < ATTEMPTS), Guarantee.STREAM_END, detail)
        if self.is_complete:
            returned = [[(run.number, index) for index in range(STREAM_ITEMS)] for run in self.runs() if run.returned]
            self.require(self.items in returned, Guarantee.STREAM_END, detail)


class LimitedTask(PlainTask):
    def submit(self) -> Awaitable[Handle[Any]]:
        return self.app.limited.submit(self.job, self.rng.choice((0.2, 0.5, 1.5)), self.rng.randrange(2))


class PacedTask(PlainTask):
    def submit(self) -> Awaitable[Handle[Any]]:
        return self.app.paced.submit(self.job)


class FairlyLimitedTask(PlainTask):
    def submit(self) -> Awaitable[Handle[Any]]:
        task = self.app.limited_fairly.options(priority=self.rng.choice(PRIORITIES))
        return task.submit(self.job, self.rng.choice((0.2, 0.5, 1.5)), self.rng.choice("abc"))


class FairlyPacedTask(PlainTask):
    def submit(self) -> Awaitable[Handle[Any]]:
        task = self.app.paced_fairly.options(priority=self.rng.choice(PRIORITIES))
        return task.submit(self.job, self.rng.randrange(3))


class Series(Operation):
    """Several limited tasks. `results` has the outcome of each confirmed task."""

    results: tuple[TaskResult, ...] = ()

    async def wait(self, handles: list[Handle[Any]]) -> None:
        self.history.ids[self.job].update(handle.id for handle in handles)
        self.results = tuple([await retry(partial(handle.outcome, timeout=30)) for handle in handles])

    async def verify(self, state: FinalState) -> None:
        state.take_dead_letters(self.job)
        for result in self.results:
            if result.state == "worker_lost":
                self.require(self.may_have_crashed(), Guarantee.CRASH_LIMIT, f"{result.task_id} failed")
            else:
                self.require(self.is_valid(result), Guarantee.FINISHES, f"{result.task_id} is {result.state}")
        if self.results:
            self.check_runs()

    def is_valid(self, result: TaskResult) -> bool:
        return result.state == "succeeded"

    def check_runs(self) -> None:
        raise NotImplementedError

    async def wait_until_moved(self, handle: Handle[Any]) -> None:
        while not self.system.has_limited_task(handle.id) and not self.system.has_result(handle.id):  # noqa: ASYNC110
            await asyncio.sleep(0.005)

    def has_lost_limits(self, until: float) -> bool:
        """Return whether the store has lost its fair queues and overrides since this operation started."""
        return bool(self.history.outages("store", ["permits"], self.started, until))

    def is_disturbed(self, since: float, until: float) -> bool:
        """Return whether a fault has affected any worker during a period."""
        has_exit = any(since < each < until for each in self.system.worker_exits)
        resources = ("broker", "store", "cpu")
        return has_exit or any(self.history.outages(node, resources, since, until) for node in self.system.workers)


class TaskOnDevices(PlainTask):
    def submit(self) -> Awaitable[Handle[Any]]:
        task = self.rng.choice(self.app.on_devices).options(priority=self.rng.choice(PRIORITIES))
        return task.submit(self.job, self.seconds)

    def check_runs(self) -> None:
        super().check_runs()
        for run in self.runs():
            self.require(run.notes["shares"], Guarantee.DEVICES, f"{run} had no device")


class BatchedItems(Series):
    """Items that share batches with those of other operations. Some fail, and some make their whole batch fail."""

    async def run(self) -> None:
        task = self.rng.choice(self.app.batched).options(priority=self.rng.choice(PRIORITIES))
        self.traits = self.rng.choices(("", "fails", "raises"), (10, 1, 1), k=self.rng.choice((1, 3, 9)))
        calls = [task.call((self.job, number, trait)) for number, trait in enumerate(self.traits)]
        await self.wait(await self.app.service.submit_many(calls))

    def is_valid(self, result: TaskResult) -> bool:
        return result.state in ("succeeded", "failed")

    def check_runs(self) -> None:
        for number, (trait, result) in enumerate(zip(self.traits, self.results, strict=True)):
            expected = "failed PlannedFailure" if trait else f"succeeded {2 * number}"
            is_right = result.state == "worker_lost" or _describe(result) == expected
            self.require(is_right, Guarantee.BATCH, f"item {number} {_describe(result)}")


class OrderedTasks(Series):
    """Tasks with one key and `at_once=1`. Each is submitted when the previous one has entered the list."""

    async def run(self) -> None:
        handles = []
        for number in range(4):
            handles.append(await retry(partial(self.app.ordered.submit, self.job, number)))
            await self.wait_until_moved(handles[-1])
        await self.wait(handles)

    def check_runs(self) -> None:
        runs = self.runs()
        names = [run.name for run in runs]
        if runs and not self.has_lost_limits(runs[-1].started):
            firsts = list(dict.fromkeys(names))
            self.require(firsts == sorted(firsts), Guarantee.KEY_ORDER, f"the tasks started in the order {names}")


class TwoTenants(Series):
    """A burst for one key, and then a task for another key."""

    async def run(self) -> None:
        self.slots = self.system.plan.workers * self.system.plan.concurrency
        fair = self.app.fair
        calls = [fair.call(self.job, f"{self.job} large") for _ in range(min(24, 4 * self.slots))]
        handles = await self.app.service.submit_many(calls)
        handles.append(await fair.submit(self.job, f"{self.job} small"))
        await self.wait_until_moved(handles[-1])
        self.entered = self.now
        await self.wait(handles)

    def check_runs(self) -> None:
        for small in self.runs("fair small")[:1]:
            ahead = sum(self.entered < run.started < small.started for run in self.runs("fair large"))
            # Each slot may already have a claim, and the large key may get one more turn.
            is_fair = ahead <= self.slots + 1 or self.is_disturbed(self.entered - 1, small.started)
            self.require(is_fair, Guarantee.TURNS, f"{ahead} tasks of the large key started first")


class LatestFrames(Series):
    """A burst for a key that keeps only its latest task."""

    async def run(self) -> None:
        handles = []
        for number in range(5):
            handles.append(await self.app.latest.submit(self.job, number))
            await asyncio.sleep(0.05)
        await self.wait(handles)

    def is_valid(self, result: TaskResult) -> bool:
        return result.state == "succeeded" or result.code == "replaced"

    def check_runs(self) -> None:
        if not self.history.unknown_downtime_s():
            self.require(self.results[-1].code != "replaced", Guarantee.KEEP_LATEST, "the newest task was replaced")
        if self.runs() and not self.is_disturbed(self.started - RECOVERY_S, self.runs()[-1].started):
            self.require(len(self.runs()) <= 3, Guarantee.KEEP_LATEST, f"{len(self.runs())} of 5 tasks ran")


class DebouncedEdits(LatestFrames):
    """Tasks for one key at intervals that are shorter than its quiet period."""

    async def run(self) -> None:
        gap_s = self.rng.choice((0.05, 0.8)) * DEBOUNCE_S
        self.submitted: list[float] = []
        handles = []
        for number in range(5):
            self.submitted.append(self.now)
            handles.append(await self.app.debounced.submit(self.job, number))
            await asyncio.sleep(gap_s)
        await self.wait(handles)

    def check_runs(self) -> None:
        if not self.history.unknown_downtime_s():
            self.require(self.results[-1].code != "replaced", Guarantee.DEBOUNCE, "the newest task was replaced")
        for run in self.runs():
            submitted = self.submitted[int(run.name.rpartition(" ")[2])]
            due = min(submitted + DEBOUNCE_S, self.started + DEBOUNCE_MAX_S)
            is_early = run.started < due - EARLY_S and not self.has_lost_limits(run.started)
            self.require(not is_early, Guarantee.DEBOUNCE, f"{run} started before {due:.3f}")


class ThrottledTasks(Series):
    """Tasks without retries that pause their key or their limit. They may do so more often than a task may crash."""

    REPORT_S = 0.5
    """The time that a worker may need to report a pause to the store."""

    async def run(self) -> None:
        self.task = self.rng.choice((self.app.throttled, self.app.throttled_fairly))
        scope, pauses = self.rng.choice((None, "key", "limit")), self.rng.choice((1, CRASHES + 1))
        self.scope = scope or ("key" if self.task is self.app.throttled else "limit")
        handles = await self.app.service.submit_many([self.task.call(self.task.name, self.job, pauses, scope)] * 3)
        while not self.pausing_runs() and not all(self.system.has_result(handle.id) for handle in handles):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        await asyncio.sleep(self.REPORT_S)
        self.reported, self.claimed = self.now, self.system.claimed_tasks()
        await self.wait(handles)

    def pausing_runs(self) -> list[Run]:
        return [run for run in self.runs() if run.notes.get("pause_s") == PAUSE_S]

    def may_have_crashed(self) -> bool:
        return self.is_disturbed(self.started - RECOVERY_S, self.now)

    def check_runs(self) -> None:
        for run in self.runs():
            self.require(run.attempt == 1, Guarantee.THROTTLED, f"{run} is attempt {run.attempt}")
        for pausing in self.pausing_runs():
            end = pausing.exited + PAUSE_S - EARLY_S
            if self.is_disturbed(pausing.started - RECOVERY_S, end):
                continue
            for run in self.runs() if self.scope == "key" else self.history.runs:
                is_paused = run.name == pausing.name and self.reported < run.started < end
                is_allowed = not is_paused or run.task_id in self.claimed
                self.require(is_allowed, Guarantee.PAUSE, f"{run} started during the pause of {pausing}")


class OverriddenKey(Series):
    """Tasks of a key that may start only one at a time, or only one per hour, until its override is removed."""

    async def run(self) -> None:
        task = self.rng.choice((self.app.overridden, self.app.overridden_fairly))
        self.values = self.rng.choice(({"at_once": 1}, {"rate": "1/h"}))
        remove = partial(self.app.service.limits.remove, task, key=self.job)
        try:
            await self.app.service.limits.set(task, key=self.job, **self.values)
            handles = await self.app.service.submit_many([task.call(self.job)] * 3)
        except FogError:
            await asyncio.sleep(LATE_REQUEST_S)
            await retry(remove)
            raise
        await asyncio.sleep(2)
        self.removed = self.now
        await retry(remove)
        await self.wait(handles)

    def check_runs(self) -> None:
        runs = [run for run in self.runs() if run.started < self.removed]
        if self.has_lost_limits(self.removed) or any(was_frozen(self.history, run, 1.0) for run in runs):
            return
        for earlier, later in pairwise(runs):
            is_allowed = "at_once" in self.values and earlier.stopped <= later.started
            self.require(is_allowed, Guarantee.OVERRIDE, f"{later} followed {earlier} despite {self.values}")


class LoweredLimit(Series):
    """A brief override of a whole limit. The tasks of other operations must still finish, and keep their limit."""

    async def run(self) -> None:
        name, values = self.rng.choice((("limited_fairly", {"at_once": 1}), ("paced_fairly", {"rate": "2/s"})))
        with suppress(FogError):
            await self.app.service.limits.set(name, **values)
        await asyncio.sleep(1)
        await retry(partial(self.app.service.limits.remove, name))


class WeightedTenants(Series):
    """Equal bursts for two keys of a fair limit, one of which has a weight."""

    COUNT = 10
    WEIGHT = 5

    async def run(self) -> None:
        task, heavy = self.app.limited_fairly, f"{self.job} heavy"
        await self.app.service.limits.set(task, key=heavy, weight=self.WEIGHT)
        calls = [task.call(self.job, 0.03, tenant) for tenant in (f"{self.job} light", heavy)]
        handles = await self.app.service.submit_many(calls * self.COUNT)
        for handle in handles:
            await self.wait_until_moved(handle)
        self.entered = self.now
        await self.wait(handles)

    def check_runs(self) -> None:
        runs = [run for run in self.runs() if run.started > self.entered]
        end = max((run.started for run in runs if run.notes["tenant"].endswith("heavy")), default=0.0)
        light = sum(run.notes["tenant"].endswith("light") and run.started < end for run in runs)
        # The light key may already have claims, and may be a round behind.
        is_fair = light <= self.COUNT / self.WEIGHT + AT_ONCE + 2 or self.is_disturbed(self.started - RECOVERY_S, end)
        self.require(is_fair, Guarantee.WEIGHT, f"the light key started {light} tasks while the heavy one was waiting")


class CancelledTenant(Series):
    """Two keys. One is cancelled while its tasks are delayed, waiting or running, and then gets another task."""

    async def run(self) -> None:
        task, tenant = self.app.limited_fairly, f"{self.job} cancelled"
        calls = [task.call(self.job, 0.4, tenant)] * 3 + [task.options(delay_s=12).call(self.job, 0, tenant)]
        self.targets = [await self.app.service.submit(call) for call in calls]
        others = [await task.submit(self.job, 0.1, f"{self.job} other")]
        await asyncio.sleep(self.rng.choice((0, 0.5)))
        count = await retry(partial(self.app.service.limits.cancel, tenant=tenant))
        self.cancelled_at = self.now
        self.log(f"the key is cancelled, with {count} tasks in the store")
        others.append(await task.submit(self.job, 0, tenant))
        await self.wait(self.targets + others)

    def is_target(self, task_id: str) -> bool:
        return any(handle.id == task_id for handle in self.targets)

    def is_valid(self, result: TaskResult) -> bool:
        return result.state in ("succeeded", "cancelled")

    def check_runs(self) -> None:
        for result in self.results:
            is_right = result.state != "cancelled" or self.is_target(result.task_id)
            self.require(is_right, Guarantee.CANCEL_KEY, f"{result.task_id} was cancelled")
        for run in self.runs():
            is_late = self.is_target(run.task_id) and run.started > self.cancelled_at + CANCEL_S
            may_miss = self.has_lost_limits(run.started) or not could_use(self.history, run, "store")
            self.require(not is_late or may_miss, Guarantee.CANCEL_KEY, f"{run} started after the cancellation")


class KeyedTask(PlainTask):
    """Two submissions with one idempotency key. Each is retried until it is confirmed."""

    guarantee = Guarantee.KEY

    async def run(self) -> None:
        await self.confirm(retry(self.submit))
        await asyncio.sleep(self.rng.choice((0, 1, 8)))
        second = await retry(self.submit)
        await self.wait()
        if self.result.state == "succeeded":  # A unique task that fails releases its key.
            self.require(second.id == self.handle.id, self.guarantee, f"the second submission created {second.id}")

    def submit(self) -> Awaitable[Handle[Any]]:
        return self.app.plain.options(idempotency_key=self.job).submit(self.job, self.seconds)

    def check_outcome(self) -> None:
        super().check_outcome()
        ids = {run.task_id for run in self.runs()}
        self.require(len(ids) <= 1, self.guarantee, f"the tasks {sorted(ids)} ran")


class UniqueTask(KeyedTask):
    guarantee = Guarantee.UNIQUE

    def submit(self) -> Awaitable[Handle[Any]]:
        return self.app.unique.submit(self.job)


class RepeatedId(PlainTask):
    """Two submissions with one custom ID. The second follows the first one's outcome, which it must not change."""

    async def run(self) -> None:
        await self.confirm(retry(self.submit))
        await self.wait()
        await retry(self.submit)

    def submit(self) -> Awaitable[Handle[Any]]:
        return self.app.plain.options(id=self.job.replace("/", "-")).submit(self.job, self.seconds)


class Submissions(Operation):
    """Two unrelated tasks with one ID, as the transport for Celery submits them."""

    async def run(self) -> None:
        self.jobs, self.confirmed = [f"{self.job}/{each}" for each in "ab"], []
        for job in self.jobs:
            task = self.app.once if self.rng.random() < 0.7 else self.app.plain
            call = task.name, task.encode_args(job, self.seconds)
            fields = {"task_id": self.job.replace("/", "-"), "submission": job, "time_limit": 5}
            await self.app.service.internals.connection.run(lambda link: link.submitter.submit_raw(*call, **fields))  # noqa: B023
            self.confirmed.append(job)
            await asyncio.sleep(self.rng.choice((0, 0, 3)))

    async def verify(self, state: FinalState) -> None:
        for job in self.jobs:
            runs, is_dead = self.history.runs_of(job, ""), bool(state.take_dead_letters(job))
            self.require(sum(run.name == "once" for run in runs) <= 1, Guarantee.AT_MOST_ONCE, f"{job} ran twice")
            if job in self.confirmed:
                self.require(is_dead or any(run.returned for run in runs), Guarantee.SUBMISSION, f"{job} was lost")


class ChangedTask(PlainTask):
    """A task that only version 2 of the application accepts, once the deploy has started."""

    def submit(self) -> Awaitable[Handle[Any]]:
        self.is_new = self.system.version == 2
        return self.app.changed.submit(self.job, **({"is_new": True} if self.is_new else {}))

    def check_outcome(self) -> None:
        if self.require(self.result.state == "succeeded", Guarantee.DEPLOY, self.outcome):
            super().check_outcome()
        self.require(not (self.is_new and self.runs("changed in version 1")), Guarantee.DEPLOY, "an old worker ran it")


# -- flows


class Flow(PlainTask):
    """A chain that contains a gather. Each step appends its name to the result."""

    expected = "(a bc d)e"

    def submit(self) -> Awaitable[Handle[Any]]:
        members = [self.first("a"), chain(self.first("b"), self.then("c")), self.first("d")]
        return chain(gather(members, into=self.app.join.partial(job=self.job)), self.then("e")).submit()

    def first(self, step: str) -> Any:
        return self.app.append.call("", self.job, step, self.seconds / 4)

    def then(self, step: str) -> Any:
        return self.app.append.partial(job=self.job, step=step)

    def check_outcome(self) -> None:
        self.require(self.value == self.expected, Guarantee.FINISHES, f"{self.outcome}, not {self.expected}")

    def check_runs(self) -> None:
        for name in sorted({run.name for run in self.runs()} - {"alert", "clean up failed"}):
            ids = {run.task_id for run in self.runs(name)}
            self.require(len(ids) == 1, Guarantee.FLOW_STEP, f"step {name} has the tasks {sorted(ids)}")


class ResumedFlow(Flow):
    """A flow with handlers, whose second step fails for a few seconds."""

    expected = "ab"
    failed_at: float | None = None

    async def run(self) -> None:
        until, app = self.now + 4, self.app
        steps = chain(self.first("a"), app.broken.partial(job=self.job, until=until), self.then("b"))
        clean_up = app.clean_up.partial(job=self.job)
        await self.confirm(steps.on_error(app.alert.partial(job=self.job)).on_finish(clean_up).submit())
        await self.wait()
        if self.outcome == "failed PlannedFailure":
            self.failed_at, self.result = self.now, None
            await asyncio.sleep(until - self.now + 0.1)
            await retry(self.resume)
            await self.wait()
            # The result does not wait for the handlers. Each failure to publish them costs one lease.
            deadline = self.now + 120
            while not self.runs("clean up succeeded") and self.now < deadline:  # noqa: ASYNC110
                await asyncio.sleep(1)

    async def resume(self) -> None:
        try:
            self.log(f"resumed: {await self.handle.resume()}")
        except FlowNotResumable as error:
            self.require(False, Guarantee.RESUME, str(error))

    def check_runs(self) -> None:
        super().check_runs()
        if self.failed_at is not None and not self.has_lost_step:
            handlers = {run.task_id for run in self.runs("alert")}
            self.require(len(handlers) == 1, Guarantee.ERROR_HANDLER, f"the handlers were {sorted(handlers)}")
            for state in ("failed", "succeeded"):
                handlers = {run.task_id for run in self.runs(f"clean up {state}")}
                self.require(len(handlers) == 1, Guarantee.FINISH_HANDLER, f"{state}: they were {sorted(handlers)}")
            for run in self.runs("a"):
                is_repeated = run.started > self.failed_at + 1 and could_use(self.history, run, "store")
                self.require(not is_repeated, Guarantee.RESUME, f"{run} started after the flow had failed")


# -- cancellation


class CancelledTask(PlainTask):
    """A task that is cancelled while it is delayed, queued or running."""

    cancelled_at: float | None = None

    async def run(self) -> None:
        await self.confirm(self.submit())
        await asyncio.sleep(self.rng.choice((0, 0.5, 2)))
        if (await retry(self.handle.cancel)).state == "cancelled":
            self.cancelled_at = self.now
            self.log("the cancellation is confirmed")
        await self.wait()

    def submit(self) -> Awaitable[Handle[Any]]:
        delay_s, seconds = self.rng.choice(((None, self.seconds), (None, 9), (10, 0), (16, 0)))
        return self.app.plain.options(delay_s=delay_s).submit(self.job, seconds)

    def check_outcome(self) -> None:
        if self.cancelled_at is None:
            return super().check_outcome()
        self.require(self.result.state == "cancelled", Guarantee.FIRST_RESULT, f"{self.outcome} after a cancellation")
        limit = self.cancelled_at + CANCEL_S
        for run in self.runs():
            if run.started > limit:
                self.require(self.may_miss(run, run.started), Guarantee.CANCEL_QUEUED, f"{run} started")
            elif run.stopped > limit:
                self.require(self.may_miss(run, limit), Guarantee.CANCEL_RUNNING, f"{run} ran until {run.stopped:.3f}")
        return None

    def may_miss(self, run: Run, at: float) -> bool:
        """Return whether a worker may have missed the cancellation, because it could reach neither server."""
        return not could_use(self.history, run, "broker", at) and not could_use(self.history, run, "store", at)


class CancelledFlow(CancelledTask, Flow):
    expected = "abc"

    def submit(self) -> Awaitable[Handle[Any]]:
        slow = self.app.append.partial(job=self.job, step="b", seconds=self.rng.choice((0.5, 9)))
        return chain(self.first("a"), slow, self.then("c")).submit()


# -- events and calls


class PublishedEvent(Operation):
    """An event for two groups. One of the handlers fails on its first attempt."""

    is_confirmed = False

    async def run(self) -> None:
        seconds = self.seconds if self.system.version == 1 else str(self.seconds)
        await self.app.service.publish("shop.order.paid", (self.job, seconds))
        self.is_confirmed = True
        self.log("confirmed")

    async def verify(self, state: FinalState) -> None:
        lost = {each.origin.split(".")[1] for each in state.take_dead_letters(self.job)}
        for group in ("mail", "audit"):
            handled = [run for run in self.runs(group) if run.returned]
            if self.is_confirmed and not handled:
                detail = f"group {group} has {'dead-lettered' if group in lost else 'lost'} it"
                self.require(group in lost and self.system.worker_exits, Guarantee.EVENT, detail)
            for process, count in Counter(run.process for run in handled).items():
                self.require(count == 1, Guarantee.DUPLICATE_EVENT, f"{process} handled it {count} times for {group}")


class Call(Operation):
    """A remote call, which is retried until it succeeds."""

    liveness = Guarantee.RECONNECTS

    async def run(self) -> None:
        reply = await retry(self.call)
        self.require(reply == self.job, Guarantee.CALL, f"the reply was {reply!r}")

    async def call(self) -> str:
        started = self.now
        try:
            return await self.app.echo.options(timeout=CALL_S).call(self.job, self.seconds)
        except FogError as error:
            self.log(f"failed: {error!r}")
            raise
        finally:
            self.require(self.now - started < CALL_S + 0.1, Guarantee.CALL, f"it took {self.now - started:.3f} s")


# -- actors


class Tell(Operation):
    """A message that adds an entry to an account. This is also the base class of the other messages to accounts."""

    liveness = Guarantee.MESSAGE_ONCE
    is_confirmed = False
    has_crashed = False

    async def run(self) -> None:
        self.account, self.seconds = self.rng.choice(ACCOUNTS), self.seconds / 4
        await self.send(self.app.Account.ref(self.account))
        self.is_confirmed = True
        self.log(f"confirmed for account {self.account}")

    async def send(self, ref: Any) -> None:
        self.client.sent.append((self.account, self.job))
        if self.system.version == 2 and self.rng.random() < 0.3:
            await ref.tell(self.app.Account.changed, self.job, is_new=True)
        else:
            await ref.tell(self.app.Account.add, self.job, self.seconds)

    async def verify(self, state: FinalState) -> None:
        self.entries, _ = state.accounts[self.account]
        self.count = self.entries.count(self.job)
        self.has_crashed |= any(each.reason == "worker_lost" for each in state.take_dead_letters(self.job))
        if self.has_crashed:
            self.require(self.may_have_crashed(), Guarantee.MESSAGE_ONCE, f"it failed after {len(self.runs())} runs")
        if self.count > 1 or (self.is_confirmed and not self.count and not self.has_crashed):
            self.require(False, Guarantee.MESSAGE_ONCE, f"it took effect {self.count} times")
        if self.count and self.is_confirmed and (self.account, self.job) in self.client.sent:
            later = self.client.sent[self.client.sent.index((self.account, self.job)) + 1 :]
            ahead = [job for job in self.entries[: self.entries.index(self.job)] if (self.account, job) in later]
            self.require(not ahead, Guarantee.MESSAGE_ORDER, f"it was overtaken by {ahead}")


class TellWithFile(Tell):
    """A message whose entry is in a file, which must last until the turn has committed."""

    async def send(self, ref: Any) -> None:
        source = File.from_bytes(self.job.encode(), "entry.txt")
        await ref.tell(self.app.Account.add_from_file, self.job, source, self.seconds)


class Payment(Tell):
    """A turn that changes its state, sends a message to another actor, and submits a task."""

    async def send(self, ref: Any) -> None:
        self.payee = self.rng.choice(ACCOUNTS)
        self.client.sent.append((self.account, self.job))
        await ref.tell(self.app.Account.pay, self.job, self.seconds, self.payee)

    async def verify(self, state: FinalState) -> None:
        await super().verify(state)
        credits_, tasks = state.accounts[self.payee][1].count(self.job), {run.task_id for run in self.runs("plain")}
        detail = f"these must be equal: debits={self.count}, credits={credits_}, tasks={len(tasks)}"
        self.require(self.count == credits_ == len(tasks) or self.has_crashed, Guarantee.ATOMIC_TURN, detail)


class Ask(Tell):
    """An `ask` with an idempotency key. It is retried until it receives a reply."""

    position = 0

    async def send(self, ref: Any) -> None:
        async def ask() -> None:
            try:
                self.position = await keyed.ask(self.app.Account.add, self.job, self.seconds)
            except FogError as error:
                if "WorkerLost" not in str(error):
                    raise
                self.has_crashed = True  # The caller receives the error, so there is no dead letter.

        keyed = ref.options(timeout=CALL_S, idempotency_key=self.job)
        await retry(ask)

    async def verify(self, state: FinalState) -> None:
        await super().verify(state)
        if self.position:
            found = self.entries[self.position - 1 : self.position]
            detail = f"the reply reported position {self.position}, but the state has {found} there"
            self.require(found == [self.job], Guarantee.ATOMIC_TURN, detail)


class Timer(Operation):
    """A timer of a new actor. Some timers are cancelled just when they are due."""

    liveness = Guarantee.TIMER
    is_set = False

    async def run(self) -> None:
        self.ref = self.app.Account.ref(self.job)
        await self.ref.tell(self.app.Account.set_timer, self.job, TIMER_S)
        self.is_set = True
        self.log("confirmed")
        if self.rng.random() < 0.5:
            await asyncio.sleep(TIMER_S - self.rng.choice((0, 0.01, 1)))
            await self.ref.tell(self.app.Account.clear_timer, self.job)

    async def verify(self, state: FinalState) -> None:
        entries, _ = await retry(lambda: self.ref.ask(self.app.Account.read))
        if state.take_dead_letters(self.job):
            self.require(self.may_have_crashed(), Guarantee.TIMER, f"it failed after {len(self.runs())} runs")
        elif self.is_set:
            self.require(entries[:1] != ["cleared"] or len(entries) == 1, Guarantee.CANCELLED_TIMER, str(entries))
            self.require(entries and entries.count("rang") <= 1, Guarantee.TIMER, f"the actor has {entries}")
        for run in self.runs("ring"):
            self.require(run.started > self.started + TIMER_S, Guarantee.TIMER, f"{run} started early")


class TimerAmongMessages(Operation):
    """A timer with one message shortly before it is due, and one shortly after."""

    liveness = Guarantee.TIMER
    is_complete = False

    async def run(self) -> None:
        account, self.node = self.app.Account, self.system.world.current.node
        self.ref = account.ref(self.job)
        self.due = await self.ref.options(timeout=CALL_S).ask(account.set_alarm, self.job)
        if self.due is None:
            return
        self.log(f"due at {self.due:.3f}")
        await asyncio.sleep(self.due - self.rng.choice((0.5, 2)) - self.now)
        await self.ref.tell(account.note, self.job, "before")
        self.is_early = self.now < self.due - CLOCK_ERROR_S
        await asyncio.sleep(self.due + CLOCK_ERROR_S - self.now)
        await self.ref.tell(account.note, self.job, "after")
        self.is_complete = True

    async def verify(self, state: FinalState) -> None:
        entries, _ = await retry(lambda: self.ref.ask(self.app.Account.read))
        if state.take_dead_letters(self.job):
            self.require(self.may_have_crashed(), Guarantee.TIMER, f"it failed after {len(self.runs())} runs")
        elif self.is_complete:
            allowed = [["before", "rang", "after"]]
            if not self.is_early or self.may_be_held_up(self.runs("ring")[-1].started if "rang" in entries else 0):
                allowed.append(["rang", "before", "after"])
            if self.history.unknown_downtime_s(self.started):  # The timer does not count that time.
                allowed.append(["before", "after", "rang"])
            self.require(entries in allowed, Guarantee.TIMER_ORDER, f"the actor has {entries}")

    def may_be_held_up(self, until: float) -> bool:
        """Return whether a worker that was affected by its own fault may have kept a batch of the fallback queue."""
        outages, since, workers = self.history.outages, self.started - 30, self.system.workers
        if not outages(self.node, ["store"], since, self.due):
            return False
        is_uneven = len({outages(node, ["store"], since, until) for node in workers}) > 1
        is_uneven |= any(outages(node, ["store"], until, until) for node in workers)  # Another worker ran the timer.
        has_exited = any(since < each < until for each in self.system.worker_exits)
        return is_uneven or has_exited or any(outages(node, ["cpu", "broker"], since, until) for node in workers)


class AwaitedOutcome(Operation):
    """A turn that submits a task or a flow, and receives its outcome. The client waits for it with a query."""

    liveness = Guarantee.OUTCOME_ONCE
    seen: list[str] | None = None

    async def run(self) -> None:
        account, self.kind = self.app.Account, self.rng.choice(("task", "flow", "failure"))
        self.ref = account.ref(self.job)
        await self.ref.tell(account.start, self.job, self.kind, self.seconds)
        self.log(f"confirmed for a {self.kind}")
        self.seen = []
        self.seen = await self.ref.options(timeout=60).wait_until(lambda entries: len(entries) > 1, account.peek)

    async def verify(self, state: FinalState) -> None:
        entries, _ = await retry(lambda: self.ref.ask(self.app.Account.read))
        # If a worker dies between a dead letter and its result, the dead letter keeps the reason of that first failure.
        reasons = [each.reason for each in state.take_dead_letters(self.job)]
        has_crashed = "worker_lost" in reasons or (reasons and entries == ["started", "WorkerLost"])
        self.require(not self.seen or self.seen == entries, Guarantee.QUERY, f"{self.seen} became {entries}")
        if has_crashed:
            self.require(self.may_have_crashed() and len(entries) <= 2, Guarantee.OUTCOME_ONCE, str(entries))
        elif entries or self.seen is not None:
            expected = ["started", "PlannedFailure" if self.kind == "failure" else f"result of {self.job}"]
            self.require(entries == expected, Guarantee.OUTCOME_ONCE, f"the actor has {entries}")


# -- payloads


class TaskWithFile(PlainTask):
    """A task that takes a file and returns one. Many operations send the same file, so they share its payload."""

    attempts = ATTEMPTS
    content: bytes | None = None

    def call(self, failures: int) -> Any:
        self.source, self.size = b"photo %d" % self.rng.randrange(3), self.rng.choice((0, 70_000, 70_000, 1_100_000))
        self.source += self.job.encode() * self.rng.randrange(2)
        self.source += bytes(MAX_INLINE_BYTES) * self.rng.randrange(2)
        return self.app.render.call(File.from_bytes(self.source, "photo.jpg"), self.job, self.size, failures)

    def submit(self) -> Awaitable[Handle[Any]]:
        return self.app.service.submit(self.call(self.rng.randrange(2)))

    async def verify(self, state: FinalState) -> None:
        if self.result is not None and self.result.state == "succeeded":
            try:
                value = await self.handle.result(timeout=30)
            except ResultExpired:  # An upload to a full store evicts the oldest results that have payloads.
                self.require("full_store" in self.client.system.plan.faults, Guarantee.PAYLOAD, "it was evicted")
                state.take_dead_letters(self.job)
                return
            self.content = value if isinstance(value, bytes) else value.path.read_bytes()
        await super().verify(state)

    def check_outcome(self) -> None:
        self.require(self.content == self.source.ljust(self.size, b".")[::-1], Guarantee.PAYLOAD, self.outcome)


class FlowWithFile(TaskWithFile):
    """A chain whose first step passes a file to the second, which returns a large value."""

    def submit(self) -> Awaitable[Handle[Any]]:
        return chain(self.call(0), self.app.unpack.partial(job=self.job)).submit()

    def check_runs(self) -> None:
        pass


# -- edge sites


class SiteCommand(Operation):
    """A task that the center sends to the site, and that sends a task, a flow, an event or a `tell` back."""

    liveness = Guarantee.SITE_COMMAND

    async def run(self) -> None:
        self.kind = self.rng.choice(("task", "result", "result", "flow", "event", "tell"))
        self.content = self.rng.randbytes(self.rng.choices((10, 40_000, 1_100_000), (40, 4, 1))[0])
        handle = await self.app.command.submit(self.job, self.kind, self.content, self.seconds)
        self.history.ids[self.job].add(handle.id)
        outcome, runs = await retry(lambda: handle.outcome(60)), self.runs("command")
        has_restarted = any(each > self.started for each in self.system.site_exits)
        if outcome.state == "succeeded":
            self.require(json.decode(outcome.value) == runs[-1].number, Guarantee.FINISHES, f"wrong result: {outcome}")
        else:
            self.require(outcome.state == "worker_lost" and has_restarted, Guarantee.FINISHES, f"it failed: {outcome}")

    async def verify(self, state: FinalState) -> None:
        runs, arrivals = self.runs("command"), self.runs("arrived")
        self.require(len(runs) <= 1, Guarantee.SITE_COMMAND, f"it started {len(runs)} times without any retries")
        origins = {each.notes["origin"] for each in arrivals}
        self.require(origins <= {SITE}, Guarantee.SITE_ORIGIN, f"the origins are {origins}")
        notes, is_lost = runs[0].notes if runs else {}, bool(state.take_dead_letters(self.job))
        self.require(not is_lost or self.may_have_crashed(), Guarantee.SITE_FORWARDS, "it has a dead letter")
        if "confirmed" not in notes or is_lost:
            return
        if self.kind == "tell":
            told = await retry(lambda: self.app.Tally.ref(SITE).ask(self.app.Tally.read))
            self.require(
                told.count(self.job) == 1, Guarantee.MESSAGE_ONCE, f"it took effect {told.count(self.job)} times"
            )
        elif self.require(arrivals, Guarantee.SITE_FORWARDS, "it never arrived") and "id" in notes:
            central = await retry(lambda: self.app.service.handle(scoped(notes["id"], SITE)).outcome(5))
            values = [each.number + 1000 * zlib.crc32(self.content) for each in arrivals]
            self.require(json.decode(central.value) in values, Guarantee.SITE_FORWARDS, f"wrong result: {central}")
            is_same = bytes(notes.get("result", central).value) == bytes(central.value)
            self.require(is_same, Guarantee.FIRST_RESULT, f"the site read {notes.get('result')}, not {central}")


class SiteBurst(Operation):
    """A burst of tasks at the site, which offloads some of them. The last one is cancelled.

    The tasks may be `limited` to one at a time, and may be `repeatable`. One that `fails_at_center` must still succeed.
    """

    liveness = Guarantee.OFFLOADED
    TRAITS = ((), ("limited",), ("repeatable",), ("repeatable", "limited"), ("repeatable", "fails_at_center"))

    async def run(self) -> None:
        self.traits = list(self.rng.choice(self.TRAITS))
        self.content = self.rng.randbytes(self.rng.choices((10, 40_000, 1_100_000), (60, 6, 1))[0])
        handle = await self.app.burst.submit(self.job, self.rng.choice((2, 6)), self.content, self.seconds, self.traits)
        self.history.ids[self.job].add(handle.id)
        outcome = await retry(lambda: handle.outcome(60))
        has_restarted = any(each > self.started for each in self.system.site_exits)
        self.require(outcome.state == "succeeded" or has_restarted, Guarantee.OFFLOADED, f"it failed: {outcome}")

    async def verify(self, state: FinalState) -> None:
        exits = sum(each > self.started for each in (*self.system.site_exits, *self.system.worker_exits))
        may_fail = exits or "fails_at_center" in self.traits
        self.require(not state.take_dead_letters(self.job) or may_fail, Guarantee.OFFLOADED, "it has a dead letter")
        guarantee = Guarantee.RECLAIMED if "repeatable" in self.traits else Guarantee.OFFLOADED
        self._verify_reports()
        for notes in (each.notes for each in self.runs("burst")):
            for task_id in notes["ids"]:
                runs = [each for each in self.runs("analyze") if each.notes["id"] == task_id]
                self._verify_repetitions(runs)
                values = [each.number + 1000 * zlib.crc32(self.content) for each in runs if each.returned]
                result = notes["results"].get(task_id)
                if result is not None and result.state == "succeeded":
                    self.require(json.decode(result.value) in values, guarantee, f"wrong result: {result}")
                elif task_id not in notes["cancelled"] and exits < CRASHES - 1:
                    self.require(values and result is None, guarantee, f"{task_id} was lost: {result}")
                reread = notes["reread"].get(task_id, result)
                self.require(reread == result, Guarantee.FIRST_RESULT, f"{reread} has replaced {result}")

    def _verify_repetitions(self, runs: list[Run]) -> None:
        """Check the runs of one task. Only a repeatable task may run in both places."""
        had_fault = bool(self.system.plan.faults)
        if "repeatable" in self.traits:
            at_site = [run for run in runs if run.process.node == SITE]
            is_repeated = len(at_site) > 1 or len(runs) - len(at_site) > 1
            self.require(had_fault or not is_repeated, Guarantee.RECLAIMED, f"it ran {len(runs)} times without a fault")
            return
        for first, second in pairwise(runs):
            # A crash can erase the record of a delivery, but only if it follows immediately.
            is_erased = first.process.node == SITE and first.process.exited_at < first.started + 0.1
            is_same = (first.process.node == SITE) == (second.process.node == SITE)
            self.require(is_same or is_erased, Guarantee.ONE_OWNER, f"{second} follows {first}")
            self.require(had_fault, Guarantee.OFFLOADED, f"{second} follows {first} without any fault")

    def _verify_reports(self) -> None:
        """Check that each run's follow-up task ran at the site, even if that run was offloaded."""
        reports = self.runs("analyzed")
        for report in reports:
            self.require(report.process.node == SITE, Guarantee.RETURNED, f"{report} ran at the center")
        reported = {report.notes["number"] for report in reports}
        for run in self.runs("analyze"):
            is_lost = run.notes.get("has_reported") and run.number not in reported
            self.require(not is_lost, Guarantee.RETURNED, f"the task that {run} submitted was lost")


FEATURES: dict[str, tuple[type[Operation], ...]] = {
    "tasks": (PlainTask, CollectedTask, DelayedTask, TaskWithDeadline),
    "retries": (RetriedTask,),
    "steps": (TaskWithStep, Workflow, Workflow, CancelledWorkflow),
    "streams": (StreamedTask,),
    "flows": (Flow, ResumedFlow),
    "limits": (
        *(LimitedTask, PacedTask, FairlyLimitedTask, FairlyPacedTask) * 2,
        *(OrderedTasks, TwoTenants, LatestFrames, DebouncedEdits, ThrottledTasks),
        *(OverriddenKey, LoweredLimit, WeightedTenants, CancelledTenant),
    ),
    "devices": (TaskOnDevices, BatchedItems),
    "keys": (KeyedTask, UniqueTask, RepeatedId),
    "schedules": (PlainTask,),  # The workers submit the scheduled runs, which compete with these tasks.
    "cancellation": (CancelledTask, CancelledTask, CancelledFlow),
    "events": (PublishedEvent,),
    "calls": (Call,),
    "actors": (Tell, TellWithFile, Payment, Ask),
    "timers": (Timer, TimerAmongMessages),
    "outcomes": (AwaitedOutcome,),
    "submissions": (Submissions,),
    "payloads": (TaskWithFile, FlowWithFile),
    "outbox": (TaskInTransaction,),
    "sites": (SiteCommand, SiteCommand, SiteBurst),
}
"""The operations of each feature. An operation that is listed twice is chosen twice as often."""
