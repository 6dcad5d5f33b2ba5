"""A file in which every process of the soak test records what it has done and seen. Times are Unix timestamps.

`op` is the unique name of an operation. It also determines the operation's data, so the checker can recompute it.
"""

from __future__ import annotations

import hashlib
import os
import time
from collections import defaultdict
from collections.abc import Iterable
from pathlib import Path
from random import Random

import msgspec
from msgspec import Struct, field

VARIABLE = "SOAK_LEDGER"
"""The environment variable that contains the path of the ledger."""
SIZES = (100,) * 90 + (4_000,) * 9 + (60_000,)
"""The distribution of result sizes, in bytes. The largest size becomes a payload."""
FILE_BYTES = 10_000
INLINE_BYTES = 1000
"""The size of a file that travels in its message."""
TICK_S = 5
DELAY_S = 3


class Entry(Struct, tag=True, kw_only=True, array_like=True):
    at: float = field(default_factory=time.time)


class Confirmed(Entry):
    """The system has accepted an operation, which the client started at `since`."""

    op: str
    kind: str
    since: float


class Rejected(Entry):
    """An operation raised a documented error. It may or may not take effect."""

    op: str
    kind: str
    error: str


class Finished(Entry):
    """The client has read an outcome. `value` is the digest of the result, or the text of an error."""

    op: str
    state: str
    value: str = ""


class Ran(Entry):
    """A task or a handler ran from `since` until `at`. `value` is data that it received or generated."""

    op: str
    task: str
    machine: str
    since: float
    value: str = ""


class Committed(Entry):
    """An actor has committed the turn that handled `op` as its message number `position`."""

    op: str
    actor: str
    position: int


class Ticked(Entry):
    schedule: str
    due: int
    task_id: str


class Fault(Entry):
    """A fault lasted from `since` until `at`."""

    kind: str
    target: str
    since: float


class Healed(Entry):
    """The load has stopped, and the last fault is over."""


class Unexpected(Entry):
    """A process exited without a fault, a command failed, or a call raised an undocumented exception."""

    source: str
    error: str


class Sample(Entry):
    """The resources that a process tree uses, including its disk."""

    name: str
    memory_mib: float
    descriptors: int
    disk_mib: float


_DECODER = msgspec.json.Decoder(
    Confirmed | Rejected | Finished | Ran | Committed | Ticked | Fault | Healed | Unexpected | Sample
)


def content(op: str, size: int | None = None) -> bytes:
    """Return the data of an operation. By default, its size is one of `SIZES`."""
    rng = Random(op)
    return rng.randbytes(size or rng.choice(SIZES))


def digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


def record(entry: Entry) -> None:
    """Append an entry with a single write, so that entries from different processes do not interleave."""
    with Path(os.environ[VARIABLE]).open("ab", buffering=0) as file:
        file.write(msgspec.json.encode(entry) + b"\n")


class Ledger:
    """The entries of one run. `ledger[Ran]` returns those of one type, in the order in which they were written."""

    def __init__(self, entries: Iterable[Entry]) -> None:
        self._entries: dict[type, list] = defaultdict(list)
        for entry in entries:
            self._entries[type(entry)].append(entry)

    @classmethod
    def read(cls, path: Path) -> Ledger:
        complete_lines = path.read_bytes().rpartition(b"\n")[0]
        return cls(_DECODER.decode_lines(complete_lines))

    def __getitem__[E: Entry](self, kind: type[E]) -> list[E]:
        return self._entries[kind]
