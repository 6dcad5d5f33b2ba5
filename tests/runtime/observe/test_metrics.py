"""Test `/metrics` by scraping it as Prometheus does."""

import urllib.request
from datetime import UTC, datetime
from typing import get_args

import msgspec
import pytest
from prometheus_client.parser import text_string_to_metric_families

from docs.reference_pages.metrics import all_families
from fogactors.errors import ConfigError
from fogactors.roles.metrics.reports import Backlogs, Reports
from fogactors.roles.metrics.tasks import BOUNDS_S, new_histogram
from fogactors.roles.metrics.totals import Totals
from fogactors.runtime.observe.metrics import serve_metrics
from fogactors.wire.monitoring import (
    ActorCounts,
    ClusterCondition,
    Histogram,
    LimitBacklog,
    Load,
    NodeMetrics,
    NodeState,
    ProcessTotals,
    QueueTotals,
    StoreMemory,
    TaskTotals,
    UplinkReport,
)
from tests.support.errors import raises

AT = datetime(2026, 1, 2, tzinfo=UTC)

FULL = NodeMetrics(
    node="edge-1",
    role="up",
    at=AT,
    window_s=10.0,
    cpu_percent=12.5,
    memory_used_mb=100,
    memory_total_mb=1000,
    load1=0.75,
    clock_skew_s=3600.5,
    tiers=[Load(tier="light", cpu=0.5, memory_mb=512, cpu_used=0.25, memory_used_mb=64, running=1, waiting=2)],
    process=ProcessTotals(
        id=7,
        incarnation="a",
        seq=1,
        resident_mb=60,
        store_unavailable=True,
        stopped=True,
        restarts=1,
        loop_blocks=6,
        runs_missed=8,
        runs_skipped=9,
        turns=10,
        turns_retried=11,
        turns_dead_lettered=12,
        actors={"shop/Cart": ActorCounts(stored=4, ready=3, blocked=7, retrying=1, blocked_outboxes=5)},
        duplicates=2,
        dead_letters={"failed": 3},
        queues={"dlq": 4},
        store_memory=StoreMemory(
            used=5, limit=10, pressure=0.5, kinds={"flows": 1}, limits={"flows": 4}, has_flow_backpressure=True
        ),
        limits=(
            LimitBacklog(
                service="shop",
                task="mail",
                waiting=12,
                suspended={"work.shop": 4},
                wait_s=720.0,
                keep_latest=1,
                replaced=3,
            ),
        ),
        nodes=(
            NodeState(
                name="north", at=AT, is_lost=True, round_trip_s=0.1, uplink=UplinkReport(size=9, overflowed_at=AT)
            ),
        ),
        bounds_s=[0.005, 0.5],
        queue_totals=[
            QueueTotals(
                tier="light",
                priority="low",
                started=6,
                finished={"succeeded": 2, "failed": 1},
                retried=3,
                requeued=4,
                crashed=5,
                wait=Histogram(counts=[1, 2, 3], sum_s=9.5),
                run=Histogram(counts=[0, 2, 1], sum_s=1.5),
            )
        ],
    ),
)


SENTINEL = NodeMetrics(
    node="rabbitmq1",
    role="node-sentinel",
    at=AT,
    window_s=10.0,
    process=ProcessTotals(id=7, incarnation="a", seq=1, cluster={"alarm": 2}, broker_exits=1),
)


def add_problems_and_tasks(reports: Reports) -> None:
    """Add the series that `FULL` and `SENTINEL` lack."""
    reports.problems.update({("no_worker", "critical"): 1}, valid_s=600, backlogs=Backlogs({"work.shop": 3}))
    tasks = [TaskTotals(service="shop", name="shop.charge", run=new_histogram())]
    process = ProcessTotals(id=8, incarnation="a", seq=1, bounds_s=list(BOUNDS_S), tasks=tasks)
    assert reports.take(NodeMetrics(node="n", role="tier-executor", at=AT, window_s=1.0, process=process)) == "accepted"


@pytest.fixture
def reports():
    return Reports(("light",), ("dlq",))


@pytest.fixture
def scrape(reports):
    server = serve_metrics("127.0.0.1", 0, reports)

    def scrape():
        with urllib.request.urlopen(f"http://127.0.0.1:{server.address[1]}/metrics", timeout=5) as answer:
            families = list(text_string_to_metric_families(answer.read().decode()))
        return {
            (sample.name, *(value for _, value in sorted(sample.labels.items()))): sample.value
            for family in families
            for sample in family.samples
        }, families

    yield scrape
    server.close()


def test_every_report_value_is_exported_as_series(reports, scrape):
    assert reports.take(FULL) == "accepted"
    samples = {key: value for key, value in scrape()[0].items() if value}
    node, process = ("edge-1",), ("edge-1", "7", "up")  # label values, ordered by label name
    tier, lane = ("edge-1", "7", "up", "light"), ("edge-1", "low", "7", "up", "light")
    age = samples.pop(("fogactors_report_age_seconds", *process))
    assert 0 <= age < 60
    mib = 1 << 20
    assert samples == {
        ("fogactors_actor_turns_total", *process): 10,
        ("fogactors_actor_turns_retried_total", *process): 11,
        ("fogactors_actor_dead_letters_total", *process): 12,
        ("fogactors_actors_stored", "shop/Cart"): 4,
        ("fogactors_actors_ready", "shop/Cart"): 3,
        ("fogactors_actors_blocked", "shop/Cart"): 2,
        ("fogactors_actors_blocked_outboxes", "shop/Cart"): 5,
        ("fogactors_actors_retrying", "shop/Cart"): 1,
        ("fogactors_node_lost", "north"): 1,
        ("fogactors_node_last_contact_timestamp_seconds", "north"): AT.timestamp(),
        ("fogactors_node_round_trip_seconds", "north"): 0.1,
        ("fogactors_uplink_backlog_bytes", "north"): 9,
        ("fogactors_uplink_overflow_timestamp_seconds", "north"): AT.timestamp(),
        ("fogactors_limit_waiting_tasks", "shop", "mail"): 12,
        ("fogactors_limit_wait_seconds", "shop", "mail"): 720,
        ("fogactors_suspended_tasks", "work.shop"): 4,
        ("fogactors_limit_replaced_tasks_total", "shop", "mail"): 3,
        ("fogactors_store_used_bytes",): 5,
        ("fogactors_store_limit_bytes",): 10,
        ("fogactors_store_pressure",): 0.5,
        ("fogactors_store_backpressure",): 1,
        ("fogactors_store_retention_seconds",): float("inf"),
        ("fogactors_store_data_bytes", "flows"): 1,
        ("fogactors_store_data_limit_bytes", "flows"): 4,
        ("fogactors_node_cpu_percent", *node): 12.5,
        ("fogactors_node_load1", *node): 0.75,
        ("fogactors_node_clock_skew_seconds", *node): 3600.5,
        ("fogactors_node_memory_bytes", *node): 1000 * mib,
        ("fogactors_node_memory_used_bytes", *node): 100 * mib,
        ("fogactors_queue_messages", "dlq"): 4,
        ("fogactors_process_resident_bytes", *process): 60 * mib,
        ("fogactors_store_unavailable", *process): 1,
        ("fogactors_process_stopped", *process): 1,
        ("fogactors_loop_blocks_total", *process): 6,
        ("fogactors_runs_dropped_total", "edge-1", "7", "missed", "up"): 8,
        ("fogactors_runs_dropped_total", "edge-1", "7", "skipped", "up"): 9,
        ("fogactors_actor_restarts_total", *process): 1,
        ("fogactors_duplicate_results_total", *process): 2,
        ("fogactors_dead_letters_total", "edge-1", "7", "failed", "up"): 3,
        ("fogactors_tier_cpu_cores", *tier): 0.5,
        ("fogactors_tier_cpu_used_cores", *tier): 0.25,
        ("fogactors_tier_memory_bytes", *tier): 512 * mib,
        ("fogactors_tier_memory_used_bytes", *tier): 64 * mib,
        ("fogactors_tier_running_tasks", *tier): 1,
        ("fogactors_tier_waiting_tasks", *tier): 2,
        ("fogactors_tasks_started_total", *lane): 6,
        ("fogactors_tasks_finished_total", "edge-1", "low", "7", "up", "succeeded", "light"): 2,
        ("fogactors_tasks_finished_total", "edge-1", "low", "7", "up", "failed", "light"): 1,
        ("fogactors_tasks_retried_total", *lane): 3,
        ("fogactors_tasks_requeued_total", *lane): 4,
        ("fogactors_worker_crashes_total", *lane): 5,
        # Buckets are cumulative.
        ("fogactors_task_wait_seconds_bucket", "0.005", *lane): 1,
        ("fogactors_task_wait_seconds_bucket", "0.5", *lane): 3,
        ("fogactors_task_wait_seconds_bucket", "+Inf", *lane): 6,
        ("fogactors_task_wait_seconds_count", *lane): 6,
        ("fogactors_task_wait_seconds_sum", *lane): 9.5,
        ("fogactors_task_run_seconds_bucket", "0.5", *lane): 2,
        ("fogactors_task_run_seconds_bucket", "+Inf", *lane): 3,
        ("fogactors_task_run_seconds_count", *lane): 3,
        ("fogactors_task_run_seconds_sum", *lane): 1.5,
        ("fogactors_sink_reports_total", "accepted"): 1,
    }


def test_counters_start_at_zero_before_first_event(reports, scrape):
    """Prometheus's `increase()` ignores the first value of a series, so an alert would miss the first event."""
    limits = (LimitBacklog(service="shop", task="mail", waiting=0, keep_latest=1),)
    first = msgspec.structs.replace(Totals(["light"]).next(), id=7, incarnation="a")
    first = msgspec.structs.replace(first, store_memory=FULL.process.store_memory, limits=limits)
    new = msgspec.structs.replace(FULL, process=first)
    assert reports.take(new) == "accepted"
    before = scrape()[0]
    assert (
        reports.take(msgspec.structs.replace(FULL, process=msgspec.structs.replace(FULL.process, seq=2))) == "accepted"
    )
    counted = {key for key, value in scrape()[0].items() if value and key[0].endswith(("_total", "_count"))}
    assert {before[key] for key in counted} == {0, 1}  # 1: the report itself


def test_every_cluster_condition_is_exported_as_a_metric(reports, scrape):
    assert reports.take(SENTINEL) == "accepted"
    samples, _ = scrape()
    facts = {key[1]: value for key, value in samples.items() if key[0] == "fogactors_cluster_conditions"}
    assert facts == dict.fromkeys(get_args(ClusterCondition), 0) | {"alarm": 2}
    assert samples["fogactors_broker_exits_total", "rabbitmq1", "7", "node-sentinel"] == 1


def test_reference_generator_finds_every_served_series(reports, scrape):
    reports.take(FULL)
    reports.take(SENTINEL)
    add_problems_and_tasks(reports)
    _, families = scrape()
    assert sorted(family.name for family in families) == [family.name for family in all_families()]


def test_latest_process_report_determines_node_metrics(reports, scrape):
    class Clock:
        now = 0.0

    kept = Reports((), ("dlq",), clock=lambda: Clock.now)

    def take(id, cpu, ready):  # noqa: A002
        process = ProcessTotals(id=id, incarnation=str(id), seq=int(Clock.now) + 1, queues={"dlq": ready})
        kept.take(NodeMetrics(node="n", role="dlq-reaper", at=AT, window_s=1.0, cpu_percent=cpu, process=process))

    from fogactors.runtime.observe.metrics import ReportsCollector

    def seen():
        samples = [sample for family in ReportsCollector(kept).collect() for sample in family.samples]
        return {sample.name: sample.value for sample in samples if "cpu" in sample.name or "queue" in sample.name}

    take(2, 20.0, 2)
    Clock.now = 1.0
    take(1, 10.0, 1)
    assert seen() == {"fogactors_node_cpu_percent": 10.0, "fogactors_queue_messages": 1}
    Clock.now = 2.0
    take(2, 30.0, 3)
    assert seen() == {"fogactors_node_cpu_percent": 30.0, "fogactors_queue_messages": 3}


def test_sink_without_reports_serves_its_own_counters(scrape):
    samples, _ = scrape()
    assert {name for name, *_ in samples} == {"fogactors_sink_reports_total"}


def test_outdated_problem_counts_are_not_exported(reports, scrape):
    series = ("fogactors_problem", "no_worker", "critical")
    reports.problems.update({series[1:]: 0}, valid_s=600)
    assert scrape()[0][series] == 0
    reports.problems.update({series[1:]: 0}, valid_s=0)
    assert series not in scrape()[0]


def test_port_in_use_raises_one_line_error(reports):
    server = serve_metrics("127.0.0.1", 0, reports)
    try:
        with raises(ConfigError, "[metrics]", "127.0.0.1"):
            serve_metrics("127.0.0.1", server.address[1], reports)
    finally:
        server.close()
    serve_metrics("127.0.0.1", server.address[1], reports).close()  # the port is released immediately
