"""Test the metrics by service and task, from a process's events to the sink's sums."""

from datetime import UTC, datetime

import pytest

from fogactors.roles.metrics.reports import Reports
from fogactors.roles.metrics.tasks import FIRST_REPORTS, MAX_PROCESS_TASKS, MAX_SINK_TASKS, OTHER
from fogactors.roles.metrics.totals import Totals
from fogactors.tasks.events import BatchStarted, TaskFinished, TaskRejected, TaskStarted
from fogactors.wire.codec import decode, encode
from fogactors.wire.monitoring import NodeMetrics

AT = datetime(2026, 1, 2, tzinfo=UTC)
TASK = {
    "at": AT,
    "worker": "n",
    "task_id": "t",
    "service": "shop",
    "queue_tier": "light",
    "priority": "normal",
    "attempt": 1,
}
CHARGE = ("shop", "charge")


class Worker:
    def __init__(self, node: str = "n") -> None:
        self.node = node
        self.totals = Totals()

    def run(self, name: str = "charge", times: int = 1) -> None:
        for _ in range(times):
            self.totals.count(TaskStarted(**TASK, name=name, wait_s=0.0))
            self.totals.count(TaskFinished(**TASK, name=name, state="succeeded", run_s=2.0))

    def report(self, sink: Reports, times: int = 1, *, is_last: bool = False) -> None:
        for _ in range(times):
            process = self.totals.next()
            process.stopped = is_last
            report = NodeMetrics(node=self.node, role="tier-executor", at=AT, window_s=1.0, process=process)
            assert sink.take(decode(encode(report), NodeMetrics)) == "accepted"


@pytest.fixture
def sink() -> Reports:
    return Reports(("light",), ())


def finished(sink: Reports) -> dict[tuple[str, str], int]:
    return {(row.service, row.name): sum(row.finished.values()) for row in sink.tasks.rows()}


def test_new_series_starts_at_zero(sink):
    worker = Worker()
    worker.run()
    worker.report(sink)
    assert finished(sink) == {CHARGE: 0}
    worker.report(sink, times=2)
    assert finished(sink) == {CHARGE: 1}


def test_sums_include_processes_that_have_exited(sink):
    for node in ("a", "b", "a"):
        worker = Worker(node)
        worker.run(times=2)
        worker.report(sink)
        worker.run()
        worker.report(sink, is_last=True)
    [row] = sink.tasks.rows()
    assert (row.finished, sum(row.run.counts), row.run.sum_s) == ({"succeeded": 9}, 9, 18.0)


def test_restarted_sink_counts_only_later_tasks(sink):
    worker = Worker()
    worker.run(times=50)
    worker.report(Reports(("light",), ()), times=FIRST_REPORTS)
    worker.report(sink)
    worker.run()
    worker.report(sink)
    assert finished(sink) == {CHARGE: 1}


def test_tasks_that_ran_during_an_outage_are_counted():
    now = [0.0]
    sink = Reports(("light",), (), clock=lambda: now[0])
    worker = Worker()
    worker.run()
    worker.report(sink, times=FIRST_REPORTS)
    worker.run(times=5)
    now[0] = 600.0
    Worker("another").report(sink)
    worker.report(sink)
    assert finished(sink) == {CHARGE: 6}


def test_first_task_of_a_long_idle_process_is_counted(sink):
    worker = Worker()
    worker.report(sink, times=10)
    worker.run("charge")
    worker.report(sink, times=2)
    assert list(finished(sink).values()) == [1]


def test_names_that_never_started_create_no_series(sink):
    worker = Worker()
    worker.totals.count(TaskRejected(**TASK, name="unknown", reason="rejected", error=""))
    worker.totals.count(TaskFinished(**TASK, name="invented", state="expired", run_s=0.0))
    worker.report(sink, times=2)
    assert finished(sink) == {OTHER: 2}


def test_process_counts_excess_names_as_other(sink):
    worker = Worker()
    worker.run("x" * 5000)
    for number in range(MAX_PROCESS_TASKS + 7):
        worker.run(f"task{number}")
    worker.report(sink, times=2)
    assert (len(finished(sink)), finished(sink)[OTHER]) == (MAX_PROCESS_TASKS + 1, 8)


def test_sink_counts_excess_names_as_other(sink):
    for node in range(MAX_SINK_TASKS // MAX_PROCESS_TASKS + 1):
        worker = Worker(f"n{node}")
        for number in range(MAX_PROCESS_TASKS):
            worker.run(f"task{node}.{number}")
        worker.report(sink, times=2)
    assert (len(finished(sink)), finished(sink)[OTHER]) == (MAX_SINK_TASKS + 1, MAX_PROCESS_TASKS)


def test_batch_sizes_of_all_processes_are_summed(sink):
    for node in ("a", "b"):
        worker = Worker(node)
        worker.run()
        for size in (1, 3, 4, 10_000):
            worker.totals.count(BatchStarted(**TASK, name="charge", size=size))
            worker.report(sink, times=2)
    [row] = sink.tasks.rows()
    assert (row.batch_counts[:3], row.batch_counts[-1], row.batch_items) == ([2, 0, 4], 2, 20_016)
