"""The messages in which processes and edge sites report their state. The rules in `messages.py` apply."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Annotated, Final, Literal, get_args

from msgspec import Meta, Struct, field

from fogactors.wire.messages import UTC, Count, Number, Priority, Reason, Seconds, TaskState, Text, schema_field


class SiteTransfer(Struct, kw_only=True, omit_defaults=True):
    """The progress of a large transfer over an uplink.

    Attributes:
        direction: `upload` or `download`, as seen by the site.
        name: The name of the file, or an empty string for a large value.
        done, size: The number of bytes that have been transferred, and the total.
        task_id: The ID of the central task that is waiting for a download, if any.
    """

    direction: Literal["upload", "download"]
    name: Text = ""
    done: Count = 0
    size: Count
    task_id: Text = ""


class ReleaseStatus(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """The releases of an edge site that accepts them. See `fogactors.edge.releases`.

    Attributes:
        fogactors: The version of fogactors that the site runs.
        current, previous: The IDs of the running release and of the one before it. An empty string stands for the
            original code, which is installed in the site's own environment.
        order: The ID of the latest `ReleaseOrder` that the site has received.
        stage: The state of that order: `downloading`, `installing`, `starting`, `done` or `failed`.
        error: The reason why the order has failed, or why its download is delayed.
    """

    fogactors: Text
    current: Text = ""
    previous: Text = ""
    order: Text = ""
    stage: Text = "done"
    error: Text = ""


class UplinkReport(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """The state of an edge site's uplink.

    Attributes:
        is_connected: Whether the site is connected to the center.
        messages: The number of messages in the backlog, which the center has not confirmed yet.
        size: The size of the backlog in bytes.
        limit: The disk budget of the backlog in bytes.
        age_s: The age of the oldest message in the backlog, in seconds.
        rejected: The number of new messages rejected because the backlog was full, since the site started.
        dropped: The number of old messages dropped because the backlog was full, since the site started.
        displaced: The number of events that were added to full queues at the center, since the site started.
        offloaded, kept: The number of tasks with `offload=True` that were sent to the center, and that ran at the site,
            since the site started.
        offload_problem: A recent problem with offloading, or an empty string.
        error: The reason why forwarding is paused, or an empty string.
        transfers: The oldest large transfers that are in progress.
        application_error: The reason why the site's application is not running, or an empty string.
        release: The site's releases, or `None` if it does not accept any.
        is_throttled: Whether the gateway has recently delayed the site's requests, because it exceeded its quota.
        overflowed_at: The time of the last heartbeat at which `rejected` or `dropped` had increased.
        displaced_at: The same for `displaced`.
        started_at: The time of the process's first heartbeat.
    """

    is_connected: bool = False
    messages: Count = 0
    size: Count = 0
    limit: Count = 0
    age_s: Seconds = 0.0
    rejected: Count = 0
    dropped: Count = 0
    displaced: Count = 0
    offloaded: Count = 0
    kept: Count = 0
    offload_problem: Text = ""
    error: Text = ""
    overflowed_at: UTC | None = None
    displaced_at: UTC | None = None
    started_at: UTC | None = None
    is_throttled: bool = False
    transfers: tuple[SiteTransfer, ...] = ()
    application_error: Text = ""
    release: ReleaseStatus | None = None


class SiteProblem(Struct, frozen=True):
    """A problem that `fogactors status` reports at an edge site.

    It omits the suggested fix, because the center does not trust commands from a site.
    """

    code: Text
    summary: Text
    impact: Text


class SiteFailure(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """A dead letter at an edge site, or a failure of its application, which has no `id`.

    `at` is on the center's clock, and `error` is a one-line summary.
    """

    id: Text
    name: Text = ""
    at: UTC
    error: Text = ""
    traceback: Annotated[str, Meta(max_length=10_000)] = ""


class SiteReport(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """An edge site's health report. It is too large for a heartbeat, so the site sends it separately.

    Attributes:
        version: The version of the application, or an empty string if it has none.
        failures: The application's failures, and the most recent dead letters, with at most one for each task name.
    """

    schema: str = schema_field("site/1")
    version: Text = ""
    problems: tuple[SiteProblem, ...] = ()
    failures: tuple[SiteFailure, ...] = ()


class DeviceUsage(Struct, frozen=True):
    """A device that a worker provides, and how much of it is in use.

    Attributes:
        kind: The kind of device, such as `gpu`.
        name: The name of the unit on its machine, such as `0`.
        reserved: The share of the unit that running tasks hold, from 0 to 1.
    """

    kind: Text
    name: Text
    reserved: Number = 0.0


def sum_devices(usages: Iterable[DeviceUsage]) -> tuple[DeviceUsage, ...]:
    """Combine the reports of a machine's processes, each of which includes only its own reservations."""
    shares: defaultdict[tuple[str, str], float] = defaultdict(float)
    for usage in usages:
        shares[usage.kind, usage.name] += usage.reserved
    # The reports are from different moments, so their sum can exceed the unit.
    return tuple(DeviceUsage(kind, name, min(1.0, round(share, 3))) for (kind, name), share in shares.items())


class BatchCounts(Struct, frozen=True):
    """The number of batches of one task that have started, and the total number of their items."""

    batches: Count = 0
    items: Count = 0

    def __add__(self, other: BatchCounts) -> BatchCounts:
        return BatchCounts(self.batches + other.batches, self.items + other.items)

    @property
    def mean_size(self) -> float:
        return self.items / max(1, self.batches)


def sum_batches(beats: Iterable[Heartbeat]) -> dict[str, BatchCounts]:
    """Return the batches of all processes, sorted by task name."""
    totals: defaultdict[str, BatchCounts] = defaultdict(BatchCounts)
    for beat in beats:
        for name, counts in beat.batches.items():
            totals[name] += counts
    return dict(sorted(totals.items()))


class Load(Struct, kw_only=True, omit_defaults=True):
    """The load of a worker. Heartbeats, metric reports and the replies to `inspect` all contain this report.

    Attributes:
        tier: The largest tier that the worker serves. For several capacities, this is a comma-separated list.
        cpu, memory_mb: The resources available to tasks.
        cpu_used, memory_used_mb: The resources reserved by running tasks.
        running: The number of tasks that have started and are not yet settled, or that have a stuck thread.
        waiting: The number of delivered tasks that have not started.
        unrecorded: The number of results that were sent to `results.pending` because the store was unavailable.
        unknown: The names of tasks that this worker could not run because it did not recognize the name or signature.
            These tasks are left for other workers.
        stuck: The number of tasks whose threads are still running although their attempts have ended, by task name.
        quarantined: The queues whose tasks keep failing on this worker but succeed on another.
        too_large: The cores and MiB needed by tasks that this worker left for larger workers, by task name.
        isolated: The names of the tasks that are running alone or waiting to run alone, because they are suspected of
            crashing their workers.
        devices: The devices that the worker provides, with the shares that the reporting process holds.
        missing_devices: The `needs_label` of each task in `too_large` whose devices this worker lacks, by task name.
    """

    tier: Text = ""
    cpu: Number = 0.0
    memory_mb: Count = 0
    cpu_used: Number = 0.0
    memory_used_mb: Count = 0
    running: Count = 0
    waiting: Count = 0
    unrecorded: Count = 0
    unknown: tuple[Text, ...] = ()
    stuck: dict[Text, Count] = {}
    quarantined: tuple[Text, ...] = ()
    too_large: dict[Text, tuple[Number, Number]] = {}
    isolated: tuple[Text, ...] = ()
    devices: tuple[DeviceUsage, ...] = ()
    missing_devices: dict[Text, Text] = {}


BrokerProblem = Literal[
    "boot_failed",  # The node's last boot failed.
    "blocked",  # The sentinel needs an operator's decision.
    "majority_lost",  # A queue or the stream coordinator has lost most of its replicas, although their nodes are up.
    "data_archived",  # The node recently set its data aside and rejoined the cluster without it.
]


class Heartbeat(Load, kw_only=True, omit_defaults=True):
    """A message that each process sends periodically to show that it is alive. Only a worker reports a load.

    Attributes:
        at: The current time, according to the store's clock.
        lag_s: The event loop lag in seconds.
        clock_skew_s: The offset of the machine's clock from the store's clock, in seconds. The value is positive if the
            machine's clock is ahead.
        cpu_percent: The machine's CPU usage across all cores since the previous heartbeat.
        memory_percent: The share of the machine's memory that is in use.
        round_trip_s: The duration of a request to the store, in seconds.
        services: The services whose tasks the process runs.
        labels: The worker's labels, apart from the name of its node.
        instance: A random ID that distinguishes workers with the same node and role. It is empty for other processes.
        process: The number of a worker process. `Store.heartbeats` merges the processes of a worker, and reports their
            count here.
        executors: The number of executors that have reported their load.
        uplink: The state of the uplink, if the process runs an edge site.
        interval_s: The time in seconds until the next heartbeat is due, or 0 if it is unspecified.
        failing_jobs: The background jobs that keep failing.
        job_problems: The problem that each running background job has reported, by job name.
        restarting_actors: The paths of the other supervised actors that keep failing.
        process_problems: Descriptions of the worker processes that are frozen or cannot start, from their parent.
        resource_problems: Descriptions of the resources that a worker cannot open, from its parent.
        broker_problems: A sentinel's description of each `BrokerProblem`. Readers ignore keys that they do not know.
        missing_permission: The missing permission because of which a worker's durable actors wait.
        batches: The batches since the process started, by task name.
    """

    schema: str = schema_field("beat/2")
    node: Text
    role: Text
    at: UTC
    lag_s: Number = 0.0
    clock_skew_s: Number = 0.0
    cpu_percent: Count | None = None
    memory_percent: Count | None = None
    round_trip_s: Seconds | None = None
    services: tuple[Text, ...] = ()
    labels: tuple[Text, ...] = ()
    instance: Text = ""
    process: Count = 0
    executors: Count = 0
    uplink: UplinkReport | None = None
    interval_s: Seconds = 0.0
    failing_jobs: tuple[Text, ...] = ()
    job_problems: dict[Text, Text] = {}
    restarting_actors: tuple[Text, ...] = ()
    process_problems: tuple[Text, ...] = ()
    resource_problems: tuple[Text, ...] = ()
    broker_problems: dict[Text, Text] = {}
    missing_permission: Text = ""
    batches: dict[Text, BatchCounts] = {}


class NodeState(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """The last known state of a node or an edge site.

    Attributes:
        at: The time of the last contact, according to the store's clock.
        is_lost: Whether the node's heartbeats expired without a graceful stop.
        labels: The labels of the node's workers.
        devices: The devices of the node's workers. A stored record has none.
        cpu_percent, memory_percent, round_trip_s, uplink: See `Heartbeat`.
        ttl_s: In a stored record, the age in seconds at which the node counts as lost.
        writer: In a stored record, the ID of the process that wrote it.
    """

    schema: str = schema_field("node/1")
    name: Text
    at: UTC
    is_lost: bool = False
    labels: tuple[Text, ...] = ()
    cpu_percent: Count | None = None
    memory_percent: Count | None = None
    round_trip_s: Seconds | None = None
    uplink: UplinkReport | None = None
    ttl_s: Seconds = 0.0
    writer: Text = ""
    devices: tuple[DeviceUsage, ...] = ()


class ProcessRecord(Struct, kw_only=True, frozen=True):
    """The last contact with a worker process. Unlike a heartbeat, it outlives a crash. See `fogactors.ops.processes`.

    Attributes:
        instance: The `instance` of the worker's heartbeats.
        writer: The number that identifies the process in the history.
        command_queues: The queues that exist for as long as the process is connected to the broker.
        connected_at: The time at which the process first reported these queues, according to the store's clock.
        at: The time of the last contact. It is updated every second while the process runs tasks.
        ttl_s: The age in seconds at which the process counts as lost, even if the broker cannot be asked.
    """

    schema: str = schema_field("process/1")
    node: Text
    role: Text
    instance: Text = ""
    pid: Count
    writer: Count
    command_queues: tuple[Text, ...]
    connected_at: UTC
    at: UTC
    ttl_s: Seconds


ClusterCondition = Literal[
    "node_down",  # A cluster node is not running.
    "alarm",  # A node is low on memory or disk space and is blocking publishers.
    "partition",  # One node cannot reach another.
    "quorum_critical",  # Stopping this node would cause a queue to lose its quorum.
    "quorum_lost",  # A majority of the nodes are down, so no publish can be confirmed.
]


class Histogram(Struct, kw_only=True, omit_defaults=True):
    """A histogram of durations.

    Attributes:
        counts: One count for each bucket bound in the report, plus a final count for larger values.
        sum_s: The sum of all durations, in seconds.
    """

    counts: list[Count]
    sum_s: Number = 0.0


class QueueTotals(Struct, kw_only=True, omit_defaults=True):
    """Cumulative task statistics for one tier and priority, since the process started.

    Attributes:
        requeued: The number of tasks that were requeued without using up an attempt.
        crashed: The number of child processes that crashed while running a task.
        wait: A histogram of how long ready tasks waited before they started.
        run: A histogram of the duration of each task's last attempt.
    """

    tier: Text
    priority: Priority
    started: Count = 0
    finished: dict[TaskState, Count] = field(default={}, name="ended")
    retried: Count = 0
    requeued: Count = field(default=0, name="handed_back")
    crashed: Count = 0
    wait: Histogram
    run: Histogram


BATCH_BOUNDS: Final = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 4096)
"""The bucket bounds of the histograms of batch sizes."""


class TaskTotals(Struct, kw_only=True, omit_defaults=True):
    """Cumulative statistics for one task name, since the process started.

    Attributes:
        service: The name of the service or task queue, or an empty string for a task that is defined with `@task`.
        retried: The number of failed attempts that will be retried.
        run: A histogram of the duration of each task's last attempt.
        batch_counts: The number of batches for each of `BATCH_BOUNDS`, plus a final count for larger ones. It is empty
            if the task has not run in a batch.
        batch_items: The total number of items in those batches.
    """

    service: Text = ""
    name: Text
    finished: dict[TaskState, Count] = {}
    retried: Count = 0
    run: Histogram
    batch_counts: list[Count] = []
    batch_items: Count = 0


LiveKind = Literal[
    "flows",
    "idempotency_keys",
    "steps",
    "held_results",
    "schedules",
    "cancellations",
    "dead_letters",
    "actor_states",
    "actor_messages",
    "payloads",
]
LIVE_KINDS: Final[tuple[LiveKind, ...]] = get_args(LiveKind)
"""The kinds of data that the store never evicts."""
MemoryKind = Literal["history", "results", LiveKind]


class StoreMemory(Struct, kw_only=True, frozen=True):
    """The memory usage of the store. Sizes are in bytes, and the sizes by kind are estimates.

    Attributes:
        used: The memory in use.
        limit: The memory limit.
        pressure: The used fraction of the memory that is available to fogactors. Results are evicted above 0.75.
        kinds: The size of each kind of data.
        limits: The size at which new data of each kind is rejected, if the other kinds keep their current sizes.
        retention_s: The lowest age at which results were recently evicted, or `None` if none were evicted in the last
            minute.
        has_backpressure: Whether an executor had to wait to record a result in the last minute.
        has_unheld_results: Whether the store rejected a hold on a result for lack of memory in the last minute.
        has_flow_backpressure: Whether the result of a flow step had to wait for memory in the last minute.
    """

    used: Count
    limit: Count
    pressure: Number
    kinds: dict[MemoryKind, Count]
    limits: dict[LiveKind, Count]
    retention_s: Seconds | None = None
    has_backpressure: bool = False
    has_unheld_results: bool = False
    has_flow_backpressure: bool = False


class KeyBacklog(Struct, frozen=True):
    """The tasks that are waiting for one key of a limit.

    Attributes:
        key: The `per` argument and the start of its value, such as `tenant=acme`.
        oldest_s: How long the oldest task has waited in its list, in seconds.
        wait_s: The estimated time until the last task starts, or `None` if it is unknown.
        paused_s: The remaining time for which a task has paused the key, if any.
    """

    key: Text
    waiting: Count
    running: Count
    oldest_s: float
    wait_s: float | None = None
    paused_s: float | None = None


class LimitBacklog(Struct, kw_only=True, frozen=True):
    """The tasks that are waiting for one limit, across all of its keys.

    Attributes:
        service: The name of the service, or an empty string for a task that is defined with `@task`.
        task: The name of the task, or of the `SharedLimit`.
        at_once: The concurrency limit that is in effect, if any.
        interval_s: The minimum time between starts that is in effect, if any.
        keep_latest: The maximum number of waiting tasks per key that is in effect, if any.
        is_fair: Whether the keys share `at_once` and the rate.
        debounce_s: The quiet period that is in effect, if any.
        paused_s: The remaining time for which a task has paused the limit, if any.
        waiting: The number of waiting tasks.
        is_partial: Whether `waiting` is a lower bound, because some tasks have recently overflowed to the broker.
        wait_s: The estimated time until the last waiting task starts, or `None` if it is unknown.
        oldest_s: How long the oldest task of the largest keys has waited, or `None` if it is unknown.
        replaced: The total number of tasks that `keep_latest` has replaced.
        queues: The number of waiting tasks in each queue.
        keys: The largest keys, if the limit has any.
        suspended: The number of suspended tasks in each queue. They are not `waiting`.
    """

    service: Text
    task: Text
    at_once: int | None = None
    interval_s: float | None = None
    waiting: Count
    is_partial: bool = False
    wait_s: float | None = None
    oldest_s: float | None = None
    keep_latest: int | None = None
    replaced: Count = 0
    queues: dict[Text, Count] = {}
    keys: tuple[KeyBacklog, ...] = ()
    is_fair: bool = False
    debounce_s: float | None = None
    paused_s: float | None = None
    suspended: dict[Text, Count] = {}


class ActorCounts(Struct, frozen=True):
    """The number of durable actors of one type.

    Attributes:
        stored: The actors that have a stored state.
        ready: The actors that have messages and are waiting for a worker.
        blocked: The actors that cannot handle their first message, for a reason that does not count as an attempt.
        retrying: The actors whose first message has failed and will be retried.
        blocked_outboxes: The `blocked` actors that are outboxes waiting for the broker.
    """

    stored: Count = 0
    ready: Count = 0
    blocked: Count = 0
    retrying: Count = 0
    blocked_outboxes: Count = 0


class ProcessTotals(Struct, kw_only=True, omit_defaults=True):
    """A process's metric counters. They are cumulative since startup, so no data is lost if a report is dropped.

    Attributes:
        id: The process ID.
        incarnation: A value that distinguishes the process from a later one with the same ID.
        seq: The sequence number of the report.
        store_unavailable: Whether the store is unavailable, in which case results go to `results.pending`.
        stopped: Whether this is the final report of a graceful shutdown.
        loop_blocks: The number of times the event loop was blocked for longer than `[heartbeat] loop_blocked_s`.
        runs_missed: The number of scheduled runs that no worker could submit in time.
        runs_skipped: The number of scheduled runs that were skipped because an earlier run was unfinished.
        turns: The number of messages that durable actors have removed from their mailboxes in committed turns.
        turns_retried: The number of failed turns whose messages will be retried.
        turns_dead_lettered: The number of messages for durable actors that failed permanently.
        actors: The number of durable actors by type, as seen by a reaper.
        cluster: The number of active cluster conditions of each kind, as seen by a sentinel.
        broker_exits: The number of times the broker managed by this sentinel exited unexpectedly.
        queues: The number of ready messages in selected queues.
        store_memory: The memory usage of the store, as seen by a reaper.
        limits: The backlog of each limit that has waiting tasks, as seen by a reaper.
        nodes: The state of each node, as seen by a reaper.
        bounds_s: The bucket bounds of all histograms, in seconds.
        tasks: The statistics of each task name that the process has run.
    """

    id: Count
    incarnation: Text
    seq: Count
    resident_mb: Count = 0
    store_unavailable: bool = field(default=False, name="store_away")
    stopped: bool = False
    restarts: Count = 0
    loop_blocks: Count = 0
    runs_missed: Count = 0
    runs_skipped: Count = 0
    turns: Count = 0
    turns_retried: Count = 0
    turns_dead_lettered: Count = 0
    actors: dict[Text, ActorCounts] = {}
    duplicates: Count = 0
    dead_letters: dict[Reason, Count] = {}
    cluster: dict[ClusterCondition, Count] = {}
    broker_exits: Count = 0
    queues: dict[Text, Count] = {}
    store_memory: StoreMemory | None = None
    limits: tuple[LimitBacklog, ...] = ()
    nodes: tuple[NodeState, ...] = ()
    bounds_s: list[Number] = []
    queue_totals: list[QueueTotals] = field(default=[], name="lanes")
    tasks: list[TaskTotals] = []


class NodeMetrics(Struct, kw_only=True, omit_defaults=True):
    """A periodic metrics report from a node.

    It contains the node's load over the last `window_s` seconds, the load of each tier, and the process's counters.
    The next report is due after `interval_s` seconds. That field is 0 in a final report.
    """

    schema: str = schema_field("metrics/1")
    node: Text
    role: Text
    at: UTC
    window_s: Number
    cpu_percent: Number = 0.0
    memory_used_mb: Count = 0
    memory_total_mb: Count = 0
    load1: Number = 0.0
    clock_skew_s: Number = 0.0
    tiers: list[Load] = []
    process: ProcessTotals | None = None
    interval_s: Number = 0.0


class ClusterChange(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """A notification that a cluster problem, such as a node failure, has started or ended.

    The `on` field is true if the problem has started. Several sentinels may report the same change.

    Attributes:
        node: The affected node.
        detail: The affected resource, peer node or queues.
        seen_by: The node whose sentinel reported the change.
    """

    schema: str = schema_field("cluster_change/1")
    what: ClusterCondition
    on: bool
    node: Text
    seen_by: Text
    at: UTC
    detail: str = ""
