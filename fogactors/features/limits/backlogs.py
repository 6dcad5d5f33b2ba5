"""Report the tasks that are waiting in fair queues."""

from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from typing import Final, NamedTuple

from msgspec import Struct, json, structs

from fogactors.features.limits.store import WAITS, LimitStore
from fogactors.store import Store
from fogactors.store.scripts import LuaScript
from fogactors.tasks.client.hooks import ResultHooks
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.monitoring import KeyBacklog, LimitBacklog
from fogactors.wire.operations import TaskStatus

REPORTED_KEYS: Final = 5
"""The maximum number of keys to report for each limit."""

_OVERDUE: Final = LuaScript("limits/overdue")
_BACKLOGS: Final = LuaScript("limits/backlogs")
_STATES: Final = LuaScript("limits/states")


class LimitState(Struct, frozen=True):
    """The rule that is in effect for a limit, and its statistics.

    Attributes:
        queues: The number of waiting tasks in each queue.
        replaced: The number of tasks that `keep_latest` has replaced.
        run_s: The moving average of the time for which a permit is held, if any task has finished.
        overflows_until: The time until which some tasks may be in the broker, because they did not fit in the store.
        paused_until: The time until which a task has paused the limit.
        tasks: A JSON object with the `per` option of each task that uses the limit, by task name.
        suspended: The number of suspended tasks in each queue.
    """

    at_once: int
    interval: float
    keep_latest: int
    queues: dict[str, int]
    replaced: int
    run_s: float | None = None
    overflows_until: float = 0.0
    tasks: str = "{}"
    is_fair: bool = False
    debounce: float = 0.0
    turn: float = 0.0
    paused_until: float = 0.0
    suspended: dict[str, int] = {}


class KeyState(Struct, frozen=True):
    """The state of a key. `turn` is the time of its last claim, which the rate counts from."""

    running: int
    waiting: int
    turn: float = 0.0
    label: str = ""
    paused_until: float = 0.0


class LimitedTask(NamedTuple):
    """A task's `per` option, and the backlog that its limit has while the fair queue is empty."""

    per: str
    backlog: LimitBacklog


class WaitingTasks(ResultHooks):
    """The hook that reports the status of a task in a fair queue."""

    async def status(self, task_id: str) -> TaskStatus | None:
        entry = await LimitStore(self.store).entry(task_id)
        if entry is None:
            return None
        note = "waiting for its turn under a limit"
        if entry.suspension is not None:
            note = entry.suspension.note
        elif entry.key.split(" ")[1] == WAITS:
            note = "waiting for a worker to resume it"
        return TaskStatus(task_id=task_id, state="waiting", name=entry.name, attempts=entry.attempt, note=note)


async def limit_backlogs(store: Store) -> tuple[LimitBacklog, ...]:
    """Return the backlog of each limit that has waiting or suspended tasks, overflows or uses `keep_latest`."""
    now, fields, rows = await _BACKLOGS.run(store.transport, "read the backlogs of limits", durable=False)
    limits = _decode_limits(fields)

    states: defaultdict[str, list[tuple[KeyState, float]]] = defaultdict(list)
    for key, text, oldest_s in rows:
        with suppress(*BAD_VALUE):
            states[key.decode().rpartition(" ")[0]].append((json.decode(text, type=KeyState), float(oldest_s)))

    backlogs: list[LimitBacklog] = []
    for name, limit in sorted(limits.items()):
        keys = _key_backlogs(limit, states[name], float(now))
        waits_s = [key.wait_s for key in keys if key.wait_s is not None]
        backlog = structs.replace(
            _empty_backlog(name, limit),
            waiting=sum(limit.queues.values()),
            is_partial=float(now) < limit.overflows_until,
            wait_s=max(waits_s, default=None),
            oldest_s=max((key.oldest_s for key in keys), default=None),
            paused_s=_rest_s(limit.paused_until, float(now)),
            queues=limit.queues,
            suspended=limit.suspended,
            keys=tuple(key for key in keys[:REPORTED_KEYS] if key.key),
        )
        if backlog.waiting or backlog.suspended or backlog.keep_latest or backlog.is_partial:
            backlogs.append(backlog)
    return tuple(backlogs)


async def has_overdue_tasks(store: Store, late_s: float) -> bool:
    """Return whether any suspended task has been due for `late_s` seconds."""
    return bool(await _OVERDUE.run(store.transport, "find overdue tasks", late_s=late_s, durable=False))


async def count_waiting(store: Store, queues: Collection[str]) -> int:
    """Return the number of tasks from the given broker queues that are waiting in fair queues."""
    limits = _decode_limits(await _STATES.run(store.transport, "count the limited tasks", durable=False))
    return sum(limit.queues.get(queue, 0) for limit in limits.values() for queue in queues)


async def limited_tasks(store: Store) -> dict[tuple[str, str], LimitedTask]:
    """Return the tasks whose limits workers have announced, by service and task name."""
    limits = _decode_limits(await _STATES.run(store.transport, "list the limits", durable=False))
    tasks: dict[tuple[str, str], LimitedTask] = {}
    for name, limit in limits.items():
        backlog = _empty_backlog(name, limit)
        with suppress(*BAD_VALUE):
            for task, per in json.decode(limit.tasks, type=dict[str, str]).items():
                tasks[backlog.service, task] = LimitedTask(per, backlog)
    return tasks


def _empty_backlog(name: str, limit: LimitState) -> LimitBacklog:
    service, _, task = name.partition(" ")
    return LimitBacklog(
        service=service,
        task=task,
        at_once=limit.at_once or None,
        interval_s=limit.interval or None,
        keep_latest=limit.keep_latest or None,
        is_fair=limit.is_fair,
        debounce_s=limit.debounce or None,
        waiting=0,
        replaced=limit.replaced,
    )


def _decode_limits(fields: list[bytes]) -> dict[str, LimitState]:
    limits: dict[str, LimitState] = {}
    for name, text in zip(fields[::2], fields[1::2], strict=True):
        with suppress(*BAD_VALUE):  # A corrupt limit must not hide the others.
            limits[name.decode()] = json.decode(text, type=LimitState)
    return limits


def _rest_s(until: float, now: float) -> float | None:
    return until - now if until > now else None


def _key_backlogs(limit: LimitState, states: list[tuple[KeyState, float]], now: float) -> list[KeyBacklog]:
    """Describe the largest keys of a limit, given their states and the ages of their oldest tasks."""
    backlogs: list[KeyBacklog] = []
    for key, oldest_s in states:
        starts = key.waiting
        if limit.is_fair:  # Only the tasks by which another key is larger start later.
            starts = sum(limit.queues.values()) - sum(max(0, other.waiting - key.waiting) for other, _ in states)
        wait_s = _time_to_finish(limit, key, starts, now)
        paused_s = _rest_s(key.paused_until, now)
        backlogs.append(KeyBacklog(key.label, key.waiting, key.running, max(0.0, oldest_s), wait_s, paused_s))
    return backlogs


def _time_to_finish(limit: LimitState, key: KeyState, starts: int, now: float) -> float | None:
    """Estimate the seconds until a key's last task starts, as the last of `starts`. Return `None` if it is unknown."""
    paused_s = max(0.0, limit.paused_until - now, key.paused_until - now)
    estimates: list[float] = []
    if limit.interval:
        turn = limit.turn if limit.is_fair else key.turn
        estimates.append(max(paused_s, turn + limit.interval - now) + (starts - 1) * limit.interval)
    if limit.at_once and limit.run_s is not None:
        estimates.append(paused_s + starts * limit.run_s / limit.at_once)
    return max(estimates, default=None)
