"""The format of a worker's log, also for messages that tasks log with `logging`.

Worker processes import this module when they start, so it imports little.
"""

from __future__ import annotations

import logging
from datetime import UTC, datetime
from typing import IO, Any, Final

import msgspec
from msgspec import Struct

from fogactors.tasks.tracing import causation_id, correlation_id, trace_id, traceparent
from fogactors.text import printable, printable_json

_CHATTY: Final = ("asyncio", "redis")
"""Libraries whose messages below WARNING do not help an application."""


class LogStyle(Struct, frozen=True, array_like=True):
    """How a worker writes its log.

    Attributes:
        level: the least important messages that are written: `debug`, `info`, `warning` or `error`.
        json: whether lines are JSON instead of text.
        common: fields of every line, such as `node` and `role`.
    """

    level: str
    json: bool
    common: dict[str, str]


def add_ids(record: logging.LogRecord) -> bool:
    """Add the ids of the current task to a log record. A filter for log handlers.

    It sets `message_id`, the id of the task, event or call that is handled, `correlation_id` and `trace_id`.
    They are empty outside of any handler or trace.
    """
    record.message_id, record.correlation_id = causation_id() or "", correlation_id() or ""
    record.trace_id = trace_id(traceparent()) or getattr(record, "trace_id", "")  # applications use this name, too
    return True


def show_logs(style: LogStyle, stream: IO[str] | None = None) -> None:
    """Write the log messages of this process in this style, unless the program has configured logging itself.

    Args:
        stream: where to; by default standard error.
    """
    root = logging.getLogger()
    if root.handlers:
        return
    handler = logging.StreamHandler(stream)
    handler.addFilter(add_ids)
    handler.setFormatter(Lines(style))
    root.addHandler(handler)
    root.setLevel(style.level.upper())
    for name in _CHATTY:
        if logging.getLogger(name).level == logging.NOTSET:
            logging.getLogger(name).setLevel(logging.WARNING)


def log_style() -> LogStyle | None:
    """Return the style that `show_logs` has set, for a worker process; `None`: the program has configured logging."""
    formatters = (handler.formatter for handler in logging.getLogger().handlers)
    return next((each.style for each in formatters if isinstance(each, Lines)), None)


class Lines(logging.Formatter):
    """The formatter of all lines: log records and log events."""

    def __init__(self, style: LogStyle) -> None:
        super().__init__()
        self.style = style

    def format(self, record: logging.LogRecord) -> str:
        """Return a record as a line. Its `extra` values and its traceback become fields."""
        message, trace = record.getMessage(), list[str]()
        if record.msg is WITH_TRACEBACK and isinstance(record.args, tuple):
            message, more = map(str, record.args)
            trace = [more.lstrip()] if more else []
        fields = {"logger": record.name, "message": _plain(message)}
        fields |= {name: _plain(value) for name, value in vars(record).items() if name not in _NO_EXTRA and value != ""}
        if record.exc_info:
            trace.append(self.formatException(record.exc_info))
        if record.stack_info:
            trace.append(record.stack_info)
        if trace:
            fields["traceback"] = _plain("\n".join(trace))
        return self.line(record.levelname.lower(), _RECORD, fields)

    def line(self, level: str, event: str, fields: dict[str, Any]) -> str:
        """Return an event with its fields as one line.

        In text a `traceback` stands on lines of its own, and a record begins with its `logger` and `message`.
        """
        now, common = datetime.now(UTC), self.style.common
        if self.style.json:
            row = {"ts": now, "level": level, "event": event, **common, **fields}
            return printable_json(msgspec.json.encode(row, enc_hook=str).decode())
        trace = fields.pop("traceback", "")
        head = f"{fields.pop('logger')} {_quoted(fields.pop('message'))}" if event == _RECORD else event
        facts = " ".join(f"{name}={_quoted(value)}" for name, value in fields.items() if name not in common)
        line = f"{now.astimezone():%H:%M:%S.%f}"[:-3] + f" {level:<7} {head} {facts}"
        return "\n".join((line.rstrip(), printable(trace, keep="\n\t"))).rstrip()


WITH_TRACEBACK: Final = "%s%s"
"""The format of records whose second argument is empty or a traceback, which begins with a line break."""

_RECORD: Final = "LogRecord"
"""The event name of lines that come from log records."""

_OWN: Final = ("asctime", "event", "level", "logger", "message", "traceback", "ts")
_NO_EXTRA: Final = {*vars(logging.makeLogRecord({})), *_OWN}
"""Attributes of a record that are no `extra` values, or that would replace a line's own fields."""


def _plain(value: object) -> object:
    """Return a value that JSON can hold."""
    if value is None or isinstance(value, (bool, int, float)):
        return value
    return str(value).encode("utf-8", "backslashreplace").decode()  # file names may hold lone surrogates


def _quoted(value: object) -> str:
    text = printable(str(value).replace("\n", " "))
    if text and " " not in text and '"' not in text:
        return text
    quoted = text.replace('"', '\\"')  # otherwise a value could contain forged fields
    return f'"{quoted}"'
