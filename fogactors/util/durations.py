"""Durations in the public API, which are given in seconds or as a `timedelta`."""

from dataclasses import fields
from datetime import timedelta
from typing import Any, TypeVar

T = TypeVar("T")

Duration = float | timedelta


def to_seconds(value: T | timedelta) -> T | float:
    """Convert a `timedelta` to seconds. Return any other value unchanged, so that the caller can validate it."""
    return value.total_seconds() if isinstance(value, timedelta) else value


def convert_durations(options: Any) -> None:
    """Convert each `timedelta` field of a dataclass to seconds, even if the dataclass is frozen."""
    for each in fields(options):
        if isinstance(value := getattr(options, each.name, None), timedelta):
            object.__setattr__(options, each.name, value.total_seconds())
