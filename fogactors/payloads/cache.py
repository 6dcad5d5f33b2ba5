"""The local copies of payloads, which all of a user's processes on one machine share.

Each payload has a directory that is named after its ID:

| Name | Content |
|---|---|
| `data` | The complete payload. It is *sealed*: its modification time is fixed, so that any change is detected. |
| `partial` | The data downloaded so far, which allows an interrupted download to resume |
| `source-<hash>` | The path and `stamp` of a `File` that is uploaded from its original location |
| `snapshot` | A hard link to a temporary `File`, which is used if the original is deleted |
| `named/<name>` | A hard link to `data`, for `File.path` |

Such a directory is an *entry*, and its modification time is the time of its last use. An entry that has not been
uploaded yet has a *lease*: its modification time is set in the future. `Cache.trim` skips entries that have a lease or
a `Pin`. Pins are byte-range locks, so they are released when their process exits.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
import threading
from collections import Counter
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from time import time  # noqa: TID251 - file times are real even if the clock is simulated
from typing import Final

from fogactors.clock import is_simulated
from fogactors.errors import PayloadLost, StoreFull
from fogactors.payloads.references import Kind, Reference
from fogactors.util.files import lock_byte

CACHE_DIR: Final = "FOGACTORS_CACHE_DIR"
"""The environment variable for the cache's location. It is not a setting, because encoders cannot read the settings."""
LEASE_S: Final = 3600.0
"""The time in seconds for which an encoded value is kept for its upload, even if the cache exceeds its budget."""
MAX_IDLE_S: Final = 86_400.0
"""The time in seconds after which an unused entry is removed, even if the cache is within its budget."""
ENTRY_BYTES: Final = 16_384
"""The disk space that an entry is assumed to need in addition to its files."""
SEALED_AT: Final = 946_684_800
"""The modification time of a complete copy, as a Unix timestamp. Every file system can represent it exactly."""
REHASHED_BYTES: Final = 16 << 20
"""The size up to which a file is hashed again to detect a change. For a larger file, its `stamp` is sufficient, because
hashing it has taken longer than a tick of the file system's clock."""
_CHUNK_BYTES: Final = 1 << 20


def content_id(content: bytes | memoryview | Path) -> str:
    """Return the ID of a payload that has this content. Its chunks are hashed separately, and in parallel."""

    def digest(start: int) -> bytes:
        if not isinstance(content, Path):
            return hashlib.sha256(memoryview(content)[start : start + _CHUNK_BYTES]).digest()
        with content.open("rb", buffering=0) as stream:
            stream.seek(start)
            return hashlib.sha256(stream.read(_CHUNK_BYTES)).digest()

    size = content.stat().st_size if isinstance(content, Path) else len(content)
    with ThreadPoolExecutor(4) as pool:
        starts, is_parallel = range(0, size, _CHUNK_BYTES), size > REHASHED_BYTES and not is_simulated()
        digests = pool.map(digest, starts) if is_parallel else map(digest, starts)
        return hashlib.sha256(b"".join(digests)).hexdigest()[:32]


def stamp(path: Path) -> bytes:
    """Return a value that changes when a file is modified or replaced."""
    info = path.stat()
    return b"%d %d %d" % (info.st_ino, info.st_size, info.st_mtime_ns)


def has_content(path: Path, reference: Reference, hashed_stamp: bytes) -> bool:
    """Return whether a file still has a payload's content, given the stamp that it had when it was hashed."""
    with suppress(OSError):
        is_unchanged = reference.size > REHASHED_BYTES and stamp(path) == hashed_stamp
        return is_unchanged or (path.stat().st_size == reference.size and content_id(path) == reference.id)
    return False


def seal(path: Path) -> None:
    """Mark a file as a complete copy. A large file is flushed to disk, because it will not be hashed again."""
    if path.stat().st_size > REHASHED_BYTES:
        with path.open("rb+" if os.name == "nt" else "rb") as stream:
            os.fsync(stream.fileno())
    os.utime(path, (SEALED_AT, SEALED_AT))
    path.chmod(0o444)


def local_cache() -> Cache:
    """Return the cache in `FOGACTORS_CACHE_DIR`, the user's cache directory, or else the temporary directory."""
    default = os.path.join(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "fogactors", "payloads")  # noqa: PTH118
    return _open(os.getpid(), os.environ.get(CACHE_DIR) or default)


@cache
def _open(_pid: int, directory: str) -> Cache:
    with suppress(OSError, RuntimeError):
        return Cache(Path(directory).expanduser().absolute())
    user = os.getuid() if hasattr(os, "getuid") else 0
    root = Path(tempfile.gettempdir(), f"fogactors-cache-{user}")
    with writing(root):
        root.mkdir(0o700, exist_ok=True)
        if root.lstat().st_uid != user:
            raise PermissionError("it belongs to another user")
        return Cache(root)


@contextmanager
def writing(root: Path) -> Generator[None]:
    """Convert an `OSError` to a `StoreFull` error that names the cache."""
    try:
        yield
    except OSError as error:
        raise StoreFull(
            f"cannot write to the payload cache in {root}: {error.strerror or error}; "
            f"free disk space, or set {CACHE_DIR} to another directory"
        ) from error


class Cache:
    """A cache directory. A process must open it only once, because closing its lock file would release every pin."""

    def __init__(self, root: Path) -> None:
        self.root = root
        root.mkdir(0o700, parents=True, exist_ok=True)
        self._locks = os.open(root / "locks", os.O_RDWR | os.O_CREAT, 0o600)
        self._mutex = threading.RLock()  # The garbage collector may release a pin while the mutex is held.
        self._pins = Counter[str]()
        self._claims: set[str] = set()

    def entry(self, payload_id: str, lease_s: float = 0.0) -> Path:
        """Create a payload's directory if necessary, mark it as used, and return it."""
        path, used = self.root / payload_id, time() + lease_s
        self.root.mkdir(0o700, parents=True, exist_ok=True)
        path.mkdir(exist_ok=True)
        if lease_s or path.stat().st_mtime < used:
            os.utime(path, (used, used))
        return path

    def end_lease(self, payload_id: str) -> None:
        """Allow the eviction of an entry that has been uploaded."""
        with suppress(OSError):
            os.utime(self.root / payload_id)

    def find(self, reference: Reference) -> Path | None:
        """Return the path of a payload's complete copy, if there is one."""
        path = self.root / reference.id / "data"
        with suppress(OSError):
            return path if ((info := path.stat()).st_size, info.st_mtime) == (reference.size, SEALED_AT) else None
        return None

    def require(self, reference: Reference) -> Path:
        """Return the path of a payload's complete copy. Raises `PayloadLost` if there is none."""
        if (path := self.find(reference)) is None:
            raise PayloadLost(f"the payload ({reference}) has been modified or removed in the cache in {self.root}")
        return path

    def add(self, kind: Kind, data: bytes | memoryview, name: str = "") -> Reference:
        """Keep data until it is uploaded, and return its reference. Raises `StoreFull`."""
        reference = Reference(kind, content_id(data), len(data), name)
        with self.staging(reference) as entry:
            if (path := self.find(reference)) is None or not has_content(path, reference, stamp(path)):
                with self.replacing(entry / "data") as draft:
                    draft.write_bytes(data)
                    seal(draft)
        return reference

    @contextmanager
    def staging(self, reference: Reference) -> Generator[Path]:
        """Yield the directory of a payload that will be uploaded, and lease it afterward. Raises `StoreFull`."""
        with writing(self.root), Pin(self, reference.id):
            yield self.entry(reference.id)
            self.entry(reference.id, LEASE_S)  # Adding a file has reset the directory's modification time.

    @contextmanager
    def replacing(self, path: Path) -> Generator[Path]:
        """Yield a temporary path, and then rename it to `path`."""
        draft = path.with_name(f".draft-{os.getpid()}-{threading.get_ident()}")
        try:
            yield draft
            draft.replace(path)
        finally:
            draft.unlink(missing_ok=True)

    def pin(self, payload_id: str, change: int) -> None:
        """Add 1 or -1 to the number of pins that this process has on an entry."""
        with self._mutex:
            self._pins[payload_id] += change
            lock_byte(self._locks, _offset(payload_id), "shared" if self._pins[payload_id] else "unlock")
            if not self._pins[payload_id]:
                del self._pins[payload_id]

    @contextmanager
    def claim(self, payload_id: str) -> Generator[bool]:
        """Try to become the only downloader of a payload on this machine, and yield whether that succeeded."""
        offset = _offset(payload_id) + 1
        with self._mutex:
            if is_claimed := payload_id not in self._claims and lock_byte(self._locks, offset, "exclusive"):
                self._claims.add(payload_id)
        try:
            yield is_claimed
        finally:
            if is_claimed:
                lock_byte(self._locks, offset, "unlock")
                self._claims.remove(payload_id)

    def trim(self, budget: int) -> int:
        """Remove the least recently used entries until the rest fit in `budget` bytes. Return the remaining size."""
        entries, now = list[tuple[float, int, Path]](), time()
        for path in self.root.glob("[0-9a-f]" * 32 + "*"):
            with suppress(OSError):
                files = {(info := each.stat()).st_ino: info.st_size for each in path.iterdir()}
                used, size = path.stat().st_mtime, sum(files.values())
                entries.append((used if used <= now + LEASE_S else 0.0, size + ENTRY_BYTES, path))
        total = sum(size for _, size, _ in entries)
        for used, size, path in sorted(entries):
            if used <= now and (total > budget or used < now - MAX_IDLE_S) and self._remove(path, used):
                total -= size
        return total

    def _remove(self, path: Path, used: float) -> bool:
        payload_id = path.name[:32]
        trash = path.with_name(f"{payload_id}.{os.getpid()}.removed")  # The next trim finds it if this process dies.
        with self._mutex:
            if payload_id in self._pins or not lock_byte(self._locks, _offset(payload_id), "exclusive"):
                return False
            try:
                if used and path.stat().st_mtime != used:
                    return False
                path.rename(trash)
            except OSError:
                return False
            finally:
                lock_byte(self._locks, _offset(payload_id), "unlock")
        shutil.rmtree(trash, ignore_errors=True)
        return True


class Pin:
    """A guard that prevents the eviction of a cache entry for as long as the guard is referenced."""

    def __init__(self, cache: Cache, payload_id: str) -> None:
        self._cache, self._id = cache, payload_id
        cache.pin(payload_id, 1)

    def __enter__(self) -> None:
        pass

    def __exit__(self, *_: object) -> None:
        pass

    def __del__(self) -> None:
        with suppress(Exception):  # The interpreter may be shutting down.
            self._cache.pin(self._id, -1)


def _offset(payload_id: str) -> int:
    return 2 * int(payload_id[:12], 16)
