"""Decide how far the test clock may skip while tasks are suspended.

A sleep is skipped like any delay, and a wait for other work has no end to skip to. A wait for a signal instead *holds*
the clock before its timeout, because the test may be about to send the signal. A test that awaits a result is not, so
it releases the hold.
"""

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from msgspec import json

from fogactors.features.limits import store as limits
from fogactors.features.steps.report import steps_of
from fogactors.features.steps.store import steps_key
from fogactors.tasks.client.reader import ResultReader
from fogactors.tasks.client.waiters import Waiter
from fogactors.testing.clock import SkewedClock
from fogactors.testing.store import UNSERVED_S, KitKeyspace
from fogactors.util.clock import loop_time
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.operations import TaskStep

MARGIN_S: Final = 1.0
"""The time in seconds that must remain of a signal's timeout after a skip."""
GRACE_S: Final = 0.25
"""The real time in seconds for which a test must await a result before the hold is released."""
POLLING_S: Final = 1.0
"""The longest timeout of a caller that only polls for a result, such as `Handle.progress`."""


@dataclass(slots=True)
class Forecast:
    """The next events of the dismissed and the suspended tasks. Times are in seconds from now, and may be infinite.

    Attributes:
        due_s: The next event of a task that does not wait for a signal.
        signal_due_s: The next event of a task that does.
        hold_s: The longest skip that lets no signal time out.
        suspended: The number of suspended tasks.
    """

    due_s: float = math.inf
    signal_due_s: float = math.inf
    hold_s: float = math.inf
    suspended: int = 0

    def allows(self, seconds: float) -> bool:
        """Return whether the clock skips to an event, even if the test awaits no result."""
        return seconds < math.inf and seconds <= self.hold_s


class SuspendedTasks:
    """A reader of the suspended tasks, and of the results that the test awaits.

    Attributes:
        readers: The clients through which the test awaits results.
    """

    def __init__(self, store: KitKeyspace, clock: SkewedClock) -> None:
        self.readers: list[ResultReader] = []
        self._store = store
        self._clock = clock
        self._pending: dict[bytes, list[TaskStep] | None] = {}
        """The pending waits by encoded entry, which differs for each suspension."""
        self._awaited_since: dict[Waiter, float] = {}

    def forecast(self) -> Forecast:
        """Return the next events."""
        store = self._store
        forecast = Forecast()
        now = self._clock.now()
        known = self._pending
        self._pending = {}
        for task_id, wait_s in store.dismissed_tasks():
            entry = store.execute("HGET", limits.TASKS, task_id) or b""
            waits = self._pending[entry] = known[entry] if entry in known else self._read_waits(entry)
            if waits is None:
                if wait_s > -UNSERVED_S:
                    forecast.due_s = min(forecast.due_s, max(0.0, wait_s))
                continue

            forecast.suspended += 1
            ends = [(wait.kind, (wait.until - now).total_seconds()) for wait in waits if wait.until]
            timeout_s = min((end_s for kind, end_s in ends if kind == "signal"), default=math.inf)
            due_s = max(wait_s, min((end_s for _, end_s in ends), default=math.inf))
            if wait_s <= 0 or not waits:  # The task has been woken, or it waits for a server to recover.
                forecast.due_s = min(forecast.due_s, max(0.0, wait_s))
            elif timeout_s == math.inf:
                forecast.due_s = min(forecast.due_s, due_s)
            else:
                forecast.signal_due_s = min(forecast.signal_due_s, due_s)
                forecast.hold_s = min(forecast.hold_s, max(0.0, timeout_s - MARGIN_S))
        return forecast

    def _read_waits(self, encoded_entry: bytes) -> list[TaskStep] | None:
        """Return the pending waits of a task, or `None` if it is not suspended."""
        with suppress(*BAD_VALUE):
            entry = json.decode(encoded_entry, type=limits.Entry)
            if entry.suspension is not None:
                values = self._store.execute("HGETALL", steps_key(entry.id))
                fields = {name.decode(): value for name, value in zip(values[::2], values[1::2], strict=True)}
                steps = steps_of(fields, self._clock.now(), entry.suspension.note)
                return [step for step in steps if step.state == "pending"]
        return None

    def is_result_awaited(self) -> bool:
        """Return whether the test is blocked on a result. Call this regularly, because it measures that time."""
        now = loop_time()
        self._awaited_since = {
            waiter: self._awaited_since.get(waiter, now)
            for reader in self.readers
            for waiter in reader.waiters
            if waiter in self._awaited_since or waiter.scope.deadline - now > POLLING_S
        }
        return any(
            now - since >= GRACE_S and self._store.result(waiter.task_id) is None
            for waiter, since in self._awaited_since.items()
        )
