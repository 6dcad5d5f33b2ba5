"""The log of a worker: a line for each event, JSON in containers and readable text on a terminal.

A line has `ts level event`, then what the event knows of `role node actor incarnation correlation_id message_id`, then
its own fields. Payloads are never logged. A failure is one ERROR, at the level that decides: a child that fails and is
restarted is a warning, the supervisor that gives up is the error.
"""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, fields, is_dataclass
from typing import Any, Final, Literal, TextIO

from msgspec import Struct

from fogactors.calls import brief, error_info
from fogactors.core import (
    ActorEvent,
    ActorExited,
    ActorStarted,
    Events,
    Exit,
    RestartFailed,
    SupervisorPaused,
)
from fogactors.tasks.logs import Lines, LogStyle, show_logs
from fogactors.tasks.tracing import trace_id

Level = Literal["debug", "info", "warning", "error"]

_RANK: Final[dict[Level, int]] = {"debug": 0, "info": 1, "warning": 2, "error": 3}

_JUDGED: Final = (ActorExited, ActorStarted, RestartFailed, SupervisorPaused)
"""Events whose level depends on what happened before; see `Log._judge`."""

QUIET_S: Final = 60.0
"""An actor that does not come up, such as a link whose broker is down, is mentioned again after so long."""


@dataclass(slots=True)
class _Outage:
    """The time in which an actor is down. `told_at`, `error`: when a failed restart was written last, and its type."""

    began: float
    told_at: float = -math.inf
    error: type[BaseException] | None = None


class Log:
    """Writes a line for each event that is as important as `level` or more."""

    def __init__(
        self,
        level: Level = "info",
        format: Literal["auto", "text", "json"] = "auto",  # noqa: A002
        *,
        node: str = "",
        role: str = "",
        stream: TextIO | None = None,
    ) -> None:
        self._rank = _RANK[level]
        self._stream = stream or sys.stderr
        is_json = format == "json" or (format == "auto" and not self._stream.isatty())
        common = {key: value for key, value in (("node", node), ("role", role)) if value}
        self._lines = Lines(LogStyle(level, is_json, common))
        self._written: deque[object] = deque(maxlen=16)
        self._outages: dict[str, _Outage] = {}

    def attach(self, events: Events, *, exclude: tuple[type, ...] = ()) -> Callable[[], None]:
        """Log all future events except those of the types in `exclude`. Return a function that detaches the log."""
        return events.subscribe(self._hear, lambda kind: kind not in exclude and self._may_write(kind))

    def show_logs(self) -> None:
        """Write what tasks log with `logging` between the events, unless the program has configured logging itself."""
        show_logs(self._lines.style, self._stream)

    def write_urgent(self, event: object) -> None:
        """Write an event now, from any thread. It is not written again when the event loop emits it."""
        self._written.append(event)
        self.write(event)

    def _may_write(self, kind: type[Any]) -> bool:
        """Return whether an event of this type may be important enough."""
        return issubclass(kind, _JUDGED) or _RANK.get(getattr(kind, "level", "info"), self._rank) >= self._rank

    def _hear(self, event: object) -> None:
        if not any(each is event for each in tuple(self._written)):
            self.write(event)

    def write(self, event: object) -> None:
        """Write an event, if it is important enough."""
        level, away_s = self._judge(event)
        if _RANK[level] < self._rank:
            return
        fields = _fields(event)
        if away_s is not None:
            fields["away_s"] = round(away_s, 1)
        line = self._lines.line(level, type(event).__name__, fields)
        # One write for the line and its end: two threads must not share a line.
        self._stream.write(line + "\n")
        self._stream.flush()

    def _judge(self, event: object) -> tuple[Level, float | None]:
        """Return the level of an event, and for how many seconds its actor has been away.

        An outage is a line at its beginning, one a minute, one for each other type of error, and one at its end.
        """
        match event:
            case ActorExited() if event.exit.is_failure:
                self._outages.setdefault(event.path, _Outage(event.at))
                return "warning", None
            case RestartFailed():
                outage = self._outages.setdefault(event.path, _Outage(event.at))
                if type(event.error) is outage.error and event.at - outage.told_at < QUIET_S:
                    return "debug", None
                outage.told_at, outage.error = event.at, type(event.error)
                return "warning", event.at - outage.began
            case ActorStarted() if (outage := self._outages.pop(event.path, None)) is not None:
                return "warning", event.at - outage.began
            case SupervisorPaused():
                return ("warning" if event.pauses == 1 else "debug"), None
            case _:
                return getattr(event, "level", "info"), None


def _fields(event: object) -> dict[str, Any]:
    """Return what an event knows, by the names that fields have in the log.

    Its own time is left out: that may be the loop's or the store's, and the lines of a log are by one clock.
    """
    if isinstance(event, Struct):
        names = event.__struct_fields__
    elif is_dataclass(event):  # an actor's: `core` uses the standard library alone
        names = tuple(field.name for field in fields(event))
    else:
        return {"detail": repr(event)}
    found: dict[str, Any] = {}
    for name in names:
        value = getattr(event, name)
        if isinstance(value, Exit):
            found["exit"] = value.kind
            value, name = value.error, "error"
        if isinstance(value, BaseException):
            failure = error_info(value)
            found[name], name, value = brief(failure), "traceback", failure.traceback
        elif isinstance(value, float):
            value = round(value, 4)
        elif name == "traceparent":
            name, value = "trace_id", trace_id(value)
        if value is not None and name != "at":
            found[_NAMES.get(name, name)] = value
    return {"actor": found.pop("path"), **found} if isinstance(event, ActorEvent) else found


_NAMES: Final = {"worker": "actor", "task_id": "message_id"}
