"""The client that uploads and downloads payloads."""

from __future__ import annotations

import asyncio
import math
import os
import zlib
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar
from weakref import WeakValueDictionary

import anyio
from msgspec import Raw, Struct, structs

from fogactors.clock import loop_time
from fogactors.entropy import random_hex
from fogactors.errors import MessageTooLarge, PayloadLost, PayloadStoreFull, StoreError, StoreFull, StoreUnavailable
from fogactors.payloads.backends import CHECKSUM_BYTES, Backend, Memory, ServedFolder, open_url, run_local
from fogactors.payloads.cache import REHASHED_BYTES, Pin, content_id, has_content, local_cache, seal, writing
from fogactors.payloads.config import PayloadConfig
from fogactors.payloads.file import locate, reuse_snapshot
from fogactors.payloads.index import Holder, Location, PayloadIndex, Shortage, StoredCopy
from fogactors.payloads.references import Reference, find_references, has_references
from fogactors.payloads.values import all_references, fit
from fogactors.timings import DEFAULT_TIMINGS, Timings
from fogactors.wire.binary import format_size
from fogactors.wire.codec import encode

if TYPE_CHECKING:
    from fogactors.store import Store

T = TypeVar("T")

PARALLEL: Final = 4
"""The number of parts that a client uploads, or downloads, at the same time. This bounds its memory usage."""
POLL_S: Final = 0.05
"""The interval in seconds at which a waiting transfer checks whether it can start."""
MAX_VERIFIED: Final = 4096
ADVICE: Final = "set [payloads] url to an object store or a shared folder, or give the store more memory"
NO_STORE: Final = "a file or an oversized message needs a store; use a Service, or pass store='redis://...'"
MISSING: Final = (
    "is not in the payload store; it exceeded [payloads] max_age_s, was evicted for lack of memory, "
    "was lost with the store's data, or was sent with a different [payloads] url"
)


class Transfer(Struct, frozen=True):
    """The progress of an upload or a download. See `track_transfers`.

    Attributes:
        direction: `upload` or `download`.
        id: The ID of the payload, which distinguishes concurrent transfers.
        name: The name of the file, or an empty string for a large value.
        done: The number of bytes that have been transferred.
        size: The total number of bytes.
    """

    direction: Literal["upload", "download"]
    id: str
    name: str
    done: int
    size: int


_observer: Final[ContextVar[Callable[[Transfer], object] | None]] = ContextVar("fogactors transfers", default=None)


@contextmanager
def track_transfers(report: Callable[[Transfer], object]) -> Generator[None]:
    """Report the progress of the uploads and downloads that start inside the `with` block.

    For example::

        with track_transfers(lambda each: print(each.name, each.done, "of", each.size)):
            handle = await count_lines.submit(File("letter.txt"))

    Args:
        report: A function that receives a `Transfer` after each part of about 1 to 4 MiB. It runs in the client's event
            loop, so it must not block. A payload that is already stored or cached is not reported.

    Yields:
        Nothing.
    """
    token = _observer.set(report)
    try:
        yield
    finally:
        _observer.reset(token)


class Payloads:
    """A client for the payload store, for use in one event loop."""

    def __init__(self, store: Store, config: PayloadConfig | None = None, timings: Timings = DEFAULT_TIMINGS) -> None:
        self.store = store
        self.config = config or PayloadConfig()
        self.index = PayloadIndex(store)
        self._timings = timings
        self._slots = {"upload": asyncio.Semaphore(PARALLEL), "download": asyncio.Semaphore(PARALLEL)}
        self._uploading = WeakValueDictionary[str, asyncio.Lock]()
        self._waiting_lines = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._admitted_at = defaultdict[str, float](float)
        self._verified: dict[str, list[Reference]] = {}
        """The references inside each value whose cached copy this client has checked."""
        self._cache_bytes = math.inf
        """The estimated size of the cache. It omits the entries that other processes have added since the last trim."""
        self._untrimmed_bytes = 0

    @cached_property
    def _external(self) -> Backend:
        return open_url(self.config.url)

    def backend(self, location: Location) -> Backend:
        """Return the backend for a location. Raises `StoreRejected` if it is not configured."""
        return self._external if location == "url" else (ServedFolder if location == "disk" else Memory)(self.store)

    # -- uploading

    async def put(self, raw: Raw, limit: int, holder: Holder) -> Raw:
        """Reduce JSON to at most `limit` bytes, store the payloads that it then refers to, and return it.

        Raises:
            MessageTooLarge: The payloads exceed the size limit of the payload store.
            PayloadStoreFull: There is no space for them, even after waiting for `Timings.payload_wait_s`.
            StoreError: The payload store is unavailable, or has rejected the request.
            PayloadLost: A file has changed since it was encoded.
        """
        if len(raw) <= limit and not has_references(raw):
            return raw
        fitted = await run_local(len(raw), fit, bytes(raw), limit)
        await self.store_references(fitted, holder)
        return Raw(fitted)

    async def store_references(self, raw: Raw | bytes, holder: Holder) -> None:
        """Store the payloads that `raw` refers to, and add them to a holder. Raises the same errors as `put`."""
        size = sum(each.size for each in find_references(raw) if each.kind == "json")
        if not (references := await run_local(size, all_references, raw)):
            return
        if not self.store.is_shared:
            raise MessageTooLarge(NO_STORE)
        cache, total = local_cache(), sum(each.size for each in references)
        pins = {each.id: Pin(cache, each.id) for each in references}
        hold = partial(self.index.hold, holder, self._ttl_s(holder), list(pins))
        try:
            if not await hold():
                async with self._lease(holder) as lease:
                    await for_each(references, partial(self._upload, lease=lease, total=total))
                    if not await self._retried(hold):
                        raise StoreUnavailable("a payload was deleted during its upload, because the upload stalled")
                await self.trim(total)
        finally:
            for each in pins:
                cache.end_lease(each)

    async def attach(self, message: Struct, field: str, limit: int, holder: Holder) -> None:
        """Apply `put` to a field of a message, so that the whole message has at most `limit` bytes."""
        raw: Raw = getattr(message, field)
        envelope = len(encode(structs.replace(message, **{field: Raw(b"0")}))) - 1
        setattr(message, field, await self.put(raw, limit - envelope, holder))

    async def renew(self, references: Iterable[Reference], holder: Holder) -> None:
        """Add stored payloads to a holder, and extend its TTL. Store errors are ignored."""
        with anyio.move_on_after(self.store.round_trip.extend(self._timings.store_timeout_s)), suppress(StoreError):
            await self.index.hold(holder, self._ttl_s(holder), [each.id for each in references], is_forced=True)

    async def release(self, name: str) -> None:
        """Release a holder, even if the caller is cancelled. If the store is unavailable, it expires after its TTL."""
        timeout_s = self.store.round_trip.extend(self._timings.store_timeout_s)
        with anyio.move_on_after(timeout_s, shield=True), suppress(StoreError):
            await self.index.release(name)

    async def finish(self, task_id: str) -> None:
        """Release the payloads of a task whose result was recorded before they were stored. Errors are ignored."""
        with anyio.move_on_after(self.store.round_trip.extend(self._timings.store_timeout_s)), suppress(StoreError):
            await self.index.finish(task_id)

    async def report(self, error: Exception) -> None:
        """Record an error for `fogactors status`, if the store is available."""
        with anyio.move_on_after(self.store.round_trip.extend(self._timings.store_timeout_s)), suppress(StoreError):
            await self.index.report(str(error))

    def _ttl_s(self, holder: Holder) -> float:
        return holder.delay_s + (self.config.max_age_s if holder.ttl_s is None else holder.ttl_s)

    @asynccontextmanager
    async def _lease(self, holder: Holder) -> AsyncGenerator[Holder]:
        """Yield a holder that keeps payloads during their upload, and that expires soon if this process dies."""
        lease = Holder(f"upload {random_hex(8)}", holder.kind, ttl_s=self._timings.payload_lease_s)

        async def renew() -> None:
            while True:
                await anyio.sleep(self._timings.payload_lease_s / 4)
                await self.renew((), lease)

        try:
            async with running(renew):
                yield lease
        finally:
            await self.release(lease.name)

    async def _upload(self, reference: Reference, lease: Holder, total: int) -> None:
        async with self._uploading.setdefault(reference.id, asyncio.Lock()):
            if (copy := await self._admit(reference, lease, total)).is_complete:
                return
            backend, (path, hashed) = self.backend(copy.location), await run_local(reference.size, locate, reference)
            size, advance = backend.part_bytes, _progress("upload", reference, 0)

            async def send(number: int) -> None:
                async with self._slots["upload"]:
                    data = await run_local(reference.size, _read_part, path, reference, number, size)
                    await self._retried(partial(backend.write, copy.name, number, reference.size - number * size, data))
                advance(len(data) - CHECKSUM_BYTES)

            await for_each(_numbers(reference, size), send)
            is_intact = await run_local(reference.size, has_content, path, reference, hashed)
            await self._retried(partial(self.index.mark, copy, is_complete=is_intact))
            if not is_intact:
                raise PayloadLost(f"{path} was changed or deleted during its upload")

    async def _admit(self, reference: Reference, lease: Holder, total: int) -> StoredCopy:
        """Start an upload. If memory is short, wait in line for as long as the uploads ahead make progress."""
        start = partial(self.index.start, reference, lease, self._ttl_s(lease), has_url=bool(self.config.url))
        started, kind, line = loop_time(), lease.kind, self._waiting_lines[lease.kind]
        if not line.locked() and isinstance(reply := await start(random_hex(4)), StoredCopy):
            return reply
        # The payloads of events are freed only when they expire, so a long wait would not help an event.
        wait_s = self._timings.payload_wait_s / (20 if kind == "event" else 1)
        async with line:
            while isinstance(reply := await start(random_hex(4)), Shortage):
                if total > reply.largest:
                    text = (
                        f"{format_size(total)} of data ({reference}) exceeds the limit of {format_size(reply.largest)}"
                    )
                    raise MessageTooLarge(f"{text} that the store's memory allows for one message; {ADVICE}")
                if loop_time() >= max(started, self._admitted_at[kind]) + wait_s:
                    text = (
                        f"{kind} payloads have reached their share of the store's memory ({format_size(reply.limit)})"
                    )
                    raise PayloadStoreFull(f"cannot store a payload ({reference}): {text}; {ADVICE}")
                await anyio.sleep(POLL_S + (loop_time() - max(started, self._admitted_at[kind])) / 20)
            self._admitted_at[kind] = loop_time()
            return reply

    async def _retried(self, request: Callable[[], Awaitable[T]]) -> T:
        """Retry a request during a short outage, so that a large transfer does not have to restart."""
        deadline = loop_time() + self._timings.payload_retry_s
        while True:
            try:
                return await request()
            except StoreUnavailable as error:
                if isinstance(error, StoreFull) or loop_time() >= deadline:
                    raise
            await anyio.sleep(self._timings.retry_s)

    # -- downloading

    def pin(self, raw: Raw | bytes) -> dict[Reference, Pin]:
        """Pin cached payloads, as `fetch` does. Raises `LookupError` if any must first be downloaded or verified."""
        cache = local_cache()
        pins = {each: Pin(cache, each.id) for each in self.known(raw)}
        for each in pins:
            if cache.find(each) is None or not (_is_trusted(each) or each.id in self._verified):
                raise LookupError(each)
            with writing(cache.root):
                cache.entry(each.id)
        return pins

    def known(self, raw: Raw | bytes) -> list[Reference]:
        """Return the references in `raw`, and those inside the values that this client has fetched."""
        found = find_references(raw)
        for each in found:  # The loop also visits the references that it appends.
            found += self._verified.get(each.id, ()) if each.kind == "json" else ()
        return list(dict.fromkeys(found))

    async def fetch(self, raw: Raw | bytes) -> dict[Reference, Pin]:
        """Download the payloads that `raw` refers to, and return the pins that keep them in the cache.

        Raises:
            PayloadLost: A payload is missing or corrupt.
            StoreError: The payload store is unavailable or has rejected the request, or the cache is full.
        """
        pins: dict[Reference, Pin] = {}
        await for_each(find_references(raw), partial(self._fetch, pins))
        return pins

    async def _fetch(self, pins: dict[Reference, Pin], reference: Reference) -> None:
        if reference not in pins:
            pins[reference] = Pin(local_cache(), reference.id)
            await for_each(await self._cached(reference), partial(self._fetch, pins))

    async def stream(self, reference: Reference) -> AsyncIterator[memoryview]:
        """Find a payload, and return an iterator over its content that bypasses the cache. See `fetch` for errors."""
        backend = self.backend((copy := await self._find(reference)).location)

        async def parts() -> AsyncIterator[memoryview]:
            for number in _numbers(reference, backend.part_bytes):
                yield _checked(reference, number, backend.part_bytes, await backend.read(copy.name, number))

        return parts()

    async def _cached(self, reference: Reference) -> list[Reference]:
        """Ensure that the cache has an intact copy of a payload. Return the references that the payload contains."""
        cache = local_cache()
        while True:
            with cache.claim(reference.id) as is_claimed:
                if is_claimed:
                    if reference.kind == "file":
                        await run_local(reference.size, reuse_snapshot, reference)
                    nested = await self._verify(reference)
                    return await self._download(reference) if nested is None else nested
            await anyio.sleep(POLL_S)  # This wait is bounded, because the other download has timeouts.

    async def _verify(self, reference: Reference) -> list[Reference] | None:
        """Return the references in a cached payload, or `None` if the cache has no intact copy."""
        cache = local_cache()
        if (path := cache.find(reference)) is None:
            return None
        with writing(cache.root):
            cache.entry(reference.id)
            if not _is_trusted(reference) and reference.id not in self._verified:
                if (nested := await run_local(reference.size, _check_value, path, reference)) is None:
                    return path.unlink()
                if len(self._verified) >= MAX_VERIFIED:
                    self._verified.clear()
                self._verified[reference.id] = nested
        return self._verified[reference.id] if reference.kind == "json" else []

    async def _download(self, reference: Reference) -> list[Reference]:
        cache, copy = local_cache(), await self._find(reference)
        backend = self.backend(copy.location)
        await self.trim(reference.size)
        with writing(cache.root):
            size, draft = backend.part_bytes, cache.entry(reference.id) / "partial"
            draft.touch()
            draft.chmod(0o644)  # An interrupted download may already have sealed it.
            numbers = _numbers(reference, size)
            numbers = numbers[min(draft.stat().st_size // size, len(numbers) - 1) :]
            os.truncate(draft, numbers[0] * size)
        advance, written = (
            _progress("download", reference, numbers[0] * size),
            defaultdict[int, asyncio.Event](asyncio.Event),
        )
        written[numbers[0] - 1].set()

        async def receive(number: int) -> None:
            async with self._slots["download"]:
                part = await self._retried(partial(backend.read, copy.name, number))
                # Parts are written in order, so that the size of the file shows where to resume.
                await written[number - 1].wait()
                with writing(cache.root):
                    await run_local(reference.size, _write_part, draft, reference, number, size, part)
            del written[number - 1]
            written[number].set()
            advance(min(size, reference.size - number * size))

        try:
            await for_each(numbers, receive)
            with writing(cache.root):
                await run_local(reference.size, seal, draft)
                draft.replace(draft.with_name("data"))
            self._verified.pop(reference.id, None)
            if (nested := await self._verify(reference)) is None:
                raise PayloadLost(f"a payload ({reference}) is corrupt: its content does not match its ID")
        except PayloadLost:
            with suppress(StoreError):
                await self.index.mark(copy, is_complete=False)  # Let the next submission of the value repair the copy.
            raise
        return nested

    async def _find(self, reference: Reference) -> StoredCopy:
        """Look up a payload's copy. If the index is unavailable or has lost the entry, search `[payloads] url`."""
        problem: Exception = PayloadLost(f"a payload ({reference}) {MISSING}")
        copy = None
        try:
            copy = await self.index.find(reference.id)
        except StoreUnavailable as error:
            problem = error
        # After a loss of the index, an unfinished upload may hide an older copy.
        if self.config.url and not (copy and (copy.is_complete or not copy.size)):
            for name in await self._external.copies(reference.id):
                if copy is None or name != copy.name:
                    return StoredCopy("url", name)
        if copy is None:
            raise problem
        return copy

    @property
    def is_cache_over_budget(self) -> bool:
        """True if this client has added more to the cache than its budget allows."""
        return self.config.cache_mb << 20 < self._cache_bytes < math.inf

    async def trim(self, added: int = 0) -> None:
        """Count `added` bytes toward the cache, and remove old entries if it may exceed its budget."""
        budget = self.config.cache_mb << 20
        self._cache_bytes += added
        self._untrimmed_bytes += added
        if self._cache_bytes > budget or self._untrimmed_bytes > budget // 16:
            self._cache_bytes = self._untrimmed_bytes = 0
            size = await run_local(math.inf, local_cache().trim, max(0, budget * 7 // 8 - added))
            self._cache_bytes += added + min(size, budget)


@asynccontextmanager
async def running(work: Callable[[], Coroutine[Any, Any, None]]) -> AsyncGenerator[None]:
    """Run a coroutine function for the duration of the `with` block."""
    with _unwrapped():
        async with anyio.create_task_group() as group:
            group.start_soon(work)
            yield
            group.cancel_scope.cancel()


@contextmanager
def _unwrapped() -> Generator[None]:
    """Raise the first exception of an exception group instead of the group."""
    try:
        yield
    except ExceptionGroup as group:
        error = group.exceptions[0]
        raise error from error.__cause__


async def for_each(items: Sequence[T], handle: Callable[[T], Awaitable[None]]) -> None:
    """Handle items in order, `PARALLEL` at a time."""
    pending = iter(items)

    async def work() -> None:
        for item in pending:
            await handle(item)

    with _unwrapped():
        async with anyio.create_task_group() as group:
            for _ in items[:PARALLEL]:
                group.start_soon(work)


def _numbers(reference: Reference, part_bytes: int) -> range:
    return range(max(1, math.ceil(reference.size / part_bytes)))


def _progress(direction: Literal["upload", "download"], reference: Reference, done: int) -> Callable[[int], None]:
    report = _observer.get()

    def advance(size: int) -> None:
        nonlocal done
        done += size
        if report is not None:
            report(Transfer(direction, reference.id, reference.name, done, reference.size))

    return advance


def _checksum(reference: Reference, number: int, data: bytes | memoryview) -> bytes:
    """Return a part's checksum. It includes the payload ID and the part number, so it also detects a misplaced part."""
    return zlib.crc32(data, zlib.crc32(f"{reference.id} {number}".encode())).to_bytes(CHECKSUM_BYTES)


def _read_part(path: Path, reference: Reference, number: int, part_bytes: int) -> bytearray:
    part = bytearray(min(part_bytes, reference.size - number * part_bytes) + CHECKSUM_BYTES)
    try:
        with path.open("rb") as stream:
            stream.seek(number * part_bytes)
            stream.readinto(data := memoryview(part)[:-CHECKSUM_BYTES])
    except OSError as error:
        raise PayloadLost(f"cannot read {path} for its upload: {error.strerror}") from error
    part[-CHECKSUM_BYTES:] = _checksum(reference, number, data)
    return part


def _checked(reference: Reference, number: int, part_bytes: int, part: bytes | None) -> memoryview:
    """Return the data of a part. Raises `PayloadLost` if the part is missing or corrupt."""
    if part is None:
        raise PayloadLost(f"a payload ({reference}) {MISSING}")
    data, checksum = memoryview(part)[:-CHECKSUM_BYTES], bytes(memoryview(part)[-CHECKSUM_BYTES:])
    if checksum != _checksum(reference, number, data) or len(data) != min(
        part_bytes, reference.size - number * part_bytes
    ):
        raise PayloadLost(f"a payload ({reference}) is corrupt: part {number} does not match its checksum")
    return data


def _write_part(path: Path, reference: Reference, number: int, part_bytes: int, part: bytes | None) -> None:
    start, data = number * part_bytes, _checked(reference, number, part_bytes, part)
    with path.open("r+b") as stream:
        stream.seek(start)
        stream.write(data)


def _is_trusted(reference: Reference) -> bool:
    """Return whether a payload is too large to hash again. Its parts have checksums, and its cached copy is sealed."""
    return reference.kind == "file" and reference.size > REHASHED_BYTES


def _check_value(path: Path, reference: Reference) -> list[Reference] | None:
    data = path.read_bytes()
    if content_id(data) != reference.id:
        return None
    return find_references(data) if reference.kind == "json" else []
