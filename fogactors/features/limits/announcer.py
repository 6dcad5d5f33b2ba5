"""Announce a worker's limits, and watch the fair queues of its service."""

from contextlib import suppress
from operator import attrgetter
from typing import Final

import anyio
from anyio.abc import TaskGroup

from fogactors.errors import BusError, StoreError
from fogactors.features.limits.backups import Backups
from fogactors.features.limits.claims import Claimer
from fogactors.features.limits.store import (
    CHANNEL,
    CLAIMS,
    DISMISSED,
    HOLDER_CHANNEL,
    READY,
    SWEEP_TIMEOUT_S,
    Entry,
    LimitStore,
    Overview,
    Rule,
    ScheduleDue,
)
from fogactors.store.breaker import within
from fogactors.tasks.define.limit import Limit
from fogactors.tasks.executor.hooks import ExecutorContext
from fogactors.util.clock import loop_time
from fogactors.util.entropy import jittered, random_hex
from fogactors.wire.ids import node_of

OWNER_MARGIN_S: Final = 20.0
"""How long a worker's rules take precedence after its next announcement was due, in seconds."""
UNLIMITED_BACKOFF: Final = 6
"""The factor by which a worker without limits polls less often. It polls for tasks left by other versions."""


def rule_of(limit: Limit) -> Rule:
    return Rule(
        limit.at_once, limit.interval_s, limit.keep_latest, limit.debounce_s, limit.debounce_max_s, limit.is_fair
    )


class Announcer:
    """The background work of one executor. Each announcement is also a poll, in case a notification was lost."""

    def __init__(self, executor: ExecutorContext, claimer: Claimer, backups: Backups) -> None:
        self._executor = executor
        self._timings = executor.config.timings
        self._service = executor.config.scope
        self._store = LimitStore(executor.store)
        self._claimer = claimer
        self._backups = backups
        self._owner = random_hex(16)
        self._deployed_at = loop_time()
        self._rules: dict[str, Rule | None] = {}
        self._limits: set[Limit] = set()
        self._tasks: dict[str, dict[str, str]] = {}
        self._is_needed = anyio.Event()
        """Set once the service is known to use fair queues."""
        self._may_be_needed = anyio.Event()
        """Set once the service is known to use fair queues, or to have a task that could be suspended."""
        self._is_due = anyio.Event()
        self._is_sweeping = False
        self._changed_at = 0.0

    def request_sweep(self) -> None:
        """Request an early sweep of the backups, if the service has any."""
        if self._is_needed.is_set():
            self._changed_at = max(self._changed_at, self._executor.store.clock.now().timestamp())

    def require(self) -> None:
        """Start watching the fair queues closely, because they have a task."""
        if not self._is_needed.is_set():
            self._is_needed.set()
            self._is_due.set()
        self._may_be_needed.set()

    def check(self, limit: Limit) -> None:
        """Announce a limit if it is new, because its module was loaded or reloaded."""
        if limit not in self._limits:
            self._is_due.set()

    async def run(self) -> None:
        """Announce the limits and follow the notifications, until cancelled."""
        async with anyio.create_task_group() as loops:
            loops.start_soon(self._announce_periodically, loops)
            await self._may_be_needed.wait()
            loops.start_soon(self._keep_backups_declared)
            await self._executor.store.subscribe(
                (CHANNEL + self._service, HOLDER_CHANNEL + self._claimer.holder),
                ScheduleDue,
                self._on_notification,
                retry_s=self._timings.retry_s,
                on_lost=self._claimer.start_grace_period,
                on_subscribed=lambda: self._is_due.set(),
            )

    async def _keep_backups_declared(self) -> None:
        await self._is_needed.wait()
        await self._backups.declaration.keep(self._timings)

    async def retract(self) -> None:
        """Let the other workers apply their rules, which they also do when this announcement expires."""
        if self._is_needed.is_set():
            with suppress(StoreError):
                await self._announce(0.0)

    def _on_notification(self, notification: ScheduleDue) -> None:
        if notification.schedule:
            self.require()
            self._claimer.expect(notification.schedule, notification.wait_s)
        else:
            self._is_due.set()

    async def _announce_periodically(self, loops: TaskGroup) -> None:
        while True:
            self._is_due = anyio.Event()
            self._read_rules()
            # A worker must learn of a permit before it expires.
            interval_s = self._timings.idle_s(min(self._timings.limit_poll_s, self._executor.config.limit_lease_s))
            try:
                self._act_on(await self._announce(interval_s + OWNER_MARGIN_S), loops)
            except StoreError:
                self._claimer.start_grace_period()
                interval_s = jittered(self._timings.retry_s) if self._is_needed.is_set() else interval_s
            if not self._is_needed.is_set():
                interval_s *= UNLIMITED_BACKOFF
            with anyio.move_on_after(interval_s):
                await self._is_due.wait()

    def _read_rules(self) -> None:
        definitions = self._executor.registry.definitions()
        names = [name for task in definitions for name in (task.name, *task.aliases)]
        rules: dict[str, Rule | None] = {f"{self._service} {name}": None for name in names}
        self._limits = {definition.limit for definition in definitions if definition.limit is not None}
        for each in sorted(self._limits, key=attrgetter("is_fair")):  # A shared limit is fair if any of its tasks is.
            rules[f"{self._service} {each.name}"] = rule_of(each)
        self._tasks = {}
        for definition in definitions:
            if definition.limit is not None:
                tasks = self._tasks.setdefault(f"{self._service} {definition.limit.name}", {})
                tasks |= dict.fromkeys((definition.name, *definition.aliases), definition.limit.per)
                self._is_needed.set()
            if definition.limit is not None or definition.contexts:
                self._may_be_needed.set()
        if not self._rules.items() <= rules.items():  # A redefinition counts as a deploy, but a new task does not.
            self._deployed_at = loop_time()
        self._rules = rules

    async def _announce(self, ttl_s: float) -> Overview:
        uptime_s = loop_time() - self._deployed_at
        loss = self._executor.store.loss.latest
        if loss is not None:
            self._changed_at = max(self._changed_at, loss.detected.timestamp())
        request = self._store.announce(
            self._service, self._owner, uptime_s, self._rules, ttl_s, self._changed_at, self._tasks
        )
        return await within(self._claimer.timeout_s, request)

    def _act_on(self, overview: Overview, loops: TaskGroup) -> None:
        if overview.has_more:
            self._is_due.set()
        if overview.has_tasks:
            self._is_needed.set()
            self._may_be_needed.set()
            self._claimer.expect(CLAIMS)
        for queue in overview.queues:
            self._claimer.expect(READY + queue)
            self._claimer.expect(DISMISSED + queue)

        if overview.must_sweep and not self._is_sweeping:
            self._is_sweeping = True
            loops.start_soon(self._sweep)

    async def _sweep(self) -> None:
        with suppress(BusError, StoreError):  # The sweep is repeated after `SWEEP_TIMEOUT_S`.
            with anyio.move_on_after(SWEEP_TIMEOUT_S):
                await self._executor.bus.wait_open()
            if self._is_needed.is_set():
                await self._backups.declare()
            await self._backups.sweep(self._dismiss_if_cancelled)
        self._is_sweeping = False

    def _dismiss_if_cancelled(self, entry: Entry) -> None:
        """Remove a step of a cancelled flow."""
        node = node_of(entry.id)
        if node is not None and self._executor.is_cancelled(node[0]):
            self._claimer.dismiss(entry.id)
