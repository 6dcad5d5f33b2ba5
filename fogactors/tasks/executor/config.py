"""The configuration of an executor."""

from collections.abc import Callable
from datetime import datetime
from typing import Final

from msgspec import Struct, field

from fogactors.bus.base import MAX_BODY, PUBLISH_TIMEOUT_S
from fogactors.payloads.config import PayloadConfig
from fogactors.store import RESULT_TTL_S
from fogactors.tasks.define.limit import LEASE_S
from fogactors.tasks.define.routes import TaskRoutes
from fogactors.tasks.define.tiers import Tier, Tiers
from fogactors.tasks.define.times import DRAIN_S, SETTLE_MARGIN_S, TIME_LIMIT_S, UNKNOWN_FOR_S
from fogactors.tasks.run.devices import Devices
from fogactors.util.clock import utc_now
from fogactors.util.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire.topology import CONSUMER_TIMEOUT_S
lazy from fogactors.tasks.run.capacity import Capacity

DRAIN_MARGIN_S: Final = 8.0
"""The time allowed after `drain_s` for stopping and requeuing unfinished tasks and closing channels, in seconds."""


class ExecutorConfig(Struct, frozen=True, kw_only=True):
    """The configuration of one executor, taken from the `[executor]`, `[tasks]`, `[bus]` and `[store]` settings.

    Times are in seconds.
    """

    node: str
    tier: str = ""
    """The tier that determines the worker's size. If empty, `capacity` determines which tiers the worker serves."""
    capacity: Capacity | None = None
    """The worker's CPU and memory. Defaults to the size of `tier`."""
    labels: tuple[str, ...] = ()
    """The worker's labels. The name of its node is always a label too."""
    devices: Devices = field(default_factory=Devices)
    is_dedicated: bool = False
    """Whether the worker takes only the tasks that have one of its labels."""
    runs_everything: bool = False
    """Ignore the labels and resource requirements of tasks. Set this if the system can have only one worker."""
    lookahead: int | None = None
    """A fixed number of extra tasks to prefetch from each queue. By default, the number is adjusted automatically."""
    drain_s: float = DRAIN_S
    """The timeout for running tasks to finish during shutdown, in seconds."""
    watchdog_s: float = 10.0
    """The time in seconds that a consumer may be idle before the executor checks the broker's queue for messages."""
    time_limit_s: float = TIME_LIMIT_S
    """The default time limit for tasks that do not specify one."""
    unknown_for_s: float = UNKNOWN_FOR_S
    """The maximum time that a task with an unknown name or signature waits for another worker, in seconds.

    After this time, the task is dead-lettered.
    """
    limit_lease_s: float = LEASE_S
    """The time until the permit of a limited task expires unless it is renewed, in seconds."""
    step_ttl_s: float = 0.0
    """The limit on how long an unfinished task's steps and a failed flow are kept, or 0 for no limit."""
    result_ttl_s: float = RESULT_TTL_S
    result_inline_bytes: int = 65_536
    """The size in bytes above which a task's or a step's result goes to the payload store."""
    payloads: PayloadConfig = field(default_factory=PayloadConfig)
    publish_timeout_s: float = PUBLISH_TIMEOUT_S
    max_body_bytes: int = MAX_BODY
    consumer_timeout_s: float = CONSUMER_TIMEOUT_S
    """The maximum time that the broker allows a consumer to hold an unacknowledged message, in seconds."""
    now: Callable[[], datetime] = utc_now
    """A function that returns the current time. A test that replaces it must also replace its submitters' clock."""
    routes: TaskRoutes | None = None
    """The queues to consume from and republish to. Defaults to the tier queues."""
    feed: bool = True
    """Whether results are also published to `results.success` and `results.failed`."""
    history: bool = False
    """Whether attempts are written to the history."""
    writer: int = 0
    """The number that identifies the process in the history. By default, each executor has a separate number."""
    timings: Timings = DEFAULT_TIMINGS

    @property
    def worker(self) -> str:
        """The name of the executor in results and log events, as `node` or `node/tier`."""
        return f"{self.node}/{self.tier}" if self.tier else self.node

    @property
    def all_labels(self) -> tuple[str, ...]:
        """The labels of the tasks that the worker can run, including those that its node and its devices imply."""
        return (self.node, *self.labels, *self.devices.labels)

    @property
    def scope(self) -> str:
        """The name of the executor's service or task queue, which prefixes its keys in the store."""
        return self.routes.name if self.routes else ""

    def max_wait_s(self, limit_s: float) -> float:
        """Return how long a task with this time limit may wait in the executor.

        A task that waits longer could not finish before the broker redelivers it.
        """
        return self.consumer_timeout_s - SETTLE_MARGIN_S / 2 - limit_s

    def capacity_in(self, tiers: Tiers) -> Capacity:
        """Return the worker's capacity. Raises `NoTierFits` if its tier does not exist."""
        return self.capacity or Capacity(tiers.get(self.tier).size)

    def tiers_in(self, tiers: Tiers) -> tuple[Tier, ...]:
        """Return the tiers that the worker serves, smallest first. Raises `NoTierFits` if its tier does not exist."""
        if self.tier:
            return tiers.up_to(self.tier)
        return tiers.served_by(self.capacity_in(tiers).size)
