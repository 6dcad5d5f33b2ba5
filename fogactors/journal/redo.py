"""The redo log, a small file that holds the latest commits until they are written to the database together.

SQLite writes every page that a transaction touches, which is typically 12 to 40 kB for a change of a few hundred bytes.
That wears out an SD card. A commit to the redo log writes one block of the file system.

The log is a sequence of frames, one per commit. Each frame starts with a random *salt*, which is also stored in the
database. The transaction that applies the log changes the salt, which atomically invalidates all frames. The file is
then overwritten from the start, so that a sync does not have to update the file system's metadata. SQLite's write-ahead
log uses a salt in the same way (https://www.sqlite.org/fileformat2.html#wal_file_format).
"""

from __future__ import annotations

import os
import sqlite3
import struct
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from msgspec import msgpack

from fogactors.journal.changes import Changes
from fogactors.journal.records import ENTRIES
from fogactors.util.files import sync_directory, sync_file

SUFFIX: Final = "-redo"
MAX_BYTES: Final = 512 * 1024
SALT_KINDS: Final = ("redo", "~redo")
"""The kinds of the entries that hold the salt. The second is a spare copy on a distant page."""

_HEADER: Final = struct.Struct(">8sIII")
"""A frame's salt, its checksum, the size of its body, and the number of bytes of the log that were already synced."""
_CHECKED_FROM: Final = 12
_decoder: Final = msgpack.Decoder(Changes)


class RedoLog:
    """The writer of a redo log. It accepts no frames until `restart` is called.

    Args:
        database: The path of the database.
        can_sync: Whether to flush frames to the disk on request.

    Attributes:
        size: The size of the valid frames, in bytes.
        synced: The size that the log had when a sync was last requested.
    """

    def __init__(self, database: Path, *, can_sync: bool) -> None:
        self.path = Path(f"{database}{SUFFIX}")
        self.size = self.synced = 0
        self._can_sync = can_sync
        self._salt: bytes | None = None
        self._is_created = False

    def restart(self, salt: bytes | None) -> None:
        """Continue at the start of the file with a new salt, or accept no frames if `salt` is `None`."""
        self._salt, self.size, self.synced = salt, 0, 0

    def append(self, changes: Changes, *, sync: bool) -> bool:
        """Write a frame. Return `False` if the log is full or not writable; the caller must then restart it."""
        if self._salt is None or sum(len(row[4]) for row in changes.added.values()) > MAX_BYTES:
            return False
        frame = b"" if changes == Changes() else self._frame(self._salt, msgpack.encode(changes))
        try:
            return self.size + len(frame) <= MAX_BYTES and self._write(frame, sync)
        except OSError:  # The database reports the error, unless it has space for the changes.
            return False

    def _frame(self, salt: bytes, body: bytes) -> bytes:
        fields = len(body), self.synced if self._can_sync else 0
        checksum = crc32(body, crc32(_HEADER.pack(salt, 0, *fields)[_CHECKED_FROM:]))
        return _HEADER.pack(salt, checksum, *fields) + body

    def _write(self, frame: bytes, sync: bool) -> bool:
        descriptor = os.open(self.path, os.O_WRONLY | (0 if self._is_created else os.O_CREAT | os.O_TRUNC), 0o600)
        try:
            if not self._is_created and self._can_sync:
                sync_directory(self.path.parent)
            self._is_created = True
            if os.pwrite(descriptor, frame, self.size) < len(frame):
                return False
            self.size += len(frame)
            if sync and self._can_sync and self.synced < self.size:
                sync_file(descriptor)
            self.synced = self.size if sync else self.synced
            return True
        finally:
            os.close(descriptor)


class Recovered(NamedTuple):
    """The contents of a redo log.

    Attributes:
        changes: The merged changes of the frames before the first gap.
        salvaged: The changes of each intact frame after that gap, if the log is damaged.
        is_damaged: Whether frames that had been synced are missing. A power failure can leave gaps only in the others.
    """

    changes: Changes
    salvaged: list[Changes]
    is_damaged: bool


def recover(data: bytes, connection: sqlite3.Connection) -> Recovered:
    """Return the changes in a redo log that its database does not have yet."""
    salts = [row[-1] for row in ENTRIES.select(connection, "kind IN (?, ?)", *SALT_KINDS)]
    if not salts:
        return Recovered(Changes(), [], bool(data))
    changes, later, end, most_synced = Changes(), list[Changes](), 0, 0
    start = data.find(salts[0])
    while 0 <= start <= len(data) - _HEADER.size:
        _, checksum, size, synced = _HEADER.unpack_from(data, start)
        stop = start + _HEADER.size + size
        if stop > len(data) or crc32(data[start + _CHECKED_FROM : stop]) != checksum:
            start = data.find(salts[0], start + 1)
            continue
        frame, most_synced = _decoder.decode(data[start + _HEADER.size : stop]), synced
        if start == end:
            changes.merge(frame)
            end = stop
        else:
            later.append(frame)
        start = data.find(salts[0], stop)
    return Recovered(changes, later if most_synced > end else [], most_synced > end)
