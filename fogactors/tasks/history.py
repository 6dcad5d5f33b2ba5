"""The task history, which records every change in a task's state. Records are written to the store in chunks.

Tasks never wait for their records to be written. Records are flushed twice a second, so the most recent records are
lost if a process is killed. Results and dead letters do not depend on the history. Secrets are never written.
"""

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Final, Literal

import anyio
import msgspec
from msgspec import Raw, Struct

from fogactors.core.loops import every
from fogactors.errors import StoreError
from fogactors.logs.output import Tail
from fogactors.payloads.disk import disk_space
from fogactors.store import Store
from fogactors.store.history import CHUNK_BYTES, KEEP_S, MAX_MB
from fogactors.util.clock import unix_time
from fogactors.util.ranges import Count as Positive
from fogactors.util.ranges import Delay
from fogactors.wire.binary import with_sizes
from fogactors.wire.calls import BAD_VALUE
from fogactors.wire.exceptions import displayed
from fogactors.wire.ids import node_of
from fogactors.wire.messages import UTC, Count, ErrorInfo, TaskMessage, TaskResult, TaskState, Text
from fogactors.wire.notes import without_contents
from fogactors.wire.redaction import HIDDEN, Redactor
from fogactors.wire.secrets import Secrets, redactor

WRITE_EVERY_S: Final = 0.5
CLOSE_S: Final = 1.0
"""The timeout in seconds for writing the remaining records at shutdown."""
JSON_BYTES: Final = 4096
"""The maximum number of bytes of JSON to keep in a record. The limit applies separately to arguments and results."""
CHUNK_RECORDS: Final = 1000
UNWRITTEN_BYTES: Final = 8 << 20
"""The maximum number of bytes to buffer while the store is unavailable. The oldest records are dropped first."""
DISK_SHARE: Final = 0.02
"""The fraction of its disk that the history of `fogactors up` may use by default."""

SavedState = Literal["queued", "running", "retrying", "crashed", "handed_back", TaskState]
State = Literal[SavedState, "waiting", "discarded"]


class HistoryConfig(Struct, frozen=True, kw_only=True):
    """The settings in the `[history]` section.

    They specify the retention period in seconds and the size limit in MiB. A period of 0 disables the history.
    """

    retention_s: Delay = KEEP_S
    max_mb: Positive = MAX_MB

    def fit_to_disk(self, directory: Path) -> HistoryConfig:
        """Return the settings for a history in `directory`. The default size is reduced on a small disk."""
        if self.max_mb != MAX_MB:
            return self
        share_mb = int(disk_space(directory).capacity * DISK_SHARE) >> 20
        return HistoryConfig(retention_s=self.retention_s, max_mb=max(1, min(MAX_MB, share_mb)))


class Record(Struct, array_like=True, gc=False):
    """A record of a task entering a state.

    Records are encoded as arrays, so a new field must be added at the end and have a default.

    Attributes:
        args: The task's arguments as JSON, with sizes in place of binary values, truncated to `JSON_BYTES`.
        value: The task's result in the same form.
        due: The earliest start time of this attempt, if it was delayed.
        parent: The ID of the task, event or call that submitted the task.
        worker: The executor, as `node/tier`. It is empty in records written by a submitter.
        started: When this attempt started, or `None` if it did not start.
        output: The end of what the attempt printed and logged.
        written: The length of the whole output, in characters.
        note: Where a task with `offload=True` runs, and why.
        writer: A number that distinguishes the writer from other processes with the same `worker`, or 0 if unknown.
        is_redelivered: Whether the broker counted an earlier delivery as failed, such as after a crash.
        is_discarded: Whether an expired task was discarded. This is a flag because 0.3 cannot decode a new state.
        is_redacted: Whether the writer has hidden the secrets. Versions 0.3 and 0.4 did not.
        retry_at: In the state `retrying`, when the next attempt is due. Versions 0.3 and 0.4 did not record it.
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
    state: SavedState
    at: UTC
    started: UTC | None
    value: bytes
    error: ErrorInfo | None
    output: str = ""
    written: Count = 0
    note: str = ""
    writer: Count = 0
    is_redelivered: bool = False
    is_discarded: bool = False
    is_redacted: bool = False
    retry_at: UTC | None = None

    @property
    def reported_state(self) -> State:
        """The state to show to users. Old versions cannot decode `waiting`, so it is a requeue without a reason."""
        if self.state == "handed_back" and self.error is None:
            return "waiting"
        return "discarded" if self.is_discarded else self.state

    def is_cancelled(self, cancelled: Mapping[str, int]) -> bool:
        """Return whether the task or its flow is in `cancelled`, which is the result of `Store.cancelled`."""
        if self.generation <= cancelled.get(self.id, -1):
            return True
        if self.parent is None or self.generation > cancelled.get(self.parent, -1):
            return False
        node = node_of(self.id)
        return node is not None and node[0] == self.parent


_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(list[Record]).decode


def state_of(result: TaskResult) -> State:
    """Return the state to record for a result. A discarded task has a separate state, because it has not failed."""
    return "discarded" if result.code == "discarded" else result.state


def _saved(state: State) -> SavedState:
    """Return the state from which `Record.reported_state` derives this one."""
    if state == "waiting":
        return "handed_back"
    return "expired" if state == "discarded" else state


def _may_have_secrets(name: str, args: bytes, result: bytes) -> bool:
    may_hide = redactor().may_hide
    if len(args) > JSON_BYTES and b'"' not in result[:JSON_BYTES]:  # The result repeats no string from beyond the cut.
        args = args[:JSON_BYTES]
    return may_hide(name, args) or may_hide(name, result[:JSON_BYTES])


def _redact(record: Record, secrets: Secrets) -> None:
    record.args = secrets.json(record.args)
    record.value = secrets.json(record.value)
    record.error = record.error and displayed(record.error, secrets)
    output = secrets.output(record.output)
    record.written += len(output) - len(record.output)
    record.output = output


def redact(record: Record, using: Redactor) -> None:
    """Hide the secrets in a stored record, whose writer may have been older, or have had other patterns."""
    if not record.is_redacted and len(record.args) >= JSON_BYTES:  # A secret may have been cut from the arguments.
        record.output = record.output and f"{HIDDEN}\n"
        record.written = len(record.output)
        record.error = record.error and ErrorInfo(type=record.error.type, message=HIDDEN)
    _redact(record, Secrets(record.name, record.args, record.value, using=using))


def records_of(chunk: bytes) -> list[Record]:
    """Return the records in a chunk, or an empty list if the chunk cannot be decoded."""
    try:
        return _decode(chunk)
    except BAD_VALUE:
        return []


async def records_of_task(store: Store, task_id: str) -> list[Record]:
    """Return a task's records in the order of their times. This searches the whole history. Raises `StoreError`."""
    chunks = await store.history.search(task_id)
    records = (record for chunk in chunks for record in records_of(chunk) if record.id == task_id)
    return sorted(records, key=lambda record: (record.generation, record.at))


class HistoryWriter:
    """A buffered writer that stores history records for one executor, submitter or reaper."""

    def __init__(self, store: Store, worker: str = "", writer: int = 0) -> None:
        self._store = store
        self._worker = worker
        self._writer = writer or (new_writer_number() if worker else 0)
        self._records: list[Record] = []
        self._binary: dict[int, Sequence[str]] = {}
        """The paths of the binary values in small records, keyed by the record's position.

        Replacing these values with placeholders is several times faster in a batch.
        """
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
        output: Tail | None = None,
        worker: str | None = None,
        note: str = "",
        is_redelivered: bool = False,
        retry_at: datetime | None = None,
    ) -> None:
        """Record that a task has entered a state. See `Record` for the meaning of the arguments."""
        args = without_contents(bytes(task.args))
        result = b"" if value is None else bytes(value)
        text, written = ("", 0) if output is None else output.read()
        is_clean = not (error or text or _may_have_secrets(task.name, args, result))
        secrets = None if is_clean else Secrets(task.name, args, result)
        if task.binary:
            if is_clean and len(args) <= JSON_BYTES and len(result) <= JSON_BYTES:
                self._binary[len(self._records)] = task.binary
            else:
                args, result = _with_sizes(args, result, task.binary)
        if worker is None:
            worker = self._worker

        record = Record(
            id=task.id,
            name=task.name,
            queue=queue,
            args=args[:JSON_BYTES],
            generation=task.generation,
            attempt=task.attempt,
            created=task.created,
            due=task.not_before,
            parent=task.causation_id,
            traceparent=task.traceparent,
            worker=worker,
            state=_saved(state),
            at=at,
            started=started,
            value=result[:JSON_BYTES],
            error=error,
            output=text,
            written=written,
            note=note,
            writer=self._writer,
            is_redelivered=is_redelivered,
            is_discarded=state == "discarded",
            is_redacted=True,
            retry_at=retry_at,
        )
        if secrets is not None:
            _redact(record, secrets)
        self._records.append(record)
        if len(self._records) >= CHUNK_RECORDS:
            self._seal()

    async def run(self, before_write: Callable[[], None] = lambda: None) -> None:
        """Write records periodically until cancelled. `before_write` may add records to each write."""

        async def write() -> None:
            before_write()
            await self.write()

        await every(WRITE_EVERY_S, write, StoreError)  # The records stay buffered, and the executor reports the outage.

    async def close(self) -> None:
        """Write the remaining records, waiting at most one second for the store."""
        with anyio.move_on_after(CLOSE_S, shield=True), suppress(StoreError):
            await self.write()

    async def write(self) -> None:
        """Write all buffered records. If this raises `StoreError`, the unwritten records stay in the buffer."""
        if self._records:
            self._seal()
        while self._chunks:
            chunk = self._chunks[0]
            await self._store.history.append(chunk)
            # The chunk may have been removed from the buffer (dropped or written) during the await.
            if self._chunks and self._chunks[0] is chunk:
                self._chunks.popleft()

    def _seal(self) -> None:
        """Encode the buffered records as chunks, and drop the oldest chunks if the buffer is full."""
        for position, paths in self._binary.items():
            record = self._records[position]
            args, result = _with_sizes(record.args, record.value, paths)
            record.args = args[:JSON_BYTES]
            record.value = result[:JSON_BYTES]
        self._chunks.extend(_chunks_of(self._records))
        self._records = []
        self._binary = {}

        size = sum(map(len, self._chunks))
        while size > UNWRITTEN_BYTES:
            size -= len(self._chunks.popleft())


def new_writer_number() -> int:
    """Return a value for `Record.writer`: the current time in microseconds, truncated to 32 bits."""
    return int(unix_time() * 1e6) % 2**32


def _with_sizes(args: bytes, result: bytes, paths: Sequence[str]) -> tuple[bytes, bytes]:
    return with_sizes(args, paths), with_sizes(result, paths, is_result=True)


def _chunks_of(records: list[Record]) -> list[bytes]:
    """Encode records as chunks of at most `CHUNK_BYTES`, skipping any record that cannot be encoded."""
    with suppress(*BAD_VALUE):
        chunk = _encode(records)
        if len(chunk) <= CHUNK_BYTES:
            return [chunk]
    if len(records) <= 1:
        return []
    half = len(records) // 2
    return _chunks_of(records[:half]) + _chunks_of(records[half:])
