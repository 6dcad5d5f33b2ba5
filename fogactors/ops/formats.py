"""Times, numbers and JSON as the console and the CLI show them, and times as people type them."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime
from itertools import accumulate
from typing import Final

import msgspec

from fogactors.calls import BAD_VALUE
from fogactors.errors import ConfigError
from fogactors.text import printable_json

MAX_DEPTH: Final = 32
"""Levels of JSON that are taken apart. The cost of each grows with the size of the whole."""
_UNITS_S: Final = {"d": 86400, "h": 3600, "min": 60, "m": 60, "s": 1}


def moment(text: str, now: float) -> float:
    """Return the Unix time of an age such as `15m`, or of a date and time, by default in UTC. Raises `ConfigError`."""
    if found := re.fullmatch(r"(\d{1,9}) ?(d|h|min|m|s)", text.strip()):
        return now - int(found[1]) * _UNITS_S[found[2]]
    try:
        at = datetime.fromisoformat(text.strip())
    except ValueError:
        raise ConfigError(f"{text!r} is no time; give an age such as 15m, 2h or 3d, or 2030-01-31 14:00") from None
    return at.replace(tzinfo=at.tzinfo or UTC).timestamp()


def unix(at: datetime | float) -> float:
    """Return a time as Unix time."""
    return at.timestamp() if isinstance(at, datetime) else at


def clock(at: datetime | float) -> str:
    """Return a date and time in UTC."""
    try:
        return f"{datetime.fromtimestamp(unix(at), UTC):%Y-%m-%d %H:%M:%S}"
    except (ValueError, OverflowError, OSError):  # from a foreign message
        return "out of range"


def span(seconds: float | None) -> str:
    """Return a duration in its largest unit, such as `40 ms` or `2.5 min`."""
    if seconds is None:
        return ""
    unit, size = next(((unit, size) for unit, size in _UNITS_S.items() if seconds >= size), ("ms", 0.001))
    return f"{number(max(0.0, seconds) / size)} {unit}"


def number(value: float | None) -> str:
    """Return a number with separators, and with one decimal if it is small."""
    if value is None:
        return ""
    return f"{value:,.0f}" if abs(value) >= 10 else f"{round(value, 1):g}"


def indented(text: str) -> str:
    """Return JSON with a line for each value; other text as it is."""
    brackets = re.findall(r"[][{}]", re.sub(r'"(?:[^"\\]|\\.)*+"?', "", text))
    if max(accumulate(1 if each in "[{" else -1 for each in brackets), default=0) <= MAX_DEPTH:
        with suppress(*BAD_VALUE):
            return printable_json(msgspec.json.format(text))
    return text
