"""The `/metrics` endpoint, which exposes the reports of all processes as Prometheus time series.

`make reference` generates docs/reference/metrics.md from the names, labels and help texts in this module.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, get_args

from prometheus_client import CollectorRegistry, MetricsHandler
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from fogactors.errors import ConfigError
from fogactors.features.limits.store import WAITS
from fogactors.roles.metrics.reports import ReceivedReport, Reports
from fogactors.roles.metrics.tasks import BOUNDS_S
from fogactors.runtime.observe.http import Handler, HttpServer
from fogactors.wire.messages import Reason, TaskState
from fogactors.wire.monitoring import (
    BATCH_BOUNDS,
    ActorCounts,
    ClusterCondition,
    LimitBacklog,
    Load,
    NodeMetrics,
    NodeState,
    ProcessTotals,
    StoreMemory,
    TaskTotals,
    UplinkReport,
)

SENTINEL: Final = "node-sentinel"
MIB: Final = 1 << 20
PROCESS: Final = ("node", "role", "process")
TIER: Final = (*PROCESS, "tier")
QUEUE: Final = (*TIER, "priority")
TASK: Final = ("service", "task")

_NODE_GAUGES: Final[tuple[tuple[str, str, Callable[[NodeMetrics], float]], ...]] = (
    ("cpu_percent", "CPU usage across all cores since the last report", lambda report: report.cpu_percent),
    ("load1", "One-minute load average", lambda report: report.load1),
    ("clock_skew_seconds", "How far the node's clock is ahead of the store's", lambda report: report.clock_skew_s),
    ("memory_bytes", "Total memory of the node", lambda report: report.memory_total_mb * MIB),
    ("memory_used_bytes", "Memory in use (total minus available)", lambda report: report.memory_used_mb * MIB),
)
_TIER_GAUGES: Final[tuple[tuple[str, str, Callable[[Load], float]], ...]] = (
    ("cpu_cores", "CPU cores available to the worker's tasks", lambda load: load.cpu),
    ("cpu_used_cores", "CPU cores reserved by the worker's running tasks", lambda load: load.cpu_used),
    ("memory_bytes", "Memory available to the worker's tasks", lambda load: load.memory_mb * MIB),
    ("memory_used_bytes", "Memory reserved by the worker's running tasks", lambda load: load.memory_used_mb * MIB),
    ("running_tasks", "Tasks that are currently running", lambda load: load.running),
    ("waiting_tasks", "Tasks that the worker has received but not started", lambda load: load.waiting),
)
_TURN_COUNTERS: Final[tuple[tuple[str, str, Callable[[ProcessTotals], float]], ...]] = (
    ("turns", "Committed turns of durable actors", lambda process: process.turns),
    ("turns_retried", "Failed turns that will be retried", lambda process: process.turns_retried),
    ("dead_letters", "Messages for actors that failed permanently", lambda process: process.turns_dead_lettered),
)
_ACTOR_GAUGES: Final[tuple[tuple[str, str, Callable[[ActorCounts], float]], ...]] = (
    ("stored", "Durable actors that have a stored state", lambda counts: counts.stored),
    ("ready", "Durable actors that are waiting for a worker", lambda counts: counts.ready),
    (
        "blocked",
        "Durable actors that cannot handle their first message",
        lambda counts: counts.blocked - counts.blocked_outboxes,
    ),
    ("blocked_outboxes", "Send buffers that the broker rejects", lambda counts: counts.blocked_outboxes),
    ("retrying", "Durable actors that are waiting to retry a message", lambda counts: counts.retrying),
)
_FLEET_GAUGES: Final[tuple[tuple[str, str, Callable[[NodeState], float | None]], ...]] = (
    ("lost", "1 if the node's heartbeats expired without a graceful stop", lambda node: node.is_lost),
    ("last_contact_timestamp_seconds", "Unix time of the node's last heartbeat", lambda node: node.at.timestamp()),
    ("round_trip_seconds", "Duration of a request from the node to the store", lambda node: node.round_trip_s),
)
_UPLINK_SERIES: Final[tuple[tuple[str, str, Callable[[UplinkReport], float]], ...]] = (
    ("forwarding", "0 while the uplink is offline or paused", lambda uplink: uplink.is_connected and not uplink.error),
    ("backlog_messages", "Messages that the center has not confirmed", lambda uplink: uplink.messages),
    ("backlog_bytes", "Size of the backlog", lambda uplink: uplink.size),
    ("backlog_age_seconds", "Age of the oldest message in the backlog", lambda uplink: uplink.age_s),
    ("budget_bytes", "Disk budget of the backlog", lambda uplink: uplink.limit),
    ("rejected_total", "New messages rejected at the budget", lambda uplink: uplink.rejected),
    ("dropped_total", "Old messages dropped at the budget", lambda uplink: uplink.dropped),
    ("offloaded_total", "Tasks that the site offloaded to the center", lambda uplink: uplink.offloaded),
    ("kept_total", "Tasks with offload=True that ran at the site", lambda uplink: uplink.kept),
    (
        "overflow_timestamp_seconds",
        "Unix time at which a message was last rejected or dropped, or 0",
        lambda uplink: uplink.overflowed_at.timestamp() if uplink.overflowed_at else 0,
    ),
)


class ReportsCollector(Collector):
    """A collector that rebuilds all series on each scrape, so that a process leaves no stale series when it exits.

    All series for a process are created when its first report arrives, with a default value of 0. Otherwise an alert
    would miss the first event, because Prometheus's `increase()` ignores the first value of a series.
    """

    def __init__(self, reports: Reports) -> None:
        self._reports = reports

    def collect(self) -> Iterator[Metric]:
        alive = self._reports.alive()
        yield _problems(self._reports.problems.current())
        backlogs = self._reports.problems.backlogs()
        yield _queued(backlogs.queues)
        yield from _tasks(self._reports.tasks.rows())
        yield from _nodes(alive, backlogs.limits)
        yield from _processes(alive)
        yield from _turns(alive)
        yield from _tiers(alive)
        yield from _queues(alive)
        age = GaugeMetricFamily("fogactors_report_age_seconds", "Time since the process's last report", labels=PROCESS)
        interval = GaugeMetricFamily("fogactors_report_interval_seconds", "Time between reports", labels=PROCESS)
        for received in alive:
            interval.add_metric(received.labels, received.report.interval_s)
            age.add_metric(received.labels, self._reports.age_s(received))
        taken = CounterMetricFamily(
            "fogactors_sink_reports",
            "Reports that this sink received: `accepted`, `stale` or `rejected`",
            labels=("outcome",),
        )
        for outcome, count in self._reports.counts.items():
            taken.add_metric((outcome,), count)
        yield from (age, interval, taken)


def _problems(counts: Mapping[tuple[str, str], int]) -> Metric:
    description = "Number of problems with this code that `fogactors status` reports"
    family = GaugeMetricFamily("fogactors_problem", description, labels=("code", "severity"))
    for labels, count in counts.items():
        family.add_metric(labels, count)
    return family


def _queued(backlogs: Mapping[str, int]) -> Metric:
    description = "Backlog of the queue, including tasks that wait for a limit and excluding cancelled ones"
    family = GaugeMetricFamily("fogactors_queued_messages", description, labels=("queue",))
    for queue, count in sorted(backlogs.items()):
        family.add_metric((queue,), count)
    return family


def _tasks(rows: list[TaskTotals]) -> Iterator[Metric]:
    finished = CounterMetricFamily(
        "fogactors_service_tasks_finished",
        "Tasks that reached a final state, in all processes",
        labels=(*TASK, "state"),
    )
    retried = CounterMetricFamily("fogactors_service_tasks_retried", "Attempts that will be retried", labels=TASK)
    run = HistogramMetricFamily("fogactors_service_task_run_seconds", "Duration of a task's last attempt", labels=TASK)
    batches = HistogramMetricFamily("fogactors_service_task_batch_size", "Number of items in a batch", labels=TASK)
    for row in rows:
        labels = (row.service, row.name)
        for state in get_args(TaskState):
            finished.add_metric((*labels, state), row.finished.get(state, 0))
        retried.add_metric(labels, row.retried)
        run.add_metric(labels, _buckets(BOUNDS_S, row.run.counts), row.run.sum_s)
        if row.batch_counts:
            batches.add_metric(labels, _buckets(BATCH_BOUNDS, row.batch_counts), row.batch_items)
    yield from (finished, retried, run, batches)


def _nodes(alive: list[ReceivedReport], limits: tuple[LimitBacklog, ...]) -> Iterator[Metric]:
    # Several processes can report on the same node or queue. The most recent report takes precedence.
    in_time = sorted(alive, key=lambda received: received.at)
    nodes = {received.report.node: received.report for received in in_time}
    queues = {queue: ready for received in in_time for queue, ready in received.process.queues.items()}
    for name, description, value in _NODE_GAUGES:
        family = GaugeMetricFamily(f"fogactors_node_{name}", description, labels=("node",))
        for node, report in sorted(nodes.items()):
            family.add_metric((node,), value(report))
        yield family
    depth = GaugeMetricFamily("fogactors_queue_messages", "Messages in dlq and results.pending", labels=("queue",))
    for queue, ready in sorted(queues.items()):
        depth.add_metric((queue,), ready)
    yield depth

    newest_first = [received.process for received in reversed(in_time)]
    for process in newest_first:
        if process.store_memory is not None:
            yield from _store_memory(process.store_memory)
            yield from _limits(process.limits, limits)
            break
    actors = [process.actors for process in newest_first if process.actors]
    if actors:
        yield from _actors(actors[0])
    fleets = [process.nodes for process in newest_first if process.nodes]
    if fleets:
        yield from _fleet(fleets[0])


def _fleet(nodes: tuple[NodeState, ...]) -> Iterator[Metric]:
    for name, description, value in _FLEET_GAUGES:
        family = GaugeMetricFamily(f"fogactors_node_{name}", description, labels=("node",))
        for node in nodes:
            measured = value(node)
            if measured is not None:
                family.add_metric((node.name,), measured)
        yield family
    devices = GaugeMetricFamily(
        "fogactors_node_device_reserved_ratio",
        "Share of the device that running tasks hold",
        labels=("node", "kind", "device"),
    )
    for node in nodes:
        for device in node.devices:
            devices.add_metric((node.name, device.kind, device.name), device.reserved)
    yield devices
    for name, description, value in _UPLINK_SERIES:
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        family = kind(f"fogactors_uplink_{name}", description, labels=("node",))
        for node in nodes:
            if node.uplink:
                family.add_metric((node.name,), value(node.uplink))
        yield family


def _limits(reported: tuple[LimitBacklog, ...], evaluated: tuple[LimitBacklog, ...]) -> Iterator[Metric]:
    waiting = GaugeMetricFamily("fogactors_limit_waiting_tasks", "Tasks that are waiting for the limit", labels=TASK)
    wait = GaugeMetricFamily(
        "fogactors_limit_wait_seconds", "Estimated time until the last waiting task starts", labels=TASK
    )
    replaced = CounterMetricFamily("fogactors_limit_replaced_tasks", "Tasks that keep_latest replaced", labels=TASK)
    suspended = GaugeMetricFamily(
        "fogactors_suspended_tasks", "Tasks that are waiting for a time, a signal or a result", labels=("queue",)
    )
    for queue, count in sum((Counter(backlog.suspended) for backlog in reported), Counter[str]()).items():
        suspended.add_metric((queue,), count)
    for backlog in reported:
        if backlog.keep_latest:
            replaced.add_metric((backlog.service, backlog.task), backlog.replaced)
    # A reaper's report lacks the tasks in stopped queues, and the evaluation lacks the limits that have no backlog.
    for backlog in {(backlog.service, backlog.task): backlog for backlog in (*reported, *evaluated)}.values():
        if backlog.task == WAITS:  # It is not a limit, and its resumed tasks count toward their queue.
            continue
        waiting.add_metric((backlog.service, backlog.task), backlog.waiting)
        if backlog.wait_s is not None:
            wait.add_metric((backlog.service, backlog.task), backlog.wait_s)
    yield from (waiting, wait, replaced, suspended)


def _store_memory(memory: StoreMemory) -> Iterator[Metric]:
    has_waited = memory.has_backpressure or memory.has_flow_backpressure
    gauges = (
        ("used_bytes", "Memory that the store uses", memory.used),
        ("limit_bytes", "Memory limit of the store", memory.limit),
        ("pressure", "Used share of the available store memory; results are evicted above 0.75", memory.pressure),
        ("backpressure", "1 if results had to wait for memory in the last minute", has_waited),
        ("retention_seconds", "Lowest age at which results are evicted, or +Inf", memory.retention_s or math.inf),
    )
    for name, description, value in gauges:
        yield GaugeMetricFamily(f"fogactors_store_{name}", description, value)
    for name, description, sizes in (
        ("data_bytes", "Estimated size of each kind of data", memory.kinds),
        ("data_limit_bytes", "Size at which new data of each kind is rejected", memory.limits),
    ):
        family = GaugeMetricFamily(f"fogactors_store_{name}", description, labels=("kind",))
        for kind, size in sorted(sizes.items()):
            family.add_metric((kind,), size)
        yield family


def _processes(alive: list[ReceivedReport]) -> Iterator[Metric]:
    resident = GaugeMetricFamily(
        "fogactors_process_resident_bytes", "Resident memory of the process, without its children", labels=PROCESS
    )
    unavailable = GaugeMetricFamily(
        "fogactors_store_unavailable", "1 while the process cannot reach the store", labels=PROCESS
    )
    stopped = GaugeMetricFamily(
        "fogactors_process_stopped", "1 in the last report of a process that shut down normally", labels=PROCESS
    )
    blocks = CounterMetricFamily(
        "fogactors_loop_blocks",
        "Times that the event loop was blocked for `[heartbeat] loop_blocked_s`",
        labels=PROCESS,
    )
    restarts = CounterMetricFamily("fogactors_actor_restarts", "Restarts of supervised actors", labels=PROCESS)
    duplicates = CounterMetricFamily("fogactors_duplicate_results", "Results discarded as duplicates", labels=PROCESS)
    dead_letters = CounterMetricFamily(
        "fogactors_dead_letters",
        "Tasks, events and other messages that failed permanently",
        labels=(*PROCESS, "reason"),
    )
    dropped = CounterMetricFamily(
        "fogactors_runs_dropped",
        "Scheduled runs that were `missed` in an outage or `skipped` for overlapping",
        labels=(*PROCESS, "reason"),
    )
    conditions = GaugeMetricFamily(
        "fogactors_cluster_conditions",
        "Active cluster conditions that a sentinel observes",
        labels=(*PROCESS, "condition"),
    )
    exits = CounterMetricFamily("fogactors_broker_exits", "Unexpected exits of the RabbitMQ server", labels=PROCESS)
    for received in alive:
        if received.report.role == SENTINEL:
            for condition in get_args(ClusterCondition):
                conditions.add_metric((*received.labels, condition), received.process.cluster.get(condition, 0))
            exits.add_metric(received.labels, received.process.broker_exits)
        resident.add_metric(received.labels, received.process.resident_mb * MIB)
        unavailable.add_metric(received.labels, received.process.store_unavailable)
        stopped.add_metric(received.labels, received.process.stopped)
        blocks.add_metric(received.labels, received.process.loop_blocks)
        restarts.add_metric(received.labels, received.process.restarts)
        duplicates.add_metric(received.labels, received.process.duplicates)
        dropped.add_metric((*received.labels, "missed"), received.process.runs_missed)
        dropped.add_metric((*received.labels, "skipped"), received.process.runs_skipped)
        for reason in get_args(Reason):
            dead_letters.add_metric((*received.labels, reason), received.process.dead_letters.get(reason, 0))
    yield from (resident, unavailable, stopped, blocks, restarts, duplicates, dead_letters, dropped, conditions, exits)


def _turns(alive: list[ReceivedReport]) -> Iterator[Metric]:
    for name, description, value in _TURN_COUNTERS:
        family = CounterMetricFamily(f"fogactors_actor_{name}", description, labels=PROCESS)
        for received in alive:
            family.add_metric(received.labels, value(received.process))
        yield family


def _actors(types: dict[str, ActorCounts]) -> Iterator[Metric]:
    for name, description, value in _ACTOR_GAUGES:
        family = GaugeMetricFamily(f"fogactors_actors_{name}", description, labels=("type",))
        for actor_type, counts in sorted(types.items()):
            family.add_metric((actor_type,), value(counts))
        yield family


def _tiers(alive: list[ReceivedReport]) -> Iterator[Metric]:
    for name, description, value in _TIER_GAUGES:
        family = GaugeMetricFamily(f"fogactors_tier_{name}", description, labels=TIER)
        for received in alive:
            for load in received.report.tiers:
                family.add_metric((*received.labels, load.tier), value(load))
        yield family


def _queues(alive: list[ReceivedReport]) -> Iterator[Metric]:
    def counter(name: str, description: str, *more: str) -> CounterMetricFamily:
        return CounterMetricFamily(f"fogactors_{name}", description, labels=(*QUEUE, *more))

    started = counter("tasks_started", "Attempts started")
    finished = counter("tasks_finished", "Tasks that reached a final state", "state")
    retried = counter("tasks_retried", "Failed attempts that will be retried")
    requeued = counter("tasks_requeued", "Tasks returned to their queue without using up an attempt")
    crashed = counter("worker_crashes", "Child processes that died while running a task")
    wait = HistogramMetricFamily("fogactors_task_wait_seconds", "Time that a ready task waited to start", labels=QUEUE)
    run = HistogramMetricFamily("fogactors_task_run_seconds", "Duration of a task's last attempt", labels=QUEUE)
    for received in alive:
        for queue in received.process.queue_totals:
            labels = (*received.labels, queue.tier, queue.priority)
            started.add_metric(labels, queue.started)
            for state in get_args(TaskState):
                finished.add_metric((*labels, state), queue.finished.get(state, 0))
            retried.add_metric(labels, queue.retried)
            requeued.add_metric(labels, queue.requeued)
            crashed.add_metric(labels, queue.crashed)
            for family, histogram in ((wait, queue.wait), (run, queue.run)):
                family.add_metric(labels, _buckets(received.process.bounds_s, histogram.counts), histogram.sum_s)
    yield from (started, finished, retried, requeued, crashed, wait, run)


def _buckets(bounds: Sequence[float], counts: Sequence[int]) -> list[tuple[str, float]]:
    """Convert a histogram to the cumulative buckets that Prometheus expects."""
    buckets: list[tuple[str, float]] = []
    total = 0
    names = [f"{bound:g}" for bound in bounds]
    for bound, count in zip([*names, "+Inf"], counts, strict=True):
        total += count
        buckets.append((bound, total))
    return buckets


def serve_metrics(host: str, port: int, reports: Reports) -> HttpServer:
    """Serve `/metrics` from a thread. If `port` is 0, a free port is selected.

    Raises:
        ConfigError: The address is in use or not available.
    """

    class ReportsHandler(Handler, MetricsHandler):
        registry = CollectorRegistry(auto_describe=False)
        registry.register(ReportsCollector(reports))

    try:
        return HttpServer(host, port, ReportsHandler, "fogactors metrics")
    except OSError as error:
        text = f"cannot listen on [metrics] host = {host!r}, port = {port}: {error.strerror or error}"
        raise ConfigError(text) from error
