"""Durations in the public API, which are given in seconds or as a `timedelta`."""

from dataclasses import fields
from datetime import timedelta
from typing import Any

Duration = float | timedelta


def to_seconds[T](value: T | timedelta) -> T | float:
    """Convert a `timedelta` to seconds. Return any other value unchanged, so that the caller can validate it."""
    return value.total_seconds() if isinstance(value, timedelta) else value


def convert_durations(options: Any) -> None:
    """Convert each `timedelta` field of a dataclass to seconds, even if the dataclass is frozen."""
    for field in fields(options):
        value = getattr(options, field.name, None)
        if isinstance(value, timedelta):
            object.__setattr__(options, field.name, value.total_seconds())
