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
    """The configuration of one executor: its keys of `[executor]`, `[tasks]`, `[bus]` and `[store]`.

    Times are in seconds.
    """

    node: str
    tier: str
    look_ahead: int = 1
    """Deliveries to hold from each queue beyond those that can run at the same time."""
    adaptive_prefetch: bool = True
    """Whether to hold more of them while tasks are short, see `policy.reserve`."""
    guarantee_every: int = 10
    """A queue with waiting tasks gets at least one start in this many."""
    help_after_s: float = 0.25
    """Idle time before the executor helps smaller tiers."""
    help_grace_s: float = 1.0
    """Time that a task of a smaller tier may wait here before the executor stops helping."""
    drain_s: float = DRAIN_S
    """Time that running tasks get to finish after a stop."""
    watchdog_s: float = 10.0
    """Silence after which the broker is asked whether a queue has messages."""
    time_limit_s: float = TIME_LIMIT_S
    """The time limit of tasks that state none."""
    memory_mb: float = math.inf
    """MiB that the node has for tasks. No task may take more, whatever its tier has."""
    unknown_for_s: float = UNKNOWN_FOR_S
    """Time for which a task with an unknown name is offered to other executors before it becomes a dead letter."""
    limit_lease_s: float = LEASE_S
    """Time that a permit under `at_once` lasts without a renewal."""
    step_ttl_s: float = STEP_TTL_S
    result_ttl_s: float = RESULT_TTL_S
    result_inline_bytes: int = 65_536
    """The largest result that is stored."""
    publish_timeout_s: float = PUBLISH_TIMEOUT_S
    max_body_bytes: int = MAX_BODY
    consumer_timeout_s: float = CONSUMER_TIMEOUT_S
    """Time that the broker lets a consumer hold an unsettled message."""
    now: Callable[[], datetime] = utc_now
    """The time of day. A test may replace it, together with the clock of its submitters."""
    routes: TaskRoutes | None = None
    """The queues to consume and to republish to; by default those of the tiers."""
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
        """Return how many unsettled deliveries the executor holds from each queue of its own tier."""
        return tiers.get(self.tier).slots + self.look_ahead
