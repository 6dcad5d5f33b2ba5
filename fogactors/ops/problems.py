"""Detect the problems that `fogactors status` reports.

The checks read only a status snapshot, so they can be tested without a broker.
"""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from difflib import get_close_matches
from typing import Final, Literal

from msgspec import Struct, field

from fogactors.features.actors.store import is_outbox
from fogactors.ops.actors import ActorSummary
from fogactors.ops.fleet import Fleet, service_and_tier, size_of
from fogactors.ops.formats import span
from fogactors.ops.nodes import condition_of, shared_names
from fogactors.ops.queues import QueueState, with_full_workers
from fogactors.ops.status import MIB, UP, StoreStatus, SystemStatus
from fogactors.store.budget import HEADROOM, MIN_RETENTION_S
from fogactors.store.clock import SKEW_WARNING_S
from fogactors.store.damage import ALL_CLASSES
from fogactors.store.loss import WARN_FOR
from fogactors.tasks.placement import Placement
from fogactors.tasks.routes import placement_of
from fogactors.tasks.tiers import Amount
from fogactors.wire.access import control_queue
from fogactors.wire.messages import Heartbeat, LiveKind, SiteProblem, SiteReport, StoreMemory, UplinkReport
from fogactors.wire.topology import DLQ, RESULTS_PENDING, SITE_INGRESS_PREFIX, SITE_REPLIES_PREFIX, WORK_PREFIX
from fogactors.wire.work import actor_service

Area = Literal["servers", "nodes", "queues", "actors", "schedules", "dead_letters"]

_START_UP: Final = "fogactors up    (on its machine, if it is not running)"

NEAR: Final = 0.8
"""The usage threshold, as a fraction of the limit, at which a queue, a backlog or the store is nearly full."""
OVERFLOW_WARNING: Final = timedelta(hours=1)
"""How long a site is reported after it last rejected or dropped a message."""
NAMED_NODES: Final = 5
"""The maximum number of lost nodes that are listed in a problem's description."""
MIN_LISTED_BYTES: Final = 1 << 16
"""The size below which a kind of data is omitted from the description of the store's memory."""

_LIVE_DATA: Final[dict[LiveKind, tuple[str, str]]] = {
    "flows": (
        "new flows are rejected, and the results of running flows wait",
        "add workers, cancel flows that are no longer needed (see `fogactors flow list`)",
    ),
    "idempotency_keys": (
        "submissions with a new key are rejected, and events are deduplicated only within each process",
        "lower unique_s or [store] idempotency_ttl_s",
    ),
    "steps": ("tasks are requeued at their first step", "replay or purge dead letters, lower [store] step_ttl_s"),
    "held_results": (
        "unread results may expire before tasks read them",
        "read results sooner, use a flow to collect many results, replay or purge dead letters",
    ),
    "actor_states": ("turns that create an actor or enlarge its state fail", "call forget() on unused actors"),
    "actor_messages": ("new messages for actors wait in the broker", "start workers, or fix blocked actors"),
    "payloads": ("uploads of large values and files wait", "set [payloads] url"),
    "schedules": ("new schedules are rejected", "remove unused schedules"),
    "cancellations": ("cancelling a task fails", "wait for old cancellations to expire after a week"),
    "dead_letters": (
        "new dead letters are kept on the broker, but are not listed",
        "run `fogactors dlq purge`, lower [dlq] retention_s",
    ),
}
"""The consequence and the advice for each kind of live data that reaches its share of the store's memory."""


class Problem(Struct, frozen=True):
    """A condition that needs an operator's attention.

    Attributes:
        code: A stable, machine-readable identifier for the type of problem.
        summary: What happened, and which component is affected.
        impact: The consequences of the problem.
        fix: The command that fixes the problem, or instructions if there is no such command.
    """

    code: str
    summary: str = field(name="what")
    impact: str = field(name="means")
    fix: str = field(name="todo")


def problems_of(snapshot: SystemStatus) -> list[Problem]:
    """Return all problems in order of urgency."""
    return [problem for _, problem in problems_with_areas(snapshot)]


def problems_with_areas(snapshot: SystemStatus) -> list[tuple[Area, Problem]]:
    """Return all problems in order of urgency, each with the part of the installation that it affects."""
    checks: dict[Callable[[SystemStatus], Iterator[Problem]], Area] = {
        _check_broker: "servers",
        _check_store: "servers",
        _check_replication: "servers",
        _check_store_memory: "servers",
        _check_payloads: "servers",
        _check_data_loss: "servers",
        _check_damage: "servers",
        _check_nodes: "nodes",
        _check_uplinks: "nodes",
        _check_site_names: "nodes",
        _check_sites: "nodes",
        _check_worker_processes: "nodes",
        _check_consumers: "queues",
        _check_workers: "nodes",
        _check_placements: "queues",
        _check_task_sizes: "queues",
        _check_threads: "nodes",
        _check_jobs: "nodes",
        _check_queues: "queues",
        _check_consumer_timeout: "queues",
        _check_actors: "actors",
        _check_schedules: "schedules",
        _check_reaper: "queues",
        _check_dead_letters: "dead_letters",
        _check_clocks: "nodes",
    }
    return [(area, problem) for check, area in checks.items() for problem in check(snapshot)]


def _check_broker(snapshot: SystemStatus) -> Iterator[Problem]:
    if snapshot.broker.error:
        fix = "rabbitmq-diagnostics check_running    (on the broker's machine)"
        if snapshot.broker.kind == UP:
            fix = _START_UP
        yield Problem(
            "broker_unavailable",
            snapshot.broker.error,
            "Tasks cannot be submitted. Workers resume when the broker recovers. Confirmed messages are kept.",
            fix,
        )

    for node in snapshot.broker.nodes:
        for alarm in node.alarms:
            hint = f"rabbitmq-diagnostics -n {node.name} status"
            if alarm == "disk":
                hint = f"df -h {node.data_dir}"
            yield Problem(
                "broker_alarm",
                f"{node.name} has a {alarm} alarm",
                "The whole broker blocks publishing until the alarm clears. Submissions wait and then fail.",
                f"{hint}    (on its machine)",
            )
    if snapshot.queues and snapshot.queues.journal_error:
        yield Problem(
            "journal_unwritable",
            f"`fogactors up` cannot write its data: {snapshot.queues.journal_error}",
            "Submissions fail until the data can be written. Running tasks continue.",
            "df -h    (is the disk full?)",
        )

    nodes = snapshot.broker.nodes
    down = [node.name for node in nodes if not node.running]
    left = len(nodes) - len(down)
    if down:
        if 2 * left > len(nodes):
            code = "member_down"
            impact = "The cluster works, but with less redundancy."
        else:
            code = "quorum_lost"
            impact = "Most queues are unavailable."
        yield Problem(
            code,
            f"{' and '.join(down)} {_are(len(down))} down; {left} of {len(nodes)} broker nodes {_are(left)} running",
            impact,
            f"rabbitmq-diagnostics -n {down[0]} status    (is its machine up?)",
        )


def _check_store(snapshot: SystemStatus) -> Iterator[Problem]:
    store = snapshot.store
    impact = f"Tasks still run, but their results are held in {RESULTS_PENDING} until the store recovers."
    if store.error:
        fix = _START_UP if store.kind == UP else "redis-cli ping    (on its machine)"
        yield Problem("store_unavailable", store.error, impact, fix)
    elif "READONLY" in store.write_error or (store.write_error and store.role == "slave"):
        yield Problem(
            "store_is_replica", f"the store at {store.address} is a replica", impact, "point [store] url at the master"
        )
    elif any(word in store.write_error for word in ("OOM", "maxmemory", "store is full")):
        yield Problem("store_full", f"the store at {store.address} is full", impact, _more_memory(store))
    elif store.write_error:
        section = "replication" if "replicas" in store.write_error else "persistence"
        fix = f"redis-cli INFO {section}"
        yield Problem("store_unwritable", f"the store rejects writes: {store.write_error}", impact, fix)


def _check_store_memory(snapshot: SystemStatus) -> Iterator[Problem]:
    store = snapshot.store
    memory = snapshot.store.memory
    if store.eviction not in (None, "noeviction"):
        yield Problem(
            "store_eviction",
            f"Redis may evict data when its memory is full: maxmemory-policy is {store.eviction}",
            "Results and leases could be lost, and tasks could run twice.",
            "redis-cli CONFIG SET maxmemory-policy noeviction    (and in redis.conf)",
        )

    if memory is None or store.write_error:
        return
    usage = f"{size_text(memory.used)} of {size_text(memory.limit)} used"
    fix = f"return smaller values, or {_more_memory(store)}"
    if memory.has_backpressure:
        yield Problem(
            "store_backpressure",
            f"workers are waiting for memory in the store ({usage})",
            f"Results are kept for at least {MIN_RETENTION_S:g} s, which limits the rate at which tasks can finish.",
            fix,
        )
    elif memory.retention_s is not None:
        yield Problem(
            "store_evicting",
            f"the store is evicting results after as little as {memory.retention_s:.0f} s ({usage})",
            "Older results cannot be read, and a duplicate delivery of an older task runs again.",
            f"set result_ttl below {memory.retention_s:.0f} s on the tasks that store the most data, {fix}",
        )
    elif memory.pressure >= NEAR * (1 - HEADROOM):
        yield Problem(
            "store_nearly_full",
            f"the store is running low on memory ({usage})",
            "If its usage keeps growing, results will be evicted before they expire.",
            f"set a shorter result_ttl on the tasks that store the most data, {fix}",
        )
    if memory.has_unheld_results:
        yield Problem(
            "store_results_not_held",
            "the store had no memory to hold some results that tasks still need",
            "These results may expire or be evicted before the tasks read them.",
            f"{_LIVE_DATA['held_results'][1]}, or {_more_memory(store)}",
        )
    if memory.has_flow_backpressure:
        yield Problem(
            "store_flow_backpressure",
            f"flow results are waiting for memory in the store (flows use {size_text(memory.kinds['flows'])})",
            f"These results stay in {RESULTS_PENDING}, and their flows cannot continue until other flows finish.",
            f"cancel flows that are no longer needed (see `fogactors flow list`), or {_more_memory(store)}",
        )
    yield from _check_shares(store, memory)


def _check_shares(store: StoreStatus, memory: StoreMemory) -> Iterator[Problem]:
    for kind, limit in memory.limits.items():
        if kind == "flows" and memory.has_flow_backpressure:
            continue
        size = memory.kinds[kind]
        if not size or size < NEAR * limit:
            continue
        if size >= limit:
            code = "store_share_full"
            verb = "reached"
        else:
            code = "store_share_nearly_full"
            verb = "nearly reached"
        consequence, advice = _LIVE_DATA[kind]
        yield Problem(
            code,
            f"{kind.replace('_', ' ')} have {verb} their share of the store "
            f"({size_text(size)} used; the share is currently {size_text(limit)})",
            f"This data is never evicted, and its share shrinks as other data grows. At the limit, {consequence}.",
            f"{advice}, or {_more_memory(store)}",
        )


def _check_payloads(snapshot: SystemStatus) -> Iterator[Problem]:
    usage = snapshot.store.payloads
    if usage is None:
        return
    fix = f"set [payloads] url to an object store or a shared folder, or {_more_memory(snapshot.store)}"
    if usage.error:
        impact = "tasks with large values or files wait or fail, and unused payloads may not be deleted"
        advice = "give every process the same valid [payloads] url, and check the free disk space"
        yield Problem("payload_store_error", f"the payload store failed: {usage.error}", impact, advice)
    if usage.evicted_dead_letters:
        summary = (
            f"the payloads of {count_of(usage.evicted_dead_letters, 'dead letter')} were evicted for lack of memory"
        )
        yield Problem(
            "payloads_evicted", summary, "those dead letters cannot be replayed; the reaper has logged their IDs", fix
        )
    if usage.evicts_results:
        impact = "large results are kept for as little as 30 s, and uploads may wait"
        yield Problem("payloads_short", "the store is evicting results that have payloads", impact, fix)


def _more_memory(store: StoreStatus) -> str:
    if store.kind == UP:
        return "raise [store] memory_mb and restart `fogactors up`"
    if store.sync is not None:  # This user could read the settings, so the server allows CONFIG.
        return "raise maxmemory with `redis-cli CONFIG SET maxmemory SIZE`, and in redis.conf"
    return (
        "raise maxmemory in the server's configuration "
        "(on Swarm, edit images/redis/redis.conf and the memory limit of the Redis service, then run `make update`)"
    )


def _check_replication(snapshot: SystemStatus) -> Iterator[Problem]:
    replication = snapshot.replication
    if replication is None:
        return
    down = [replica.address for replica in replication.replicas if not replica.is_up]
    left = len(replication.replicas) - len(down)
    if down:
        impact = "The store cannot confirm writes."
        if left:
            impact = "The store works, but with less redundancy."
        yield Problem(
            "store_replica_down",
            f"the store's replica at {' and '.join(down)} is down or not synchronized; {left} remaining",
            impact,
            "redis-cli INFO replication    (on its machine; is the machine up?)",
        )
    elif replication.primary and not left:
        yield Problem(
            "store_no_replica",
            f"Redis Sentinel reports no replicas for the primary at {replication.primary.address}",
            "The store cannot fail over, and its data exists on only one machine.",
            "redis-cli REPLICAOF HOST PORT    (on another Redis server, and in its redis.conf)",
        )

    silent = [sentinel.address for sentinel in replication.sentinels if not sentinel.is_up]
    voters = replication.voters
    quorum = replication.quorum
    if silent:
        impact = "The store may be unable to fail over."
        if 0 < quorum <= voters:
            impact = "The store has less redundancy."
        yield Problem(
            "store_sentinel_down",
            f"Redis Sentinel at {' and '.join(silent)} is unavailable",
            impact,
            "redis-cli -p 26379 ping    (on its machine; is the machine up?)",
        )
    elif voters <= quorum:
        yield Problem(
            "store_sentinel_quorum",
            f"Redis Sentinel has {count_of(voters, 'voting instance')}, and a failover requires {quorum}",
            "If a machine fails, the store may be unable to fail over.",
            "run Redis Sentinel on three machines that can reach each other",
        )
    listed = len(replication.sentinels)
    if listed < voters:
        yield Problem(
            "store_sentinel_omitted",
            f"the store URL lists only {listed} of {voters} Redis Sentinel instances",
            "If an omitted Sentinel leads a failover, confirmed writes can be lost.",
            "list every Sentinel in [store] url, on every machine",
        )


def _check_damage(snapshot: SystemStatus) -> Iterator[Problem]:
    damage = snapshot.store.damage
    if not damage:
        return
    summary = "data was damaged"
    if damage.reports:
        first, *others = damage.reports
        summary += f": {first.subject}: {first.detail:.200}"
        if others:
            summary += f" (and {count_of(len(others), 'other report')})"
    impact = "All other data is intact, and work continues."
    if damage.classes:
        impact = damaged_classes_text(damage.classes)
    yield Problem(
        "data_damaged",
        summary,
        impact,
        "fogactors damage    (then restore a backup, or run `fogactors damage acknowledge`)",
    )


def damaged_classes_text(classes: Sequence[str]) -> str:
    """Describe the actors that are waiting for an operator to acknowledge damage."""
    names = "all classes" if ALL_CLASSES in classes else ", ".join(classes)
    return f"Actors of {names} may have lost their states. Those without a state wait until the damage is acknowledged."


def _check_data_loss(snapshot: SystemStatus) -> Iterator[Problem]:
    loss = snapshot.store.data_loss
    if loss is not None and snapshot.at < loss.detected + WARN_FOR:
        yield Problem(
            "store_data_lost",
            loss.summary,
            "Cancellations and idempotency keys may be lost, so cancelled tasks may run and submissions may be "
            "duplicated. Actors have lost their latest turns and messages. Restored flows repeat steps, erased flows "
            "fail with FlowLost, and schedules skip their earlier due times. "
            f"This warning expires at {loss.detected + WARN_FOR:%Y-%m-%d %H:%M} UTC.",
            "repeat recent cancellations and pauses, check `fogactors schedule list`, and search the logs for FlowLost",
        )


def _check_nodes(snapshot: SystemStatus) -> Iterator[Problem]:
    lost = [node for node in snapshot.nodes or () if node.is_lost]
    if not lost:
        return
    named = lost[:NAMED_NODES]
    others = len(lost[NAMED_NODES:])
    names = ", ".join(
        f"{node.name} (last contact {span((snapshot.at - node.at).total_seconds())} ago)" for node in named
    )
    arguments = shlex.join(node.name for node in named)
    if others:
        names += f" and {others:,} more"
        arguments = "--all"
    impact = "Heartbeats stopped without a graceful shutdown. Check the machine, its network and its processes."
    if any(node.uplink for node in lost):
        impact += " A site that is only disconnected keeps its backlog on disk."
    yield Problem(
        "node_lost",
        f"{count_of(len(lost), 'node')} {_are(len(lost))} lost: {names}",
        impact,
        f"fogactors nodes forget {arguments}    (if the loss is permanent)",
    )


def _check_uplinks(snapshot: SystemStatus) -> Iterator[Problem]:
    for node in snapshot.nodes or ():
        uplink = node.uplink
        if uplink is None or node.is_lost:  # The report of a lost site is out of date.
            continue
        condition = condition_of(node)
        if condition != "up":
            summary = f"the uplink of {node.name} is {condition}"
            if uplink.error:
                summary += f": {uplink.error}"
            yield Problem(
                "uplink_paused" if uplink.is_connected else "uplink_offline",
                summary,
                f"The affected messages stay queued (backlog: {backlog_text(uplink)}).",
                f"if this persists, check the log on {node.name}, and see Troubleshooting in docs/reference/edge.md",
            )
        if uplink.offload_problem:
            yield Problem(
                "uplink_offloading",
                f"{node.name} has a problem with offloading: {uplink.offload_problem}",
                "Tasks that cannot be offloaded stay at the site. A task that is at the center waits there.",
                "run `fogactors status` at the center, and see docs/reference/offloading.md",
            )
        fix = f"submit fewer messages while offline, or raise [uplink] budget_mb on {node.name}"
        if uplink.limit and uplink.size >= NEAR * uplink.limit:
            yield Problem(
                "uplink_nearly_full",
                f"the backlog of {node.name} uses {size_text(uplink.size)} of its {size_text(uplink.limit)} budget",
                "At the budget, the site rejects new messages, or drops old ones, depending on [uplink] overflow.",
                fix,
            )
        if uplink.displaced_at and snapshot.at - uplink.displaced_at < OVERFLOW_WARNING:
            yield Problem(
                "uplink_events_dropped",
                f"{count_of(uplink.displaced, 'event')} from {node.name} reached a full queue at the center",
                "A full event queue drops its oldest events, so its handler has missed that many events.",
                "start or speed up the handler, or raise [events] max_length at the center",
            )
        if uplink.overflowed_at and snapshot.at - uplink.overflowed_at < OVERFLOW_WARNING:
            yield Problem(
                "uplink_overflowed",
                f"the backlog of {node.name} reached its budget: {count_of(uplink.rejected, 'message')} rejected and "
                f"{uplink.dropped:,} dropped since the site started",
                "These messages will not reach the center. This warning expires an hour after the last one.",
                fix,
            )


def _check_site_names(snapshot: SystemStatus) -> Iterator[Problem]:
    for name, count in shared_names(snapshot.processes or ()).items():
        yield Problem(
            "site_name_conflict",
            f"{count} running machines have the token of site {name}",
            "Only the machine that started last can exchange messages. If it is not yours, the token was stolen.",
            f"give each machine a separate token with `fogactors site add`, or run `fogactors site rotate {name}`",
        )


def _check_sites(snapshot: SystemStatus) -> Iterator[Problem]:
    """Yield the sites' own problems. If several sites have the same problem code, describe only the first site."""
    by_code: defaultdict[str, dict[str, list[SiteProblem]]] = defaultdict(dict)
    for node in snapshot.nodes or ():
        if not node.is_lost:
            for problem in snapshot.sites.get(node.name, SiteReport()).problems:
                by_code[problem.code].setdefault(node.name, []).append(problem)

    for code, sites in by_code.items():
        name, problems = next(iter(sites.items()))
        others = ""
        fix = shlex.join(["fogactors", "site", "show", name])
        if len(sites) > 1:
            others = f" (and at {count_of(len(sites) - 1, 'other site')})"
            fix = "fogactors site list"
        for problem in problems:
            yield Problem(code, f"at the site {name}{others}: {problem.summary}", problem.impact, fix)


def _check_worker_processes(snapshot: SystemStatus) -> Iterator[Problem]:
    for beat in snapshot.processes or ():
        for problem in beat.process_problems:
            yield Problem(
                "worker_process_unavailable",
                f"{beat.role} on {beat.node} reports that {problem}",
                "That process starts no tasks. The worker's other processes, if any, continue with less capacity.",
                f"search the log on {beat.node} for LoopBlocked, WorkerExited and startup errors; "
                "kill a frozen process to have it replaced",
            )


def _check_consumers(snapshot: SystemStatus) -> Iterator[Problem]:
    if _lacks_dlq(snapshot):
        yield Problem(
            "no_topology",
            f"the broker has no queue {DLQ}",
            "The topology has not been applied, so workers cannot start.",
            "fogactors topology apply",
        )

    # Find the queues that have no consumer, and group them by the command that starts the required worker.
    by_command: dict[str, list[QueueState]] = {}
    for queue in _unserved_queues(snapshot):
        # `_check_placements` reports the queues that have no eligible worker.
        if not _lacks_eligible_worker(queue, snapshot):
            by_command.setdefault(_worker_command(queue, snapshot.tiers), []).append(queue)
    for command, queues in by_command.items():
        waiting = sum(queue.ready for queue in queues)
        yield Problem(
            "no_worker",
            f"{', '.join(queue.name for queue in queues)}: {count_of(waiting, 'message')} {_are(waiting)} queued "
            "with no consumer",
            "No worker is running, or the worker is paused (see `fogactors resume`).",
            command,
        )


def _check_workers(snapshot: SystemStatus) -> Iterator[Problem]:
    beats = [beat for beat in snapshot.processes or () if beat.unknown]
    if beats:
        names = ", ".join(sorted({name for beat in beats for name in beat.unknown}))
        nodes = ", ".join(sorted({beat.node for beat in beats}))
        yield Problem(
            "no_matching_worker",
            f"tasks are waiting for a matching worker: {names}",
            f"Workers on {nodes} do not know their name or signature, which is normal during a deploy. "
            "The tasks are dead-lettered after [tasks] unknown_for_s.",
            "finish the deploy, or search the workers' logs for MessageUnknown",
        )

    for beat in snapshot.processes or ():
        if beat.quarantined:
            yield Problem(
                "worker_quarantined",
                f"{beat.role} on {beat.node} is quarantined from {', '.join(beat.quarantined)}",
                "It keeps failing tasks that work on other workers. It tries one task at a time, with pauses in "
                "between, and resumes when one succeeds.",
                f"search the log on {beat.node} for MessageRetried and MessageDeadLettered, and fix the cause",
            )
        if beat.isolated:
            yield Problem(
                "task_isolated",
                f"{beat.role} on {beat.node} has isolated {', '.join(beat.isolated)} as a possible cause of crashes",
                "A worker process starts no other tasks until its isolated task has finished. If that task keeps "
                "crashing its workers, it is dead-lettered.",
                f"search the log on {beat.node} for TaskIsolated, and check whether the task runs out of memory",
            )


def _check_placements(snapshot: SystemStatus) -> Iterator[Problem]:
    if snapshot.processes is None:
        return
    waiting: Counter[tuple[str, Placement]] = Counter()
    for queue in _unserved_queues(snapshot):
        placed = placement_of(queue.name, snapshot.tiers)
        if placed and _lacks_eligible_worker(queue, snapshot):
            waiting[placed] += queue.ready

    # An enrolled site that has stopped, or has never connected, can be detected only from its queue.
    names = [queue.name for queue in _all_queues(snapshot)]
    sites = {name.removeprefix(SITE_REPLIES_PREFIX) for name in names if name.startswith(SITE_REPLIES_PREFIX)}
    sites |= {node.name for node in snapshot.nodes or () if node.uplink and condition_of(node) != "up"}

    for (service, placement), count in waiting.items():
        if placement.label in sites:  # Starting a worker with this label would run the tasks on the wrong machine.
            yield Problem(
                "no_eligible_worker",
                f"{count_of(count, 'task')} of {service} {_are(count)} waiting for the site {placement.label}",
                "The tasks stay queued until the site connects. It needs the grant `--runs` for this service.",
                f"run `fogactors status` on {placement.label}",
            )
            continue
        needs: list[str] = []
        if placement.label:
            needs.append(f"the label {placement.label}")
        if placement.least:
            needs.append(f"at least {_describe(placement.least)}")
        elif not needs or placement.size != snapshot.tiers[0]:  # Every worker serves the smallest tier.
            needs.append(f"the {placement.size} tier")
        workers = [beat for beat in snapshot.processes if service in beat.services]
        yield Problem(
            "no_eligible_worker",
            f"{count_of(count, 'task')} of {service} {_are(count)} waiting for a worker with {' and '.join(needs)}",
            f"{_why_ineligible(workers, placement.label)} The tasks stay queued until a suitable worker starts.",
            _placed_worker_command(service, placement),
        )


def _check_task_sizes(snapshot: SystemStatus) -> Iterator[Problem]:
    # A task that is too large for its worker keeps cycling through the delay queues, so it can be detected only from
    # the workers' heartbeats.
    beats = snapshot.processes or ()
    too_large = {name: (beat, Amount(*need)) for beat in beats for name, need in beat.too_large.items()}
    for name, (beat, need) in too_large.items():
        peers = (peer for peer in beats if not beat.services or set(peer.services) & set(beat.services))
        if not any(size_of(peer).fits(need) for peer in peers):
            yield Problem(
                "no_eligible_worker",
                f"{name} is waiting for a worker with at least {need}",
                f"No running worker is large enough; {beat.node} has {size_of(beat)}. The task is offered again later.",
                "start a larger worker, or reduce the task's cpu or memory_mb",
            )


def _check_threads(snapshot: SystemStatus) -> Iterator[Problem]:
    for beat in snapshot.processes or ():
        if beat.stuck:
            yield Problem(
                "stuck_threads",
                f"{beat.role} on {beat.node} has {count_of(sum(beat.stuck.values()), 'stuck thread')}: "
                f"{', '.join(sorted(beat.stuck))}",
                "These tasks timed out or were cancelled, but their threads cannot be stopped. They keep their "
                "permits, their schedules start no new runs, and their other runs may have to wait. A worker "
                "process is replaced soon after the time limit of such a task.",
                "add timeouts to the tasks' blocking calls, or define them with process=True",
            )


def _check_jobs(snapshot: SystemStatus) -> Iterator[Problem]:
    for beat in snapshot.processes or ():
        for job in beat.failing_jobs:
            yield Problem(
                "job_failing",
                f"the background job {job} keeps failing on {beat.node}",
                "The worker restarts it with increasing delays.",
                f"search the log on {beat.node} for background-{job}, and fix the cause",
            )


def _check_queues(snapshot: SystemStatus) -> Iterator[Problem]:
    for queue in _application_queues(snapshot):
        if queue.is_paused and queue.ready:
            yield Problem(
                "queue_paused",
                f"{queue.name} is paused with {count_of(queue.ready, 'task')} queued",
                "These tasks will not start until the queue is resumed.",
                f"fogactors resume --queue {shlex.quote(queue.name)}",
            )

    for queue in _application_queues(snapshot):
        if queue.has_tasks and queue.drops_oldest:
            yield Problem(
                "queue_drops_tasks",
                f"{queue.name} drops its oldest tasks when it is full",
                "Another RabbitMQ policy has replaced the one that makes this queue reject new tasks instead.",
                "fogactors topology diff",
            )
        share, usage = _fullest_limit(queue)
        if share < NEAR:
            continue
        if share >= 1:
            code = "queue_full"
            state = "full"
            impact = "It rejects new messages."
            if queue.drops_oldest:
                impact = "Its oldest messages are dropped."
        else:
            code = "queue_nearly_full"
            state = "nearly full"
            impact = "Once full, it will reject new messages."
            if queue.drops_oldest:
                impact = "Once full, it will drop its oldest messages."
        advice = "Add more workers"
        if queue.name.startswith(WORK_PREFIX):
            advice += ", or raise the queue's limits ([tasks] max_queued and max_queued_mb, or [policies] max_length)"
        yield Problem(
            code,
            f"{queue.name} is {state}: {usage}",
            f"{impact} {advice}.",
            _worker_command(queue, snapshot.tiers),
        )


def _fullest_limit(queue: QueueState) -> tuple[float, str]:
    """Return the used fraction of the limit that a queue is closest to, and a description of that usage."""
    usages: list[tuple[float, str]] = []
    if queue.max_length:
        usages.append((queue.ready / queue.max_length, f"{queue.ready:,} of {queue.max_length:,} messages"))
    if queue.max_bytes:
        text = f"{queue.ready_bytes // MIB:,} of {queue.max_bytes // MIB:,} MiB"
        usages.append((queue.ready_bytes / queue.max_bytes, text))
    return max(usages, default=(0, ""))


def _check_consumer_timeout(snapshot: SystemStatus) -> Iterator[Problem]:
    wanted_s = int(snapshot.consumer_timeout_s)
    for queue in _application_queues(snapshot):
        if queue.has_tasks and queue.consumer_timeout_s and queue.consumer_timeout_s < wanted_s:
            yield Problem(
                "consumer_timeout",
                f"the consumer timeout of {queue.name} is {queue.consumer_timeout_s:g} s, "
                f"but [bus] consumer_timeout_s is {wanted_s}",
                "The broker may requeue tasks that run for longer, so that they start a second time.",
                "fogactors topology apply",
            )
            return


def _check_actors(snapshot: SystemStatus) -> Iterator[Problem]:
    actors = snapshot.actors
    if actors is None:
        return
    for name in actors.stalled:
        ready = actors.types[name].ready
        yield Problem(
            "actors_stalled",
            f"{name}: {count_of(ready, 'actor')} {_are(ready)} waiting for a worker",
            "No worker runs this class. The messages stay in their mailboxes, and asks time out. If the class no "
            f"longer exists, run `{shlex.join(['fogactors', 'actor', 'delete', name])}`.",
            _service_command(name.partition("/")[0]),
        )
    for service in actors.overdue:
        if not any(name.startswith(f"{service}/") for name in actors.stalled):
            yield Problem(
                "actors_stalled",
                f"{service}: actor timers or retries are overdue",
                "No worker runs this service's actors, or the store is full. The timers and retries will run late.",
                _service_command(service),
            )
    for name, (address, wait_s) in actors.slow.items():
        if name not in actors.stalled:
            yield Problem(
                "actors_slow",
                f"{name}: a message has waited {span(wait_s)} for its turn",
                "Messages arrive faster than they are handled, and asks may time out. Move slow work to tasks, spread "
                "the messages over more keys, increase the class's concurrency, or add workers.",
                shlex.join(["fogactors", "actor", "show", address]),
            )
    for name, counts in actors.types.items():
        blocked = counts.blocked - counts.blocked_outboxes
        if blocked:
            error, command = _first_blocked(actors, name, outbox=False)
            yield Problem(
                "actors_blocked",
                f"{name}: {count_of(blocked, 'actor')} {_are(blocked)} blocked{error}",
                "A blocked actor handles no messages until the cause is fixed. During a deploy, this can resolve "
                "itself. Skip the first message only if that message is the cause.",
                command,
            )
        if counts.blocked_outboxes:
            error, command = _first_blocked(actors, name, outbox=True)
            yield Problem(
                "outboxes_blocked",
                f"{name}: tasks and events cannot be published{error}",
                "The actors keep running. Their tasks and events wait in outboxes until the broker accepts them.",
                command,
            )


def _first_blocked(actors: ActorSummary, name: str, *, outbox: bool) -> tuple[str, str]:
    """Return a message suffix with the error of a type's first blocked actor or outbox, and a command to show it."""
    for address, problem in actors.problems.items():
        if problem.waited_s and address.startswith(f"{name}/") and is_outbox(address) == outbox:
            return f": {problem.error}", shlex.join(["fogactors", "actor", "show", address])
    return "", "fogactors actor list"


def _check_schedules(snapshot: SystemStatus) -> Iterator[Problem]:
    by_error: dict[str, list[str]] = {}
    for schedule_id, error in (snapshot.schedule_errors or {}).items():
        by_error.setdefault(error, []).append(schedule_id)
    for error, ids in by_error.items():
        others = " (and others)" if len(ids) > 1 else ""
        yield Problem(
            "schedule_failing",
            f"schedule {ids[0]}{others}: {error}",
            "Its runs will be late or will fail. During a deploy, this can resolve itself when the old workers stop.",
            "fogactors schedule list",
        )


def _check_reaper(snapshot: SystemStatus) -> Iterator[Problem]:
    queue = _queue(snapshot, RESULTS_PENDING)
    if queue and queue.ready:
        if queue.consumers:
            advice = "dlq-reaper will copy them when the store accepts them."
            fix = "fogactors nodes"
        else:
            advice = "Start dlq-reaper to copy them."
            fix = "fogactors run dlq-reaper"
        yield Problem(
            "results_pending",
            f"{count_of(queue.ready, 'result')} {_are(queue.ready)} waiting in {RESULTS_PENDING}",
            f"The store did not accept these results, so clients cannot read them yet. {advice}",
            fix,
        )

    queue = _queue(snapshot, DLQ)
    if queue and not queue.consumers:
        impact = "New dead letters are neither listed nor retried."
        if queue.ready:
            impact += f" {count_of(queue.ready, 'dead letter')} {_are(queue.ready)} waiting."
        yield Problem("no_reaper", "dlq-reaper is not running", impact, "fogactors run dlq-reaper")


def _check_dead_letters(snapshot: SystemStatus) -> Iterator[Problem]:
    letters = snapshot.letters
    if letters and letters.last:
        last = letters.last
        yield Problem(
            "dead_letters",
            f"{count_of(letters.count, 'dead letter')}, most recently from {last.name or last.queue or 'unknown'}: "
            f"{last.error or last.reason}",
            "These messages failed permanently. Inspect them, then replay or purge them.",
            "fogactors dlq list",
        )


def _check_clocks(snapshot: SystemStatus) -> Iterator[Problem]:
    skews = {
        beat.node: beat.clock_skew_s for beat in snapshot.processes or () if abs(beat.clock_skew_s) >= SKEW_WARNING_S
    }
    for node, skew_s in skews.items():
        direction = "ahead of" if skew_s > 0 else "behind"
        yield Problem(
            "clock_skew",
            f"the clock of {node} is {abs(skew_s):.0f} s {direction} the store's",
            "Tasks are not affected, but the node's log timestamps and TLS certificate checks are.",
            "timedatectl set-ntp true    (on that machine)",
        )


# -- Queues and their workers


def _all_queues(snapshot: SystemStatus) -> tuple[QueueState, ...]:
    return snapshot.queues.queues if snapshot.queues else ()


def _queue(snapshot: SystemStatus, name: str) -> QueueState | None:
    return next((queue for queue in _all_queues(snapshot) if queue.name == name), None)


def _lacks_dlq(snapshot: SystemStatus) -> bool:
    if snapshot.queues is None:
        return False
    if snapshot.queues.note:  # The list of queues may be incomplete.
        return snapshot.queues.lacks_dlq
    return _queue(snapshot, DLQ) is None


def _application_queues(snapshot: SystemStatus) -> list[QueueState]:
    """Return the queues that need a consumer, excluding the reaper's queues and per-process control queues."""
    others = (DLQ, RESULTS_PENDING)
    private = (control_queue(""), SITE_REPLIES_PREFIX)
    return [
        queue
        for queue in _all_queues(snapshot)
        if not queue.is_feed and queue.name not in others and not queue.name.startswith(private)
    ]


def _unserved_queues(snapshot: SystemStatus) -> list[QueueState]:
    """Return the queues whose messages cannot be consumed until a worker is started or resumed."""
    queues = with_full_workers(_application_queues(snapshot), Fleet(snapshot.tiers, snapshot.processes or ()))
    return [queue for queue in queues if queue.is_unserved]


def _lacks_eligible_worker(queue: QueueState, snapshot: SystemStatus) -> bool:
    """Return whether the heartbeats show that no worker has the size or label that a queue requires."""
    placed = placement_of(queue.name, snapshot.tiers)
    if snapshot.processes is None or placed is None:
        return False
    return not Fleet(snapshot.tiers, snapshot.processes).eligible(*placed)


def _why_ineligible(workers: list[Heartbeat], label: str) -> str:
    """Explain why none of a service's workers can run the queued tasks. `label` is empty if the tasks have no label."""
    labeled = [beat for beat in workers if not label or label in (beat.node, *beat.labels)]
    sized = [beat for beat in labeled if beat.cpu]
    if sized:
        largest = max(sized, key=lambda beat: (beat.cpu, beat.memory_mb))
        which = f"worker with the label {label}" if label else "worker"
        return f"No running {which} is large enough; {largest.node} has {size_of(largest)}."
    if labeled or not workers:
        return "No running worker qualifies."
    names = {name.lower(): name for beat in workers for name in (beat.node, *beat.labels)}
    similar = get_close_matches(label.lower(), names, n=1)
    if similar:
        return f"No running worker has this label; the closest match is {names[similar[0]]}."
    return "No running worker has this label."


def _describe(least: Amount) -> str:
    parts = ((least.cpu, "cores"), (least.memory_mb, "MiB"))
    return " and ".join(f"{amount:.10g} {unit}" for amount, unit in parts if amount)


def _placed_worker_command(service: str, placement: Placement) -> str:
    command = _service_command(service)
    if placement.label:
        command += f" --label {placement.label}"
    return f"{command}    (on a suitable machine)"


def _service_command(service: str) -> str:
    return shlex.join(["fogactors", "worker", f"MODULE:{service}"])


def _worker_command(queue: QueueState, tiers: tuple[str, ...]) -> str:
    if queue.name.startswith(SITE_INGRESS_PREFIX):
        return "fogactors run dlq-reaper"
    if owner := actor_service(queue.name):
        return _service_command(owner)
    if placed := placement_of(queue.name, tiers):
        return _placed_worker_command(*placed)
    target = service_and_tier(queue.name, tiers)
    if target is None:
        return f"start the program that consumes {queue.name}"
    service, tier = target
    if not service:
        return f"fogactors run tier-executor --tier {tier} --import MODULE"
    words = ["fogactors", "worker", f"MODULE:{service}"]
    if tier != tiers[0]:
        words += ["--tier", tier]
    return shlex.join(words)  # Queue names are untrusted.


# -- Formatting


def size_text(size: int) -> str:
    """Format a number of bytes in MiB."""
    return f"{size / MIB:,.1f} MiB"


def backlog_text(uplink: UplinkReport) -> str:
    """Describe the backlog of an uplink, such as `1,200 messages, 3.5 MiB, oldest 12 min`."""
    if not uplink.messages:
        return "empty"
    return f"{count_of(uplink.messages, 'message')}, {size_text(uplink.size)}, oldest {span(uplink.age_s)}"


def offloaded_text(uplink: UplinkReport | None) -> str:
    """Format the percentage of offloaded tasks, such as `35% of 1,200`. Return "" if no task was eligible."""
    if uplink is None:
        return ""
    total = uplink.offloaded + uplink.kept
    if not total:
        return ""
    return f"{uplink.offloaded / total:.0%} of {total:,}"


def memory_text(memory: StoreMemory) -> str:
    """List the kinds of data in the store, largest first."""
    kinds = sorted(((size, kind) for kind, size in memory.kinds.items() if size >= MIN_LISTED_BYTES), reverse=True)
    parts = [f"{kind.replace('_', ' ')} {size_text(size)}" for size, kind in kinds]
    other = memory.used - sum(memory.kinds.values())
    if parts and other >= MIN_LISTED_BYTES:
        parts.append(f"other {size_text(other)}")

    text = f"{size_text(memory.used)} of {size_text(memory.limit)}"
    if parts:
        text += f": {', '.join(parts)}"
    if other < -memory.used / 4:  # This is more than the error of the estimates.
        text += " (partly on disk)"
    if memory.retention_s is not None:
        text += f"; some results are kept for only {memory.retention_s:.0f} s"
    return text


def count_of(number: int, noun: str) -> str:
    """Format a count with a singular or plural noun, such as `1 task` or `1,200 tasks`."""
    if number == 1:
        return f"{number:,} {noun}"
    return f"{number:,} {noun}s"


def _are(number: int) -> str:
    return "is" if number == 1 else "are"
