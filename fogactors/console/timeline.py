"""The timeline of a flow: one lane per step or task, with bars for the time spent waiting and running.

The store lists the steps, and the history records when they ran. Either source may be missing, because a finished flow
expires from the store, and the history is limited in size. All times are Unix times.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from fogactors.features.history.index import FINAL_STATES, Row
lazy from fogactors.features.flows.model import StepStatus

MAX_TICKS: Final = 6
MIN_WIDTH: Final = 0.4
"""The minimum width of a bar in percent, so that a short attempt stays visible."""
_TICKS_S: Final = (
    *(factor * 10.0**power for power in range(-3, 1) for factor in (1, 2, 5)),
    *(factor * unit for unit in (1, 60) for factor in (10, 15, 30, 60, 120, 300)),
)
_UNFINISHED: Final = ("pending", "submitted")
_LONG_TICK_S: Final = 6 * 3600
"""The multiple to which intervals that exceed `_TICKS_S` are rounded, in seconds."""


class Bar(NamedTuple):
    """A period in a lane. `kind` is `waiting`, or the state of an attempt."""

    kind: str
    start: float
    end: float


@dataclass(slots=True)
class Lane:
    """A step or an error handler.

    Attributes:
        task: Its latest record in the history, if any.
        parent: The ID of the step that returned it, if that is known.
    """

    id: str
    name: str
    state: str
    task: Row | None = None
    parent: str | None = None
    bars: list[Bar] = field(default_factory=list[Bar])

    @property
    def attempts(self) -> int:
        return sum(bar.kind not in ("waiting", "suspended") for bar in self.bars)

    def seconds(self, *, waiting: bool) -> float | None:
        """Return the total time spent waiting or running, or `None` if there is no such bar."""
        spans = [bar.end - bar.start for bar in self.bars if (bar.kind == "waiting") == waiting]
        return sum(spans) if spans else None


def lane_of(id_: str, step: StepStatus | None, task: Row | None, attempts: Sequence[Row], now: float) -> Lane:
    """Combine a step's data from the store and from the history. At least one of `step` and `task` is required."""
    if step is None:
        lane = Lane(id_, "", "", task)
    else:
        lane = Lane(id_, step.name, step.state, task, step.parent)
    if task is None:
        return lane
    # Prefer the store's state, because the store is the first to record an outcome or a resumed step. Only the history
    # has the intermediate states of an unfinished step.
    if step is None or (step.state in _UNFINISHED and task["state"] not in (*FINAL_STATES, "unknown")):
        lane.name = task["name"]
        lane.state = task["state"]

    since = task["created"]
    generation = attempts[0]["generation"] if attempts else 0
    for attempt in attempts:
        is_running = attempt is attempts[-1] and attempt["state"] == lane.state == "running"
        start = attempt["started"] or attempt["at"]
        end = now if is_running else attempt["at"]
        if attempt["generation"] == generation:  # The time until a replay is not time spent in a queue.
            lane.bars.append(Bar("waiting", min(since, start), start))
        if attempt["started"]:
            kind = "suspended" if attempt["state"] == "waiting" else attempt["state"]
            lane.bars.append(Bar(kind, start, max(start, end)))
        since = end
        generation = attempt["generation"]
    if lane.state in ("scheduled", "queued", "waiting", "retrying", "crashed", "handed_back"):
        if task["generation"] != generation:
            since = task["at"]
        lane.bars.append(Bar("waiting", min(now, since), now))
    return lane


def group_bars_of(group: Row, now: float) -> list[Bar]:
    """Return the bars for all steps of one task: the time before and after the first step started."""
    end = now if group["unfinished"] else group["at"]
    if group["started"] is None:
        return [Bar("waiting", group["created"], end)]
    if group["failed"]:
        kind = "failed"
    elif group["unfinished"]:
        kind = "running"
    elif group["succeeded"] == group["steps"]:
        kind = "succeeded"
    else:
        kind = "cancelled"
    return [Bar("waiting", group["created"], group["started"]), Bar(kind, group["started"], end)]


def tick_interval(span_s: float) -> float:
    """Return a round number of seconds that divides a period into fewer than `MAX_TICKS` parts."""
    least_s = span_s / (MAX_TICKS - 1)
    for tick_s in _TICKS_S:
        if tick_s >= least_s:
            return tick_s
    return math.ceil(least_s / _LONG_TICK_S) * _LONG_TICK_S


class Axis:
    """A time axis that spans the given bars, and is labeled with the time since `origin`."""

    def __init__(self, origin: float, bars: Iterable[Bar]) -> None:
        times = [time - origin for bar in bars for time in (bar.start, bar.end)] or [0.0, 1.0]
        first = max(0.0, min(times))
        last = max(0.0, *times)
        self._tick_s = tick_interval(last - first)
        # Align both ends with ticks, so that the bars of a running flow do not shift with every update.
        self._first = math.floor(first / self._tick_s)
        self._count = max(1, math.ceil(last / self._tick_s) - self._first)
        self._start = origin + self._first * self._tick_s

    @property
    def ticks(self) -> list[tuple[float, str]]:
        """The position of each tick in percent, and its label."""
        times = [(self._first + index) * self._tick_s for index in range(self._count + 1)]
        return [(round(100 * index / self._count, 2), _label(time, times[-1])) for index, time in enumerate(times)]

    def place(self, bar: Bar) -> tuple[float, float]:
        """Return the position and the width of a bar, in percent."""
        left, right = (100 * (time - self._start) / (self._count * self._tick_s) for time in (bar.start, bar.end))
        left = min(max(0.0, left), 100 - MIN_WIDTH)
        return round(left, 2), round(max(MIN_WIDTH, right - left), 2)


def _label(seconds: float, longest_s: float) -> str:
    if longest_s < 120:
        return f"{round(seconds, 3):g} s"
    minutes, rest = divmod(round(seconds, 3), 60)
    padding = "0" if rest < 10 else ""
    return f"{minutes // 60:.0f}:{minutes % 60:02.0f}:{padding}{round(rest, 3):g}"
