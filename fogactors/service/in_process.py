"""Safety checks for a service that uses an in-memory broker and runs its tasks in the submitting process."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from fogactors.embedded.broker.registry import embedded_broker
from fogactors.embedded.store.registry import embedded_store
from fogactors.errors import ConfigError
from fogactors.features.actors.store import PREFIX as ACTORS
from fogactors.features.messaging.event import group_queue
from fogactors.runtime.connect import Clients, routes_of
from fogactors.runtime.discovery import find
from fogactors.store import placements_key
from fogactors.util.clock import monotonic
from fogactors.util.tracing import causation_id
from fogactors.wire.codec import decode
from fogactors.wire.messages import TaskMessage
from fogactors.wire.topology import delayed_s

RECHECK_S: Final = 0.05
"""The minimum interval between checks for a `fogactors up` instance, in seconds.

Checks are throttled because a check takes longer than submitting a task.
"""

_log: Final = logging.getLogger("fogactors.service")


class Fallback:
    """A check that detects when a service running in memory should be using `fogactors up` instead.

    It applies only if the service fell back to an in-memory broker because no other broker was configured or found.
    """

    def __init__(self, service: str, origin: Path) -> None:
        self._service = service
        self._origin = origin
        self._next_check = 0.0

    def check(self) -> None:
        """Raise `ConfigError` if `fogactors up` has been started for the service since this process connected.

        The check is skipped for calls that are made from a running task.
        """
        if monotonic() < self._next_check or causation_id() is not None:
            return
        if find(self._service, self._origin):
            raise ConfigError(
                f"`fogactors up` has been started for service {self._service or 'default'}, but this process still "
                "uses an in-memory broker; restart this process to connect to `fogactors up`"
            )
        self._next_check = monotonic() + RECHECK_S


async def report_unfinished(clients: Clients, service: str, subscriptions: Iterable[tuple[str, str]]) -> None:
    """Log any queued or delayed work that remains after a service has stopped.

    Args:
        subscriptions: The group and pattern of each of the service's event handlers.
    """
    broker = embedded_broker(clients.settings.bus.url)
    routes = routes_of(clients.settings, service)
    placements = await clients.store.members(placements_key(service))
    placed = [queue for placement in placements for queue in routes.queues_of(placement)]
    task_queues = {name for queue in (*routes.queues, *placed) for name in (queue, routes.retry_routing_key(queue))}
    patterns = {group_queue(group, pattern): pattern for group, pattern in subscriptions}
    cancelled = await clients.store.cancelled()

    counts: Counter[str] = Counter()
    for queue, key, message in broker.undelivered():
        destination = key if delayed_s(queue) else queue
        if destination in patterns:
            counts[f"event {patterns[destination]}"] += 1
        elif destination in task_queues:
            task = decode(message.body, TaskMessage)
            if task.id not in cancelled:
                counts[f"task {task.name}"] += 1
    for key in embedded_store(clients.settings.store.url).execute("KEYS", f"{ACTORS}box:{service}/*"):
        counts[f"actor {key.decode().split('/')[1]}"] += 1

    if counts:
        work = ", ".join(f"{name} ({count})" for name, count in counts.most_common())
        _log.warning("service %s has unfinished work that will be lost when this process exits: %s", service, work)
