"""Describe a delivered task as an entry of a fair queue."""

import hashlib
from datetime import datetime
from typing import Final

from fogactors.features.limits.store import Entry
from fogactors.payloads.references import has_references
from fogactors.tasks.executor.held import HeldTask
from fogactors.wire.ids import FLOW
from fogactors.wire.messages import PRIORITIES, TaskMessage

REVIEW_S: Final = 6 * 3600.0
"""The interval in seconds at which a waiting task renews its uniqueness key, or checks whether its flow has failed."""


def position_of(task: TaskMessage, time: datetime) -> int:
    """Convert one of a task's times, which may be implausible, to a `Position` on the store's steady clock."""
    seconds = time.timestamp() - (task.clock_offset or 0.0)
    return min(max(1, int(seconds * 1e6)), 2**52)


def entry_of(held: HeldTask, key: str) -> Entry:
    """Return a task's entry, without the fields that depend on its limit."""
    task = held.task
    delivery = held.delivery
    return Entry(
        id=task.id,
        name=task.name,
        attempt=task.attempt,
        digest=hashlib.blake2b(delivery.body, digest_size=8).hexdigest(),
        key=key,
        queue=delivery.queue,
        level=PRIORITIES.index(task.priority),
        priority=delivery.priority,
        content_type=delivery.content_type,
        due=position_of(task, max(task.created, task.not_before or task.created)),
        review_s=REVIEW_S if task.unique_until or FLOW in task.id else None,
        has_payloads=has_references(task.args) is not None,
        is_redelivered=delivery.redelivered,
        has_waited=task.first_step is not None,
    )
