"""Internal timeouts and polling intervals, grouped in one object so that tests can override them."""

from typing import Final

from msgspec import Struct

METERED_IDLE_S: Final = 300
"""The minimum interval of an idle process's polls, pings and store keepalives on a metered link, in seconds."""


class Timings(Struct, frozen=True, kw_only=True):
    """Internal timeouts and intervals, in seconds. Only tests override them; they are not user-configurable.

    Components receive this object through their role context, executor configuration or session.
    """

    is_metered: bool = False
    """Whether the broker and the store are reached over a metered link, as set by `[node] link`."""

    canary_interval_s: float = 10.0
    """Interval in seconds at which a client tests its broker host, if it has other hosts to choose from."""
    canary_timeout_s: float = 6.0
    """Timeout for confirming a canary. A client leaves its host after two timeouts, if another host is responsive."""

    store_timeout_s: float = 1.0
    """Timeout for non-essential store calls, where the caller can continue without a reply."""
    retry_s: float = 1.0
    """Delay before retrying a store call or publish that failed."""
    placement_poll_s: float = 60.0
    """Interval in seconds at which workers and submitters check that the store lists their size classes and labels."""
    topology_poll_s: float = 20.0
    """Interval in seconds at which a process checks that the queues and bindings that it has declared still exist."""
    cancel_poll_s: float = 2.0
    """Interval in seconds at which an executor looks for cancellations that the broker may not have delivered."""
    store_load_s: float = 30.0
    """Timeout for loading all cancellations or paused queues. Loading 100,000 cancellations takes about 0.3 s."""

    outbox_sweep_s: float = 1.0
    """Interval in seconds at which a worker looks for unpublished rows in a database outbox."""
    outbox_lease_s: float = 30.0
    """Time in seconds after which the rows of a crashed publisher are retried. It is also the longest retry delay."""

    result_poll_s: float = 1.0
    """Interval in seconds at which a submitter polls for awaited results, in case notifications were lost."""
    status_s: float = 0.2
    """Interval at which an executor stores the statuses of its tasks. A running task appears within 1.25 intervals."""
    status_ttl_s: float = 10.0
    """Time in seconds until the stored status of an unfinished task expires, unless its worker renews the status."""
    claim_wait_s: float = 1.0
    """Timeout for another submitter to confirm its claim on an idempotency key, in seconds."""
    executor_tick_s: float = 1.0
    """Interval between an executor's periodic checks."""
    limit_poll_s: float = 10.0
    """Interval in seconds at which a worker announces its limits, and checks the fair queues for missed changes."""
    step_wait_s: float = 60.0
    """Maximum time in seconds that `ctx.step` waits for an unavailable store. The task is then requeued."""
    stuck_grace_s: float = 15.0
    """Time in seconds that a thread may run past its time limit before it counts toward `WorkerStuck`."""
    unresponsive_s: float = 1740.0
    """The maximum time in seconds for which an unresponsive worker process is assumed to be running its tasks.

    Such a process normally has until their time limits expire. Without this maximum, one long time limit could delay
    the recovery of all its tasks by a day.
    """

    process_exit_s: float = 2.0
    """Timeout for a child process to exit on its own, in seconds. The wait allows its `atexit` functions to run."""
    memory_check_min_s: float = 0.05
    """Interval between memory checks when a process is near its memory limit.

    A task that finishes within this interval is never checked.
    """
    memory_check_max_s: float = 0.25
    """Interval between memory checks when a process is far below its limit."""

    flow_batch_s: float = 0.5
    """The maximum time to spend collecting flow steps into a batch. After this time, an incomplete batch is submitted.

    Without this limit, a flow whose steps are generated slowly could be mistaken for an abandoned flow.
    """
    flow_submit_s: float = 20.0
    """Timeout in seconds for retrying an unconfirmed batch of steps. It is long enough for a failover."""
    flow_abandoned_s: float = 300.0
    """Timeout for the next batch of steps of a partially submitted flow, in seconds. The flow then fails."""
    flow_lease_s: float = 10.0
    """Delay in seconds before unconfirmed flow steps are republished. This must be longer than the publish timeout."""
    flow_window: int = 2000
    """The maximum number of flow steps in one queue, across all flows. The same number may be in delay queues.

    The remaining steps wait in the store. This keeps flows from filling the queue.
    """
    flow_cache_s: float = 0.1
    """Time for which an executor caches a flow's completion status, in seconds.

    The status is cached because querying the store can take longer than running a short step.
    """
    flow_repair_s: float = 1.0
    """Interval between scans for stalled flows."""

    loss_poll_s: float = 2.0
    """Interval in seconds at which the reaper and busy workers check whether the store has lost data."""
    loss_mark_s: float = 0.25
    """The minimum interval between the marks that a busy worker writes to detect data loss, in seconds."""

    index_timeout_s: float = 2.0
    """Timeout for a call to the dead-letter index. A single call may apply a whole batch of records."""
    index_poll_s: float = 2.0
    """Interval in seconds at which the dead-letter indexer checks the stream position that is saved in the index."""
    index_verify_s: float = 5.0
    """Timeout in seconds for the dead-letter indexer to receive the record at the last saved stream position.

    If the record does not arrive in time, the indexer rewinds the dead-letter stream.
    """
    index_sweep_s: float = 60.0
    """Interval between purges of expired dead letters."""
    budget_s: float = 10.0
    """Interval at which the reaper frees memory in the store and reads its usage."""
    horizon_s: float = 120.0
    """Interval at which the reaper checks which queues are empty, so that it can reclaim the data of purged tasks."""
    payload_idle_s: float = 60.0
    """Time for which a payload is kept after its last holder has expired, so that another message can reuse it."""
    payload_lease_s: float = 120.0
    """Time after which an upload is considered abandoned if its process has died."""
    payload_wait_s: float = 60.0
    """Time for which an upload waits for memory. This exceeds `MIN_RETENTION_S`."""
    payload_retry_s: float = 20.0
    """Time for which a transfer retries without making progress."""
    payload_result_s: float = 3600.0
    """Time for which a worker retries the upload of a value that a task or a step has returned."""

    supervisor_timeout_s: float = 30.0
    """Timeout for a request to a session's supervisor, which may be busy reconnecting."""
    loop_call_s: float = 5.0
    """Timeout for the service's event loop to start a call from another thread, in seconds."""
    worker_call_s: float = 90.0
    """Timeout in seconds for a worker's event loop, which a task may be blocking, to start a cross-thread call.

    A worker whose event loop is blocked for this long has also lost its broker connection.
    """
    event_drain_s: float = 10.0
    """Timeout for running event handlers to finish after their subscription stops, in seconds."""

    login_timeout_s: float = 10.0
    """Timeout in seconds for a client to complete the TLS handshake and log in. The connection is then closed."""
    login_grace_s: float = 1.0
    """The minimum age at which an unauthenticated connection can be evicted in favor of a new connection."""

    cluster_status_s: float = 20.0
    """Timeout for a `rabbitmqctl` query."""
    cluster_poll_s: float = 3.0
    """Interval between status checks while a cluster member is starting or unresponsive."""
    cluster_topology_s: float = 10.0
    """Interval at which the holder of the master lease looks for deleted exchanges, queues, bindings and policies."""
    peer_poll_s: float = 5.0
    """Interval at which a node that has not joined the cluster queries its peers."""
    cluster_wait_s: float = 180.0
    """Timeout in seconds for a new cluster node (with no data) to wait for the store, the master node or its peers.

    When the timeout expires, the node logs what it was waiting for and retries.
    """
    slow_boot_s: float = 30.0
    """Time after which a node's boot is considered slow, in seconds.

    After this time, the node's peers are queried to check that the node is still a cluster member. The check is then
    repeated at this interval.
    """
    quorum_retry_s: float = 10.0
    """Delay before retrying a failed quorum check.

    The delay is long because each check adds CPU load to a cluster that is already degraded.
    """
    replica_check_s: float = 10.0
    """Interval between checks for missing replicas through the management API, and between repair attempts."""
    replica_inspect_s: float = 120.0
    """Interval between full inspections of the replicas, while no repair is in progress."""
    stop_lease_wait_s: float = 30.0
    """Maximum time that a node waits for an unavailable store during shutdown, in seconds.

    The store may be briefly unavailable because deploying the stack restarts Redis and the brokers at the same time.
    """

    def idle_s(self, interval_s: float) -> float:
        """Return the interval for a periodic request from an idle process. It is longer on a metered link."""
        if self.is_metered:
            return max(interval_s, METERED_IDLE_S)
        return interval_s


DEFAULT_TIMINGS: Final = Timings()
