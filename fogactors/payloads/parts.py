"""The parts in which a payload is transferred: their sizes and checksums, and the reports of their progress."""

import math
import os
import zlib
from collections.abc import Awaitable, Callable, Generator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Final, Literal

import anyio
from msgspec import Struct

from fogactors.errors import (
    PayloadLost,
)
from fogactors.payloads.backends import CHECKSUM_BYTES
from fogactors.payloads.references import Reference

PARALLEL: Final = 4
"""The number of parts that a client uploads, or downloads, at the same time. This bounds its memory usage."""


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

        with track_transfers(lambda transfer: print(transfer.name, transfer.done, "of", transfer.size)):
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


async def for_each[T](items: Sequence[T], handle: Callable[[T], Awaitable[None]]) -> None:
    """Handle items in order, `PARALLEL` at a time.

    If several items fail, as in an outage, raise only the first error, so that callers can catch it by its class.
    """
    if len(items) <= 1:  # A task group would cost more than the transfer of a small file.
        for item in items:
            await handle(item)
        return
    pending = iter(items)

    async def work() -> None:
        for item in pending:
            await handle(item)

    try:
        async with anyio.create_task_group() as group:
            for _ in items[:PARALLEL]:
                group.start_soon(work)
    except ExceptionGroup as errors:
        first = errors.exceptions[0]
        raise first from first.__cause__


def part_numbers(reference: Reference, part_bytes: int) -> range:
    """Return the numbers of a payload's parts. Even an empty payload has one part."""
    return range(max(1, math.ceil(reference.size / part_bytes)))


def part_size(reference: Reference, number: int, part_bytes: int) -> int:
    """Return the size of a part without its checksum."""
    return min(part_bytes, reference.size - number * part_bytes)


def prepare_draft(draft: Path, reference: Reference, part_bytes: int) -> range:
    """Create a download's file, or keep the whole parts of an earlier one. Return the numbers of the other parts."""
    draft.touch()
    draft.chmod(0o644)  # An interrupted download may already have sealed it.
    numbers = part_numbers(reference, part_bytes)
    kept = min(draft.stat().st_size // part_bytes, len(numbers) - 1)
    os.truncate(draft, kept * part_bytes)
    return numbers[kept:]


def progress_reporter(
    direction: Literal["upload", "download"], reference: Reference, done: int
) -> Callable[[int], None]:
    """Return a function that adds a number of bytes to `done`, and reports the total to `track_transfers`."""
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


def read_part(path: Path, reference: Reference, number: int, part_bytes: int) -> bytearray:
    part = bytearray(part_size(reference, number, part_bytes) + CHECKSUM_BYTES)
    data = memoryview(part)[:-CHECKSUM_BYTES]
    try:
        with path.open("rb") as stream:
            stream.seek(number * part_bytes)
            stream.readinto(data)
    except OSError as error:
        raise PayloadLost(f"cannot read {path} for its upload: {error.strerror}") from error
    part[-CHECKSUM_BYTES:] = _checksum(reference, number, data)
    return part


def verify_part(reference: Reference, number: int, part_bytes: int, part: bytes | None) -> memoryview:
    """Return the data of a part. Raises `PayloadLost` if the part is missing or corrupt."""
    if part is None:
        raise PayloadLost(f"a payload ({reference}) {MISSING}")
    data = memoryview(part)[:-CHECKSUM_BYTES]
    checksum = bytes(memoryview(part)[-CHECKSUM_BYTES:])
    if checksum != _checksum(reference, number, data) or len(data) != part_size(reference, number, part_bytes):
        raise PayloadLost(f"a payload ({reference}) is corrupt: part {number} does not match its checksum")
    return data


def write_part(path: Path, reference: Reference, number: int, part_bytes: int, part: bytes | None) -> None:
    start = number * part_bytes
    data = verify_part(reference, number, part_bytes, part)
    with path.open("r+b") as stream:
        stream.seek(start)
        stream.write(data)


MISSING: Final = (
    "is not in the payload store; it exceeded [payloads] max_age_s, was evicted with its result, "
    "was lost with the store's data, or was sent with a different [payloads] url"
)
