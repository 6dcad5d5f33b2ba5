"""The checker of the soak test, and a short run of the test itself."""

import subprocess
import sys

import pytest
from msgspec.structs import replace

from bench.soak import checks
from bench.soak.ledger import (
    FILE_BYTES,
    Committed,
    Confirmed,
    Entry,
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
from tests.support.cache import ROOT

ALL_CHECKS = (*checks.SAFETY, *checks.LIVENESS, checks.resources_level_off)
HEALED_AT = 3600


def confirmed(kind: str) -> Confirmed:
    """Return the confirmation of an operation that is named after its kind."""
    return Confirmed(kind, kind, since=0)


def succeeded(op: str) -> Finished:
    return Finished(op, "succeeded", digest(content(op)))


def ran(op: str, task: str, value: str = "", since: float = 10, until: float = 11) -> Ran:
    return Ran(op, task, "center", since, value, at=until)


def samples(earlier_mib: float, later_mib: float) -> list[Sample]:
    sample = Sample("center", memory_mib=earlier_mib, descriptors=50, disk_mib=10, at=HEALED_AT - checks.WINDOW_S - 1)
    return [sample, replace(sample, memory_mib=later_mib, at=HEALED_AT - 1)] * 2


OVERLAP = [ran("a", "exclusive", "key", since=10, until=12), ran("b", "exclusive", "key", since=11, until=13)]
VIOLATIONS: dict[checks.Check, list[Entry]] = {
    checks.outcomes_are_correct: [confirmed("task"), Finished("task", "succeeded", digest(b"other data"))],
    checks.effects_are_correct: [confirmed("event"), ran("event", "handle", digest(b"other data"))],
    checks.steps_keep_their_results: [
        *(confirmed("steps"), succeeded("steps")),
        *(ran("steps", "stepped", "first"), ran("steps", "stepped", "second")),
    ],
    checks.keys_create_one_task: [
        *(confirmed("keyed"), succeeded("keyed")),
        *(ran("keyed", "in_loop", "first"), ran("keyed", "in_loop", "second")),
    ],
    checks.due_times_create_one_task: [Ticked("hub", HEALED_AT, "first"), Ticked("hub", HEALED_AT, "second")],
    checks.rollbacks_create_no_task: [confirmed("rollback"), ran("rollback", "in_loop")],
    checks.delays_are_respected: [confirmed("delayed"), succeeded("delayed"), ran("delayed", "in_loop", since=1)],
    checks.sleeps_are_respected: [ran("waits", "waiting", since=10, until=11)],
    checks.at_once_is_respected: OVERLAP,
    checks.devices_are_not_overcommitted: [replace(run, task="on_device") for run in OVERLAP],
    checks.actor_messages_take_effect_once: [Committed("a", "actor", 1), Committed("a", "actor", 2)],
    checks.actor_messages_keep_their_order: [
        confirmed("tells"),
        *(Committed("tells", "actor", 1), Committed("tells first", "actor", 2)),
    ],
    checks.actor_replies_are_correct: [
        confirmed("ask"),
        Committed("ask", "actor", 1),
        Finished("ask", "succeeded", "2"),
    ],
    checks.nothing_unexpected_happens: [Unexpected("center", "exited with code 1")],
    checks.operations_have_outcomes: [confirmed("flow")],
    checks.operations_have_effects: [confirmed("reading")],
    checks.actor_messages_are_handled: [confirmed("tells"), Committed("tells", "actor", 1)],
    checks.actor_tasks_are_published: [Committed("a", "actor", 2)],
    checks.no_due_time_is_missed: [Ticked("hub", HEALED_AT - 10, "first")],
    checks.resources_level_off: samples(100, 120),
}


def failing_checks(*entries: Entry) -> list[checks.Check]:
    ledger = Ledger([*entries, Healed(at=HEALED_AT)])
    return [check for check in ALL_CHECKS if list(check(ledger))]


@pytest.mark.parametrize("check", ALL_CHECKS, ids=lambda check: check.__name__)
def test_each_check_finds_its_violation(check: checks.Check):
    assert failing_checks(*VIOLATIONS[check]) == [check]


def test_correct_ledger_passes():
    result = Finished("file", "succeeded", digest(content("file", FILE_BYTES)[::-1]))
    assert failing_checks(confirmed("file"), result, *samples(100, 104)) == []


def test_failed_task_is_a_violation():
    assert failing_checks(confirmed("task"), Finished("task", "WorkerLost")) == [checks.outcomes_are_correct]


def test_frozen_machine_may_exceed_at_once():
    assert failing_checks(*OVERLAP, Fault("freeze", "center", since=10.5, at=11.5)) == []


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.parametrize("center", ["up", "rabbitmq"])
def test_short_soak_passes(center: str):
    command = [sys.executable, "-m", "bench.soak", center, "--minutes", "3"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
