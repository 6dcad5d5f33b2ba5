"""The items that `Handle.stream` yields, and their cursors."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from msgspec import Struct

from fogactors.errors import InvalidCursor
from fogactors.wire.messages import TaskResult

STREAM_TIMEOUT_S: Final = 300.0
"""The default time in seconds for which a reader waits for the next item."""
_CURSOR: Final = re.compile(r"([0-9a-f]{12})-([0-9]{1,9})")


@dataclass(frozen=True, slots=True)
class StreamItem[T]:
    """A value that a generator task has yielded.

    Attributes:
        value: The value.
        cursor: A short ASCII string. Pass it to `Handle.stream` as `after` to continue after this item.
    """

    value: T
    cursor: str


@dataclass(frozen=True, slots=True)
class StreamRestart:
    """A marker that the task has run again. Discard the earlier items, because the stream starts over.

    Attributes:
        cursor: The cursor that precedes the first item of the new run.
    """

    cursor: str


class StreamPage(Struct, frozen=True):
    """The reply to one read of a stream. It has no run and no result if nothing has happened.

    Attributes:
        run: The run that the items belong to. If it is not the reader's, the stream has restarted.
        start: The number of that run's items that precede `items`.
        items: The JSON of each item.
        result: The task's result, once the reader has received all the items.
        is_missing: Whether the store no longer has the stream that the reader has started to read.
        problem: The reason why the store could not be read, if any.
    """

    run: str = ""
    start: int = 0
    items: list[bytes] = []
    result: TaskResult | None = None
    is_missing: bool = False
    problem: str = ""


@dataclass(slots=True)
class Cursor:
    """A reader's position: the run that it follows, and the number of that run's items that it has received."""

    run: str = ""
    number: int = 0

    @classmethod
    def parse(cls, text: object) -> Cursor:
        """Parse the `after` argument of `Handle.stream`. Raises `InvalidCursor`."""
        if text is None or text == "":
            return cls()
        match = _CURSOR.fullmatch(text) if isinstance(text, str) else None
        if match is None:
            raise InvalidCursor(f"{text!r:.60} is not a cursor; pass the `cursor` of an item of this stream, or None")
        return cls(match[1], int(match[2]))

    def __str__(self) -> str:
        return f"{self.run}-{self.number}"

    def advance(self, page: StreamPage, decode: Callable[[bytes], Any]) -> Iterator[StreamItem[Any] | StreamRestart]:
        """Move through a page, and yield what the reader receives."""
        has_restarted = self.run not in ("", page.run)
        self.run = page.run
        self.number = page.start
        if has_restarted:
            yield StreamRestart(str(self))
        for item in page.items:
            self.number += 1
            yield StreamItem(decode(item), str(self))
