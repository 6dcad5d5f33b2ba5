"""The checker. Each check yields a message for every violation in a ledger.

This module does not import fogactors or the application. It computes each expected result from the operation's name.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from itertools import pairwise
from statistics import quantiles

from bench.soak.ledger import (
    DELAY_S,
    FILE_BYTES,
    INLINE_BYTES,
    TICK_S,
    Committed,
    Confirmed,
    Fault,
    Finished,
    Healed,
    Ledger,
    Ran,
    Sample,
    Ticked,
    Unexpected,
    content,
    digest,
)

EARLY_START_S = 1.0
"""The documented time by which a delayed task may start early."""
CLOCK_ERROR_S = 0.2
"""The error in a site's estimate of the center's clock, which it measures over a busy uplink."""
LEASE_S = 15
"""The number of seconds for which a fault can still affect an `at_once` permit after the fault is over."""
WINDOW_S = 600
"""The length of the two final periods whose resource usage is compared."""
MAX_GROWTH = 1.025
SLACK = {"memory_mib": 2, "descriptors": 8, "disk_mib": 2}
"""The growth that is allowed in addition to `MAX_GROWTH`. A connection pool can stay larger after a fault."""

Check = Callable[[Ledger], Iterator[str]]


def _data(op: str) -> str:
    return digest(content(op))


def _file(op: str) -> str:
    return digest(content(op, FILE_BYTES))


def _reversed_file(op: str) -> str:
    return digest(content(op, FILE_BYTES)[::-1])


def _file_twice(op: str) -> str:
    return digest(content(op, FILE_BYTES) * 2)


RESULTS: dict[str, Callable[[str], str]] = {
    **dict.fromkeys(("task", "steps", "delayed", "keyed", "cancelled", "call", "transaction"), _data),
    **dict.fromkeys(("file", "limited", "sent_to_site", "offloaded", "frame"), _reversed_file),
    **dict.fromkeys(("batched", "device"), _data),
    "flow": _file_twice,
    "stream": _file,
    "inline_file": lambda op: digest(content(op, INLINE_BYTES)[::-1]),
    "waits": lambda op: digest(content(op, INLINE_BYTES) + content(op)),
}
"""The digest of the result, by kind of operation."""
STATES = {
    "cancelled": ("TaskCancelled", "succeeded"),
    "frame": ("TaskReplaced", "TaskExpired", "succeeded"),
    "replayed": ("TaskFailed",),
}
"""The allowed outcomes for the kinds of operations that do not always succeed."""
EFFECTS: dict[str, tuple[str, Callable[[str], str]]] = {
    "event": ("handle", _data),
    "offloaded": ("handle", _file),
    "celery": ("legacy", _data),
    "workflow": ("workflow", _reversed_file),
    "reading": ("save_readings", lambda op: ""),
    "replayed": ("broken", lambda op: ""),
}
"""The function that must run as a consequence of an operation, and the value that it must see."""


def violations(ledger: Ledger, checks: Iterable[Check]) -> list[str]:
    return [f"{check.__name__}: {message}" for check in checks for message in check(ledger)]


# -- nothing is corrupted


def outcomes_are_correct(ledger: Ledger) -> Iterator[str]:
    kinds = {operation.op: operation.kind for operation in ledger[Confirmed]}
    for outcome in ledger[Finished]:
        kind = kinds[outcome.op]
        if outcome.state not in STATES.get(kind, ("succeeded",)):
            yield f"{kind} {outcome.op} finished with {outcome.state}: {outcome.value}"
        elif outcome.state == "succeeded" and kind in RESULTS and outcome.value != RESULTS[kind](outcome.op):
            yield f"{kind} {outcome.op} returned the wrong data"


def effects_are_correct(ledger: Ledger) -> Iterator[str]:
    for kind, (task, expected) in EFFECTS.items():
        for run in _runs_of(ledger, kind):
            if run.task == task and run.value != expected(run.op):
                yield f"{kind} {run.op} delivered the wrong data: {run.value}"


def steps_keep_their_results(ledger: Ledger) -> Iterator[str]:
    return _conflicts((run.op, run.value) for run in _runs_of(ledger, "steps"))


def keys_create_one_task(ledger: Ledger) -> Iterator[str]:
    return _conflicts((run.op, run.value) for run in _runs_of(ledger, "keyed"))


def due_times_create_one_task(ledger: Ledger) -> Iterator[str]:
    return _conflicts(((tick.schedule, tick.due), tick.task_id) for tick in ledger[Ticked])


def rollbacks_create_no_task(ledger: Ledger) -> Iterator[str]:
    return (f"{run.op} ran" for run in _runs_of(ledger, "rollback"))


def delays_are_respected(ledger: Ledger) -> Iterator[str]:
    submitted = {operation.op: operation.since for operation in ledger[Confirmed]}
    for run in _runs_of(ledger, "delayed"):
        if run.since < submitted[run.op] + DELAY_S - EARLY_START_S - CLOCK_ERROR_S:
            yield f"{run.op} ran after {run.since - submitted[run.op]:.3f} s"


def sleeps_are_respected(ledger: Ledger) -> Iterator[str]:
    for run in ledger[Ran]:
        if run.task == "waiting" and run.at < run.since + DELAY_S - CLOCK_ERROR_S:
            yield f"{run.op} slept for {run.at - run.since:.3f} s"


def at_once_is_respected(ledger: Ledger) -> Iterator[str]:
    for first, second in _overlaps(ledger, "exclusive"):
        if not _may_have_lost_permit(ledger, first):
            yield f"{first.op} overlaps {second.op} at {first.machine}"


def devices_are_not_overcommitted(ledger: Ledger) -> Iterator[str]:
    return (f"{first.op} and {second.op} shared {first.value}" for first, second in _overlaps(ledger, "on_device"))


def _overlaps(ledger: Ledger, task: str) -> Iterator[tuple[Ran, Ran]]:
    """Yield the consecutive runs of a task that overlap, and have the same machine and value."""
    runs: dict[Hashable, list[Ran]] = defaultdict(list)
    for run in ledger[Ran]:
        if run.task == task:
            runs[run.machine, run.value].append(run)
    for same_key in runs.values():
        for first, second in pairwise(sorted(same_key, key=lambda run: run.since)):
            if second.since < first.at:
                yield first, second


def _may_have_lost_permit(ledger: Ledger, run: Ran) -> bool:
    """Return whether the run's machine was frozen. A child process keeps running until its worker detects that."""
    return any(
        (fault.kind, fault.target) == ("freeze", run.machine) and fault.since < run.at < fault.at + LEASE_S
        for fault in ledger[Fault]
    )


def actor_messages_take_effect_once(ledger: Ledger) -> Iterator[str]:
    yield from _conflicts((turn.op, (turn.actor, turn.position)) for turn in ledger[Committed])
    yield from _conflicts(((turn.actor, turn.position), turn.op) for turn in ledger[Committed])


def actor_messages_keep_their_order(ledger: Ledger) -> Iterator[str]:
    positions = {turn.op: turn.position for turn in ledger[Committed]}
    for op in _confirmed(ledger, "tells"):
        if op in positions and positions.get(f"{op} first", 0) > positions[op]:
            yield f"the second message of {op} overtook the first"


def actor_replies_are_correct(ledger: Ledger) -> Iterator[str]:
    positions = {turn.op: str(turn.position) for turn in ledger[Committed]}
    for outcome in ledger[Finished]:
        if positions.get(outcome.op, outcome.value) != outcome.value:
            yield f"{outcome.op} returned {outcome.value}, but was committed as {positions[outcome.op]}"


def nothing_unexpected_happens(ledger: Ledger) -> Iterator[str]:
    return (f"{entry.source}: {entry.error}" for entry in ledger[Unexpected])


# -- nothing is lost


def operations_have_outcomes(ledger: Ledger) -> Iterator[str]:
    finished = {outcome.op for outcome in ledger[Finished]}
    for operation in ledger[Confirmed]:
        if operation.kind in RESULTS and operation.op not in finished:
            yield f"{operation.kind} {operation.op} has no outcome"


def operations_have_effects(ledger: Ledger) -> Iterator[str]:
    runs = {(run.op, run.task) for run in ledger[Ran]}
    for kind, (task, _) in EFFECTS.items():
        for op in _confirmed(ledger, kind):
            if (op, task) not in runs:
                yield f"{kind} {op} has had no effect"


def actor_messages_are_handled(ledger: Ledger) -> Iterator[str]:
    handled = {turn.op for turn in ledger[Committed]}
    tells = _confirmed(ledger, "tells")
    expected = _confirmed(ledger, "ask") | tells | {f"{op} first" for op in tells}
    return (f"{op} has not been handled" for op in sorted(expected - handled))


def actor_tasks_are_published(ledger: Ledger) -> Iterator[str]:
    positions: dict[str, set[int]] = defaultdict(set)
    for turn in ledger[Committed]:
        positions[turn.actor].add(turn.position)
    for actor, reported in positions.items():
        for position in sorted(set(range(1, max(reported))) - reported):
            yield f"the task of turn {position} of {actor} has not run"


def no_due_time_is_missed(ledger: Ledger) -> Iterator[str]:
    due_times: dict[str, set[int]] = defaultdict(set)
    for tick in ledger[Ticked]:
        due_times[tick.schedule].add(tick.due)
    for schedule, seen in due_times.items():
        for due in range(min(seen), int(ledger[Healed][-1].at), TICK_S):
            if due not in seen:
                yield f"{schedule} has no run for {due}"


# -- nothing leaks


def resources_level_off(ledger: Ledger) -> Iterator[str]:
    """Compare the upper quartile of one period with the lower quartile of the next, because usage fluctuates.

    This detects steady growth of more than about 5% per period.
    """
    for name, (earlier, later) in final_windows(ledger).items():
        for resource, slack in SLACK.items():
            _, _, before = quantiles(getattr(sample, resource) for sample in earlier)
            after, _, _ = quantiles(getattr(sample, resource) for sample in later)
            if after > MAX_GROWTH * before + slack:
                yield f"{resource} of {name} grew from {before:.0f} to {after:.0f}"


def final_windows(ledger: Ledger) -> dict[str, tuple[list[Sample], list[Sample]]]:
    """Return the samples of each process tree in the last two periods of `WINDOW_S`."""
    windows: dict[str, tuple[list[Sample], list[Sample]]] = defaultdict(lambda: ([], []))
    for sample in ledger[Sample]:
        age_s = ledger[Healed][-1].at - sample.at
        earlier, later = windows[sample.name]
        if age_s < WINDOW_S:
            later.append(sample)
        elif age_s < 2 * WINDOW_S:
            earlier.append(sample)
    return windows


SAFETY: tuple[Check, ...] = (
    outcomes_are_correct,
    effects_are_correct,
    steps_keep_their_results,
    keys_create_one_task,
    due_times_create_one_task,
    rollbacks_create_no_task,
    delays_are_respected,
    sleeps_are_respected,
    at_once_is_respected,
    devices_are_not_overcommitted,
    actor_messages_take_effect_once,
    actor_messages_keep_their_order,
    actor_replies_are_correct,
    nothing_unexpected_happens,
)
"""The checks that must hold at all times."""
LIVENESS: tuple[Check, ...] = (
    operations_have_outcomes,
    operations_have_effects,
    actor_messages_are_handled,
    actor_tasks_are_published,
    no_due_time_is_missed,
)
"""The checks that must hold eventually, after the last fault."""


def _confirmed(ledger: Ledger, kind: str) -> set[str]:
    return {operation.op for operation in ledger[Confirmed] if operation.kind == kind}


def _runs_of(ledger: Ledger, kind: str) -> list[Ran]:
    ops = _confirmed(ledger, kind)
    return [run for run in ledger[Ran] if run.op in ops]


def _conflicts(pairs: Iterable[tuple[Hashable, object]]) -> Iterator[str]:
    """Yield a message for each key that appears with more than one value."""
    first: dict[Hashable, object] = {}
    for key, value in pairs:
        if first.setdefault(key, value) != value:
            yield f"{key} had {first[key]}, and later {value}"
