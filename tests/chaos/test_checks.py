"""Test that each check detects a violation, and that its exemptions are no broader than the guarantees allow."""

from typing import get_args

import pytest

from tests.chaos import checks
from tests.chaos.faults import SLOTS, is_internal_error, plan_faults, timeout_of
from tests.chaos.ledger import (
    Alive,
    Cancelled,
    Deduplicated,
    Exited,
    Fault,
    FaultKind,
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


def run(task, task_id, at, *, seconds=0.0, node="worker-1", **fields):
    name = f"{task_id} {node} {at}"
    return [Started(name, task, task_id, node, **fields, at=at), Alive(name, at=at + seconds)]


def fault(kind, target, since, until, node="worker-1"):
    return Fault(kind, node, target, since, at=until)


def violated(*entries):
    """Return the checks that fail for a correct ledger with additional entries."""
    correct = [
        Submitted("good", ["succeeded"], 2, not_before=5),
        *run("plain", "good", 5),
        Finished("good", "succeeded", 2),
        *[FlowReturned("f.flow.1", "first"), ResultSeen("f.flow.2", "first")] * 2,
        HandlersDue("f.flow", {"outer": 2}),
        *(HandlerRan("f.flow", "outer", task_id) for task_id in ("first", "second", "second")),
        Deduplicated(1, "holder", since=1, at=1),
        Deduplicated(1, "holder", since=2, at=2),
        Finished("holder", "failed", recorded=10, at=11),
        Deduplicated(1, "successor", since=12, at=12),
        Published(1),
        Handled(1),
        Healed(at=100),
        *run("tick", "tick-100", 101, key=100),
        *run("slow_tick", "slow-100", 101),
        *run("added_tick", "added-100", 101),
        Snapshot(["holder"], queues={"work.chaos": 0, "dlq.parked": 3}, permanent_keys=["fog:cancelled"], at=102),
    ]
    ledger = Ledger([*correct, *entries])
    return [check for check in checks.ALL if list(check(ledger))]


BAD_LEDGERS = [
    (checks.outcomes_are_correct, [Submitted("a", ["succeeded"]), Finished("a", "worker_lost"), *run("plain", "a", 1)]),
    (checks.outcomes_are_correct, [Submitted("good", ["succeeded"], 3)]),
    (checks.outcomes_are_correct, [Submitted("a", ["succeeded"], 2), Finished("a", "succeeded", 2)]),
    (checks.outcomes_are_correct, [Cancelled("good", since=4, at=4)]),
    (checks.outcomes_never_change, [Finished("good", "succeeded", 2, recorded=9)]),
    (checks.steps_keep_their_results, [StepReturned("a", "first"), StepReturned("a", "second")]),
    (checks.unique_arguments_create_one_task, run("unique", "a", 1) + run("unique", "b", 2)),
    (checks.unique_keys_are_held_until_failure, [Deduplicated(1, "early", since=3, at=3)]),
    (checks.unique_keys_are_held_until_failure, [Deduplicated(1, "holder", since=11.5, at=11.5)]),
    (checks.due_times_create_one_task, run("tick", "another", 102, key=100)),
    (checks.attempts_are_limited, run("flaky", "a", 1, attempt=4)),
    (checks.delays_are_respected, run("plain", "good", 3)),
    (checks.one_returned_flow_runs, [FlowReturned("f.flow.1", "second")]),
    (checks.resumed_flows_keep_their_results, [ResultSeen("f.flow.2", "second")]),
    (checks.stopped_chains_do_not_continue, run("after_stop", "f.flow.3", 1)),
    (checks.failures_create_one_handler_task, [HandlerRan("f.flow", "outer", "third")]),
    (checks.failures_create_one_handler_task, [HandlerRan("f.flow", "unaffected", "third")]),
    (checks.cancelled_flows_run_no_handlers, [Finished("a.flow", "cancelled"), HandlerRan("a.flow", "outer", "b")]),
    (checks.cancelled_tasks_do_not_start, [Cancelled("a.flow", since=1, at=1), *run("plain", "a.flow.2", 7)]),
    (checks.capacity_is_respected, [each for n in range(SLOTS + 1) for each in run("plain", f"a{n}", 1, seconds=1)]),
    (checks.redeliveries_join_running_attempts, run("lengthy", "a", 1, seconds=3) + run("lengthy", "a", 2)),
    (checks.at_once_is_respected, run("one_thread", "a", 1, seconds=3) + run("one_thread", "b", 2, node="worker-2")),
    (checks.rate_is_respected, [each for n in range(30) for each in run("rated", f"a{n}", n / 6)]),
    (checks.scheduled_runs_do_not_overlap, run("slow_tick", "a", 1, seconds=3) + run("slow_tick", "b", 2)),
    (checks.processes_exit_cleanly, [Exited("reaper", None, 0)]),
    (checks.processes_exit_cleanly, [Exited("reaper", "term", 5)]),
    (checks.no_unexpected_errors, [Unexpected("client", "KeyError")]),
    (checks.confirmed_tasks_finish, [Submitted("a", ["succeeded"])]),
    (checks.confirmed_events_are_handled, [Published(2)]),
    (checks.error_handlers_run, [HandlersDue("a.flow", {"outer": 2}), *[HandlerRan("a.flow", "outer", "b")] * 2]),
    (checks.failed_tasks_have_dead_letters, [Finished("a", "failed")]),
    (checks.schedules_continue, [Healed(at=101.5)]),
    (checks.no_due_time_is_missed, run("tick", "tick-96", 97, key=96)),
    (checks.queues_are_empty, [Snapshot(["holder"], queues={"retry.4": 1})]),
    (checks.keys_expire, [Snapshot(["holder"], permanent_keys=["fog:result:a"])]),
]


def test_correct_ledger_has_no_violations():
    assert not violated()


@pytest.mark.parametrize(("check", "entries"), BAD_LEDGERS, ids=[check.__name__ for check, _ in BAD_LEDGERS])
def test_each_invariant_check_detects_a_sample_violation(check, entries):
    assert violated(*entries) == [check]


def test_every_check_is_tested_with_a_violation():
    assert {check for check, _ in BAD_LEDGERS} == set(checks.ALL)


@pytest.mark.parametrize(
    ("resumed", "is_exempt"),
    [
        pytest.param(Resumed("a.flow", since=2, at=2), True, id="between the runs"),
        pytest.param(Resumed("a.flow", since=2, at=4), True, id="late reply"),
        pytest.param(Resumed("a.flow", since=0, at=0), False, id="before both runs"),
        pytest.param(Resumed("a.flow", since=4, at=4), False, id="after both runs"),
        pytest.param(Resumed("b.flow", since=2, at=2), False, id="another flow"),
    ],
)
def test_step_may_overlap_itself_only_if_its_flow_was_resumed(resumed, is_exempt):
    runs = run("signed", "a.flow.1", 1, seconds=4) + run("signed", "a.flow.1", 3)
    assert violated(*runs, resumed) == ([] if is_exempt else [checks.redeliveries_join_running_attempts])


@pytest.mark.parametrize(
    ("faults", "is_exempt"),
    [
        pytest.param([fault("down", "broker", 9, 12), fault("down", "store", 9, 30)], True, id="both servers"),
        pytest.param([fault("freeze", "process", 9, 29)], True, id="frozen"),
        pytest.param([fault("stall", "broker", 9, 29)], True, id="unaware of the outage"),
        pytest.param([fault("kill", "process", 9, 25), fault("down", "store", 20, 35)], True, id="new without store"),
        pytest.param([fault("kill", "process", 9, 29)], False, id="new with store"),
        pytest.param([fault("down", "broker", 9, 29)], False, id="only the broker"),
        pytest.param([fault("down", "store", 9, 35)], False, id="only the store"),
        pytest.param([fault("down", "broker", 9, 29), fault("down", "store", 20, 35)], False, id="store fails later"),
        pytest.param([fault("down", "broker", 9, 29), fault("down", "store", 9, 20)], False, id="store recovers"),
        pytest.param([fault("cut", "broker", 20, 20), fault("down", "store", 9, 35)], False, id="broker fails later"),
        pytest.param([fault("freeze", "process", 9, 29, "worker-2")], False, id="another worker"),
    ],
)
def test_cancelled_task_may_start_only_on_worker_that_missed_the_cancellation(faults, is_exempt):
    found = violated(Cancelled("a", since=10, at=10), *run("plain", "a", 30), *faults)
    assert found == ([] if is_exempt else [checks.cancelled_tasks_do_not_start])


@pytest.mark.parametrize(
    ("task", "frozen_s", "is_exempt"), [("one_thread", 8, True), ("one_thread", 1, False), ("one_process", 8, False)]
)
def test_concurrency_check_allows_overlap_after_long_freeze_except_for_process_tasks(task, frozen_s, is_exempt):
    runs = run(task, "a", 10, seconds=9) + run(task, "b", 18, node="worker-2")
    found = violated(*runs, fault("freeze", "process", 10.1, 10.1 + frozen_s))
    assert found == ([] if is_exempt else [checks.at_once_is_respected])


@pytest.mark.parametrize(
    ("timeout", "during", "is_exempt"),
    [
        ("stop", fault("freeze", "process", 10, 29), True),
        ("start", fault("stall", "broker", 10, 35), True),
        ("stop", fault("stall", "broker", 10, 35), False),
        ("start", fault("stall", "store", 10, 35), False),
        ("start", fault("freeze", "process", 10, 20), False),
        (None, fault("freeze", "process", 10, 29), False),
    ],
)
def test_supervisor_timeout_is_allowed_only_if_a_fault_made_it_unavoidable(timeout, during, is_exempt):
    found = violated(Unexpected("worker-1", "timed out", timeout, at=30), during)
    assert found == ([] if is_exempt else [checks.no_unexpected_errors])


def test_kill_is_start_timeout_only_if_later_error_names_actor():
    killed = {"actor": "worker/control", "exit": "killed"}
    exited = {"actor": "worker-process-1/process", "exit": "failed"}
    own, other = (exited | {"error": f"worker/{name} did not start within 10 s"} for name in ("control", "events"))
    assert timeout_of(killed, [killed, other, own]) == "start"
    assert timeout_of(killed, [other]) == "stop"
    assert timeout_of(killed, []) == "stop"


def test_actor_crash_is_an_internal_error_unless_caused_by_outage():
    line = {"level": "warning", "event": "ActorExited"}
    assert is_internal_error(line | {"error": "RuntimeError: invalid transition"})
    assert not is_internal_error(line | {"error": "BusUnavailable: the connection to the broker was lost"})


def test_plan_is_repeatable_and_includes_every_kind_of_fault():
    plan = list(plan_faults(1, 15, [1, 2]))
    assert plan == list(plan_faults(1, 15, [1, 2])) != list(plan_faults(2, 15, [1, 2]))
    assert {each.kind for each in plan} == set(get_args(FaultKind))
