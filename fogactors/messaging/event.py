"""An event as its handler sees it, and the names of event types, patterns and groups."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from datetime import UTC, datetime
from typing import Any, Final, Generic, TypeVar
from uuid import uuid4

from fogactors.errors import ConfigError
from fogactors.wire.topology import EVENTS_PREFIX

T = TypeVar("T")

_TYPE: Final = re.compile(r"[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*")
_PATTERN: Final = re.compile(r"([A-Za-z0-9_-]+|\*|#)(\.([A-Za-z0-9_-]+|\*|#))*")
_GROUP: Final = re.compile(r"[A-Za-z0-9_-]+")
NAME_LIMIT: Final = 200
"""Bytes. AMQP allows 255 for a queue's name, which consists of a group and a pattern."""
GROUP_LIMIT: Final = 50


@dataclass(frozen=True, slots=True)
class Event(Generic[T]):
    """Something that happened.

    Attributes:
        event_type: `service.entity.action`.
        timestamp: when it was published, in UTC.
        source: the name of the publisher.
        correlation_id: the conversation that it belongs to; by default the `event_id` of the first event.
        causation_id: the message whose handler published it.
        attempt: 1 at the first try to handle it.
    """

    event_type: str
    data: T
    event_id: str = field(default_factory=lambda: str(uuid4()))
    timestamp: datetime = field(default_factory=lambda: datetime.now(UTC))
    source: str = ""
    correlation_id: str | None = None
    causation_id: str | None = None
    attempt: int = 1

    def to_dict(self) -> dict[str, Any]:
        """Return the attributes as a dictionary, with the timestamp in ISO 8601 format."""
        return {each.name: getattr(self, each.name) for each in fields(self)} | {
            "timestamp": self.timestamp.isoformat()
        }

    @staticmethod
    def from_dict(data: Mapping[str, Any]) -> Event[Any]:
        """Create an event from the output of `to_dict`, ignoring unknown keys.

        Raises:
            TypeError: `event_type` or `data` is missing.
            ValueError: The timestamp is invalid.
        """
        values = {each.name: data[each.name] for each in fields(Event) if each.name in data}
        if "timestamp" in values:
            values["timestamp"] = datetime.fromisoformat(values["timestamp"])
        return Event(**values)


def check_event_type(event_type: str) -> None:
    """Check the type of an event. Raises `ConfigError`."""
    if not _fits(_TYPE, event_type, NAME_LIMIT):
        raise ConfigError(
            f"an event's type is words with dots between them, as service.entity.action, not {event_type!r:.60}",
            code="invalid_name",
        )


def check_pattern(pattern: str) -> None:
    """Check the pattern of a subscription. Raises `ConfigError`."""
    if not _fits(_PATTERN, pattern, NAME_LIMIT):
        raise ConfigError(
            f"a pattern is words with dots between them, * for one and # for any number, not {pattern!r:.60}",
            code="invalid_name",
        )


def check_group(group: str) -> None:
    """Check the name of a group. Raises `ConfigError`."""
    if not _fits(_GROUP, group, GROUP_LIMIT):
        raise ConfigError(f"a group is one word of letters, digits, - and _, not {group!r:.60}", code="invalid_name")


def _fits(pattern: re.Pattern[str], text: object, limit: int) -> bool:
    return isinstance(text, str) and pattern.fullmatch(text) is not None and len(text) <= limit


def group_queue(group: str, pattern: str) -> str:
    """Return the queue of a group: `events.<group>.<pattern>`, with `+` for `*`, which no queue's name may have."""
    return f"{EVENTS_PREFIX}{group}.{pattern.replace('*', '+')}"
