"""Read the intact records of a damaged database.

SQLite stops at the first damaged page of a table, and Python's `sqlite3` module does not include its recovery
extension. This module therefore reads the pages itself, as specified in https://www.sqlite.org/fileformat2.html. It
accepts a record only if its checksum matches.

A table is a b-tree. Walking it yields the records in key order, so the keys of lost records lie between their intact
neighbors. If the walk finds damage, all other pages are searched too, because the damaged page may have had children.
This search cannot restore deleted records from free pages, because the journal sets `secure_delete`.
"""

import os
import sqlite3
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from msgspec import Struct

from fogactors.embedded.journal import redo
from fogactors.embedded.journal.records import ENTRIES, PAGE_BYTES, TABLES, JournalTable, Row

Key = tuple[str, str]
FIRST_KEY: Final[Key] = ("", "")
LAST_KEY: Final[Key] = ("\uffff", "")

_WAL_HEADER: Final = 32
_FRAME_HEADER: Final = 24
_WAL_MAGIC: Final = b"\x37\x7f\x06"
_INDEX_INTERIOR = 2
_TABLE_INTERIOR = 5
_INDEX_LEAF = 10
_TABLE_LEAF = 13
_TABLE_PAGES: Final = (_TABLE_INTERIOR, _TABLE_LEAF)
_INDEX_PAGES: Final = (_INDEX_INTERIOR, _INDEX_LEAF)
_POINTER_BYTES: Final = 4
"""The size of the number of a child page or an overflow page."""
_MAX_DEPTH: Final = 20
_MALFORMED: Final = (ValueError, LookupError, struct.error)


class Loss(Struct, frozen=True):
    """The result of salvaging a database.

    Attributes:
        file: The name under which the damaged database is kept.
        kept: The number of salvaged records, by table.
        gaps: The number of gaps, by table. A gap is one missing record, or one or more missing pages.
        ranges: The kind and key of the intact entries before and after each gap in `entries`.
        is_stale: Whether the write-ahead log or the redo log was damaged, so that any record may be outdated.
    """

    file: str
    kept: dict[str, int]
    gaps: dict[str, int]
    ranges: list[tuple[Key, Key]]
    is_stale: bool = False

    def may_include(self, kind: str, *, is_prefix: bool = False) -> bool:
        """Return whether entries of a kind, or of any kind with that prefix, may have been lost."""
        last = kind + LAST_KEY[0] if is_prefix else kind
        return self.is_stale or any(after[0] <= last and kind <= before[0] for after, before in self.ranges)


@dataclass(slots=True)
class WriteAheadLog:
    """The committed pages in a database's write-ahead log.

    Attributes:
        pages: The latest content of each page, by number.
        page_count: The size of the database after the last commit, in pages, or 0 if the log has no commit.
        is_damaged: Whether a damaged frame is followed by later transactions. SQLite would silently discard them,
            because it cannot distinguish the damage from a write that was interrupted by a power failure.
    """

    pages: dict[int, bytes] = field(default_factory=dict[int, bytes])
    page_count: int = 0
    is_damaged: bool = False

    @classmethod
    def of(cls, database: Path) -> WriteAheadLog:
        """Read the log of a database. A database that was closed normally has no log."""
        return cls._parse(read_file(Path(f"{database}-wal"))[0])

    @classmethod
    def _parse(cls, data: bytes) -> WriteAheadLog:
        frame_bytes = _FRAME_HEADER + PAGE_BYTES
        starts = range(_WAL_HEADER, len(data) - frame_bytes + 1, frame_bytes)
        byte_order = ">" if data[3:4] == b"\x83" else "<"
        is_intact = data.startswith(_WAL_MAGIC) and _wal_checksum(data[:24], bytes(8), byte_order) == data[24:32]
        # The salt distinguishes the current frames from those of an earlier use of the file.
        if is_intact:
            salt = data[16:24]
        else:
            salt = data[_WAL_HEADER + frame_bytes :][8:16]

        log = cls()
        checksum = data[24:32]
        pending: dict[int, bytes] = {}
        doubtful: list[tuple[dict[int, bytes], int]] = []
        for start in starts:
            header = data[start : start + _FRAME_HEADER]
            page = data[start + _FRAME_HEADER : start + frame_bytes]
            if header[8:16] != salt:
                is_intact = False
                continue
            is_intact = is_intact and _wal_checksum(header[:8] + page, checksum, byte_order) == header[16:]
            checksum = header[16:]
            page_count = int.from_bytes(header[4:8])
            pending[int.from_bytes(header[:4])] = page
            if page_count:  # This frame ends a transaction.
                doubtful.append((pending, page_count))
                pending = {}
                log.is_damaged |= len(doubtful) > 1  # Only the last transaction can have been interrupted.
                while doubtful and (is_intact or log.is_damaged):
                    pages, log.page_count = doubtful.pop(0)
                    log.pages |= pages
        return log


def _wal_checksum(data: bytes, previous: bytes, byte_order: str) -> bytes:
    first, second = struct.unpack(">II", previous)
    for even, odd in struct.iter_unpack(f"{byte_order}II", data.ljust(8, b"\0")[: max(8, len(data) // 8 * 8)]):
        first = (first + even + second) & 0xFFFF_FFFF
        second = (second + odd + first) & 0xFFFF_FFFF
    return struct.pack(">II", first, second)


def read_file(path: Path) -> tuple[bytes, bool]:
    """Return a file's content, with zeros for unreadable blocks, and whether all blocks were readable."""
    try:
        return path.read_bytes(), True
    except FileNotFoundError:
        return b"", True
    except OSError:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            blocks = [_read_block(file.fileno(), offset) for offset in range(0, size, PAGE_BYTES)]
        return b"".join(blocks)[:size], False


def _read_block(descriptor: int, offset: int) -> bytes:
    """Return one block of a file. Missing or unreadable bytes are returned as zeros."""
    with suppress(OSError):
        return os.pread(descriptor, PAGE_BYTES, offset).ljust(PAGE_BYTES, b"\0")
    return bytes(PAGE_BYTES)


def salvage(source: Path, target: sqlite3.Connection, kept_as: str) -> Loss:
    """Insert the intact records of a damaged database into an empty one."""
    log = WriteAheadLog.of(source)
    gaps: dict[str, int] = {}
    ranges: list[tuple[Key, Key]] = []
    with source.open("rb") as file:
        for table in TABLES:
            reader = _TableReader(table, file.fileno(), log)
            table.insert(target, reader.rows())
            if reader.gaps:
                gaps[table.name] = len(reader.gaps)
            if table is ENTRIES:
                ranges += [(after or FIRST_KEY, before or LAST_KEY) for after, before in reader.gaps]

    _, changes, salvaged, is_damaged = redo.recover(*read_file(Path(f"{source}{redo.SUFFIX}")), target)
    for later in salvaged:
        changes.merge(later)
    changes.write(target)

    kept: dict[str, int] = {}
    for table in TABLES:
        kept[table.name] = target.execute(f"SELECT count(*) FROM {table.name}").fetchone()[0]  # noqa: S608
    return Loss(kept_as, kept, gaps, ranges, log.is_damaged or is_damaged)


class _TableReader:
    """A reader of one table's pages.

    Attributes:
        gaps: The first two values of the intact records before and after each gap, or `None` at an end of the table.
    """

    def __init__(self, table: JournalTable, descriptor: int, log: WriteAheadLog) -> None:
        self.gaps: list[tuple[Any, Any]] = []
        self._table = table
        self._descriptor = descriptor
        self._log = log
        self._page_count = log.page_count or os.fstat(descriptor).st_size // PAGE_BYTES
        self._visited: set[int] = set()

    def rows(self) -> Iterator[Row]:
        """Yield the intact records, and fill `gaps`."""
        previous = None
        is_in_gap = False
        for row in self._walk(self._table.root, 0):
            if row is not None:
                if is_in_gap:
                    self.gaps.append((previous, row[:2]))
                previous = row[:2]
                yield row
            is_in_gap = row is None
        if is_in_gap:
            self.gaps.append((previous, None))
        if not self.gaps:
            return

        # A damaged page may have had children, which the walk has not reached.
        for number in range(1, self._page_count + 1):
            if number not in self._visited:
                yield from (content for content in self._contents(number) if isinstance(content, tuple))

    def _walk(self, number: int, depth: int) -> Iterator[Row | None]:
        """Yield the records of a subtree in key order, and `None` wherever records may be missing."""
        if number in self._visited or depth > _MAX_DEPTH:
            yield None
            return
        self._visited.add(number)
        for content in self._contents(number):
            if isinstance(content, int):
                yield from self._walk(content, depth + 1)
            else:
                yield content

    def _page(self, number: int) -> bytes:
        if not 0 < number <= self._page_count:
            return bytes(PAGE_BYTES)
        return self._log.pages.get(number) or _read_block(self._descriptor, (number - 1) * PAGE_BYTES)

    def _contents(self, number: int) -> list[Row | int | None]:
        """Return a page's records and child page numbers in key order, with `None` for each unreadable part."""
        page = self._page(number)
        kinds = _TABLE_PAGES if self._table.has_rowid else _INDEX_PAGES
        kind, first_free, count, content_start, fragments, last_child = struct.unpack_from(">BHHHBI", page)
        if kind not in kinds:
            return [None]

        is_interior = kind in (_TABLE_INTERIOR, _INDEX_INTERIOR)
        header_bytes = 12 if is_interior else 8
        contents: list[Row | int | None] = []
        sizes: dict[int, int] = {}
        for pointer in range(header_bytes, PAGE_BYTES, 2)[:count]:
            start = int.from_bytes(page[pointer : pointer + 2])
            offset = start
            try:
                if is_interior:
                    offset += _POINTER_BYTES
                    contents.append(int.from_bytes(page[start:offset]))
                if kind == _TABLE_INTERIOR:
                    _, end = _varint(page, offset)
                else:
                    row, end = self._cell(page, offset)
                    contents.append(row)
                sizes[start] = end - start
            except _MALFORMED:
                contents.append(None)
        if is_interior:
            contents.append(last_child)

        while first_free and first_free not in sizes and first_free <= PAGE_BYTES - 4:
            block = first_free
            first_free, sizes[block] = struct.unpack_from(">HH", page, block)
        # Bytes that belong neither to a cell nor to the free space may hold cells that the header no longer lists.
        is_complete = sum(sizes.values()) + fragments == PAGE_BYTES - content_start
        if is_complete:
            return contents
        with_gaps: list[Row | int | None] = [None]
        for content in contents:
            with_gaps += [content, None]
        return with_gaps

    def _cell(self, page: bytes, offset: int) -> tuple[Row | None, int]:
        """Return the record in a cell, or `None` if it is damaged, and the offset at which the cell ends."""
        size, offset = _varint(page, offset)
        rowid = None
        if self._table.has_rowid:
            rowid, offset = _varint(page, offset)

        local_size = self._local_size(size)
        end = offset + local_size
        payload = bytearray(page[offset:end])
        next_page = 0
        if local_size < size:
            next_page = int.from_bytes(page[end : end + _POINTER_BYTES])
            end += _POINTER_BYTES

        seen: set[int] = set()
        while next_page and next_page not in seen and len(payload) < size:
            seen.add(next_page)
            overflow = self._page(next_page)
            next_page = int.from_bytes(overflow[:_POINTER_BYTES])
            payload += overflow[_POINTER_BYTES:]

        with suppress(*_MALFORMED):
            *values, checksum = _values(bytes(payload[:size]))
            if rowid is None:
                row = tuple(values)
            else:
                row = (rowid, *values[1:])
            if self._table.is_intact(row, checksum):
                return row, end
        return None, end

    def _local_size(self, size: int) -> int:
        """Return how many bytes of a record are stored in its cell, rather than on overflow pages.

        The formulas are from section 1.6 of SQLite's file format specification.
        """
        if self._table.has_rowid:
            most = PAGE_BYTES - 35
        else:
            most = (PAGE_BYTES - 12) * 64 // 255 - 23
        if size <= most:
            return size
        least = (PAGE_BYTES - 12) * 32 // 255 - 23
        preferred = least + (size - least) % (PAGE_BYTES - _POINTER_BYTES)
        return preferred if preferred <= most else least


def _varint(data: bytes, start: int) -> tuple[int, int]:
    """Return a variable-length integer, and the offset at which it ends."""
    value = 0
    for offset in range(start, start + 8):
        value = value << 7 | data[offset] & 0x7F
        if data[offset] < 0x80:
            return value, offset + 1
    return value << 8 | data[start + 8], start + 9


def _values(record: bytes) -> Iterator[object]:
    """Yield the values of a record. Its header specifies each value's type and size as a *serial type*."""
    header_end, offset = _varint(record, 0)
    start = header_end
    while offset < header_end:
        serial, offset = _varint(record, offset)
        if serial >= 12:
            size = (serial - 12) // 2
        else:
            size = (0, 1, 2, 3, 4, 6, 8, 8, 0, 0)[serial]
        data = record[start : start + size]
        start += size
        if serial >= 12:  # Odd types are text, and even types are blobs.
            yield data.decode() if serial % 2 else data
        elif serial == 7:
            yield struct.unpack(">d", data)[0]
        elif size:
            yield int.from_bytes(data, signed=True)
        else:
            yield {0: None, 8: 0, 9: 1}[serial]
