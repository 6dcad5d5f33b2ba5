"""Print dead letters: lists as a table or JSON, and one letter with its body.

Anybody may have written a letter's content, so control characters are escaped.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterable
from datetime import datetime
from typing import Any, Final

import msgspec
from msgspec.structs import asdict

from fogactors.calls import brief
from fogactors.messages import DeadLetter
from fogactors.ops.dlq import HistoryEntry
from fogactors.store.dlq import DeadLetterEntry
from fogactors.text import printable, printable_json

TEXT_LIMIT: Final = 65_536
HEX_LIMIT: Final = 1_024
HEX_ROW: Final = 16
MIN_ERROR: Final = 16
HEADERS: Final = ("id", "state", "reason", "task", "queue", "attempts", "age", "error")


class DeadLetterPrinter:
    """A table that is printed batch by batch. The first batch sets the widths, so that a long list need not be held in
    memory. A terminal gets lines cut to its width, a pipe whole ones."""

    def __init__(self, now: datetime) -> None:
        self._now = now
        self._widths: list[int] | None = None
        self._columns = shutil.get_terminal_size().columns if sys.stdout.isatty() else None

    def add(self, entries: Iterable[DeadLetterEntry]) -> None:
        rows = [self._row(dead_letter) for dead_letter in entries]
        if self._widths is None:
            self._widths = [max(map(len, column)) for column in zip(HEADERS, *rows, strict=True)]
            self._widths[-1] = 0
            rows.insert(0, HEADERS)
        sys.stdout.write("".join(f"{self._line(row, self._widths)}\n" for row in rows))

    def end(self) -> None:
        sys.stdout.flush()

    def _row(self, dead_letter: DeadLetterEntry) -> tuple[str, ...]:
        name, queue = dead_letter.name or "-", dead_letter.queue or "-"
        since = age(dead_letter.last, self._now)
        texts = (
            dead_letter.id,
            dead_letter.state,
            dead_letter.reason,
            name,
            queue,
            str(dead_letter.attempts),
            since,
            dead_letter.error,
        )
        return tuple(printable(text) for text in texts)

    def _line(self, row: tuple[str, ...], widths: list[int]) -> str:
        line = "  ".join(text.ljust(width) for text, width in zip(row, widths, strict=True))
        if self._columns is not None and len(line) > self._columns:
            available = max(self._columns, len(line) - len(row[-1]) + MIN_ERROR)
            line = line if len(line) <= available else f"{line[: available - 1]}…"
        return line.rstrip()


class JsonArray:
    """A JSON array that is printed batch by batch, with a letter on each line."""

    def __init__(self) -> None:
        self._encoder = msgspec.json.Encoder()
        self._before = "[\n"

    def add(self, entries: Iterable[DeadLetterEntry]) -> None:
        # `asdict`, because the struct's own encoding leaves out defaults, such as the state.
        lines = b",\n".join([self._encoder.encode(asdict(dead_letter)) for dead_letter in entries])
        sys.stdout.write(f"{self._before}{printable_json(lines.decode())}")
        self._before = ",\n"

    def end(self) -> None:
        sys.stdout.write("[]\n" if self._before == "[\n" else "\n]\n")
        sys.stdout.flush()


def age(at: datetime, now: datetime) -> str:
    """Return an age such as `35s`, `12m`, `5h` or `3d`, in the units of the filters."""
    seconds = max(0, int((now - at).total_seconds()))
    for unit, size in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * size:
            return f"{seconds // size}{unit}"
    return f"{seconds}s"


# -- one letter


def as_json(
    entry: DeadLetterEntry, dead_letter: DeadLetter | None, history: list[HistoryEntry] | None
) -> dict[str, Any]:
    """Return a letter as data. `dead_letter` has the body as base64, `body` decoded if it is JSON or MessagePack."""
    row = {**asdict(entry), "letter": dead_letter, "body": None if dead_letter is None else _decoded(dead_letter)}
    return row if history is None else {**row, "history": history}


def print_dead_letter(
    entry: DeadLetterEntry, dead_letter: DeadLetter | None, history: list[HistoryEntry] | None, now: datetime
) -> None:
    """Print what the index has, and what the stream has, if anything: traceback, history and body."""
    rows = [(name, printable(text)) for name, text in _fields(entry, dead_letter, now) if text]
    width = max(len(name) for name, _ in rows)
    print("\n".join(f"{name.ljust(width)}  {text}" for name, text in rows))
    if dead_letter is not None and dead_letter.error is not None and dead_letter.error.traceback:
        _block("traceback", dead_letter.error.traceback.rstrip())
    if history is not None:
        lines = [f"{_at(each.at)}  generation {each.generation}  {each.what}  {each.detail}" for each in history]
        _block("history", "\n".join(lines))
    if dead_letter is not None:
        _block("body", _body(dead_letter))


def _fields(entry: DeadLetterEntry, dead_letter: DeadLetter | None, now: datetime) -> Iterable[tuple[str, str]]:
    touched = f" {_at(entry.since)} by {entry.by or 'somebody'}" if entry.since else ""
    times = "once" if entry.revision == 1 else f"{entry.revision} times"
    error = brief(dead_letter.error) if dead_letter is not None else entry.error
    content_type = f", {dead_letter.content_type}" if dead_letter is not None else ""
    yield "id", entry.id
    yield "state", f"{entry.state}{touched}"
    yield "reason", entry.reason
    yield "error", error
    yield "task", entry.name or ""
    yield "queue", entry.queue or ""
    yield "attempts", str(entry.attempts)
    yield "worker", entry.worker or ""
    yield "first", _at(entry.first)
    yield "last", f"{_at(entry.last)}, {age(entry.last, now)} ago"
    yield "generation", f"{entry.generation}{f', edited {times}' if entry.revision else ''}"
    yield "correlation", entry.correlation_id or ""
    yield "trace", entry.traceparent or ""
    yield "size", f"{entry.size} bytes{content_type}, at offset {entry.offset}"


def _at(at: datetime) -> str:
    return f"{at:%Y-%m-%d %H:%M:%S} UTC"


def _block(title: str, text: str) -> None:
    lines = printable(text, keep="\n\t").split("\n")
    print("\n".join(["", title, *(f"  {line}".rstrip() for line in lines)]))


def _decoded(dead_letter: DeadLetter) -> Any:
    for codec in (msgspec.json, msgspec.msgpack) if "msgpack" in dead_letter.content_type else (msgspec.json,):
        try:
            return codec.decode(dead_letter.body)
        except (msgspec.MsgspecError, UnicodeError, RecursionError):
            continue
    return None


def _body(dead_letter: DeadLetter) -> str:
    """Return the body as indented JSON, as text, or in hexadecimal, up to a limit."""
    if not dead_letter.body:
        return "(empty)"
    value = _decoded(dead_letter)
    text = None if value is None else msgspec.json.format(msgspec.json.encode(value, enc_hook=str)).decode()
    if text is None:
        try:
            text = dead_letter.body.decode()
        except UnicodeError:
            return _bounded(_hex(dead_letter.body[:HEX_LIMIT]), len(dead_letter.body) - HEX_LIMIT)
    return _bounded(text[:TEXT_LIMIT], len(text) - TEXT_LIMIT)


def _bounded(text: str, more: int) -> str:
    return f"{text}\n... and {more} more; --raw writes all of it" if more > 0 else text


def _hex(body: bytes) -> str:
    rows: list[str] = []
    for start in range(0, len(body), HEX_ROW):
        row = body[start : start + HEX_ROW]
        text = "".join(chr(byte) if 32 <= byte < 127 else "." for byte in row)
        rows.append(f"{start:06x}  {row.hex(' ').ljust(3 * HEX_ROW)} {text}")
    return "\n".join(rows)
