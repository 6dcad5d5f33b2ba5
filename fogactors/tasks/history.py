"""The history of tasks: a record for each change of state, written to the store in chunks.

No task waits for its records. They are written twice a second, so a process that is killed loses its last ones. Results
and dead letters do not depend on them.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Literal

import anyio
import msgspec
from msgspec import Raw, Struct

from fogactors.calls import BAD_VALUE
from fogactors.errors import StoreError
from fogactors.messages import UTC, Count, ErrorInfo, TaskMessage, TaskState, Text
from fogactors.ranges import Count as Positive
from fogactors.ranges import Delay
from fogactors.store import Store
from fogactors.store.history import CHUNK_BYTES, KEEP_S, MAX_MB

WRITE_EVERY_S: Final = 0.5
CLOSE_S: Final = 1.0
"""The deadline for the last records of a process."""
JSON_BYTES: Final = 4096
"""Bytes that a record keeps of a task's arguments, and of its result."""
CHUNK_RECORDS: Final = 1000
UNWRITTEN_BYTES: Final = 8 << 20
"""Bytes of records that wait for an unavailable store. Older ones are dropped."""

State = Literal["queued", "running", "retrying", "crashed", "handed_back", TaskState]


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryConfig:
    """The keys of `[history]`: how many seconds and MiB the store keeps. With 0 seconds there is no history."""

    retention_s: Delay = KEEP_S
    max_mb: Positive = MAX_MB


class Record(Struct, array_like=True, gc=False):
    """A task has entered a state. In a chunk it is an array, so a new field goes to the end and has a default.

    Attributes:
        args, value: the beginning of the JSON of its arguments and of its result.
        due: the earliest start of this attempt, if it was delayed.
        parent: the id of the task, event or call that submitted it.
        worker: the executor, as `node/tier`; empty from a submitter.
        started: when this attempt started; `None`: it did not.
    """

    id: Text
    name: Text
    queue: Text | None
    args: bytes
    generation: Count
    attempt: Count
    created: UTC
    due: UTC | None
    parent: Text | None
    traceparent: Text | None
    worker: Text
    state: State
    at: UTC
    started: UTC | None
    value: bytes
    error: ErrorInfo | None


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(list[Record]).decode


def records_of(chunk: bytes) -> list[Record]:
    """Return the records of a chunk; none if it cannot be read."""
    try:
        return _decode(chunk)
    except BAD_VALUE:
        return []


class HistoryWriter:
    """The records of one executor, submitter or reaper on their way to the store."""

    def __init__(self, store: Store, worker: str = "") -> None:
        self._store = store
        self._worker = worker
        self._records: list[Record] = []
        self._chunks: deque[bytes] = deque()

    def add(
        self,
        task: TaskMessage,
        queue: str | None,
        state: State,
        at: datetime,
        started: datetime | None = None,
        value: Raw | None = None,
        error: ErrorInfo | None = None,
    ) -> None:
        """Note that a task has entered a state. `Record` describes the arguments."""
        # Not `bytes(...)[:JSON_BYTES]`, which takes twice as long.
        args, result = b"" + task.args, b"" if value is None else b"" + value
        self._records.append(
            Record(
                task.id,
                task.name,
                queue,
                args if len(args) <= JSON_BYTES else args[:JSON_BYTES],
                task.generation,
                task.attempt,
                task.created,
                task.not_before,
                task.causation_id,
                task.traceparent,
                self._worker,
                state,
                at,
                started,
                result if len(result) <= JSON_BYTES else result[:JSON_BYTES],
                error,
            )
        )
        if len(self._records) >= CHUNK_RECORDS:
            self._seal()

    async def run(self) -> None:
        """Write records until this is cancelled."""
        while True:
            await anyio.sleep(WRITE_EVERY_S)
            with suppress(StoreError):  # the records wait, and the executor reports an unavailable store
                await self.write()

    async def close(self) -> None:
        """Write the last records, if the store takes them within a second."""
        with anyio.move_on_after(CLOSE_S, shield=True), suppress(StoreError):
            await self.write()

    async def write(self) -> None:
        """Write all records. Raises `StoreError`, and keeps the unwritten ones then."""
        if self._records:
            self._seal()
        while self._chunks:
            chunk = self._chunks[0]
            await self._store.history.append(chunk)
            if self._chunks and self._chunks[0] is chunk:  # otherwise it was dropped or written meanwhile
                self._chunks.popleft()

    def _seal(self) -> None:
        self._chunks.extend(_chunks_of(self._records))
        self._records = []
        size = sum(map(len, self._chunks))
        while size > UNWRITTEN_BYTES:
            size -= len(self._chunks.popleft())


def _chunks_of(records: list[Record]) -> list[bytes]:
    """Encode records as chunks that are small enough, without a record that cannot be encoded."""
    with suppress(*BAD_VALUE):
        if len(chunk := _encode(records)) <= CHUNK_BYTES:
            return [chunk]
    half = len(records) // 2
    return _chunks_of(records[:half]) + _chunks_of(records[half:]) if half else []
