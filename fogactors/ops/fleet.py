"""Match task queues with the workers that serve them, using only queue names and heartbeats."""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from fogactors.tasks.define.devices import implies_label
from fogactors.tasks.define.placement import Placement
from fogactors.tasks.define.routes import placement_of
from fogactors.tasks.define.tiers import Amount
from fogactors.wire.messages import PRIORITIES
from fogactors.wire.monitoring import Heartbeat
from fogactors.wire.topology import WORK_PREFIX, task_queue
from fogactors.wire.work import actor_service, is_backup_queue

WORKER: Final = "worker-"
"""The role name prefix that identifies a service worker's heartbeat."""


@dataclass(frozen=True, slots=True)
class Fleet:
    """The running processes.

    Attributes:
        tiers: The tier names, lightest first.
        heartbeats: The latest heartbeat of each process.
    """

    tiers: tuple[str, ...]
    heartbeats: tuple[Heartbeat, ...]

    def eligible(self, service: str, placement: Placement) -> list[Heartbeat]:
        """Return the heartbeats of the workers that are eligible to run a service's tasks with the given placement."""
        # The executors of `@task` functions list no services in their heartbeats. They consume only tasks whose
        # placement is a tier without a label.
        is_plain = not placement.label and placement.size in self.tiers

        def is_eligible(beat: Heartbeat) -> bool:
            runs_service = service in beat.services or (is_plain and _is_named_after(beat, service))
            labels = (placement.label,) if has_label(beat, placement.label) else ()
            return runs_service and placement.suits(self._tiers_of(beat), size_of(beat), labels)

        return [beat for beat in self.heartbeats if is_eligible(beat)]

    def has_full_worker(self, queue: str, consumed: Iterable[str]) -> bool:
        """Return whether a queue lacks consumers only because its workers are full (at capacity).

        A full worker cancels its consumer for a queue whose tasks it cannot start. It is still running other tasks, and
        usually still consumes its other queues. Consumer counts are current, whereas heartbeats lag by a few seconds.

        Args:
            queue: The name of a queue that has no consumers.
            consumed: The names of the queues that have consumers.
        """
        target = service_and_tier(queue, self.tiers)
        if target is None:
            return False
        service, tier = target
        suitable = {(service, larger) for larger in self.tiers[self.tiers.index(tier) :]}
        if any(service_and_tier(name, self.tiers) in suitable for name in consumed):
            return True
        # If an eligible worker is idle, it is probably paused.
        service, placement = placement_of(queue, self.tiers) or (service, Placement(tier))
        workers = self.eligible(service, placement)
        return any(beat.running for beat in workers)

    def _tiers_of(self, beat: Heartbeat) -> tuple[str, ...]:
        """Return the heaviest tier that a process reports, and all lighter tiers."""
        reported = beat.tier.split(",")
        count = max((number for number, tier in enumerate(self.tiers, 1) if tier in reported), default=0)
        return self.tiers[:count]


def _is_named_after(beat: Heartbeat, service: str) -> bool:
    tiers = ("", *beat.tier.split(","))
    executors = ("-".join(filter(None, ("tier-executor", tier, service))) for tier in tiers)
    return beat.role == f"{WORKER}{service}" or beat.role in executors


def has_label(beat: Heartbeat, label: str) -> bool:
    """Return whether a worker has a label, including those that its node and its devices imply."""
    is_site = beat.role == "site"  # A site takes only the central tasks that specify its name.
    return label in (beat.node, *beat.labels) or (not is_site and implies_label(beat.devices, label))


def size_of(beat: Heartbeat) -> Amount:
    """Return the capacity that a process reports."""
    return Amount(beat.cpu, beat.memory_mb)


def service_and_size(queue: str, tiers: tuple[str, ...]) -> tuple[str, str] | None:
    """Return the service and the tier or size class of a task queue, whatever its label, or `None` for other queues."""
    if placed := placement_of(queue, tiers):
        service, placement = placed
        return service, placement.size
    return service_and_tier(queue, tiers)


def service_and_tier(queue: str, tiers: tuple[str, ...]) -> tuple[str, str] | None:
    """Return the service and tier of a task queue, or `None` for any other queue.

    The service is an empty string for tasks that do not belong to a service. The queues of a size class or label are
    treated as a separate service, such as `shop.light@gpu`.
    """
    light = tiers[0]
    if queue.startswith(WORK_PREFIX) and not actor_service(queue) and not is_backup_queue(queue):
        name = re.sub(r"\.(high|low)\Z", "", queue).removeprefix(WORK_PREFIX)
        for tier in tiers[1:]:
            if name.endswith(f".{tier}"):
                return name.removesuffix(f".{tier}"), tier
        return name, light
    targets = {task_queue(priority, tier, light): tier for tier in tiers for priority in PRIORITIES}
    if queue in targets:
        return "", targets[queue]
    return None
