"""Problems of the queues, and of the workers and the reaper that consume them."""

import shlex
from collections import Counter
from collections.abc import Iterator
from difflib import get_close_matches

from fogactors.features.messaging.groups import removal_command
from fogactors.ops.fleet import Fleet, has_label, service_and_tier, size_of
from fogactors.ops.formats import count_of, is_or_are
from fogactors.ops.nodes import condition_of
from fogactors.ops.problems.codes import NEAR, Problem, service_command
from fogactors.ops.queues import QueueState, with_full_workers
from fogactors.ops.status import MIB, SystemStatus
from fogactors.ops.topology import DeletedTopology
from fogactors.runtime.discovery import CELERY
from fogactors.store.damage import Damage
from fogactors.tasks.define.devices import implies_label, needs_in, needs_text
from fogactors.tasks.define.placement import SITE_MESSAGES, Placement
from fogactors.tasks.define.routes import placement_of
from fogactors.tasks.define.tiers import Amount
from fogactors.util.text import listed
from fogactors.wire.access import control_queue
from fogactors.wire.monitoring import Heartbeat
from fogactors.wire.topology import (
    DLQ,
    EVENTS_PREFIX,
    RESULTS_KEPT,
    RESULTS_PENDING,
    SITE_INGRESS_PREFIX,
    SITE_REPLIES_PREFIX,
    WORK_PREFIX,
)
from fogactors.wire.work import actor_service


def check_topology(snapshot: SystemStatus) -> Iterator[Problem]:
    deleted = snapshot.deleted_topology or DeletedTopology()
    if _lacks_dlq(snapshot):
        yield Problem(
            "no_topology",
            f"the broker has no queue {DLQ}",
            "The topology has not been applied, so workers cannot start.",
            "fogactors topology apply",
        )
    elif deleted.items:
        yield Problem(
            "topology_missing",
            f"missing from the broker: {listed(deleted.items)}",
            "Work that needs these items fails or waits, and messages may have been lost.",
            "fogactors topology apply",
        )
    if deleted.sites:
        yield Problem(
            "topology_missing",
            f"the broker lacks an exchange, a queue or a binding of these sites: {listed(deleted.sites)}",
            "These sites cannot reach the center, and keep their backlogs.",
            "fogactors site repair",
        )

    damage = snapshot.store.damage or Damage()
    if restored := [report.restored for report in damage.reports if report.restored]:
        yield Problem(
            "topology_restored",
            f"deleted from the broker, and restored: {listed(restored)}",
            "Work continues, but messages may have been lost.",
            "fogactors damage    (then resubmit any lost work, and run `fogactors damage acknowledge`)",
        )


def check_consumers(snapshot: SystemStatus) -> Iterator[Problem]:
    # Find the queues that have no consumer, and group them by the command that starts the required worker.
    by_command: dict[str, list[QueueState]] = {}
    for queue in _unserved_queues(snapshot):
        # `check_placements` reports the queues that have no eligible worker.
        if not _lacks_eligible_worker(queue, snapshot):
            by_command.setdefault(_worker_command(queue, snapshot.tiers), []).append(queue)
    for command, queues in by_command.items():
        waiting = sum(queue.queued for queue in queues)
        yield Problem(
            "no_worker",
            f"{', '.join(queue.name for queue in queues)}: {count_of(waiting, 'message')} {is_or_are(waiting)} queued "
            "with no consumer",
            "No worker is running, or the worker is paused (see `fogactors resume`).",
            command,
        )


def check_placements(snapshot: SystemStatus) -> Iterator[Problem]:
    if snapshot.processes is None:
        return
    waiting: Counter[tuple[str, Placement]] = Counter()
    for queue in _unserved_queues(snapshot):
        placed = placement_of(queue.name, snapshot.tiers)
        if placed and _lacks_eligible_worker(queue, snapshot):
            waiting[placed] += queue.queued

    # An enrolled site that has stopped, or has never connected, can be detected only from its queue.
    names = [queue.name for queue in _all_queues(snapshot)]
    sites = {name.removeprefix(SITE_REPLIES_PREFIX) for name in names if name.startswith(SITE_REPLIES_PREFIX)}
    sites |= {node.name for node in snapshot.nodes or () if node.uplink and condition_of(node) != "up"}

    for (service, placement), count in waiting.items():
        if placement.size == SITE_MESSAGES:
            yield Problem(
                "no_eligible_worker",
                f"{count_of(count, 'message')} from offloaded tasks of {service} {is_or_are(count)} waiting for the "
                f"site {placement.label}",
                "The messages stay queued until the site connects. It needs fogactors 0.4 or later, and the grant "
                "`--submits` for this service.",
                f"run `fogactors status` on {placement.label}",
            )
            continue
        if placement.label in sites:  # Starting a worker with this label would run the tasks on the wrong machine.
            yield Problem(
                "no_eligible_worker",
                f"{count_of(count, 'task')} of {service} {is_or_are(count)} waiting for the site {placement.label}",
                "The tasks stay queued until the site connects. It needs the grant `--runs` for this service.",
                f"run `fogactors status` on {placement.label}",
            )
            continue
        needs: list[str] = []
        if placement.label:
            needs.append(_requirement(placement.label))
        if placement.least:
            needs.append(f"at least {_describe(placement.least)}")
        elif not needs or placement.size != snapshot.tiers[0]:  # Every worker serves the smallest tier.
            needs.append(f"the {placement.size} tier")
        workers = [beat for beat in snapshot.processes if service in beat.services]
        yield Problem(
            "no_eligible_worker",
            f"{count_of(count, 'task')} of {service} {is_or_are(count)} waiting for a worker "
            f"with {' and '.join(needs)}",
            f"{_why_ineligible(workers, placement.label)} The tasks stay queued until a suitable worker starts.",
            _placed_worker_command(service, placement),
        )


def check_task_sizes(snapshot: SystemStatus) -> Iterator[Problem]:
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


def check_task_devices(snapshot: SystemStatus) -> Iterator[Problem]:
    # A task with both `on` and `needs` waits in the queue of `on`, and cycles like a task that is too large.
    beats = snapshot.processes or ()
    missing = {name: (beat, label) for beat in beats for name, label in beat.missing_devices.items() if needs_in(label)}
    for name, (beat, label) in missing.items():
        peers = (peer for peer in beats if not beat.services or set(peer.services) & set(beat.services))
        if not any(implies_label(peer.devices, label) for peer in peers):
            yield Problem(
                "no_eligible_worker",
                f"{name} is waiting for a worker with {_requirement(label)}",
                f"It was delivered to {beat.node}, which lacks these devices. The task is offered again later.",
                f"start a worker that has the task's label with {_provides_options(label)}",
            )


def check_queues(snapshot: SystemStatus) -> Iterator[Problem]:
    for queue in _application_queues(snapshot):
        if queue.is_paused and queue.queued:
            yield Problem(
                "queue_paused",
                f"{queue.name} is paused with {count_of(queue.queued, 'task')} queued",
                "These tasks will not start until the queue is resumed.",
                f"fogactors resume --queue {shlex.quote(queue.name)}",
            )

    for queue in _application_queues(snapshot):
        if queue.has_tasks and queue.drops_oldest:
            yield Problem(
                "queue_drops_tasks",
                f"{queue.name} drops its oldest tasks when it is full",
                "Another RabbitMQ policy has replaced the one that makes this queue reject new tasks instead.",
                "fogactors topology diff    (then remove that policy, or narrow its pattern)",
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
        elif queue.name.startswith(EVENTS_PREFIX):
            advice += f", or remove the group with `{removal_command(queue.name)}`"
        elif queue.name == RESULTS_KEPT:
            advice = "A restore of the store keeps only the results that fit, so restore it or accept its loss soon"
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


def check_consumer_timeout(snapshot: SystemStatus) -> Iterator[Problem]:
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


def check_reaper(snapshot: SystemStatus) -> Iterator[Problem]:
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
            f"{count_of(queue.ready, 'result')} {is_or_are(queue.ready)} waiting in {RESULTS_PENDING}",
            f"The store did not accept these results, so clients cannot read them yet. {advice}",
            fix,
        )

    queue = _queue(snapshot, DLQ)
    if queue and not queue.consumers:
        impact = "New dead letters are neither listed nor retried."
        if queue.ready:
            impact += f" {count_of(queue.ready, 'dead letter')} {is_or_are(queue.ready)} waiting."
        yield Problem("no_reaper", "dlq-reaper is not running", impact, "fogactors run dlq-reaper")
    elif queue and queue.ready:
        yield Problem(
            "dead_letters_pending",
            f"{count_of(queue.ready, 'dead letter')} {is_or_are(queue.ready)} waiting in {DLQ}",
            "They are neither listed nor retried until dlq-reaper has stored them.",
            "if this persists, check the log of dlq-reaper",
        )


def _all_queues(snapshot: SystemStatus) -> tuple[QueueState, ...]:
    return snapshot.queues.queues if snapshot.queues else ()


def _queue(snapshot: SystemStatus, name: str) -> QueueState | None:
    return next((queue for queue in _all_queues(snapshot) if queue.name == name), None)


def _lacks_dlq(snapshot: SystemStatus) -> bool:
    if snapshot.queues is None:
        return False
    if not snapshot.queues.is_complete:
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
    labeled = [beat for beat in workers if not label or has_label(beat, label)]
    sized = [beat for beat in labeled if beat.cpu]
    if sized:
        largest = max(sized, key=lambda beat: (beat.cpu, beat.memory_mb))
        which = f"worker with {_requirement(label)}" if label else "worker"
        return f"No running {which} is large enough; {largest.node} has {size_of(largest)}."
    if labeled or not workers:
        return "No running worker qualifies."
    if needs_in(label):
        return "No running worker provides enough of these devices."
    names = {name.lower(): name for beat in workers for name in (beat.node, *beat.labels)}
    similar = get_close_matches(label.lower(), names, n=1)
    if similar:
        return f"No running worker has this label; the closest match is {names[similar[0]]}."
    return "No running worker has this label."


def _requirement(label: str) -> str:
    """Describe a label, or the devices that it stands for."""
    return needs_text(needs_in(label)) or f"the label {label}"


def _provides_options(label: str) -> str:
    units = {kind: ",".join(map(str, range(int(count)))) for kind, count in needs_in(label)}
    return " ".join(f"--provides {kind}={names}" for kind, names in units.items())


def _describe(least: Amount) -> str:
    parts = ((least.cpu, "cores"), (least.memory_mb, "MiB"))
    return " and ".join(f"{amount:.10g} {unit}" for amount, unit in parts if amount)


def _placed_worker_command(service: str, placement: Placement) -> str:
    command = service_command(service)
    if needs_in(placement.label):
        command += f" {_provides_options(placement.label)}"
    elif placement.label:
        option = "-Q" if service == CELERY else "--label"
        command += f" {option} {placement.label}"
    return f"{command}    (on a suitable machine)"


def _worker_command(queue: QueueState, tiers: tuple[str, ...]) -> str:
    if queue.name.startswith(SITE_INGRESS_PREFIX) or queue.name == RESULTS_KEPT:
        return "fogactors run dlq-reaper"
    if owner := actor_service(queue.name):
        return service_command(owner)
    if placed := placement_of(queue.name, tiers):
        return _placed_worker_command(*placed)
    target = service_and_tier(queue.name, tiers)
    if target is None:
        return f"start the program that consumes {queue.name}"
    service, tier = target
    if not service:
        return f"fogactors run tier-executor --tier {shlex.quote(tier)} --import MODULE"
    command = service_command(service)
    if tier != tiers[0]:
        command += f" --tier {shlex.quote(tier)}"  # Queue names are untrusted.
    return command
