"""The local copies of payloads, which all of a user's processes on one machine share.

Each payload has a directory that is named after its ID:

| Name | Content |
|---|---|
| `data` | The complete payload. It is *sealed*: its modification time is fixed, so that any change is detected. |
| `partial` | The data downloaded so far, which allows an interrupted download to resume |
| `source-<hash>` | The path and `file_stamp` of a `File` that is uploaded from its original location |
| `snapshot-<hash>` | A hard link to a temporary `File`, which is used if the original is deleted |
| `from-<peer>-<size>` | The data received over an uplink (see `fogactors.edge.blobs`) |

Such a directory is an *entry*, and its modification time is the time of its last use. An entry that has not been
uploaded yet has a *lease*: its modification time is set in the future. `Cache.trim` skips entries that have a lease or
a `Pin`. Pins are byte-range locks, so they are released when their process exits.

**Disk space.** The cache uses at most half of the space that is available to it, which leaves the rest for the files
that tasks write. Every write evicts unused entries if necessary, and fails rather than use the disk's reserve.

**Links.** On the machine of `fogactors up`, `data` is a link to the file in the data directory. Such an entry is
*transient*: it is listed in the directory `transient`, and is removed soon after its last use. Across file systems,
the link is symbolic. That copy is *borrowed*, because it is valid only until the reaper deletes the payload.
"""

import errno
import hashlib
import math
import os
import re
import tempfile
import threading
from collections import Counter
from collections.abc import Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from time import monotonic, sleep, time  # noqa: TID251 - file times are real even if the clock is simulated
from typing import Final, NamedTuple

from fogactors.errors import MessageTooLarge, PayloadLost, StoreFull
from fogactors.payloads.disk import WORKING_COPIES, disk_space
from fogactors.payloads.references import Kind, Reference
from fogactors.util.clock import is_simulated
from fogactors.util.files import lock_byte, reflink, remove_tree
from fogactors.util.units import format_size
lazy from fogactors.util.bridge import in_event_loop

CACHE_DIR: Final = "FOGACTORS_CACHE_DIR"
"""The environment variable for the cache's location. It is not a setting, because encoders cannot read the settings."""
LEASE_S: Final = 3600.0
"""The time in seconds for which an encoded value is kept for its upload, even if the cache exceeds its budget."""
FIRM_LEASE_S: Final = 300.0
"""The time in seconds after which an entry with a lease may be evicted, if a write would otherwise fail."""
MAX_IDLE_S: Final = 86_400.0
"""The time in seconds after which an unused entry is removed, even if the cache is within its budget."""
TRANSIENT_S: Final = 3.0
"""The time in seconds after which an unused transient entry is removed."""
SPACE_WAIT_S: Final = 30.0
"""The time in seconds for which a thread waits for other tasks to release disk space."""
SPACE_POLL_S: Final = 0.2
MAX_PERMITS: Final = 256
"""The maximum number of disk permits. If the disk has space for more tasks, their concurrency is not limited."""
UNLIMITED: Final = ExitStack()
"""The disk permit that all tasks share while space is plentiful."""
ENTRY_BYTES: Final = 16_384
"""The disk space that an entry is assumed to need in addition to its files."""
HEADROOM_DIVISOR: Final = 8
"""The cache's limit divided by this number is left free by a trim, so that the next write does not cause another."""
SEALED_AT: Final = 946_684_800
"""The modification time of a complete copy, as a Unix timestamp. Every file system can represent it exactly."""
REHASHED_BYTES: Final = 16 << 20
"""The size up to which a file is hashed again to detect a change. For a larger file, its stamp is sufficient, because
hashing it has taken longer than a tick of the file system's clock."""
_UNKNOWN_USE: Final = 0.0
"""The time of last use of an entry whose modification time is implausible. Such an entry is evicted first."""
_ID_CHARS: Final = 32
_ENTRY_NAME: Final = re.compile(f"[0-9a-f]{{{_ID_CHARS}}}")
_HASH_THREADS: Final = 4
_CHUNK_BYTES: Final = 1 << 20
_WRITE_BYTES: Final = 256 << 10


def content_id(content: bytes | memoryview | Path) -> str:
    """Return the ID of a payload that has this content. Its chunks are hashed separately, and in parallel."""

    def digest(start: int) -> bytes:
        if not isinstance(content, Path):
            return hashlib.sha256(memoryview(content)[start : start + _CHUNK_BYTES]).digest()
        with content.open("rb", buffering=0) as stream:
            stream.seek(start)
            return hashlib.sha256(stream.read(_CHUNK_BYTES)).digest()

    size = content.stat().st_size if isinstance(content, Path) else len(content)
    starts = range(0, size, _CHUNK_BYTES)
    if size > REHASHED_BYTES and not is_simulated():
        with ThreadPoolExecutor(_HASH_THREADS) as pool:
            digests = list(pool.map(digest, starts))
    else:
        digests = [digest(start) for start in starts]
    return hashlib.sha256(b"".join(digests)).hexdigest()[:_ID_CHARS]


def file_stamp(path: Path) -> bytes:
    """Return a value that changes when a file is modified or replaced."""
    info = path.stat()
    return b"%d %d %d" % (info.st_ino, info.st_size, info.st_mtime_ns)


def has_content(path: Path, reference: Reference, hashed_stamp: bytes) -> bool:
    """Return whether a file still has a payload's content, given the stamp that it had when it was hashed."""
    with suppress(OSError):  # A file that is missing or unreadable does not have the content.
        if reference.size > REHASHED_BYTES and file_stamp(path) == hashed_stamp:
            return True
        return path.stat().st_size == reference.size and content_id(path) == reference.id
    return False


def seal(path: Path) -> None:
    """Mark a file as a complete copy. A large file is flushed to disk, because it will not be hashed again."""
    if path.stat().st_size > REHASHED_BYTES:
        mode = "rb+" if os.name == "nt" else "rb"
        with path.open(mode) as stream:
            os.fsync(stream.fileno())
    os.utime(path, (SEALED_AT, SEALED_AT))
    path.chmod(0o444)


def is_sealed(path: Path, size: int, *, follow_symlinks: bool = False) -> bool:
    """Return whether a file exists, and its metadata shows that it is a complete, unchanged copy of `size` bytes."""
    try:
        info = path.stat(follow_symlinks=follow_symlinks)
    except OSError:
        return False
    return info.st_size == size and info.st_mtime == SEALED_AT


def with_headroom(limit: int) -> int:
    """Return the size in bytes to which a cache with this limit is trimmed."""
    return limit - math.ceil(limit / HEADROOM_DIVISOR)


def local_cache() -> Cache:
    """Return the cache in `FOGACTORS_CACHE_DIR`, the user's cache directory, or else the temporary directory."""
    default = os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "fogactors", "payloads")  # noqa: PTH118
    return _open(os.getpid(), os.environ.get(CACHE_DIR) or default)


@cache
def _open(_pid: int, directory: str) -> Cache:
    """Open a cache once per process. `_pid` is only part of the key, because a forked child inherits no locks."""
    with suppress(OSError, RuntimeError):  # The home directory may be read-only, or unknown (`RuntimeError`).
        return Cache(Path(directory).expanduser().absolute())
    user = os.getuid() if hasattr(os, "getuid") else 0
    root = Path(tempfile.gettempdir(), f"fogactors-cache-{user}")
    with converting_disk_errors(root):
        root.mkdir(0o700, exist_ok=True)
        if root.lstat().st_uid != user:
            raise PermissionError("it belongs to another user")
        return Cache(root)


@contextmanager
def converting_disk_errors(root: Path) -> Generator[None]:
    """Convert an `OSError` to a `StoreFull` error that names the cache."""
    try:
        yield
    except OSError as error:
        raise StoreFull(
            f"cannot write to the payload cache in {root}: {error.strerror or error}; "
            f"free disk space, or set {CACHE_DIR} to another directory"
        ) from error


class _Entry(NamedTuple):
    """An entry's time of last use, its size in bytes and its name. Entries sort with the oldest first.

    It holds a name because a cache can have 100,000 entries, and a `Path` takes several times as much memory.
    """

    used: float
    size: int
    name: str


class EntryLocks:
    """This process's pins and claims on the entries of a cache. Any thread may use them.

    Byte-range locks exclude other processes. They do not exclude other threads, so the locks are also tracked here.
    """

    def __init__(self, path: Path) -> None:
        self._file = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        self._mutex = threading.RLock()  # The garbage collector may release a pin while the mutex is held.
        self._pins: Counter[str] = Counter()
        self._claims: set[str] = set()

    def pin(self, payload_id: str, change: int) -> None:
        """Add 1 or -1 to the number of pins that this process has on an entry."""
        with self._mutex:
            self._pins[payload_id] += change
            mode = "shared" if self._pins[payload_id] else "unlock"
            lock_byte(self._file, _offset(payload_id), mode)
            if not self._pins[payload_id]:
                del self._pins[payload_id]

    @contextmanager
    def claim(self, payload_id: str) -> Generator[bool]:
        """Try to become the only downloader of a payload on this machine, and yield whether that succeeded."""
        offset = _offset(payload_id) + 1
        with self._mutex:
            is_claimed = payload_id not in self._claims and lock_byte(self._file, offset, "exclusive")
            if is_claimed:
                self._claims.add(payload_id)
        try:
            yield is_claimed
        finally:
            if is_claimed:
                lock_byte(self._file, offset, "unlock")
                self._claims.remove(payload_id)

    @contextmanager
    def excluding_pins(self, payload_id: str) -> Generator[bool]:
        """Yield whether no process has pinned an entry. If so, new pins wait until the block exits."""
        offset = _offset(payload_id)
        with self._mutex:
            is_locked = payload_id not in self._pins and lock_byte(self._file, offset, "exclusive")
            try:
                yield is_locked
            finally:
                if is_locked:
                    lock_byte(self._file, offset, "unlock")


class Cache:
    """A cache directory, which all threads share.

    A process must open it only once, because closing its lock file would release every pin.
    """

    def __init__(self, root: Path) -> None:
        self.root = root
        root.mkdir(0o700, parents=True, exist_ok=True)
        self.locks = EntryLocks(root / "locks")
        # On a full disk, every writing thread trims the cache. Concurrent listings would multiply the memory usage.
        self._trimming = threading.Lock()

    def entry(self, payload_id: str, lease_s: float = 0.0) -> Path:
        """Create a payload's directory if necessary, mark it as used, and return it."""
        path = self.root / payload_id
        used = time() + lease_s
        if not path.is_dir():
            self.root.mkdir(0o700, parents=True, exist_ok=True)
            path.mkdir(exist_ok=True)
        if lease_s or path.stat().st_mtime < used:
            os.utime(path, (used, used))
        return path

    def end_lease(self, payload_id: str) -> None:
        """Allow the eviction of an entry that has been uploaded."""
        with suppress(OSError):  # The payload may have no entry in this cache.
            os.utime(self.root / payload_id)

    def find(self, reference: Reference, *, may_borrow: bool = True) -> Path | None:
        """Return the path of a payload's complete copy, if there is one."""
        path = self.root / reference.id / "data"
        if not is_sealed(path, reference.size, follow_symlinks=may_borrow):
            return None
        return path

    def has_intact(self, reference: Reference) -> bool:
        """Return whether the cache has an undamaged copy of a payload that is not borrowed."""
        path = self.find(reference, may_borrow=False)
        return path is not None and has_content(path, reference, file_stamp(path))

    def require(self, reference: Reference) -> Path:
        """Return the path of a payload's complete copy. Raises `PayloadLost` if there is none."""
        path = self.find(reference)
        if path is None:
            raise PayloadLost(f"the payload ({reference}) has been modified or removed in the cache in {self.root}")
        return path

    def add(self, kind: Kind, data: bytes | memoryview, name: str = "") -> Reference:
        """Keep data until it is uploaded, and return its reference. Raises `StoreFull`."""
        reference = Reference(kind, content_id(data), len(data), name)
        with self.staging(reference):
            self.store(reference, data)
        return reference

    def store(self, reference: Reference, data: bytes | memoryview) -> None:
        """Write a payload's copy, unless the cache has one. The caller must hold a pin. Raises `StoreFull`."""
        with converting_disk_errors(self.root), self.editing(reference.id) as entry:
            if self.has_intact(reference):
                return
            view = memoryview(data)
            chunks = (view[start : start + _WRITE_BYTES] for start in range(0, len(view), _WRITE_BYTES))
            with self.replacing_atomically(entry / "data") as draft:
                self._write(draft, chunks, reference.size)
                seal(draft)

    def copy(self, source: Path, target: Path) -> None:
        """Copy a file to a path in the cache directory, with a reflink if possible. Raises `StoreFull`."""
        with converting_disk_errors(self.root), source.open("rb") as stream:
            with target.open("wb") as clone:
                if reflink(stream, clone):
                    return
            chunks = iter(partial(stream.read, _WRITE_BYTES), b"")
            self._write(target, chunks, source.stat().st_size)

    def _write(self, path: Path, chunks: Iterable[bytes | memoryview], size: int) -> None:
        """Write a file. The space is checked before each chunk, because other threads and processes also write."""
        with path.open("wb") as stream:
            for chunk in chunks:
                self._wait_for_space(size - stream.tell())
                stream.write(chunk)

    @contextmanager
    def staging(self, reference: Reference) -> Generator[Path]:
        """Yield the directory of a payload that will be uploaded, and lease it afterward. Raises `StoreFull`."""
        with converting_disk_errors(self.root), Pin(self, reference.id):
            yield self.entry(reference.id)
            self.entry(reference.id, LEASE_S)  # Adding a file has reset the directory's modification time.

    @contextmanager
    def editing(self, payload_id: str) -> Generator[Path]:
        """Yield the directory of a payload, and afterward restore its lease, which adding a file would end."""
        entry = self.entry(payload_id)
        lease_s = entry.stat().st_mtime - time()
        yield entry
        self.entry(payload_id, max(0.0, lease_s))

    @contextmanager
    def replacing_atomically(self, path: Path) -> Generator[Path]:
        """Yield a temporary path, and then rename it to `path`."""
        draft = path.with_name(f".draft-{os.getpid()}-{threading.get_ident()}")
        try:
            yield draft
            draft.replace(path)
        finally:
            draft.unlink(missing_ok=True)

    def disk_permit(self, size: int) -> ExitStack | None:
        """Try to acquire a permit for inputs of `size` bytes. Close the permit to release it.

        Without a limit, the inputs of concurrent tasks could fill the disk, and no task would have the space to finish.
        The permits are locks, so the limit covers all processes. Sizes are grouped by power of two. Each group has at
        least one permit, so that neither large nor small inputs can starve.
        """
        count = self.spare_bytes() // max(1, size * (1 + WORKING_COPIES))
        if not size or count > MAX_PERMITS:
            return UNLIMITED
        size_group = size.bit_length()
        for number in range(max(1, count)):
            # A permit is a claim on a made-up payload ID, which has only the 12 digits that `_offset` reads.
            permit_id = f"{size_group:08x}{number:04x}"
            with ExitStack() as permit:
                is_claimed = permit.enter_context(self.locks.claim(permit_id))
                if is_claimed:
                    return permit.pop_all()
        return None

    # -- links to the data directory of `fogactors up`

    def link(self, reference: Reference, stored: Path, *, may_borrow: bool) -> None:
        """Use a sealed file as a payload's copy. Raises `OSError` if it cannot be linked."""
        with self.replacing_atomically(self.entry(reference.id) / "data") as draft:
            try:
                os.link(stored, draft)
            except OSError:
                if not may_borrow:
                    raise
                draft.symlink_to(stored)

    def duplicates(self, reference: Reference, original: Path) -> list[Path]:
        """Return the files in an entry that are separate, complete copies of `original`. Raises `OSError`."""
        entry = self.root / reference.id
        copies = list(entry.glob("snapshot*"))
        for path in (entry / "data", *entry.glob("from-*")):
            if is_sealed(path, reference.size):
                copies.append(path)
        return [path for path in copies if not path.samefile(original)]

    def deduplicate(self, reference: Reference, original: Path) -> None:
        """Replace an entry's copies with hard links to a sealed file. Raises `OSError` if it cannot be linked."""
        for path in self.duplicates(reference, original):
            with self.replacing_atomically(path) as draft:
                os.link(original, draft)

    def mark_transient(self, payload_id: str) -> None:
        """Mark an entry for removal soon after its last use, unless it saves another transfer over an uplink."""
        if not any((self.root / payload_id).glob("from-*")):
            (self.root / "transient").mkdir(exist_ok=True)
            (self.root / "transient" / payload_id).touch()

    def transient_markers(self) -> list[Path]:
        """Return the files that mark entries as transient."""
        return list(self.root.glob("transient/*"))

    def remove_transient(self) -> None:
        """Remove the transient entries that are no longer in use."""
        for marker in self.transient_markers():
            entry = self.root / marker.name
            with suppress(OSError):  # Another process may be removing the same entry.
                if entry.exists():
                    used = entry.stat().st_mtime
                    if used < time() - TRANSIENT_S:
                        self._remove(entry, used)
                if not entry.exists():
                    marker.unlink()

    # -- eviction

    def spare_bytes(self) -> int:
        """Return the free disk space beyond the reserve. Raises `StoreFull`."""
        with converting_disk_errors(self.root):
            if not self.root.exists():
                self.root.mkdir(0o700, parents=True, exist_ok=True)
            return disk_space(self.root).spare

    def check_capacity(self, size: int) -> None:
        """Raise `MessageTooLarge` if `size` bytes would not fit even if the disk were empty."""
        with converting_disk_errors(self.root):
            capacity = disk_space(self.root).capacity
        if size > capacity:
            raise MessageTooLarge(
                f"{format_size(size)} of data exceeds the capacity ({format_size(capacity)}) of the disk that holds "
                f"{self.root}; set {CACHE_DIR} to a directory on a larger disk"
            )

    def free_space(self, size: int) -> None:
        """Evict entries until `size` more bytes fit on the disk.

        Raises:
            MessageTooLarge: The data would not fit even if the disk were empty.
            StoreFull: The space is in use.
        """
        if size <= self.spare_bytes() or not size:
            return
        self.check_capacity(size)
        with converting_disk_errors(self.root):
            self.trim(math.inf, size)
            spare = max(0, self.spare_bytes())
            if size > spare:
                text = f"{format_size(size)} is needed, but only {format_size(spare)} is available"
                raise OSError(errno.ENOSPC, text)

    def _wait_for_space(self, size: int) -> None:
        """Call `free_space`, and retry for `SPACE_WAIT_S` unless that would block an event loop."""
        deadline = monotonic() + SPACE_WAIT_S
        while True:
            try:
                self.free_space(size)
                return
            except StoreFull:
                if in_event_loop() or monotonic() >= deadline:
                    raise
            sleep(SPACE_POLL_S)

    def trim(self, budget: float, needed: int = 0) -> int:
        """Remove the least recently used entries, and return the size of the rest in bytes.

        Args:
            budget: The size in bytes that the remaining entries may have if disk space is plentiful.
            needed: The number of bytes that are about to be written to the disk.
        """
        with self._trimming:
            now = time()
            entries = self._list_entries(now)
            total = sum(entry.size for entry in entries)
            for used, size, name in entries:
                # Measure the disk each time, because removing a link may not free any space.
                spare = self.spare_bytes() - needed
                has_lease = used > now
                if has_lease:
                    would_write_fail = needed > 0 and spare < 0
                    is_lease_firm = used >= now + LEASE_S - FIRM_LEASE_S
                    may_remove = would_write_fail and not is_lease_firm
                else:
                    is_over_budget = total > min(budget, with_headroom(spare))
                    is_idle = used < now - MAX_IDLE_S
                    may_remove = is_over_budget or is_idle
                if not may_remove:
                    break
                if self._remove(self.root / name, used):
                    total -= size
            return total

    def _list_entries(self, now: float) -> list[_Entry]:
        """Return all entries, starting with the least recently used."""
        entries: list[_Entry] = []
        # The cache directory may have been deleted or made unreadable.
        with suppress(FileNotFoundError, PermissionError), os.scandir(self.root) as children:
            for child in children:
                if not _ENTRY_NAME.match(child.name):
                    continue
                with suppress(OSError):  # Another process may remove the entry while it is being measured.
                    used = child.stat().st_mtime
                    if used > now + 2 * LEASE_S:  # No lease is this long, so the clock has been set back.
                        used = _UNKNOWN_USE
                    entries.append(_Entry(used, _size_of(child.path), child.name))
        return sorted(entries)

    def _remove(self, path: Path, used: float) -> bool:
        """Remove an entry, unless it is pinned or has been used since `used`. Return whether it was removed."""
        payload_id = path.name[:_ID_CHARS]
        trash = path.with_name(f"{payload_id}.{os.getpid()}.removed")  # The next trim finds it if this process dies.
        with self.locks.excluding_pins(payload_id) as is_unpinned:
            if not is_unpinned:
                return False
            try:
                if used != _UNKNOWN_USE and path.stat().st_mtime != used:
                    return False
                path.rename(trash)
            except OSError:
                return False
        remove_tree(trash)
        return True


class Pin:
    """A guard that prevents the eviction of a cache entry for as long as the guard is referenced.

    Only `__del__` releases the pin, so that an object such as a `File` can hold one without being closed. A `with`
    statement only keeps the guard referenced until its block exits.
    """

    def __init__(self, cache: Cache, payload_id: str) -> None:
        self._cache = cache
        self._id = payload_id
        cache.locks.pin(payload_id, 1)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass

    def __del__(self) -> None:
        with suppress(Exception):  # The interpreter may be shutting down.
            self._cache.locks.pin(self._id, -1)


def _size_of(entry: str) -> int:
    sizes: dict[int, int] = {}
    for parent, _, names in os.walk(entry):
        for name in names:
            info = os.lstat(f"{parent}/{name}")
            sizes[info.st_ino] = info.st_size
    return ENTRY_BYTES + sum(sizes.values())


def _offset(payload_id: str) -> int:
    """Return the byte in the lock file that a payload's pins lock. Its claims lock the next byte."""
    return 2 * int(payload_id[:12], 16)
