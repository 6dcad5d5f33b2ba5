"""The file in which `fogactors up` keeps what must survive its end: messages, results, claims and history.

SQLite in WAL mode, written by one thread. All changes of one turn of the event loop are one transaction, and those that
come while it writes are the next one, so many messages cost hardly more than one (a group commit). After a crash the
file has every transaction or none of it. The same thread reads the messages of long queues, which are only here.
"""

from __future__ import annotations

import asyncio
import math
import os
import sqlite3
import threading
import time
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import IO, Any, Final, Literal

import anyio
import anyio.to_thread
import msgspec

from fogactors.errors import ConfigError

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None

NAME: Final = "fogactors.db"
VERSION: Final = 3
"""Version 2 added message priorities. Version 3 saves the store as Redis keys; see `store.embedded.upgrade`."""
RETRY_S: Final = 1.0
"""The wait before a failed transaction is repeated."""
CLOSE_S: Final = 10.0
"""Time for the last transactions at the end."""
FREED_PAGES: Final = 200
"""Pages to give back to the file system at a time, while there is nothing else to do."""
READ_BYTES: Final = 4 * 1024 * 1024
"""How much one request reads: messages until their sizes reach this."""

DEFAULT_PRIORITY: Final = 4
"""The priority of a message that states none."""

_SCHEMA: Final = f"""
PRAGMA auto_vacuum = INCREMENTAL;
BEGIN;
PRAGMA user_version = {VERSION};
CREATE TABLE messages (
    id INTEGER PRIMARY KEY, queue TEXT NOT NULL, seq INTEGER NOT NULL, expires REAL, record BLOB NOT NULL,
    priority INTEGER NOT NULL DEFAULT {DEFAULT_PRIORITY}
);
CREATE TABLE delivered (id INTEGER PRIMARY KEY, returns INTEGER NOT NULL);
CREATE TABLE entries (
    kind TEXT NOT NULL, key TEXT NOT NULL, expires REAL, value BLOB NOT NULL, PRIMARY KEY (kind, key)
) WITHOUT ROWID;
COMMIT;
"""
_HISTORY: Final = "CREATE TABLE IF NOT EXISTS history (position INTEGER PRIMARY KEY, chunk BLOB NOT NULL)"
"""A table of its own, because large values would slow down `entries`. Older versions ignore it."""
_MESSAGE: Final = (
    "SELECT id, queue, seq, expires, record, priority, returns FROM messages LEFT JOIN delivered USING (id)"
)


@dataclass(frozen=True, slots=True)
class SavedMessage:
    """A message as it was saved. `expires`: Unix time. `returns`: `None` if it was never delivered, otherwise how often
    it came back."""

    id: int
    queue: str
    seq: int
    expires: float | None
    record: bytes
    priority: int
    returns: int | None = None


ReadCallback = Callable[[int, Sequence[SavedMessage]], None]
"""Gets the messages that were read, and the last id that was looked for."""


@dataclass(slots=True)
class _Changes:
    """The changes of one turn of the event loop."""

    saved: asyncio.Future[str]
    added: list[tuple[int, str, int, float | None, bytes, int]] = field(default_factory=list[Any])
    delivered: dict[int, int] = field(default_factory=dict[int, int])
    removed: list[int] = field(default_factory=list[int])
    emptied: list[tuple[str, int]] = field(default_factory=list[Any])
    entries: dict[tuple[str, str], tuple[float | None, bytes] | None] = field(default_factory=dict[Any, Any])
    chunks: dict[int, bytes | None] = field(default_factory=dict[int, Any])
    upgrade_chunk: Callable[[bytes], bytes] | None = None


@dataclass(slots=True)
class _Read:
    """A request for messages."""

    ids: Sequence[int]
    found: ReadCallback


class Journal:
    """The journal of one process. Its methods are for the event loop, and do not block.

    Attributes:
        needs_upgrade: whether the store entries have the format of an earlier version.
        waiting: the ids of the saved messages that were not delivered, in the order of their arrival, by queue and
            priority. For one reader, which empties it.
        returned: the messages that were delivered and not settled. For the same reader.
        last_id: the largest id of a message.
        entries: the same for other things: value and expiry (Unix time) by kind and key.
        set_aside: a damaged file that was found at the start, and renamed.
        last_error: why the last transaction failed; empty if it did not. It is repeated until it works.
    """

    def __init__(self, connection: sqlite3.Connection, path: Path) -> None:
        self._connection = connection
        self.path = path
        self.needs_upgrade: bool = connection.execute("PRAGMA user_version").fetchone()[0] < VERSION
        self._reader = sqlite3.connect(path)
        self._loop = asyncio.get_running_loop()
        self._changes: _Changes | None = None
        self._last: asyncio.Future[str] = self._loop.create_future()
        self._last.set_result("")
        self._inbox: SimpleQueue[_Changes | _Read | None] = SimpleQueue()
        self.waiting: dict[tuple[str, int], deque[int]] = {}
        self.returned: list[SavedMessage] = []
        self.last_id = 0
        self.entries: dict[str, dict[str, tuple[float | None, bytes]]] = {}
        self.set_aside: Path | None = None
        self.last_error = ""

    @classmethod
    @asynccontextmanager
    async def open(cls, folder: Path, *, sync: Literal["full", "normal"] = "full") -> AsyncGenerator[Journal]:
        """Read the journal in a folder, or begin one.

        Args:
            folder: is created if it does not exist. Only one process can have it.
            sync: `full`: what is saved survives a power cut. `normal`: it survives a crash of the process, and a power
                cut may take the last moments.

        Raises:
            ConfigError: another process has the folder, it cannot be written, or a newer version wrote it.
        """
        path = folder / NAME
        with closing(_lock(folder)):
            connection, set_aside = await anyio.to_thread.run_sync(_open, path, sync)
            journal = cls(connection, path)
            journal.set_aside = set_aside
            await anyio.to_thread.run_sync(journal._read)
            thread = threading.Thread(target=journal._work, name="fogactors journal", daemon=True)
            thread.start()
            try:
                yield journal
            finally:
                journal._submit_changes()
                journal._inbox.put(None)
                with anyio.CancelScope(shield=True):
                    await anyio.to_thread.run_sync(thread.join, CLOSE_S)
                journal._reader.close()
                connection.close()

    def _read(self) -> None:
        now = time.time()
        self._connection.execute("DELETE FROM entries WHERE expires <= ?", (now,))
        self._connection.execute("DELETE FROM delivered WHERE id NOT IN (SELECT id FROM messages)")
        self.returned = [SavedMessage(*row) for row in self._connection.execute(f"{_MESSAGE} WHERE returns NOT NULL")]
        others = "SELECT id, queue, priority FROM messages WHERE id NOT IN (SELECT id FROM delivered) ORDER BY id"
        for id_, queue, priority in self._connection.execute(others):
            ids = self.waiting.get((queue, priority))
            if ids is None:
                ids = self.waiting[queue, priority] = deque()
            ids.append(id_)
        self.last_id = self._connection.execute("SELECT coalesce(max(id), 0) FROM messages").fetchone()[0]
        for kind, key, expires, value in self._connection.execute("SELECT kind, key, expires, value FROM entries"):
            self.entries.setdefault(kind, {})[key] = (expires, value)

    # -- changes

    def _now(self) -> _Changes:
        if self._changes is None:
            self._changes = _Changes(self._loop.create_future())
            self._loop.call_soon(self._submit_changes)
        return self._changes

    def _submit_changes(self) -> None:
        changes, self._changes = self._changes, None
        if changes is not None:
            self._last = changes.saved
            self._inbox.put(changes)

    def add(self, message: SavedMessage) -> None:
        """Save a message, whose id is larger than all before it."""
        each = message
        self._now().added.append((each.id, each.queue, each.seq, each.expires, each.record, each.priority))

    def mark_delivered(self, id: int, returns: int) -> None:  # noqa: A002
        """Note that a message was delivered, and how often it had come back before."""
        self._now().delivered[id] = returns

    def remove(self, id: int) -> None:  # noqa: A002
        self._now().removed.append(id)

    def remove_queue(self, queue: str, last: int) -> None:
        """Remove the messages of a queue up to an id."""
        self._now().emptied.append((queue, last))

    def put(self, kind: str, key: str, value: bytes, expires: float | None = None) -> None:
        """Save an entry, instead of an earlier one with the same key. `expires`: Unix time.

        Raises:
            UnicodeEncodeError: the key has half a surrogate pair, as the name of a file may. The file takes none.
        """
        key.encode()
        self._now().entries[kind, key] = (expires, value)

    def drop(self, kind: str, key: str) -> None:
        self._now().entries[kind, key] = None

    def mark_upgraded(self, convert_chunk: Callable[[bytes], bytes]) -> None:
        """Convert all chunks and set the current version, atomically with the other changes of this loop iteration."""
        self._now().upgrade_chunk = convert_chunk
        self.needs_upgrade = False

    async def saved(self) -> str:
        """Wait until all changes until now are saved, or could not be. Return the error then, otherwise an empty
        text."""
        waits = self._last if self._changes is None else self._changes.saved
        return self.last_error if waits.done() else await asyncio.shield(waits)

    def on_saved(self, callback: Any) -> None:
        """Call a function with the same text, when all changes until now are saved or could not be."""
        waits = self._last if self._changes is None else self._changes.saved
        if waits.done():  # perhaps with an error that has passed
            self._loop.call_soon(callback, self.last_error)
        else:
            waits.add_done_callback(lambda future: callback(future.result()))

    # -- messages that are only here

    def read(self, ids: Sequence[int], found: ReadCallback) -> None:
        """Read messages, and call a function with the first of them, as many as `READ_BYTES` allows."""
        # In the next turn: the latest of them may be among the changes of this one, which go together.
        self._loop.call_soon(self._inbox.put, _Read(ids, found))

    def read_now(self, ids: Sequence[int]) -> list[SavedMessage]:
        """Return messages while the program starts, when it does not matter that this blocks."""
        rows = (self._connection.execute(f"{_MESSAGE} WHERE id = ?", (id_,)).fetchone() for id_ in ids)
        return [SavedMessage(*row) for row in rows]

    # -- the history of tasks, which is only here

    def put_chunk(self, position: int, chunk: bytes | None) -> None:
        """Save a chunk of the history; `None` deletes it."""
        self._now().chunks[position] = chunk

    def chunk_sizes(self) -> Iterator[tuple[int, int]]:
        """Yield the position and size in bytes of each saved chunk, in order. This blocks, so use it at startup."""
        return self._reader.execute("SELECT position, length(chunk) FROM history ORDER BY position")

    def read_chunk(self, position: int) -> bytes:
        """Return a saved chunk. This blocks for one indexed read, but does not wait for a commit in progress."""
        return self._reader.execute("SELECT chunk FROM history WHERE position = ?", (position,)).fetchall()[0][0]

    # -- the thread

    def _work(self) -> None:
        """Write changes and read messages, until `None` is handed over and all is written."""
        changes: list[_Changes] = []
        reads: list[_Read] = []
        deadline = math.inf
        while time.monotonic() < deadline:
            for each in self._next(RETRY_S if changes or reads else None):
                if each is None:
                    deadline = time.monotonic() + CLOSE_S
                elif isinstance(each, _Read):
                    reads.append(each)
                else:
                    changes.append(each)
            error = ""
            try:
                self._commit(changes)
            except Exception as failed:  # what is no fault of the disk must be told, too, and not end the thread
                error = f"the journal cannot be written: {failed}"
            self._notify(changes, error)
            if not error:
                changes = []
            try:  # also when nothing can be written: what is here can still be delivered
                self._serve_reads(reads, {row[0]: SavedMessage(*row) for each in changes for row in each.added})
            except Exception as failed:
                self._notify([], f"the journal cannot be read: {failed}")
            if deadline < math.inf and not changes:
                return
            if not changes and not reads:
                self._vacuum()

    def _vacuum(self) -> None:
        """Give unused space back, until there is something else to do."""

        def free_pages() -> int:
            return self._connection.execute("PRAGMA freelist_count").fetchone()[0]

        with suppress(sqlite3.Error):  # a full disk, perhaps
            before = free_pages()
            while self._inbox.empty() and free_pages() > FREED_PAGES:  # the next messages use the rest
                # A script, because `execute` frees only one page.
                self._connection.executescript(f"PRAGMA incremental_vacuum({FREED_PAGES})")
            if free_pages() < before:
                self._connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()  # only this shortens the file

    def _next(self, wait_s: float | None) -> list[_Changes | _Read | None]:
        """Return what was handed over. Wait for it, at most `wait_s` seconds."""
        handed: list[_Changes | _Read | None] = []
        with suppress(Empty):
            handed.append(self._inbox.get(timeout=wait_s))
            while True:
                handed.append(self._inbox.get_nowait())
        return handed

    def _serve_reads(self, reads: list[_Read], unsaved: Mapping[int, SavedMessage]) -> None:
        while reads:
            read, found, size, last = reads[0], list[SavedMessage](), 0, 0
            for last in read.ids:
                row = self._connection.execute(f"{_MESSAGE} WHERE id = ?", (last,)).fetchone()
                message = SavedMessage(*row) if row is not None else unsaved.get(last)
                if message is not None:  # otherwise it was removed meanwhile
                    found.append(message)
                    size += len(message.record)
                if size >= READ_BYTES:
                    break
            with suppress(RuntimeError):  # the loop has ended
                self._loop.call_soon_threadsafe(read.found, last, found)
            del reads[0]

    def _commit(self, all_changes: list[_Changes]) -> None:
        """Write the changes of several turns as one transaction."""
        if not all_changes:
            return
        removed = {id_ for changes in all_changes for id_ in changes.removed}
        added = [row for changes in all_changes for row in changes.added if row[0] not in removed]
        delivered = {id_: returns for changes in all_changes for id_, returns in changes.delivered.items()}
        entries = {key: entry for changes in all_changes for key, entry in changes.entries.items()}
        run = self._connection.executemany
        with self._connection:
            self._connection.execute("BEGIN")
            for convert in filter(None, (changes.upgrade_chunk for changes in all_changes)):
                self._connection.create_function("convert", 1, convert)
                self._connection.execute("UPDATE OR ROLLBACK history SET chunk = convert(chunk)")
                self._connection.execute(f"PRAGMA user_version = {VERSION}")
            run("INSERT OR REPLACE INTO messages VALUES (?, ?, ?, ?, ?, ?)", added)
            marks = [(id_, returns) for id_, returns in delivered.items() if id_ not in removed]
            run("INSERT OR REPLACE INTO delivered VALUES (?, ?)", marks)
            gone = [(id_,) for id_ in removed]
            run("DELETE FROM messages WHERE id = ?", gone)
            run("DELETE FROM delivered WHERE id = ?", gone)
            run("DELETE FROM messages WHERE queue = ? AND id <= ?", [each for it in all_changes for each in it.emptied])
            kept = [(*key, *entry) for key, entry in entries.items() if entry is not None]
            run("INSERT OR REPLACE INTO entries VALUES (?, ?, ?, ?)", kept)
            dropped = [key for key, entry in entries.items() if entry is None]
            run("DELETE FROM entries WHERE kind = ? AND key = ?", dropped)
            for position, chunk in (each for changes in all_changes for each in changes.chunks.items()):
                if chunk is None:
                    self._connection.execute("DELETE FROM history WHERE position = ?", (position,))
                else:
                    self._connection.execute("INSERT OR REPLACE INTO history VALUES (?, ?)", (position, chunk))

    def _notify(self, all_changes: list[_Changes], error: str) -> None:
        def notify() -> None:
            self.last_error = error
            for changes in all_changes:
                if not changes.saved.done():
                    changes.saved.set_result(error)

        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(notify)


def copy(folder: Path, target: Path) -> int:
    """Copy the journal of a folder into another one, also while a process writes it. Return its size in bytes.

    Raises:
        ConfigError: there is no journal, there is one at the target, or the target cannot be written.
    """
    source, copied = folder / NAME, target / NAME
    if not source.is_file():
        raise ConfigError(f"{folder} has no journal of `fogactors up --data`")
    if copied.exists():
        raise ConfigError(f"{target} has a journal already; name a new folder", code="duplicate")
    try:
        target.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.close(os.open(copied, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
        with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(copied)) as new:
            old.backup(new)
    except (OSError, sqlite3.Error) as error:
        copied.unlink(missing_ok=True)
        raise ConfigError(f"{folder} cannot be copied to {target}: {error}") from error
    return copied.stat().st_size


def lock(file: IO[Any], *, shared: bool = False) -> bool:
    """Lock a file until it is closed. Return false if another one has it.

    Raises:
        ConfigError: this system has no such locks.
    """
    if fcntl is None:
        raise ConfigError("this system has no locks for files, which this needs; use Linux or macOS")
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _lock(folder: Path) -> Any:
    """Take the folder for this process."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = os.fdopen(os.open(folder / "lock", os.O_RDWR | os.O_CREAT, 0o600), "r+")
    except OSError as error:
        raise ConfigError(f"{folder} cannot be used for data: {error.strerror}") from error
    if not lock(file):
        owner = file.read() or "another one"
        file.close()
        raise ConfigError(f"{folder} is in use by process {owner}; stop that, or name another folder", code="in_use")
    file.truncate(0)
    file.write(str(os.getpid()))
    file.flush()
    return file


def _open(path: Path, sync: str) -> tuple[sqlite3.Connection, Path | None]:
    """Open the file, or begin one. One that is damaged is renamed; its new path is returned."""
    try:
        return _connect(path, sync), None
    except sqlite3.DatabaseError as error:
        if isinstance(error, sqlite3.OperationalError):  # the disk, not the file
            raise ConfigError(f"{path} cannot be opened: {error}") from error
    aside = path.with_name(f"{path.name}.damaged-{time.strftime('%Y%m%dT%H%M%S')}")
    for end in ("", "-wal", "-shm"):
        with suppress(FileNotFoundError):
            path.with_name(path.name + end).rename(aside.with_name(aside.name + end))
    return _connect(path, sync), aside


def _connect(path: Path, sync: str) -> sqlite3.Connection:
    os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))  # it has arguments and results
    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    try:
        version = connection.execute("PRAGMA user_version").fetchone()[0]
        if version > VERSION:
            raise ConfigError(f"{path} was written by a newer version of fogactors; install that one")
        if version == 0:
            connection.executescript(_SCHEMA)
        elif version == 1:
            _add_priorities(connection)
        connection.execute(_HISTORY)
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA temp_store = MEMORY")  # A read-only container has no temporary directory.
        connection.execute(f"PRAGMA synchronous = {sync}")
        broken = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
        if broken != "ok":
            raise sqlite3.DatabaseError(broken)
    except BaseException:
        connection.close()
        raise
    return connection


def _add_priorities(connection: sqlite3.Connection) -> None:
    """Bring a file of version 1 to version 2, which has a column for the priority."""
    connection.execute("BEGIN")
    connection.execute(f"ALTER TABLE messages ADD COLUMN priority INTEGER NOT NULL DEFAULT {DEFAULT_PRIORITY}")
    for id_, record in connection.execute("SELECT id, record FROM messages").fetchall():
        priority = msgspec.msgpack.decode(record)[3].get("priority")
        if priority is not None:
            connection.execute("UPDATE messages SET priority = ? WHERE id = ?", (min(max(priority, 0), 31), id_))
    connection.execute("PRAGMA user_version = 2")
    connection.execute("COMMIT")
