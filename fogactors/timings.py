"""Internal timeouts and polling intervals, grouped in one object so that tests can override them."""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Timings:
    """Internal timeouts and intervals, in seconds. These are not settings: production always uses the defaults.

    Components receive this object through their role context, executor configuration or session.
    """

    store_timeout_s: float = 1.0
    """Timeout of a store call whose caller can continue without the reply."""
    retry_s: float = 1.0
    """Delay before retrying a store call or publish that failed."""
    store_load_s: float = 30.0
    """Timeout for loading all cancellations or paused queues. 100,000 cancellations take about 0.3 s."""

    result_poll_s: float = 1.0
    """Interval at which a waiting handle polls the store, in case its notification was lost."""
    claim_wait_s: float = 1.0
    """How long to wait for another submitter to confirm its claim on an idempotency key."""
    executor_tick_s: float = 1.0
    """Interval between an executor's periodic checks."""
    limit_poll_s: float = 2.0
    """Interval at which the first task waiting for a limit polls the store, in case a notification was lost."""
    step_wait_s: float = 60.0
    """How long `ctx.step` waits for an unavailable store before the attempt fails."""

    process_exit_s: float = 2.0
    """How long a child process may take to exit by itself, so that its `atexit` functions run."""
    memory_check_min_s: float = 0.05
    """Interval between memory checks of a process near its limit. Shorter tasks are never checked."""
    memory_check_max_s: float = 0.25
    """Interval between memory checks of a process far below its limit."""

    flow_batch_s: float = 0.5
    """Age at which a partial batch of steps is submitted, so that a slow generator keeps its flow alive."""
    flow_abandoned_s: float = 300.0
    """Time without a new batch after which an incompletely submitted flow fails."""
    flow_lease_s: float = 10.0
    """Time after which unconfirmed steps are republished. Must exceed the timeout for publishing them."""
    flow_cache_s: float = 0.1
    """How long an executor caches whether a flow has finished. A store call costs more than a short step."""
    flow_repair_s: float = 1.0
    """Interval between searches for stalled flows."""

    index_timeout_s: float = 2.0
    """Timeout of a call to the dead-letter index, which may apply a whole batch."""
    index_poll_s: float = 2.0
    """Interval between checks of the dead-letter index's position."""
    index_verify_s: float = 5.0
    """How long the dead-letter stream may take to deliver the record at that position."""
    index_sweep_s: float = 60.0
    """Interval between purges of expired dead letters."""

    supervisor_timeout_s: float = 30.0
    """Timeout of a request to a session's supervisor, which may be reconnecting."""
    loop_call_s: float = 5.0
    """How long a service's event loop may take to start a call from another thread."""
    event_drain_s: float = 10.0
    """How long running event handlers may continue after their subscription stops."""

    login_timeout_s: float = 10.0
    """How long a listener keeps an unauthenticated connection, including its TLS handshake."""
    login_grace_s: float = 1.0
    """Age at which an unauthenticated connection may be evicted in favor of a new one."""

    cluster_status_s: float = 20.0
    """Timeout of a `rabbitmqctl` query."""
    cluster_poll_s: float = 3.0
    """Interval between status checks while a cluster member is starting or unresponsive."""
    peer_poll_s: float = 5.0
    """Interval at which a node that has not joined the cluster queries its peers."""
    cluster_wait_s: float = 180.0
    """How long a node without data waits for the store, the master or its peers before it logs why and retries."""
    slow_boot_s: float = 30.0
    """How long a node boots before its peers are asked whether it is still a member."""
    quorum_retry_s: float = 10.0
    """Delay before retrying a failed quorum check, which uses CPU on an already degraded cluster."""
    stop_lease_wait_s: float = 30.0
    """How long a stopping node waits for an unavailable store. A stack deploy restarts Redis with the brokers."""


DEFAULT_TIMINGS: Final = Timings()
