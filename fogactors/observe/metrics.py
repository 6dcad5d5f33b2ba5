"""`/metrics`: the reports of all processes as series of Prometheus.

`docs/metrics.md` has a table of every series; a test compares the two.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final, get_args

from prometheus_client import CollectorRegistry, MetricsHandler
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from fogactors.errors import ConfigError
from fogactors.messages import (
    ClusterCondition,
    Histogram,
    NodeMetrics,
    Reason,
    TaskState,
    TierLoad,
)
from fogactors.observe.http import Handler, HttpServer
from fogactors.roles.metrics.reports import ReceivedReport, Reports

SENTINEL: Final = "node-sentinel"
MIB: Final = 1 << 20
PROCESS: Final = ("node", "role", "process")
TIER: Final = (*PROCESS, "tier")
QUEUE: Final = (*TIER, "priority")

_NODE_GAUGES: Final[tuple[tuple[str, str, Callable[[NodeMetrics], float]], ...]] = (
    ("cpu_percent", "Of all its cores, since its last report", lambda report: report.cpu_percent),
    ("load1", "Load average of a minute", lambda report: report.load1),
    ("clock_skew_seconds", "Its clock is ahead of the store's", lambda report: report.clock_skew_s),
    ("memory_bytes", "What the node has", lambda report: report.memory_total_mb * MIB),
    ("memory_used_bytes", "What is not available", lambda report: report.memory_used_mb * MIB),
)
_TIER_GAUGES: Final[tuple[tuple[str, str, Callable[[TierLoad], float]], ...]] = (
    ("cpu_cores", "What the tier's tasks share", lambda load: load.cpu),
    ("cpu_used_cores", "What is taken of it", lambda load: load.cpu_used),
    ("memory_bytes", "What the tier's tasks share", lambda load: load.memory_mb * MIB),
    ("memory_used_bytes", "What is taken of it", lambda load: load.memory_used_mb * MIB),
    ("running_tasks", "Tasks that run", lambda load: load.running),
    ("waiting_tasks", "Tasks in hand that wait for room", lambda load: load.waiting),
)


class ReportsCollector(Collector):
    """Makes all series anew at each scrape, so that a process that is gone leaves none.

    A process has all its series from its first report on, with 0 where nothing happened yet: Prometheus' `increase()`
    does not count the first value of a series, so an alarm would miss the first event.
    """

    def __init__(self, reports: Reports) -> None:
        self._reports = reports

    def collect(self) -> Iterator[Metric]:
        alive = self._reports.alive()
        yield from _nodes(alive)
        yield from _processes(alive)
        yield from _tiers(alive)
        yield from _queues(alive)
        age = GaugeMetricFamily("fogactors_report_age_seconds", "Since the last report", labels=PROCESS)
        for seen in alive:
            age.add_metric(seen.labels, self._reports.age_s(seen))
        taken = CounterMetricFamily("fogactors_sink_reports", "Reports that came to this sink", labels=("outcome",))
        for outcome, count in self._reports.counts.items():
            taken.add_metric((outcome,), count)
        yield from (age, taken)


def _nodes(alive: list[ReceivedReport]) -> Iterator[Metric]:
    # Several processes of a node report its load and the same queues: the last report is right.
    in_time = sorted(alive, key=lambda seen: seen.at)
    nodes = {seen.report.node: seen.report for seen in in_time}
    queues = {queue: ready for seen in in_time for queue, ready in seen.process.queues.items()}
    for name, description, value in _NODE_GAUGES:
        family = GaugeMetricFamily(f"fogactors_node_{name}", description, labels=("node",))
        for node, report in sorted(nodes.items()):
            family.add_metric((node,), value(report))
        yield family
    depth = GaugeMetricFamily("fogactors_queue_messages", "Messages that wait", labels=("queue",))
    for queue, ready in sorted(queues.items()):
        depth.add_metric((queue,), ready)
    yield depth


def _processes(alive: list[ReceivedReport]) -> Iterator[Metric]:
    resident = GaugeMetricFamily("fogactors_process_resident_bytes", "Memory of the process", labels=PROCESS)
    unavailable = GaugeMetricFamily(
        "fogactors_store_unavailable", "1: Redis is unavailable to the process", labels=PROCESS
    )
    stopped = GaugeMetricFamily("fogactors_process_stopped", "1: it was stopped in order", labels=PROCESS)
    blocks = CounterMetricFamily("fogactors_loop_blocks", "Times that the event loop was blocked", labels=PROCESS)
    restarts = CounterMetricFamily("fogactors_actor_restarts", "Incarnations after the first", labels=PROCESS)
    duplicates = CounterMetricFamily("fogactors_duplicate_results", "Ends of tasks that had ended", labels=PROCESS)
    dead_letters = CounterMetricFamily("fogactors_dead_letters", "Given up on", labels=(*PROCESS, "reason"))
    dropped = CounterMetricFamily("fogactors_runs_dropped", "Due times without a run", labels=(*PROCESS, "reason"))
    conditions = GaugeMetricFamily(
        "fogactors_cluster_conditions", "How many such conditions are seen", labels=(*PROCESS, "condition")
    )
    exits = CounterMetricFamily("fogactors_broker_exits", "Servers that ended by themselves", labels=PROCESS)
    for seen in alive:
        if seen.report.role == SENTINEL:
            for condition in get_args(ClusterCondition):
                conditions.add_metric((*seen.labels, condition), seen.process.cluster.get(condition, 0))
            exits.add_metric(seen.labels, seen.process.broker_exits)
        resident.add_metric(seen.labels, seen.process.resident_mb * MIB)
        unavailable.add_metric(seen.labels, seen.process.store_unavailable)
        stopped.add_metric(seen.labels, seen.process.stopped)
        blocks.add_metric(seen.labels, seen.process.loop_blocks)
        restarts.add_metric(seen.labels, seen.process.restarts)
        duplicates.add_metric(seen.labels, seen.process.duplicates)
        dropped.add_metric((*seen.labels, "missed"), seen.process.runs_missed)
        dropped.add_metric((*seen.labels, "skipped"), seen.process.runs_skipped)
        for reason in get_args(Reason):
            dead_letters.add_metric((*seen.labels, reason), seen.process.dead_letters.get(reason, 0))
    yield from (resident, unavailable, stopped, blocks, restarts, duplicates, dead_letters, dropped, conditions, exits)


def _tiers(alive: list[ReceivedReport]) -> Iterator[Metric]:
    for name, description, value in _TIER_GAUGES:
        family = GaugeMetricFamily(f"fogactors_tier_{name}", description, labels=TIER)
        for seen in alive:
            for load in seen.report.tiers:
                family.add_metric((*seen.labels, load.tier), value(load))
        yield family


def _queues(alive: list[ReceivedReport]) -> Iterator[Metric]:
    def counter(name: str, description: str, *more: str) -> CounterMetricFamily:
        return CounterMetricFamily(f"fogactors_{name}", description, labels=(*QUEUE, *more))

    started = counter("tasks_started", "Attempts that started")
    finished = counter("tasks_finished", "Tasks that reached their end", "state")
    retried = counter("tasks_retried", "Attempts that failed with another to follow")
    requeued = counter("tasks_requeued", "Tasks that went back to their queue, uncounted")
    crashed = counter("worker_crashes", "Worker processes that died in the middle of a task")
    wait = HistogramMetricFamily("fogactors_task_wait_seconds", "From ready to started", labels=QUEUE)
    run = HistogramMetricFamily("fogactors_task_run_seconds", "Of the last attempt", labels=QUEUE)
    for seen in alive:
        for queue in seen.process.queue_totals:
            labels = (*seen.labels, queue.tier, queue.priority)
            started.add_metric(labels, queue.started)
            for state in get_args(TaskState):
                finished.add_metric((*labels, state), queue.finished.get(state, 0))
            retried.add_metric(labels, queue.retried)
            requeued.add_metric(labels, queue.requeued)
            crashed.add_metric(labels, queue.crashed)
            for family, histogram in ((wait, queue.wait), (run, queue.run)):
                family.add_metric(labels, _buckets(seen.process.bounds_s, histogram), histogram.sum_s)
    yield from (started, finished, retried, requeued, crashed, wait, run)


def _buckets(bounds_s: list[float], histogram: Histogram) -> list[tuple[str, float]]:
    """Return the histogram as Prometheus has it: each bucket counts those before it as well."""
    buckets: list[tuple[str, float]] = []
    total = 0
    for bound, count in zip((*(f"{each:g}" for each in bounds_s), "+Inf"), histogram.counts, strict=True):
        total += count
        buckets.append((bound, total))
    return buckets


def serve_metrics(host: str, port: int, reports: Reports) -> HttpServer:
    """Serve `/metrics` from a thread; `port` 0 takes any free port.

    Raises:
        ConfigError: the port is taken, or may not be used.
    """

    class ReportsHandler(Handler, MetricsHandler):
        registry = CollectorRegistry(auto_describe=False)
        registry.register(ReportsCollector(reports))

    try:
        return HttpServer(host, port, ReportsHandler, "fogactors metrics")
    except OSError as error:
        text = f"[metrics] host = {host!r}, port = {port}: cannot be listened on: {error.strerror or error}"
        raise ConfigError(text) from error
