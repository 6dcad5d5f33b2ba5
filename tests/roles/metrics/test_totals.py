"""The aggregation of telemetry events into counters."""

import itertools
from datetime import UTC, datetime

import pytest

from fogactors.core import ActorExited, ActorStarted, Exit
from fogactors.roles.heartbeat import LoopBlocked
from fogactors.roles.metrics.totals import BOUNDS_S, Totals
from fogactors.roles.sentinel.state import BrokerExited, ClusterChanged
from fogactors.store.outage import StoreOutageEnded, StoreOutageStarted
from fogactors.tasks.events import (
    DeadLetterStored,
    DuplicateResult,
    MessageDeadLettered,
    MessageRetried,
    TaskFinished,
    TaskRejected,
    TaskRequeued,
    TaskStarted,
    WorkerCrashed,
)
from fogactors.wire.messages import PRIORITIES, TaskResult

AT = datetime(2026, 1, 2, tzinfo=UTC)
MESSAGE = {"at": AT, "message_id": "a-1", "name": "t", "error": "x"}
RETRY = MESSAGE | {"attempt": 1, "delay_s": 1.0}


def fact(kind, queue_tier="light", priority="normal", **more):
    return kind(
        at=AT, worker="n/light", task_id="a-1", name="t", queue_tier=queue_tier, priority=priority, attempt=1, **more
    )


def counted(*events):
    totals = Totals()
    for event in events:
        totals.count(event)
    return totals.next()


@pytest.mark.parametrize(("kind", "turns"), [("event", 0), ("actor", 1)])
def test_failures_of_other_kinds_are_not_counted_as_tasks(kind, turns):
    totals = counted(MessageRetried(kind=kind, **RETRY), MessageDeadLettered(kind=kind, reason="failed", **MESSAGE))
    assert (totals.queue_totals, totals.turns_retried, totals.turns_dead_lettered) == ([], turns, turns)


def test_tasks_are_counted_by_tier_and_priority():
    made = counted(
        fact(TaskStarted, wait_s=0.2),
        fact(TaskStarted, wait_s=7000.0),
        fact(TaskFinished, state="succeeded", run_s=0.25),
        fact(TaskFinished, state="succeeded", run_s=0.3),
        MessageRetried(kind="task", **RETRY, queue_tier="light", priority="normal"),
        fact(TaskRequeued, reason="paused"),
        fact(WorkerCrashed, error="x"),
        fact(TaskRejected, reason="bad_arguments", error="x"),
        fact(TaskStarted, "heavy", "high", wait_s=-0.1),
        fact(DuplicateResult),
    )
    normal, high = made.queue_totals
    assert (normal.tier, normal.priority, normal.started) == ("light", "normal", 2)
    assert normal.finished == {"succeeded": 2, "failed": 1}
    assert (normal.retried, normal.requeued, normal.crashed) == (1, 1, 1)
    assert (high.tier, high.priority, high.started, high.finished) == ("heavy", "high", 1, {})
    assert made.duplicates == 1
    # Bounds are inclusive, the last bucket holds larger values, and clock skew cannot make the sum negative.
    assert [normal.wait.counts[3], normal.wait.counts[-1], sum(normal.wait.counts)] == [1, 1, 2]
    assert [normal.run.counts[3], normal.run.counts[4]] == [1, 1]
    assert normal.run.sum_s == pytest.approx(0.55)
    assert (high.wait.counts[0], high.wait.sum_s) == (1, 0.0)
    assert len(normal.wait.counts) == len(BOUNDS_S) + 1 == len(made.bounds_s) + 1


def test_dead_letters_are_counted_by_reason():
    made = counted(
        *(
            DeadLetterStored(at=AT, worker="w", dead_letter_id="1", reason=each)
            for each in ("failed", "failed", "expired")
        )
    )
    assert made.dead_letters == {"failed": 2, "expired": 1}


def unavailable(worker):
    return StoreOutageStarted("timeout", "results", worker)


def recovered(worker):
    return StoreOutageEnded(1.0, "results", worker)


def test_store_is_unavailable_if_any_executor_reports_it():
    assert counted(unavailable("n/light")).store_unavailable
    assert counted(unavailable("n/light"), unavailable("n/heavy"), recovered("n/light")).store_unavailable
    assert not counted(unavailable("n/light"), recovered("n/light")).store_unavailable


def test_executor_exit_clears_its_store_status():
    ended = ActorExited(path="fogactors/tier-executor-light/executor", at=0.0, incarnation=1, exit=Exit("killed"))
    assert not counted(unavailable("n/light"), ended).store_unavailable
    assert counted(unavailable("n/heavy"), ended).store_unavailable


HEARTBEAT_LOST = StoreOutageStarted("timeout", "heartbeat", "n")


def test_store_is_unavailable_while_heartbeats_fail():
    assert counted(HEARTBEAT_LOST).store_unavailable
    assert counted(HEARTBEAT_LOST, unavailable("n/light"), recovered("n/light")).store_unavailable
    assert not counted(HEARTBEAT_LOST, StoreOutageEnded(1.0, "heartbeat", "n")).store_unavailable
    ended = ActorExited(path="fogactors/heartbeat/beat", at=0.0, incarnation=1, exit=Exit("killed"))
    assert not counted(HEARTBEAT_LOST, ended).store_unavailable


def test_event_loop_blocks_are_counted():
    assert counted(LoopBlocked(at=AT, node="n", blocked_s=31.0, task_name="t", location="f:1")).loop_blocks == 1


def test_known_tiers_have_counters_before_first_task():
    queue_totals = Totals(("light", "heavy")).next().queue_totals
    assert {(lane.tier, lane.priority) for lane in queue_totals} == set(
        itertools.product(("light", "heavy"), PRIORITIES)
    )
    assert {(lane.started, sum(lane.wait.counts)) for lane in queue_totals} == {(0, 0)}


def test_every_actor_start_after_the_first_counts_as_restart():
    started = [ActorStarted(path="a", at=0.0, incarnation=n, duration_s=0.0) for n in (1, 2, 3)]
    assert counted(*started).restarts == 2


def test_reports_are_numbered_and_unrelated_events_are_ignored():
    totals = Totals()
    totals.count(TaskResult(task_id="a", name="t", state="failed", finished=AT))
    first, second = totals.next(), totals.next()
    assert (first.seq, second.seq, first.incarnation) == (1, 2, second.incarnation)
    assert first.queue_totals == []
    assert Totals().next().incarnation != first.incarnation


def change(what, on, about="rabbit@b", detail=""):
    return ClusterChanged(at=AT, broker="rabbit@a", condition=what, active=on, member=about, detail=detail)


def test_only_active_cluster_conditions_are_counted():
    seen = (
        change("node_down", True),
        change("node_down", True, "rabbit@c"),
        change("alarm", True, detail="memory"),
        change("alarm", True, detail="disk"),
        change("alarm", False, detail="memory"),
    )
    assert counted(*seen).cluster == {"node_down": 2, "alarm": 1}
    assert counted(*seen, change("node_down", False), change("node_down", False, "rabbit@c")).cluster == {"alarm": 1}
    ended = ActorExited(path="fogactors/node-sentinel/watcher", at=0.0, incarnation=1, exit=Exit("killed"))
    assert counted(*seen, ended).cluster == {}


def test_unexpected_server_exits_are_counted():
    assert counted(BrokerExited(at=AT, broker="rabbit@a", code=-9)).broker_exits == 1
