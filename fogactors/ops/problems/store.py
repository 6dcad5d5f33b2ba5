"""Problems of the store: its availability, replication, memory and data."""

from collections.abc import Iterator, Sequence
from typing import Final

from fogactors.ops.formats import count_of
from fogactors.ops.problems.codes import NEAR, START_UP, Problem
from fogactors.ops.status import UP, StoreStatus, SystemStatus
from fogactors.store.budget import HEADROOM, MIN_RETENTION_S, SHORT_RETENTION_S
from fogactors.store.damage import ALL_CLASSES, Damage
from fogactors.store.loss import WARN_FOR
from fogactors.util.text import listed
from fogactors.util.units import format_size
from fogactors.wire.monitoring import LiveKind, StoreMemory
from fogactors.wire.topology import RESULTS_KEPT, RESULTS_PENDING

_LIVE_DATA: Final[dict[LiveKind, tuple[str, str]]] = {
    "flows": (
        "new flows are rejected, and the results of running flows wait",
        "add workers, cancel flows that are no longer needed (see `fogactors flow list`)",
    ),
    "idempotency_keys": (
        "submissions with a new key are rejected, and events are deduplicated only within each process",
        "set a shorter unique_s on the most frequent tasks, lower [store] idempotency_ttl_s",
    ),
    "steps": (
        "tasks are requeued at their first step, and generator tasks do not start",
        "replay or purge dead letters",
    ),
    "held_results": (
        "unread results may expire before tasks read them",
        "read results sooner, use a flow to collect many results, replay or purge dead letters",
    ),
    "actor_states": ("turns that create an actor or enlarge its state fail", "call forget() on unused actors"),
    "actor_messages": ("new messages for actors wait in the broker", "start workers, or fix blocked actors"),
    "payloads": ("uploads of large values and files are rejected", "set [payloads] url, replay or purge dead letters"),
    "schedules": ("new schedules are rejected", "remove unused schedules"),
    "cancellations": ("cancelling a task fails", "start workers for the queues that have waiting tasks"),
    "dead_letters": (
        "new dead letters are kept on the broker, but are not listed",
        "run `fogactors dlq purge`, set [dlq] retention_s",
    ),
}
"""The consequence and the advice for each kind of live data that reaches its share of the store's memory."""


def check_store(snapshot: SystemStatus) -> Iterator[Problem]:
    store = snapshot.store
    impact = f"Tasks still run, but their results are held in {RESULTS_PENDING} until the store recovers."
    if store.is_overloaded:
        yield _overloaded(store)
    if store.error and not store.is_overloaded:
        fix = START_UP if store.kind == UP else "redis-cli ping    (on its machine; also check [store] url)"
        yield Problem("store_unavailable", store.error, impact, fix)
    elif "READONLY" in store.write_error or (store.write_error and store.role == "slave"):
        yield Problem(
            "store_is_replica", f"the store at {store.address} is a replica", impact, "point [store] url at the master"
        )
    elif any(word in store.write_error for word in ("OOM", "maxmemory", "store is full")):
        yield Problem("store_full", f"the store at {store.address} is full", impact, _more_memory(store))
    elif store.write_error:
        section = "replication" if "replicas" in store.write_error else "persistence"
        fix = f"redis-cli INFO {section}    (then free disk space, or start the replicas)"
        yield Problem("store_unwritable", f"the store rejects writes: {store.write_error}", impact, fix)


def _overloaded(store: StoreStatus) -> Problem:
    fix = "redis-cli SLOWLOG GET 10    (and check the CPU, the disk and the network of its machine)"
    if store.kind == UP:
        fix = "check the CPU and the disk of the machine, and lower --concurrency"
    return Problem(
        "store_overloaded",
        f"the store at {store.address} is overloaded: requests take {store.response_s:.1f} s or longer",
        f"Tasks finish more slowly, and some results may be held in {RESULTS_PENDING} until the load decreases.",
        fix,
    )


def check_store_memory(snapshot: SystemStatus) -> Iterator[Problem]:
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
    usage = f"{format_size(memory.used)} of {format_size(memory.limit)} used"
    fix = f"return smaller values, or {_more_memory(store)}"
    if memory.has_backpressure:
        yield Problem(
            "store_backpressure",
            f"workers are waiting for memory in the store ({usage})",
            f"Results are kept for at least {MIN_RETENTION_S:g} s, which limits the rate at which tasks can finish.",
            fix,
        )
    elif memory.retention_s is not None and memory.retention_s < SHORT_RETENTION_S:
        yield Problem(
            "store_evicting",
            f"the store is evicting results after as little as {memory.retention_s:.0f} s ({usage})",
            "Older results cannot be read, and a duplicate delivery of an older task runs again.",
            f"set result_ttl below {memory.retention_s:.0f} s on the tasks that store the most data, {fix}",
        )
    elif _pressure_without_results(memory) >= NEAR * (1 - HEADROOM):
        yield _nearly_full(store, memory, usage)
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
            f"flow results are waiting for memory in the store (flows use {format_size(memory.kinds['flows'])})",
            f"These results stay in {RESULTS_PENDING}, and their flows cannot continue until other flows finish.",
            f"cancel flows that are no longer needed (see `fogactors flow list`), or {_more_memory(store)}",
        )
    yield from _check_shares(store, memory)


def _pressure_without_results(memory: StoreMemory) -> float:
    """Return the part of the pressure that eviction cannot relieve. Results normally fill the rest of a busy store."""
    total = sum(memory.kinds.values())
    live = sum(memory.kinds.get(kind, 0) for kind in _LIVE_DATA)
    return memory.pressure * live / total if total else memory.pressure


def _nearly_full(store: StoreStatus, memory: StoreMemory, usage: str) -> Problem:
    largest = max(_LIVE_DATA, key=lambda kind: memory.kinds.get(kind, 0))
    usage += f"; {largest.replace('_', ' ')} use {format_size(memory.kinds.get(largest, 0))}"
    _, advice = _LIVE_DATA[largest]
    return Problem(
        "store_nearly_full",
        f"the store is running low on memory ({usage})",
        "If its usage keeps growing, results will be evicted before they expire.",
        f"{advice}, or {_more_memory(store)}",
    )


def _check_shares(store: StoreStatus, memory: StoreMemory) -> Iterator[Problem]:
    for kind, limit in memory.limits.items():
        if kind == "flows" and memory.has_flow_backpressure:
            continue
        size = memory.kinds[kind]
        if not size:
            continue
        if size >= limit:
            code = "store_share_full"
            verb = "reached"
        elif size >= NEAR * limit:
            code = "store_share_nearly_full"
            verb = "nearly reached"
        elif size >= limit / 2 and kind == "idempotency_keys":  # A shorter lifetime takes hours to have an effect.
            code = "store_share_half_full"
            verb = "used more than half of"
        else:
            continue
        consequence, advice = _LIVE_DATA[kind]
        yield Problem(
            code,
            f"{kind.replace('_', ' ')} have {verb} their share of the store "
            f"({format_size(size)} used; the share is currently {format_size(limit)})",
            f"This data is never evicted, and its share shrinks as other data grows. At the limit, {consequence}.",
            f"{advice}, or {_more_memory(store)}",
        )


def check_payloads(snapshot: SystemStatus) -> Iterator[Problem]:
    usage = snapshot.store.payloads
    if usage is None:
        return
    fix = f"set [payloads] url to an object store or a shared folder, or {_more_memory(snapshot.store)}"
    if usage.error:
        impact = "tasks with large values or files wait or fail, and unused payloads may not be deleted"
        advice = "give every process the same valid [payloads] url, and check the free disk space"
        yield Problem("payload_store_error", f"the payload store failed: {usage.error}", impact, advice)
    if usage.evicts_results:
        impact = "large results are kept for as little as 30 s, and uploads may wait"
        yield Problem("payloads_short", "the store is evicting results that have payloads", impact, fix)


def check_limits(snapshot: SystemStatus) -> Iterator[Problem]:
    limits = snapshot.queues.limits if snapshot.queues else ()
    if names := [f"{limit.task} of {limit.service}" for limit in limits if limit.is_partial]:
        yield Problem(
            "limit_overflowed",
            f"the store has no room for more waiting tasks or keys of these limits: {listed(names)}",
            "Their new tasks wait in the broker. No task is lost, but they start late and out of turn.",
            _more_memory(snapshot.store),
        )


def _more_memory(store: StoreStatus) -> str:
    if store.kind == UP:
        return "raise [store] memory_mb and restart `fogactors up`"
    if store.sync is not None:  # This user could read the settings, so the server allows CONFIG.
        return "raise maxmemory with `redis-cli CONFIG SET maxmemory SIZE`, and in redis.conf"
    return "raise maxmemory in the server's configuration (on Swarm, see docs/operate/swarm.md)"


def check_replication(snapshot: SystemStatus) -> Iterator[Problem]:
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


def check_damage(snapshot: SystemStatus) -> Iterator[Problem]:
    damage = snapshot.store.damage or Damage()
    reports = [report for report in damage.reports if not report.restored]
    if not (reports or damage.classes):
        return
    summary = "data was damaged"
    if reports:
        first, *others = reports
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


def check_data_loss(snapshot: SystemStatus) -> Iterator[Problem]:
    loss = snapshot.store.data_loss
    if snapshot.store.is_emptied:
        yield Problem(
            "store_data_lost",
            "the store was emptied, so durable actors are waiting",
            "Messages for actors wait in the broker. Tasks still run, and a restore keeps their results, which are "
            f"copied to {RESULTS_KEPT}. If you accept the loss, every actor starts from its defaults.",
            "restore a backup (on Swarm, `fogactors deploy restore DIRECTORY`), "
            "or accept the loss with `fogactors damage acknowledge` (add --yes if there is no terminal)",
        )
    elif loss is not None and loss.needs_attention(snapshot.at):
        yield Problem(
            "store_data_lost",
            loss.summary,
            "Cancellations and idempotency keys may be lost, so cancelled tasks may run and submissions may be "
            "duplicated. Actors have lost their latest turns and messages. Restored flows repeat tasks, erased flows "
            "fail with FlowLost, and schedules skip their earlier due times. "
            f"Unless you acknowledge the loss, it is reported until {loss.detected + WARN_FOR:%Y-%m-%d %H:%M} UTC.",
            "repeat recent cancellations and pauses, check `fogactors schedule list`, search the logs for FlowLost, "
            "and then run `fogactors damage acknowledge`",
        )
