"""The guarantees that the simulation checks, and the invariants that span several operations.

`workload` defines the invariants of the individual operations.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from datetime import datetime
from enum import StrEnum
from itertools import pairwise

from fogactors.features.limits.store import CATCH_UP_S
from tests.simulation.app import AT_ONCE, RATE_PER_S, TICK_S
from tests.simulation.history import History, Run
from tests.simulation.plan import Plan
from tests.simulation.world import since_start_s

RECOVERY_S = 8.0
"""The time that a process may need to use a server again after an outage. It covers a timeout and a reconnect."""


class Guarantee(StrEnum):
    """The guarantees, as quoted from tests/PROMISES.md."""

    FINISHES = "every confirmed task and flow finishes with the correct result"
    KEPT = "Confirmed work is kept until it has an outcome, unless an operator's command or an option that you set"
    RECLAIMED_DATA = "The reaper deletes this data once it has verified that no worker can still receive the task"
    FIRST_RESULT = "The first result recorded for a task is kept."
    NO_RERUN = "Once a task's result is recorded, the task does not run again"
    RUN_LIMIT = "A task runs at most as many times as its retry policy allows, plus once for each crash"
    CRASH_LIMIT = "A task that crashes its worker four times fails permanently."
    DEAD_LETTER = "every permanently failed task has a dead letter"
    DELAY = "Delays, deadlines, retries and calls keep their timing even if machine clocks are wrong"
    DISCARDED = "an expired task is counted, releases its files, and does not become a dead letter"
    DEADLINE = "A task that has not started by its deadline never runs."
    STEP = "Once a step's result is stored, the step does not run again"
    WAIT = "A task that waits uses no attempt, and continues with the steps that it had"
    SIGNAL = "A wait returns a signal if and only if the signal was stored before the wait timed out."
    CANCEL_CHILD = "Cancelling a task cancels the work that it runs."
    STREAM_ORDER = "A reader receives the items of one run in order, and resumes from any cursor."
    STREAM_RESTART = "If a task runs again, its readers get a restart, never a silent repeat."
    STREAM_END = "A stream ends without an error only after all the items of a successful run."
    AT_ONCE = "At most `at_once` attempts run concurrently, even if workers are killed."
    RATE = "A `rate` limit applies to all workers combined."
    KEY_ORDER = "With `at_once=1`, a key's tasks of one priority start in the order in which they entered its list."
    TURNS = "Keys take turns"
    KEEP_LATEST = "With `keep_latest=N`, only a key's newest N waiting tasks are kept"
    WEIGHT = "Busy keys get turns in proportion to their weights"
    OVERRIDE = "An override applies to all workers, and to waiting tasks, until it is removed"
    PAUSE = "No task is claimed while its key or its limit is paused"
    THROTTLED = "A task that raises `Throttled` runs again without using an attempt"
    DEBOUNCE = "With `debounce_s`, a key's newest task runs after the quiet period"
    CANCEL_KEY = "Cancelling a key cancels the tasks that it has so far, and no others"
    DEVICES = "No device is ever overcommitted"
    BATCH = "Each item of a batch gets its own outcome, and a bad item uses no attempt of the others."
    CAPACITY = "With `--concurrency N`, a worker has capacity for exactly N tasks"
    KEY = "Submissions with the same task name, arguments and idempotency key create only one task"
    UNIQUE = 'With `unique="args"`, submissions with equal arguments create only one task'
    FLOW_STEP = "The `into` task of a gather is submitted only once."
    ERROR_HANDLER = "An error handler is submitted once for each failure of its part"
    FINISH_HANDLER = "A finish handler is submitted once for each outcome of its flow"
    RESUME = "Resuming a failed flow runs its failed and cancelled steps, and does not repeat steps"
    SCHEDULE = "Exactly one task is created for each scheduled time"
    CANCEL_QUEUED = "Cancelling a queued task takes effect within 5 seconds, and no worker starts the task afterward."
    CANCEL_RUNNING = "Cancelling a running task takes effect within 5 seconds."
    DEPLOY = "the task waits for another worker without using up retries"
    EVENT = "Each group handles every confirmed event at least once, even if connections are lost."
    DUPLICATE_EVENT = "Within the deduplication window, a process drops duplicates of events that it has seen."
    CALL = "A call returns a reply or raises an error within its timeout."
    RECONNECTS = "Clients and servers reconnect automatically."
    MESSAGE_ONCE = "A confirmed message takes effect once"
    MESSAGE_ORDER = "Messages from one process or actor to one actor keep their order."
    ATOMIC_TURN = "A turn's state, timers, messages, tasks, events and reply are committed together or not at all."
    TIMER = "Timers survive the loss of all workers."
    CANCELLED_TIMER = "A replaced or cancelled timer never runs, even if it was already due."
    TIMER_ORDER = "A timer runs after the messages that were confirmed before it was due, and before those sent later"
    OUTCOME_ONCE = "The outcome of a task or a flow that a turn awaits takes effect once"
    QUERY = "A query reads the last committed state"
    PAYLOAD = "A payload is stored before its message is confirmed, and is kept for as long as anything needs it."
    PAYLOAD_CLEANUP = "The payload store is empty once everything has expired, even if processes were killed."
    SUBMISSION = "Every confirmed publish runs or becomes a dead letter, even if its task ID is reused."
    AT_MOST_ONCE = "A task without `acks_late` starts at most once"
    SITE_FORWARDS = "A task that a site has confirmed gets one recorded outcome"
    SITE_COMMAND = (
        "A task for a site waits for that site, and a restart of the site during its run consumes one attempt."
    )
    SITE_ORIGIN = "The center knows the verified origin of each message from a site"
    ONE_OWNER = "A task that may have left the site never runs there afterward, unless it is repeatable."
    RECLAIMED = "A site runs or expires a repeatable task if the center is silent, late or fails."
    OFFLOADED = "A task with `offload=True` has one outcome, and runs twice only after a crash or a lost confirm"
    RETURNED = "An offloaded task's messages go where they would have gone from its site."
    OUTBOX = "Each task of a committed transaction has one outcome"
    RECOVERS = "Throughput returns after a slowdown of the store or the broker."
    DRAINS = "On SIGTERM, a worker stops taking tasks, finishes as many as it can, and requeues the rest."
    NO_INTERNAL_ERROR = "No fault causes an internal error"


def was_frozen(history: History, run: Run, before_s: float = 0.0) -> bool:
    """Return whether a run's worker was frozen during the run, or within `before_s` seconds before it."""
    return history.outages(run.process.node, ["cpu"], run.started - before_s, run.stopped) > 0


def could_use(history: History, run: Run, server: str, at: float | None = None) -> bool:
    """Return whether a run's worker could use a server at the given time, which defaults to the start of the run."""
    at = run.started if at is None else at
    return not history.outages(run.process.node, [server, "cpu"], at - RECOVERY_S, at)


def check_history(history: History, plan: Plan, quiet_at: float, lost_ticks: Iterable[str]) -> None:
    """Check the invariants that span several operations. All work that was due before `quiet_at` has finished.

    `lost_ticks` has the IDs of the scheduled tasks that have reached the crash limit.
    """
    _check_at_once(history)
    _check_devices(history)
    for name in ("paced", "paced fairly"):
        _check_rate(history, name, plan.latency_s)
    _check_capacity(history, plan.concurrency // plan.processes)
    if "schedules" in plan.features:
        _check_schedule(history, quiet_at, lost_ticks)


def _overlaps(runs: list[Run], limit: int) -> Iterator[list[Run]]:
    """Yield each group of more than `limit` concurrent runs. The runs must be sorted by start time."""
    active: list[Run] = []
    for run in runs:
        active = [*(each for each in active if each.stopped > run.started), run]
        if len(active) > limit:
            yield active


def _check_at_once(history: History) -> None:
    by_key = defaultdict(list)
    for run in history.runs:
        # A frozen worker's permit expires, and a permit that the store has lost is missing until its renewal.
        were_permits_lost = history.outages("store", ["permits"], run.started, run.started)
        if run.name.startswith("limited") and not was_frozen(history, run, 1.0) and not were_permits_lost:
            by_key[run.name].append(run)
    for runs in by_key.values():
        for group in _overlaps(runs, AT_ONCE):
            history.require(False, Guarantee.AT_ONCE, group[-1].job, f"concurrent runs: {', '.join(map(str, group))}")


def _check_devices(history: History) -> None:
    active: list[Run] = []
    for run in (run for run in history.runs if run.notes.get("shares")):
        active = [*(each for each in active if each.stopped > run.started), run]
        for name in run.notes["shares"]:
            load = sum(each.notes["shares"].get(name, 0) for each in active if each.process.node == run.process.node)
            history.require(load <= 1, Guarantee.DEVICES, run.job, f"{run} raised the load of {name} to {load}")


def _check_rate(history: History, name: str, latency_s: float) -> None:
    # The rate compensates for a late start, and a permit can take longer to reach its worker than the next one.
    shortest_s = (RATE_PER_S + 1) / RATE_PER_S - CATCH_UP_S - 5 * latency_s
    starts = [run for run in history.runs if run.name == name and could_use(history, run, "store")]
    for first, last in zip(starts, starts[RATE_PER_S + 1 :], strict=False):
        detail = f"{RATE_PER_S + 2} tasks started within {last.started - first.started:.3f} s"
        history.require(last.started - first.started >= shortest_s, Guarantee.RATE, last.job, detail)


def _check_capacity(history: History, concurrency: int) -> None:
    by_worker = defaultdict(list)
    for run in history.runs:
        if run.task_id and run.name != "stepped":  # A task releases its slot while a step waits for the store.
            by_worker[run.process].append(run)
    for worker, runs in by_worker.items():
        for group in _overlaps(runs, concurrency):
            history.require(False, Guarantee.CAPACITY, group[-1].job, f"{worker} ran {len(group)} tasks at once")


def _check_schedule(history: History, quiet_at: float, lost_ticks: Iterable[str]) -> None:
    tasks = defaultdict(set)
    for task_id in lost_ticks:
        tasks[since_start_s(datetime.fromisoformat(task_id.rpartition("/")[2].partition("-")[0]))].add(task_id)
    for run in history.runs_of("schedule"):
        tasks[run.notes["due_s"]].add(run.task_id)
    for due, ids in tasks.items():
        history.require(len(ids) == 1, Guarantee.SCHEDULE, "schedule", f"the run at {due} s has the tasks {ids}")
    # An interval does not count unknown downtime, and is rounded to a whole second afterward.
    longest_s = TICK_S + (history.unknown_downtime_s() and history.unknown_downtime_s() + 2)
    for due, following in pairwise([0, *sorted(due for due in tasks if due < quiet_at), quiet_at]):
        history.require(following - due <= longest_s, Guarantee.SCHEDULE, "schedule", f"no run at {due + TICK_S} s")
