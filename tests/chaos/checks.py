"""The guarantees of tests/PROMISES.md, as functions that yield a message for each violation in a ledger.

No check depends on speed. The `SAFETY` checks must hold at all times. The `LIVENESS` and `CLEANUP` checks must hold
eventually after the last fault, so the test polls them.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import combinations

from fogactors.wire.ids import FLOW, node_of
from fogactors.wire.work import is_backup_queue
from tests.chaos import app
from tests.chaos.faults import LEASE_S, SLOTS, WORKERS
from tests.chaos.ledger import (
    Cancelled,
    Deduplicated,
    Exited,
    Fault,
    Finished,
    FlowReturned,
    Handled,
    HandlerRan,
    HandlersDue,
    Healed,
    Ledger,
    Published,
    ResultSeen,
    Resumed,
    Snapshot,
    Started,
    StepReturned,
    Submitted,
    Unexpected,
)

CANCEL_S = 5.0
"""The documented time within which a cancellation takes effect."""
RECONNECT_S = 5.0
"""How long a process may take to reconnect to a server after a fault, including a request timeout and a retry delay."""
TIMER_DELAY_S = 2.0
"""The time that a process may take to handle its expired timers after a fault."""
DELAY_TOLERANCE_S = 1.0
RATE_WINDOW_S = 5

UNCONSUMED_QUEUES = ("cancellations", "dlq.parked", "metrics.node", "results.failed", "results.success")
PERMANENT_KEYS = (
    "fog:history:",
    "fog:dlq:",
    "fog:schedule:",
    "fog:format",
    "fog:beats",
    "fog:nodes",
    "fog:cancelled",
    "fog:sites",
    "fog:payload:outboxes",
    "fog:loss:continuity",
    "fog:payload:state",
    # Workers remove the unused entries of these keys.
    *(f"fog:limit:{name}" for name in ("backups", "limits", "owners", "starts", "sweeps", "usage")),
)

Check = Callable[[Ledger], Iterator[str]]


def violations(ledger: Ledger, checks: Iterable[Check]) -> list[str]:
    return [f"{check.__name__}: {message}" for check in checks for message in check(ledger)]


# -- outcomes


def outcomes_are_correct(ledger: Ledger) -> Iterator[str]:
    results = {result.id: result for result in ledger[Finished]}
    has_run = {_submission_of(run) for run in ledger[Started]}
    cancelled = {cancellation.id for cancellation in ledger[Cancelled]}
    for task in ledger[Submitted]:
        if (result := results.get(task.id)) is None:
            continue
        if result.state not in (["cancelled"] if task.id in cancelled else task.states):
            yield f"{task.id} finished as {result.state} at {ledger.time(result.recorded)}. {result.error}"
        elif result.state == "succeeded" and result.value != task.value:
            yield f"{task.id} returned {result.value} instead of {task.value}"
        elif result.state != "cancelled" and task.id not in has_run:
            yield f"{task.id} finished as {result.state} without running"


def outcomes_never_change(ledger: Ledger) -> Iterator[str]:
    return _conflicts((result.id, (result.state, result.value, result.recorded)) for result in ledger[Finished])


def steps_keep_their_results(ledger: Ledger) -> Iterator[str]:
    return _conflicts((step.id, step.value) for step in ledger[StepReturned])


def unique_arguments_create_one_task(ledger: Ledger) -> Iterator[str]:
    return _conflicts((run.key, run.id) for run in ledger.runs_of("unique"))


def unique_keys_are_held_until_failure(ledger: Ledger) -> Iterator[str]:
    first_reads = {result.id: result for result in reversed(ledger[Finished])}
    for earlier, later in combinations(ledger[Deduplicated], 2):
        if earlier.key != later.key or (result := first_reads.get(earlier.id)) is None:
            continue
        if later.id == earlier.id and result.at < later.since:
            yield f"{earlier.id} had failed, but still held its key at {ledger.time(later.since)}"
        elif later.id != earlier.id and later.at < result.recorded - DELAY_TOLERANCE_S:
            yield f"{later.id} was created at {ledger.time(later.at)}, before {earlier.id} had finished"


def due_times_create_one_task(ledger: Ledger) -> Iterator[str]:
    return _conflicts((run.key, run.id) for run in ledger.runs_of("tick"))


def attempts_are_limited(ledger: Ledger) -> Iterator[str]:
    for run in ledger[Started]:
        if run.attempt > app.MAX_ATTEMPTS.get(run.task, 1):
            yield f"{_describe(ledger, run)} is attempt {run.attempt}"


def delays_are_respected(ledger: Ledger) -> Iterator[str]:
    not_before = {task.id: task.not_before for task in ledger[Submitted]}
    for run in ledger[Started]:
        if run.at < not_before.get(run.id, 0.0) - DELAY_TOLERANCE_S:
            yield f"{_describe(ledger, run)} was not due until {ledger.time(not_before[run.id])}"


# -- flows


def one_returned_flow_runs(ledger: Ledger) -> Iterator[str]:
    return _conflicts((step.id, step.run) for step in ledger[FlowReturned])


def resumed_flows_keep_their_results(ledger: Ledger) -> Iterator[str]:
    return _conflicts((result.id, result.run) for result in ledger[ResultSeen])


def stopped_chains_do_not_continue(ledger: Ledger) -> Iterator[str]:
    return (f"{_describe(ledger, run)} follows a step that raised Skip" for run in ledger.runs_of("after_stop"))


def failures_create_one_handler_task(ledger: Ledger) -> Iterator[str]:
    due = {flow.flow_id: flow.failures for flow in ledger[HandlersDue]}
    for (flow_id, part), ids in _handler_tasks(ledger).items():
        if flow_id in due and len(ids) > (failures := due[flow_id].get(part, 0)):
            yield f"the {part} part of {flow_id} failed {failures} times, but its handler ran as {sorted(ids)}"


def cancelled_flows_run_no_handlers(ledger: Ledger) -> Iterator[str]:
    cancelled = {result.id for result in ledger[Finished] if result.state == "cancelled"}
    for run in ledger[HandlerRan]:
        if run.flow_id in cancelled:
            yield f"{run.id} ran at {ledger.time(run.at)}, although its flow was cancelled"


def _handler_tasks(ledger: Ledger) -> dict[tuple[str, str], set[str]]:
    """Map each flow ID and part to the task IDs under which the part's error handler has run."""
    ids: dict[tuple[str, str], set[str]] = defaultdict(set)
    for run in ledger[HandlerRan]:
        ids[run.flow_id, run.part].add(run.id)
    return ids


# -- cancellation


def cancelled_tasks_do_not_start(ledger: Ledger) -> Iterator[str]:
    cancellations = {cancellation.id: cancellation for cancellation in ledger[Cancelled]}
    for run in ledger[Started]:
        cancellation = cancellations.get(_submission_of(run))
        if cancellation is None or run.at <= cancellation.at + CANCEL_S:
            continue
        faults = ledger.faults_of(run.node)
        if not (_may_have_missed_command(faults, cancellation) and _could_not_read_store(faults, cancellation, run)):
            yield f"{_describe(ledger, run)} was cancelled at {ledger.time(cancellation.at)}"


def _may_have_missed_command(faults: list[Fault], cancellation: Cancelled) -> bool:
    """Return whether the broker could not reach a worker at some point while the command was in transit."""
    return any(
        fault.target != "store" and fault.since <= cancellation.at + 1 and cancellation.since <= fault.at + RECONNECT_S
        for fault in faults
    )


def _could_not_read_store(faults: list[Fault], cancellation: Cancelled, run: Started) -> bool:
    """Return whether a worker had no chance to find a cancellation in the store before it started the task.

    A `stall` or `deaf` fault on the broker connection also counts, because the worker cannot detect that it is missing
    commands.
    """
    excused_until = cancellation.at + CANCEL_S
    for fault in faults:
        if fault.since > excused_until or (fault.target == "broker" and fault.kind in ("cut", "down")):
            continue
        is_restart = fault.kind in ("kill", "term")  # A new worker must read the store before it takes any task.
        excused_until = max(excused_until, fault.at + (0 if is_restart else RECONNECT_S))
    return run.at <= excused_until


# -- concurrency


def capacity_is_respected(ledger: Ledger) -> Iterator[str]:
    runs = [run for run in ledger[Started] if run.task not in app.SUSPENDING]
    for group in _overlaps(ledger, runs, lambda run: run.node, SLOTS):
        yield _describe(ledger, *group)


def redeliveries_join_running_attempts(ledger: Ledger) -> Iterator[str]:
    # Check only first attempts. An attempt that runs on two workers publishes two separate retries, and only the store
    # can detect that they are duplicates.
    runs = [run for run in ledger[Started] if run.attempt == 1]
    for group in _overlaps(ledger, runs, lambda run: (run.node, run.id), 1):
        if not _was_resumed_between(ledger, *group[-2:]):
            yield _describe(ledger, *group)


def _was_resumed_between(ledger: Ledger, first: Started, second: Started) -> bool:
    """Return whether the flow was resumed between two runs of a step. If so, the second may not be a redelivery.

    If a running step of a failed flow is redelivered to another process, that process cancels the step. Resuming the
    flow then starts the step again.
    """
    return any(
        first.id.startswith(f"{resumed.flow_id}.") and first.at < resumed.at and resumed.since < second.at
        for resumed in ledger[Resumed]
    )


def at_once_is_respected(ledger: Ledger) -> Iterator[str]:
    for task, limit in app.AT_ONCE.items():
        # A frozen worker cannot stop a task whose permit expires, unless the task runs in a child process.
        runs = [run for run in ledger.runs_of(task) if task == "one_process" or not _outlasted_lease(ledger, run)]
        for group in _overlaps(ledger, runs, lambda run: run.key, limit):
            yield _describe(ledger, *group)


def _outlasted_lease(ledger: Ledger, run: Started) -> bool:
    """Return whether a run's worker was frozen, just before or during the run, for most of a lease."""
    return any(
        fault.kind == "freeze"
        and fault.at - fault.since > LEASE_S / 2
        and fault.since < ledger.last_alive[run.run]
        and run.at < fault.at + 1
        for fault in ledger.faults_of(run.node)
    )


def rate_is_respected(ledger: Ledger) -> Iterator[str]:
    # The limiter can make up for one late start, and each worker can be slow to use a permit.
    allowed = RATE_WINDOW_S * app.RATE_PER_S + 2 + len(WORKERS)
    starts = [run.at for run in ledger.runs_of("rated")]
    for first, last in zip(starts, starts[allowed:], strict=False):
        if last - first < RATE_WINDOW_S:
            yield f"{allowed + 1} tasks started between {ledger.time(first)} and {ledger.time(last)}"


def scheduled_runs_do_not_overlap(ledger: Ledger) -> Iterator[str]:
    # If a task runs twice, the first result lets the schedule continue while the other copy is still running.
    copies = Counter(run.id for run in ledger.runs_of("slow_tick"))
    runs = [run for run in ledger.runs_of("slow_tick") if copies[run.id] == 1]
    for group in _overlaps(ledger, runs, lambda run: run.task, 1):
        yield _describe(ledger, *group)


# -- processes


def processes_exit_cleanly(ledger: Ledger) -> Iterator[str]:
    for exited in ledger[Exited]:
        if exited.cause is None or (exited.cause == "term" and exited.code != 0):
            yield f"{exited.node} exited with code {exited.code} after {exited.cause or 'no signal'}"


def no_unexpected_errors(ledger: Ledger) -> Iterator[str]:
    for entry in ledger[Unexpected]:
        if not any(_explains_timeout(fault, entry) for fault in ledger.faults_of(entry.node)):
            yield f"{entry.node}: {entry.error}"


def _explains_timeout(fault: Fault, entry: Unexpected) -> bool:
    """Return whether a fault made a timeout unavoidable. An actor needs the broker to start, but not to stop."""
    if entry.timeout is None or not fault.since <= entry.at <= fault.at + TIMER_DELAY_S:
        return False
    return fault.kind == "freeze" or (fault.kind, fault.target, entry.timeout) == ("stall", "broker", "start")


# -- recovery


def confirmed_tasks_finish(ledger: Ledger) -> Iterator[str]:
    finished = {result.id for result in ledger[Finished]}
    for task in ledger[Submitted]:
        if task.id not in finished:
            yield f"{task.id}, submitted at {ledger.time(task.at)}, has no result"


def confirmed_events_are_handled(ledger: Ledger) -> Iterator[str]:
    handled = {event.number for event in ledger[Handled]}
    for event in ledger[Published]:
        if event.number not in handled:
            yield f"event {event.number}, published at {ledger.time(event.at)}, was lost"


def error_handlers_run(ledger: Ledger) -> Iterator[str]:
    tasks = _handler_tasks(ledger)
    for flow in ledger[HandlersDue]:
        for part, failures in flow.failures.items():
            if len(ids := tasks[flow.flow_id, part]) < failures:
                yield f"the {part} part of {flow.flow_id} failed {failures} times, but its handler ran as {sorted(ids)}"


def failed_tasks_have_dead_letters(ledger: Ledger) -> Iterator[str]:
    failed = {result.id for result in ledger[Finished] if result.state == "failed" and not result.id.endswith(FLOW)}
    for task_id in sorted(failed.difference(ledger[Snapshot][-1].dead_letters)):
        yield f"{task_id} has no dead letter"


def schedules_continue(ledger: Ledger) -> Iterator[str]:
    for task in app.SCHEDULES:
        if not any(run.at > ledger[Healed][-1].at for run in ledger.runs_of(task)):
            yield f"{task} has not run since the last fault"


def no_due_time_is_missed(ledger: Ledger) -> Iterator[str]:
    due_times = {run.key for run in ledger.runs_of("tick")}
    healed = int(ledger[Healed][-1].at)
    for due in range(min(due_times, default=healed), healed, app.TICK_S):
        if due not in due_times:
            yield f"no task ran for {ledger.time(due)}"


def queues_are_empty(ledger: Ledger) -> Iterator[str]:
    for queue, depth in ledger[Snapshot][-1].queues.items():
        # Backups can stay for minutes. The simulation checks that they are eventually removed.
        if depth and queue not in UNCONSUMED_QUEUES and not is_backup_queue(queue):
            yield f"{queue} still has {depth} messages"


def keys_expire(ledger: Ledger) -> Iterator[str]:
    return (f"{key} never expires" for key in ledger[Snapshot][-1].permanent_keys if not key.startswith(PERMANENT_KEYS))


SAFETY: tuple[Check, ...] = (
    outcomes_are_correct,
    outcomes_never_change,
    steps_keep_their_results,
    unique_arguments_create_one_task,
    unique_keys_are_held_until_failure,
    due_times_create_one_task,
    attempts_are_limited,
    delays_are_respected,
    one_returned_flow_runs,
    resumed_flows_keep_their_results,
    stopped_chains_do_not_continue,
    failures_create_one_handler_task,
    cancelled_flows_run_no_handlers,
    cancelled_tasks_do_not_start,
    capacity_is_respected,
    redeliveries_join_running_attempts,
    at_once_is_respected,
    rate_is_respected,
    scheduled_runs_do_not_overlap,
    processes_exit_cleanly,
    no_unexpected_errors,
)
LIVENESS: tuple[Check, ...] = (
    confirmed_tasks_finish,
    confirmed_events_are_handled,
    error_handlers_run,
    failed_tasks_have_dead_letters,
    schedules_continue,
    no_due_time_is_missed,
)
CLEANUP: tuple[Check, ...] = (queues_are_empty, keys_expire)
ALL = (*SAFETY, *LIVENESS, *CLEANUP)


def _submission_of(run: Started) -> str:
    """Return the ID under which the client submitted a run. For a flow's step, this is the ID of the flow."""
    step = node_of(run.id)
    return step[0] if step else run.id


def _conflicts(pairs: Iterable[tuple[Hashable, object]]) -> Iterator[str]:
    """Yield a message for each key that appears with more than one value."""
    first: dict[Hashable, object] = {}
    for key, value in pairs:
        if first.setdefault(key, value) != value:
            yield f"{key} had {first[key]}, and later {value}"


def _overlaps(
    ledger: Ledger, runs: Iterable[Started], key: Callable[[Started], Hashable], limit: int
) -> Iterator[list[Started]]:
    """Yield each group of more than `limit` runs that had the same key and were in progress at the same time."""
    running: dict[Hashable, list[Started]] = defaultdict(list)
    for run in runs:
        others = [other for other in running[key(run)] if ledger.last_alive[other.run] > run.at]
        group = running[key(run)] = [*others, run]
        if len(group) > limit:
            yield group


def _describe(ledger: Ledger, *runs: Started) -> str:
    return " overlaps ".join(f"{run.task} {run.id} (on {run.node} at {ledger.time(run.at)})" for run in runs)
