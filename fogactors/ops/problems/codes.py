"""The code, the severity and the meaning of every problem, and the definitions that the checks share.

Codes are stable, because scripts and alerts depend on them. The comment above each code gives its meaning in one or
two sentences. `make reference` generates docs/reference/problems.md from these comments and their `--` headings.
"""

import shlex
from collections.abc import Mapping
from typing import Any, Final, Literal, get_args

from msgspec import Struct

from fogactors.runtime.discovery import CELERY

CriticalCode = Literal[
    # -- Certificates and incomplete checks
    # A TLS certificate has expired. New connections fail, so the servers may also be reported as unavailable.
    "certificate_expired",
    # -- Broker
    # The broker does not accept connections, so tasks cannot be submitted. Confirmed messages are kept.
    "broker_unavailable",
    # A RabbitMQ node is low on memory or disk space, so the whole broker blocks publishing. Workers keep consuming.
    "broker_alarm",
    # `fogactors up` cannot write to its data directory, so submissions fail.
    "journal_unwritable",
    # Half or more of the brokers are down or in maintenance mode, or no host in `[bus] url` confirms messages. Most
    # queues are unavailable.
    "quorum_lost",
    # A broker node cannot boot. Its sentinel keeps trying to start it, and rebuilds damaged data as soon as that is
    # safe.
    "broker_boot_failed",
    # A sentinel needs your decision, because any automatic action could lose messages.
    "cluster_blocked",
    # A quorum queue or the stream coordinator has lost most of its replicas, although their nodes are running.
    "replica_majority_lost",
    # A majority of the brokers is running, but half or more of a queue's replicas are on brokers that are down. The
    # queue neither accepts nor delivers messages.
    "queue_unavailable",
    # The broker lacks the exchanges and queues that workers need to start.
    "no_topology",
    # An exchange, a queue, a binding or a policy was deleted, and no process has restored it. Work that needs it fails
    # or waits, and messages may have been lost.
    "topology_missing",
    # An exchange, a queue, a binding or a policy was deleted, and has been restored. Work continues, but messages may
    # have been lost.
    "topology_restored",
    # -- Store
    # The store does not respond, so the results of tasks wait in the queue `results.pending`. Problems that are
    # recorded in the store, such as lost nodes, go unreported until it recovers.
    "store_unavailable",
    # `[store] url` points to a read-only replica.
    "store_is_replica",
    # The store has reached its memory limit, and rejects writes.
    "store_full",
    # The store rejects writes, usually because its disk is full or too few replicas are connected.
    "store_unwritable",
    # The store was erased, or was restored to an earlier state, within the last day. An emptied store is reported for
    # as long as durable actors are waiting.
    "store_data_lost",
    # Damaged records were found in the store or the journal. All other data is intact.
    "data_damaged",
    # -- Store memory
    # The results of the last 30 seconds fill the store, so workers wait before they finish more tasks.
    "store_backpressure",
    # Flows have used up their share of the store, and cannot continue until other flows finish.
    "store_flow_backpressure",
    # A kind of data that is never evicted has used 80% of its share of the store.
    "store_share_nearly_full",
    # A kind of data that is never evicted has used all of its share, so the store rejects more of it.
    "store_share_full",
    # The payload store failed, so tasks with large values or files wait or fail.
    "payload_store_error",
    # -- Nodes and workers
    # The heartbeats of a node stopped without a graceful shutdown.
    "node_lost",
    # -- Queues
    # Messages are queued, but the queue has no consumer.
    "no_worker",
    # No running worker has the label, devices, CPU or memory that queued tasks need, or their site is disconnected.
    "no_eligible_worker",
    # A queue has reached its length or size limit. It rejects new messages or, with `overflow = "drop-head"`, drops its
    # oldest ones.
    "queue_full",
    # Unhandled dead letters use all of `[dlq] max_mb`. New dead letters wait in the `dlq` queue, and once that is full,
    # tasks and events that fail block their queues.
    "dead_letters_full",
    # -- Durable actors and schedules
    # Durable actors have messages or overdue timers, but no worker runs their class. This is also reported if a worker
    # lacks the permission to detect an emptied store.
    "actors_stalled",
    # -- Edge sites
    # In the last hour, a site rejected or dropped messages because its backlog was full.
    "uplink_overflowed",
    # Several running machines have the same site token. Only the one that started last can exchange messages.
    "site_name_conflict",
    # A site's application cannot start, so the site runs no tasks. It stays connected, and keeps its backlog.
    "application_failed",
    # -- Reported only by `fogactors deploy status`
    # `fogactors status` could not run in a container on this host, so only the problems that Docker reports are listed.
    "status_unavailable",
]
"""Work has stopped or is about to stop, or data was lost."""

WarningCode = Literal[
    # -- Certificates and incomplete checks
    # A TLS certificate of a server, a CA or this client expires within 30 days. The console and the metrics sink notice
    # a renewal within five minutes.
    "certificate_expiring",
    # A server is reachable, but some checks could not run, so problems may go unreported. Usually, the user lacks a
    # permission, or `[bus] management_url` does not respond.
    "status_incomplete",
    # -- Broker
    # A node of the broker cluster is down, unreachable or in maintenance mode. A majority is still running.
    "member_down",
    # A broker accepts connections but confirms no messages, while another one does. It has probably lost contact with
    # the rest of its cluster.
    "broker_isolated",
    # In the last 24 hours, a node moved its data to the directory `fog-aside`, because the data was damaged or the node
    # had been removed from the cluster. Deleting that directory clears the problem.
    "broker_data_archived",
    # A quorum queue or a stream has too few replicas (by default, fewer than three), although a running broker could
    # host another.
    "replica_missing",
    # -- Store
    # The store takes a second or more to reply. Tasks finish more slowly, and the output of `fogactors status` may be
    # incomplete.
    "store_overloaded",
    # A replica of the store is down or not synchronized.
    "store_replica_down",
    # Redis Sentinel reports no replicas, so the store cannot fail over.
    "store_no_replica",
    # A Redis Sentinel instance does not respond. A failover requires a majority of the instances.
    "store_sentinel_down",
    # Redis Sentinel has so few instances that the loss of one would prevent a failover.
    "store_sentinel_quorum",
    # `[store] url` omits a Redis Sentinel instance. A failover that this instance leads can lose confirmed writes.
    "store_sentinel_omitted",
    # -- Store memory
    # Redis is configured to evict keys when its memory is full, which could delete results and leases.
    "store_eviction",
    # Data that is never evicted, such as flows and actor states, uses most of the store's available memory.
    "store_nearly_full",
    # Idempotency keys have used half of their share of the store. When the share is full, submissions with a new key
    # are rejected.
    "store_share_half_full",
    # The store is evicting results that are less than 15 minutes old. If a task is redelivered after its result was
    # evicted, it runs again.
    "store_evicting",
    # The store had no memory to hold results that tasks still need, so they may expire first.
    "store_results_not_held",
    # The store is evicting results that have payloads and are less than 15 minutes old.
    "payloads_short",
    # -- Nodes and workers
    # In the last five minutes, a worker process crashed or was killed, or it is disconnected from the broker. Its
    # unfinished tasks are redelivered.
    "worker_process_lost",
    # One of a worker's processes is frozen or cannot start. The others continue.
    "worker_process_unavailable",
    # A worker cannot open a resource. The tasks and handlers that use it wait, or run on other workers.
    "resource_unavailable",
    # Workers received tasks whose name or signature they do not know, which is normal during a deploy. The tasks become
    # dead letters after `[tasks] unknown_for_s`.
    "no_matching_worker",
    # A worker keeps failing tasks that succeed elsewhere, so it tries only one at a time until one succeeds.
    "worker_quarantined",
    # A task may have crashed its worker process, so it now runs alone until it finishes or is cancelled.
    "task_isolated",
    # Tasks timed out or were cancelled, but their threads are still running.
    "stuck_threads",
    # A background job keeps failing, and is restarted with increasing delays.
    "job_failing",
    # A running background job has reported a problem, such as the lost connection of an MQTT source. The job clears the
    # problem when it recovers.
    "job_problem",
    # A worker cannot read the outbox table, or some rows are still unpublished after three attempts or five minutes.
    # The rows are kept and retried, and the problem clears within two minutes of a fix.
    "database_outbox_stalled",
    # A supervised actor or a worker process has failed at least three times, for a reason other than an unavailable
    # broker or store. The problem clears once it has run for a minute.
    "actor_restarting",
    # The clock of a node differs from the store's. Tasks are not affected, but log timestamps and certificate checks
    # are.
    "clock_skew",
    # -- Queues
    # Tasks are waiting in a paused queue.
    "queue_paused",
    # A queue has reached 80% of its length or size limit.
    "queue_nearly_full",
    # The waiting tasks and keys of a limit have filled their share of the store, so its new tasks wait in the broker.
    "limit_overflowed",
    # Another RabbitMQ policy makes a task queue drop its oldest tasks when it is full.
    "queue_drops_tasks",
    # The broker's consumer timeout differs from `[bus] consumer_timeout_s`, so long tasks may start twice.
    "consumer_timeout",
    # Results that the store did not accept are waiting in the broker, where clients cannot read them.
    "results_pending",
    # The reaper is not running, so new dead letters are neither listed nor retried.
    "no_reaper",
    # The reaper is connected, but dead letters are waiting for it. This is normal during a burst of failures.
    "dead_letters_pending",
    # Unhandled dead letters use half of `[dlq] max_mb`, so full event queues reject publishes.
    "dead_letters_half_full",
    # Messages have failed permanently. The problem remains until all dead letters are replayed, purged or expired.
    "dead_letters",
    # -- Durable actors and schedules
    # Messages for a durable actor arrive faster than it handles them.
    "actors_slow",
    # Durable actors cannot handle their first message, usually because the deployed code cannot read that message or
    # their state.
    "actors_blocked",
    # The broker does not accept the tasks or events that durable actors send, usually because a queue is full. They
    # wait in send buffers, which `fogactors actor list` shows under keys such as `$outbox.7`.
    "outboxes_blocked",
    # A schedule cannot submit its runs, for example because no worker knows its task.
    "schedule_failing",
    # -- Edge sites
    # A site cannot connect to the center. Its messages stay in its backlog.
    "uplink_offline",
    # A site is connected, but cannot forward messages, for example because a queue at the center is full.
    "uplink_paused",
    # The backlog of a site uses at least 80% of `[uplink] budget_mb`.
    "uplink_nearly_full",
    # In the last hour, a site's events caused a full queue at the center to drop older events. This happens only with
    # `[events] overflow = "drop-head"`.
    "uplink_events_dropped",
    # An offloaded task is overdue, or a site could not offload a task in the last minute because of a grant, the
    # traffic budget or the task's size.
    "uplink_offloading",
    # A site exceeds its quota, so the gateway delays its messages. No messages are lost.
    "uplink_throttled",
    # A release has failed at a site, which has kept its current release.
    "release_failed",
    # A site reported a problem whose code the center does not know, probably because the site runs a newer version.
    "site_problem",
    # -- Reported only by `fogactors doctor`
    # Redis does not write its data to disk, so a restart erases it.
    "store_not_persistent",
    # Redis acknowledges writes before they are on disk, so a crash can lose the last few seconds.
    "store_fsync",
    # Redis has replicas, but writes are confirmed without waiting for them.
    "store_replicas_unused",
    # A single Redis server holds the only copy of the durable actors' states.
    "actors_unreplicated",
    # fogactors is not tested with this version of RabbitMQ.
    "untested_version",
    # A queue has `priority = "levels"`, but this version of RabbitMQ has only two priorities.
    "priority_unsupported",
    # With RabbitMQ's default dead letter settings, a full queue can stall delayed tasks and retries for three minutes.
    "default_dead_letter_settings",
    # A RabbitMQ operator policy overrides the limits of a queue.
    "operator_policy",
    # The broker's exchanges, queues or policies differ from the settings.
    "topology_mismatch",
    # The permissions of a broker user differ from those that its roles need.
    "missing_permission",
    # A user that was removed from `[users]` can still log in to the broker.
    "obsolete_user",
    # The container has less memory than the largest tier. This matters only if workers run in it.
    "container_too_small",
    # -- Reported only by `fogactors deploy status`
    # The last deployment of the Swarm stack has not reached every service, because it is still running, was
    # interrupted, or has failed.
    "release_incomplete",
    # A service of the Swarm stack has too few containers, or its update is in progress or has been rolled back. Any
    # effect on tasks is reported as a separate problem.
    "service_down",
]
"""Work continues, but with less redundancy or capacity, or some of it has failed."""

Code = CriticalCode | WarningCode
Severity = Literal["critical", "warning"]

CODES: Final[tuple[Code, ...]] = (*get_args(CriticalCode), *get_args(WarningCode))
NEAR: Final = 0.8
"""The usage threshold, as a fraction of the limit, at which a queue, a backlog or the store is nearly full."""
START_UP: Final = "fogactors up    (on its machine, if it is not running)"


def severity_of(code: Code) -> Severity:
    """Return the severity of a problem code."""
    return "critical" if code in get_args(CriticalCode) else "warning"


class Problem(Struct, frozen=True):
    """A condition that needs an operator's attention.

    Attributes:
        code: A stable, machine-readable identifier for the type of problem.
        summary: What happened, and which component is affected.
        impact: The consequences of the problem.
        fix: The command that fixes the problem, or instructions if there is no such command.
        is_from_site: Whether an edge site reported the problem about itself.
    """

    code: Code
    summary: str
    impact: str
    fix: str
    is_from_site: bool = False

    @property
    def severity(self) -> Severity:
        """The severity of the code. A site's own problem is always a warning, because the center is unaffected."""
        return "warning" if self.is_from_site else severity_of(self.code)

    def as_json(self) -> dict[str, Any]:
        """Return the object that `--json` prints."""
        return {
            "code": self.code,
            "severity": self.severity,
            "what": self.summary,
            "means": self.impact,
            "todo": self.fix,
        }

    @classmethod
    def from_json(cls, found: Mapping[str, Any]) -> Problem:
        """Return the problem that `as_json` produced."""
        is_downgraded = found["severity"] == "warning" and severity_of(found["code"]) == "critical"
        return cls(found["code"], found["what"], found["means"], found["todo"], is_from_site=is_downgraded)


def service_command(service: str) -> str:
    """Return the command that starts a worker of a service."""
    if service == CELERY:
        return "fogactors worker --celery APP"
    return shlex.join(["fogactors", "worker", f"MODULE:{service}"])
