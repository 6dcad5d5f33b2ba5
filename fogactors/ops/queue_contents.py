"""Correct the broker's counts with the history's records of the queued tasks.

The broker counts a cancelled task until a worker discards it. Likewise, a limit counts a task only after a worker has
moved it to a fair queue, which does not happen while its queue is paused or has no worker. A task that is missing from
the history counts as queued, and belongs to no limit.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

import anyio.to_thread
import msgspec
from msgspec.structs import replace

from fogactors.features.history.unfinished import UnfinishedTasks
from fogactors.features.limits.backlogs import REPORTED_KEYS, LimitedTask, limited_tasks
from fogactors.ops.fleet import service_and_size
from fogactors.ops.queues import Queues
from fogactors.store import Store
from fogactors.tasks.define.limit import Limit
from fogactors.tasks.history import Record
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.monitoring import KeyBacklog, LimitBacklog
from fogactors.wire.redaction import HIDDEN

_QUEUED: Final = ("queued", "handed_back", "crashed")
"""The states in which a task that is due is in its queue."""


async def with_contents(report: Queues, store: Store, history: UnfinishedTasks, tiers: tuple[str, ...]) -> Queues:
    """Return a report with the cancelled tasks of each queue, and with all tasks of each limit. Raises `StoreError`."""
    queues = [queue for queue in report.queues if queue.has_tasks and queue.queued]
    if not queues:
        return report
    cancelled = await store.cancelled()
    limited: dict[tuple[str, str], LimitedTask] = {}
    if any(queue.ready and queue.is_stopped for queue in queues):
        limited = await limited_tasks(store)
    if not (cancelled or limited):
        return report

    records = await history.read(store)
    now = store.clock.now()

    def correct() -> Queues:
        queued = [record for record in records if record.reported_state in _QUEUED or record.retry_at]
        due = [record for record in queued if _due(record) <= now]
        waiting = [record for record in due if not record.is_cancelled(cancelled)]
        counts = Counter(record.queue for record in due) - Counter(record.queue for record in waiting)
        # The history may have tasks that have left their queue without a record.
        states = tuple(replace(queue, cancelled=min(counts[queue.name], queue.queued)) for queue in report.queues)
        corrected = replace(report, queues=states)
        return replace(corrected, limits=_limits(corrected, waiting, limited, tiers, now))

    return await anyio.to_thread.run_sync(correct)  # In `fogactors up`, the broker shares the event loop.


def _due(record: Record) -> datetime:
    return record.retry_at or record.due or record.created


def _service_of(queue: str, tiers: tuple[str, ...]) -> str:
    target = service_and_size(queue, tiers)
    return target[0] if target else ""


def _limits(
    report: Queues,
    records: Sequence[Record],
    limited: Mapping[tuple[str, str], LimitedTask],
    tiers: tuple[str, ...],
    now: datetime,
) -> tuple[LimitBacklog, ...]:
    """Return the backlogs of the limits, including their tasks in stopped queues."""
    services = {queue.name: _service_of(queue.name, tiers) for queue in report.queues if queue.queued}
    stopped = {queue.name: queue.queued for queue in report.queues if queue.is_stopped}
    backlogs = {(backlog.service, backlog.task): backlog for backlog in report.limits}

    members: defaultdict[tuple[str, str], list[tuple[Record, str]]] = defaultdict(list)
    for record in records:
        if record.queue in services and (task := limited.get((services[record.queue], record.name))):
            name = task.backlog.service, task.backlog.task
            backlogs.setdefault(name, task.backlog)
            members[name].append((record, task.per))

    for name, tasks in members.items():
        counts = Counter(record.queue for record, _ in tasks)
        in_stopped = Counter({queue: min(counts[queue], queued) for queue, queued in stopped.items()})
        if in_stopped.total():
            backlog = backlogs[name]
            queues = Counter(backlog.queues) | in_stopped
            backlogs[name] = replace(
                backlog,
                waiting=queues.total(),
                queues=dict(queues),
                oldest_s=(now - min(_due(record) for record, _ in tasks)).total_seconds(),
                keys=_largest_keys(backlog.keys, tasks, now),
            )
    return tuple(backlog for _, backlog in sorted(backlogs.items()))


def _largest_keys(
    stored: Sequence[KeyBacklog], tasks: Sequence[tuple[Record, str]], now: datetime
) -> tuple[KeyBacklog, ...]:
    """Combine the keys of a fair queue with those in the history, which also has the tasks of that fair queue."""
    due: defaultdict[str, list[datetime]] = defaultdict(list)
    for record, per in tasks:
        if label := _label_of(record, per):
            due[label].append(_due(record))

    keys = {key.key: key for key in stored}
    for label, times in due.items():
        key = keys.get(label, KeyBacklog(label, waiting=0, running=0, oldest_s=0.0))
        if len(times) > key.waiting:
            keys[label] = replace(key, waiting=len(times), oldest_s=(now - min(times)).total_seconds())
    return tuple(sorted(keys.values(), key=lambda key: -key.waiting)[:REPORTED_KEYS])


def _label_of(record: Record, per: str) -> str:
    """Return the label of a task's key, or an empty string if it has none, or its value is hidden or truncated."""
    if per:
        with suppress(*BAD_VALUE):
            label = Limit(record.name, per=per).key(msgspec.json.decode(record.args, type=dict[str, Any])).label
            return "" if HIDDEN in label else label
    return ""
