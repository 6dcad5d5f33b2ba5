"""The index of the dead letters: what the stream `dlq.parked` holds, without the bodies.

Reading the index costs the broker nothing. It is built from the stream alone: reading the stream from the index's
position and applying the records brings it up to date, and a lost index is built again from the stream's beginning.
Only `mark` writes a record before it is read from the stream.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from datetime import datetime
from typing import Protocol, runtime_checkable

from msgspec import Struct

from fogactors.messages import UTC, DeadLetterState, DeadLetterUpdate, Reason

BATCH = 1000
"""Letters per request: 50,000 need few requests, and none blocks the store for long."""


class ParkedLetter(Struct, kw_only=True, omit_defaults=True):
    """The index entry of one dead letter.

    Args:
        offset: the position of its `DeadLetter` in the stream.
        error: one line.
        size: bytes of its body.
        since: when it entered its `state`; absent if nobody has changed it.
        by: the user who changed its state.
        replayed_as: the generation under which it was replayed.
    """

    id: str
    offset: int
    state: DeadLetterState = "parked"
    reason: Reason
    name: str | None = None
    task_id: str | None = None
    generation: int = 0
    revision: int = 0
    queue: str | None = None
    error: str = ""
    attempts: int = 0
    worker: str | None = None
    size: int = 0
    first: UTC
    last: UTC
    correlation_id: str | None = None
    traceparent: str | None = None
    since: UTC | None = None
    by: str = ""
    replayed_as: int | None = None

    @property
    def living(self) -> int:
        """The last published generation of its task, as far as the index knows."""
        if self.state != "replayed":
            return self.generation
        return self.generation + 1 if self.replayed_as is None else self.replayed_as


@runtime_checkable
class LetterIndex(Protocol):
    """A client of the index. All methods raise `StoreUnavailable`."""

    async def position(self) -> int | None:
        """Return the stream offset up to which all records are applied, or `None` for an empty index."""
        ...

    async def apply(
        self, after: int | None, records: Sequence[ParkedLetter | DeadLetterUpdate], upto: int
    ) -> int | None:
        """Apply records of the stream, in its order. May be repeated when the answer was lost.

        - Of two letters with one id, the newer generation wins, then the newer revision. An equal one only updates the
          offset. A newer generation is `parked`; a newer revision keeps the state.
        - A fate applies only to the generation that it names.
        - `purged` removes the letter. Later copies of it do not bring it back.

        Args:
            after: the position that the caller expects the index to have.
            records: the records behind it.
            upto: the offset of the last record that the caller read, whether or not the index needs it.

        Returns:
            The new position. If it is not `upto`, nothing was applied, because the index was at another position: read
            the stream again from there.
        """
        ...

    async def mark(self, fate: DeadLetterUpdate) -> None:
        """Apply a fate before it is read from the stream, so that a second replay sees the first."""
        ...

    async def get(self, id: str) -> ParkedLetter | None:  # noqa: A002
        ...

    def scan(self, batch: int = BATCH) -> AsyncIterator[list[ParkedLetter]]:
        """Yield all letters by offset, `batch` at a time. One that changes meanwhile has its old or its new state."""
        ...

    async def sweep(self, before: datetime) -> int:
        """Delete letters whose `last` is earlier, and the marks of purged ones. Return the number of letters.

        The stream deletes its old records by itself.
        """
        ...
