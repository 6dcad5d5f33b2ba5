"""The configuration of an executor."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from typing import Final

from fogactors.bus.base import MAX_BODY, PUBLISH_TIMEOUT_S
from fogactors.store import RESULT_TTL_S
from fogactors.store.steps import STEP_TTL_S
from fogactors.tasks.routes import TaskRoutes
from fogactors.tasks.task import LEASE_S
from fogactors.tasks.tiers import Tiers
from fogactors.tasks.times import DRAIN_S, SETTLE_MARGIN_S, TIME_LIMIT_S, UNKNOWN_FOR_S, utc_now
from fogactors.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire.topology import CONSUMER_TIMEOUT_S

DRAIN_MARGIN_S: Final = 8.0
"""Seconds that an executor has after its drain to kill and requeue unfinished tasks and to close its channels."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutorConfig:
    """The configuration of one executor, taken from the `[executor]`, `[tasks]`, `[bus]` and `[store]` settings.

    Times are in seconds.
    """

    node: str
    tier: str
    look_ahead: int = 1
    """The number of deliveries to prefetch from each queue, in addition to those that can run concurrently."""
    adaptive_prefetch: bool = True
    """Whether to prefetch more deliveries while tasks are short. See `policy.reserve`."""
    guarantee_every: int = 10
    """Each queue with waiting tasks is guaranteed at least one out of this many task starts."""
    help_after_s: float = 0.25
    """How long the executor must be idle before it takes tasks from smaller tiers."""
    help_grace_s: float = 1.0
    """How long a task from a smaller tier may wait in this executor before it stops taking tasks from those tiers."""
    drain_s: float = DRAIN_S
    """How long running tasks have to finish during shutdown."""
    watchdog_s: float = 10.0
    """How long to go without a delivery before asking the broker whether a queue has messages."""
    time_limit_s: float = TIME_LIMIT_S
    """The default time limit for tasks that do not specify one."""
    memory_mb: float = math.inf
    """The node's memory for tasks, in MiB. No task may use more, regardless of its tier."""
    unknown_for_s: float = UNKNOWN_FOR_S
    """How long a task with an unknown name is offered to other executors before it is dead-lettered."""
    limit_lease_s: float = LEASE_S
    """How long a permit for an `at_once` limit lasts without being renewed."""
    step_ttl_s: float = STEP_TTL_S
    result_ttl_s: float = RESULT_TTL_S
    result_inline_bytes: int = 65_536
    """The maximum size of a stored result, in bytes."""
    publish_timeout_s: float = PUBLISH_TIMEOUT_S
    max_body_bytes: int = MAX_BODY
    consumer_timeout_s: float = CONSUMER_TIMEOUT_S
    """How long the broker allows a consumer to hold an unacknowledged message."""
    now: Callable[[], datetime] = utc_now
    """A function that returns the current time. A test that replaces it must also replace its submitters' clock."""
    routes: TaskRoutes | None = None
    """The queues to consume from and republish to. Defaults to the tier queues."""
    feed: bool = True
    """Whether results are also published to `results.success` and `results.failed`."""
    history: bool = False
    """Whether attempts are written to the history."""
    timings: Timings = DEFAULT_TIMINGS

    @property
    def worker(self) -> str:
        """The name of the executor in results and log events, as `node/tier`."""
        return f"{self.node}/{self.tier}"

    def max_wait_s(self, limit_s: float) -> float:
        """Return how long a task with this time limit may stay in the run queue.

        A task that waits longer could not finish before the broker redelivers it.
        """
        return self.consumer_timeout_s - SETTLE_MARGIN_S / 2 - limit_s

    def prefetch(self, tiers: Tiers) -> int:
        """Return the maximum number of unacknowledged deliveries from each queue of the executor's own tier."""
        return tiers.get(self.tier).slots + self.look_ahead
