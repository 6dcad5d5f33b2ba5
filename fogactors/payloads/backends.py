"""The storage backends for payloads.

A backend holds *copies* of payloads. Each copy is named `<payload ID>-<token>`, and consists of numbered *parts*.

A failed request raises `StoreUnavailable` if it can be retried, `PayloadStoreFull` if there is no space, or
`StoreRejected` if the configuration is wrong.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import re
import shutil
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, ClassVar, Final, TypeVar
from urllib.parse import parse_qsl, unquote, urlsplit

import anyio
import anyio.to_thread

from fogactors import errors
from fogactors.clock import is_simulated
from fogactors.errors import PayloadStoreFull, StoreError, StoreRejected, StoreUnavailable
from fogactors.payloads.index import PART_BYTES, PayloadIndex
from fogactors.util.files import link_or_copy, sync_directory
from fogactors.wire.binary import format_size

if TYPE_CHECKING:
    from fogactors.store import Store
    from fogactors.store.embedded.keyspace import Keyspace

T = TypeVar("T")

INLINE_BYTES: Final = 256 * 1024
"""The amount of data above which local files are read and written in a thread."""
CHECKSUM_BYTES: Final = 4
"""The size of the checksum that follows the data of each part."""
RESERVE_BYTES: Final = 256 << 20
"""The disk space that payloads leave free for the journal. The reserve is capped at a tenth of the disk."""
REQUEST_S: Final = 120.0
"""The timeout for one request to a folder or an object store, in seconds."""
FOLDER: Final = "payloads"
"""The name of the folder in the data directory of `fogactors up`."""
COPY: Final = re.compile(r"[0-9a-f]{32}-[0-9a-f]{8}")
_COMMAND: Final = b"PAYLOAD"
_LOGINS: Final = {"s3": ("access_key_id", "secret_access_key"), "az": ("account_name", "account_key")}


async def run_local(size: float, function: Callable[..., T], *args: object) -> T:
    """Call a function that processes `size` bytes of local data. Use a thread if `size` exceeds `INLINE_BYTES`."""
    if size <= INLINE_BYTES or is_simulated():
        return function(*args)
    return await anyio.to_thread.run_sync(function, *args, abandon_on_cancel=True)


@cache
def reuse_buffers() -> None:
    """Make glibc reuse the memory of parts, instead of returning it to the kernel and faulting it in again.

    Freeing a block raises glibc's thresholds to its size (see `M_MMAP_THRESHOLD` in mallopt(3)). The block is never
    touched, so this costs nothing with other allocators.
    """
    bytes(8 << 20)


class Backend(ABC):
    """A storage backend for payloads."""

    part_bytes: ClassVar[int] = PART_BYTES
    """The size of each part except the last, without its checksum."""

    @abstractmethod
    async def write(self, copy: str, number: int, rest: int, data: bytearray) -> None:
        """Store a part durably. `rest` is the number of bytes from the start of the part to the end of the payload."""

    @abstractmethod
    async def read(self, copy: str, number: int) -> bytes | None:
        """Return a part, or `None` if it does not exist."""

    async def delete(self, copy: str, size: int = 0) -> None:  # noqa: B027 - the index deletes parts in memory
        """Delete all parts of a copy, if it has any. `size` is 0 if it is not known."""

    async def copies(self, prefix: str) -> list[str]:
        """Return the names of the copies that start with a prefix."""
        return []


class Memory(Backend):
    """The backend that keeps payloads in the store's memory."""

    def __init__(self, store: Store) -> None:
        self._index = PayloadIndex(store)

    async def write(self, copy: str, number: int, rest: int, data: bytearray) -> None:
        await self._index.write_part(copy, number, bytes(data))

    async def read(self, copy: str, number: int) -> bytes | None:
        return await self._index.read_part(copy, number)


class Folder(Backend):
    """A directory with one file for each copy. A shared folder has a marker file, which shows that it is mounted."""

    def __init__(self, path: Path, *, is_shared: bool = False) -> None:
        self._path = path
        self._marker = path / ".fogactors" if is_shared else path

    async def write(self, copy: str, number: int, rest: int, data: bytearray | memoryview) -> None:
        def write() -> None:
            total, _, free = shutil.disk_usage(self._path)
            if rest > (spare := max(0, free - min(RESERVE_BYTES, total // 10))):
                raise OSError(
                    errno.ENOSPC, f"{format_size(rest)} is needed, but only {format_size(spare)} is available"
                )
            with os.fdopen(os.open(self._file(copy), os.O_WRONLY | os.O_CREAT, 0o666), "wb") as stream:
                stream.seek(number * (self.part_bytes + CHECKSUM_BYTES))
                stream.write(data)
                stream.flush()
                os.fsync(stream.fileno())
            if number == 0:
                if not self._marker.exists():
                    self._marker.touch()
                sync_directory(self._path)

        reuse_buffers()
        await self._run(write)

    async def read(self, copy: str, number: int) -> bytes | None:
        def read() -> bytes | None:
            with suppress(FileNotFoundError), self._file(copy).open("rb") as stream:
                stream.seek(number * (self.part_bytes + CHECKSUM_BYTES))
                return stream.read(self.part_bytes + CHECKSUM_BYTES)
            self._check_mounted()
            return None

        return await self._run(read)

    async def delete(self, copy: str, size: int = 0) -> None:
        await self._run(partial(self._file(copy).unlink, missing_ok=True))

    async def copies(self, prefix: str) -> list[str]:
        names = await self._run(partial(os.listdir, self._path))
        return [name for name in names if name.startswith(prefix) and COPY.fullmatch(name)]

    def _check_mounted(self) -> None:
        if not self._marker.exists():
            raise OSError(errno.ENOENT, "no payload has been written to it; check its path, and that it is mounted")

    def _file(self, copy: str) -> Path:
        if not COPY.fullmatch(copy):
            raise StoreRejected(f"invalid payload name {copy!r:.80}")
        return self._path / copy

    async def _run(self, function: Callable[[], Any]) -> Any:
        try:
            with anyio.fail_after(REQUEST_S):
                return await run_local(math.inf, function)
        except OSError as error:
            reason = error.strerror or "timed out"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                text = f"the disk of the payload folder {self._path} is full: {reason}"
                raise PayloadStoreFull(f"{text}; free disk space, or set [payloads] url to a larger store") from error
            kind = StoreRejected if error.errno in (errno.EACCES, errno.EPERM, errno.EROFS) else StoreUnavailable
            raise kind(f"cannot use the payload folder {self._path}: {reason}") from error


class ServedFolder(Backend):
    """The folder in the data directory of `fogactors up`, which is reached through the store's connection."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def write(self, copy: str, number: int, rest: int, data: bytearray) -> None:
        reuse_buffers()
        await self._ask(f"write {copy} {number} {rest}", data)

    async def read(self, copy: str, number: int) -> bytes | None:
        return await self._ask(f"read {copy} {number}")

    async def delete(self, copy: str, size: int = 0) -> None:
        await self._ask(f"delete {copy}")

    async def copies(self, prefix: str) -> list[str]:
        return await self._ask(f"copies {prefix}")

    async def _ask(self, request: str, data: bytes | bytearray = b"") -> Any:
        argument = b"%b\n%b" % (request.encode(), data)
        error, value = await self._store.transport.command("transfer a payload", _COMMAND, argument, durable=False)
        if error:
            raise getattr(errors, error, StoreUnavailable)(value)
        return value


def serve_folder(keyspace: Keyspace, path: Path) -> None:
    """Make an embedded store keep new payloads in a directory, and reply to the requests of `ServedFolder`."""
    folder, running = Folder(path.absolute()), set[asyncio.Task[None]]()

    def start(argument: bytes) -> Awaitable[Any]:
        end = argument.index(b"\n")
        match argument[:end].decode().split(" "):
            case ["write", copy, number, rest]:
                return folder.write(copy, int(number), int(rest), memoryview(argument)[end + 1 :])
            case ["read", copy, number]:
                return folder.read(copy, int(number))
            case ["delete", copy]:
                return folder.delete(copy)
            case words:
                return folder.copies(words[-1])

    async def reply(argument: bytes, respond: Callable[[Any], None]) -> None:
        try:
            respond(["", await start(argument)])
        except (StoreError, ValueError, OverflowError) as error:
            respond([type(error).__name__, str(error)])

    def handle(argument: bytes, respond: Callable[[Any], None]) -> None:
        running.add(task := asyncio.create_task(reply(argument, respond)))
        task.add_done_callback(running.remove)

    path.mkdir(0o700, exist_ok=True)
    keyspace.extensions[_COMMAND] = handle


@contextmanager
def backing_up(data: Path, target: Path) -> Generator[None]:
    """Copy the payloads of a data directory to a backup. The caller copies the journal inside the `with` block.

    The payloads are hard-linked both before and after the block, so that the backup includes every payload that the
    copied journal refers to, even if the reaper deletes it in the meantime.
    """

    def keep() -> None:
        for each in (data / FOLDER).glob("*"):
            with suppress(FileNotFoundError):
                Path(links, each.name).unlink(missing_ok=True)
                link_or_copy(each, Path(links, each.name))

    is_writable = os.access(data, os.W_OK)
    with TemporaryDirectory(prefix=".backup-", dir=data if is_writable else None) as links:
        keep()
        yield
        keep()
        shutil.copytree(links, target / FOLDER)


class ObjectStore(Backend):
    """A bucket in S3, Google Cloud Storage or Azure Blob Storage, with one object for each part."""

    part_bytes = 4 << 20
    _first_pid: ClassVar[int] = 0
    """The process in which obstore started its threads. In a fork of that process, every request would hang."""

    def __init__(self, url: str) -> None:
        try:
            from obstore.store import from_url
        except ImportError as error:
            raise StoreRejected("[payloads] url requires obstore; install 'fogactors[cloud]'") from error
        parts = urlsplit(url)
        self._name = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
        config: Any = dict(parse_qsl(parts.query))
        if parts.password:
            login = unquote(parts.username or ""), unquote(parts.password)
            config |= dict(zip(_LOGINS.get(parts.scheme, ()), login, strict=False))
        options: Any = {"allow_http": True, "timeout": timedelta(seconds=REQUEST_S)}
        with self._explained(StoreRejected):
            retries: Any = {"max_retries": 1}  # `Payloads` has a separate, longer retry loop.
            self._bucket: Any = from_url(self._name, config=config, client_options=options, retry_config=retries)

    async def write(self, copy: str, number: int, rest: int, data: bytearray) -> None:
        with self._explained():
            await self._bucket.put_async(f"{copy}.{number}", data, use_multipart=False)

    async def read(self, copy: str, number: int) -> bytes | None:
        with self._explained():
            try:
                return await (await self._bucket.get_async(f"{copy}.{number}")).bytes_async()
            except FileNotFoundError as error:
                if re.search("NoSuchBucket|ContainerNotFound", str(error)):
                    raise
        return None

    async def delete(self, copy: str, size: int = 0) -> None:
        known = [f"{copy}.{number}" for number in range(math.ceil(size / self.part_bytes))]
        names = known or await self._objects(copy)
        with self._explained(), suppress(FileNotFoundError):
            await self._bucket.delete_async(names)

    async def copies(self, prefix: str) -> list[str]:
        return list(filter(COPY.fullmatch, {name.partition(".")[0] for name in await self._objects(prefix)}))

    async def _objects(self, prefix: str) -> list[str]:
        names: list[str] = []
        with self._explained():
            async for page in self._bucket.list(offset=prefix or None, chunk_size=1000):
                names += (each["path"] for each in page if each["path"].startswith(prefix))
                if not page[-1]["path"].startswith(prefix):  # Objects are listed in alphabetical order.
                    break
        return names

    @contextmanager
    def _explained(self, kind: type[StoreError] = StoreUnavailable) -> Generator[None]:
        ObjectStore._first_pid = ObjectStore._first_pid or os.getpid()
        if ObjectStore._first_pid != os.getpid():
            text = "this process was forked after its parent had used an object store, which obstore does not support"
            raise StoreRejected(f"{text}; transfer payloads only after the fork, or use the spawn start method")
        try:
            yield
        except Exception as error:
            text = " ".join(str(error).partition("\n\nDebug source")[0].split())
            code = re.search(r"<Code>(\w+)</Code>", text)
            if re.search(r"\b40[13] (Forbidden|Unauthorized)", text):
                problem = f"rejected the credentials ({code[1] if code else 'access denied'}); check [payloads] url"
                raise StoreRejected(f"the payload store {self._name} {problem}") from None
            if isinstance(error, FileNotFoundError) or "NoSuchBucket" in text:
                raise StoreRejected(f"the bucket of {self._name} does not exist; check [payloads] url") from None
            raise kind(f"cannot use the payload store {self._name}: {text[:400]}") from None


def open_url(url: str) -> Backend:
    """Return the backend for `[payloads] url`."""
    if not url:
        raise StoreRejected("a payload is in an external store, but this process has no [payloads] url")
    return Folder(Path(unquote(urlsplit(url).path)), is_shared=True) if url.startswith("file:") else ObjectStore(url)
