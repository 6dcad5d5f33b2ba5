"""The journal's tables. The last column of each record is a checksum, because SQLite does not detect corrupt values."""

import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final
from zlib import crc32

from msgspec import msgpack

VERSION: Final = 7
"""The version of the data format. Increase it whenever an older release would misread the tables, the saved messages or
the store's keys."""
READABLE_VERSIONS: Final = (VERSION, 6)
"""The versions that can be opened. Releases 0.3 and 0.4 wrote version 6, which differs only in its checksums."""
PAGE_BYTES: Final = 4096

Row = tuple[Any, ...]

_DAMAGE_CODES: Final = ("SQLITE_CORRUPT", "SQLITE_NOTADB", "SQLITE_ERROR", "SQLITE_IOERR_CORRUPTFS")
_READ_CODES: Final = ("SQLITE_IOERR_READ", "SQLITE_IOERR_SHORT_READ")
_encode: Final = msgpack.Encoder().encode


class DamageError(Exception):
    """An error raised when a record is missing from the database or does not match its checksum."""


def is_damage(error: BaseException) -> bool:
    """Return whether an error means that the file is damaged, as opposed to locked, read-only or on a full disk."""
    if isinstance(error, sqlite3.DatabaseError) and not isinstance(error, sqlite3.ProgrammingError):
        # Python raises an error without a code if text is not valid UTF-8.
        return getattr(error, "sqlite_errorname", "SQLITE_ERROR").startswith(_DAMAGE_CODES + _READ_CODES)
    return isinstance(error, DamageError | UnicodeDecodeError)


class JournalTable:
    """A table of the journal.

    Args:
        name: The name of the table.
        root: The number of its root page. SQLite assigns the root pages in the order of creation, and never moves them.
        columns: The column definitions, without the checksum. Only an integer primary key has a type, so that SQLite
            stores each value unchanged.
        key: The columns of the primary key, unless the first column is an integer primary key.
    """

    def __init__(self, name: str, root: int, columns: Sequence[str], key: str = "") -> None:
        self.name = name
        self.root = root
        self.has_rowid = not key
        ending = f", PRIMARY KEY ({key})) WITHOUT ROWID" if key else ")"
        self.definition = f"CREATE TABLE {name} ({', '.join(columns)}, checksum{ending}"
        self._insert = f"INSERT OR REPLACE INTO {name} VALUES ({'?, ' * len(columns)}?)"  # noqa: S608
        self._columns = ", ".join(column.split()[0] for column in columns)
        self._seeds = [crc32(f"{name} {version}".encode()) for version in READABLE_VERSIONS]

    def checksum(self, row: Row) -> int:
        """Return the checksum of a record's values. It differs between tables and between format versions."""
        return crc32(_encode(row), self._seeds[0])

    def is_intact(self, row: Row, checksum: object) -> bool:
        """Return whether a record has the checksum of a readable version."""
        return checksum == self.checksum(row) or any(checksum == crc32(_encode(row), seed) for seed in self._seeds[1:])

    def renew_checksums(self, connection: sqlite3.Connection) -> None:
        """Give every record the checksum of the current version. The records must have been verified."""
        connection.create_function("current_checksum", -1, lambda *row: self.checksum(row))
        connection.execute(f"UPDATE {self.name} SET checksum = current_checksum({self._columns})")  # noqa: S608

    def insert(self, connection: sqlite3.Connection, rows: Iterable[Row]) -> None:
        """Insert or replace records."""
        connection.executemany(self._insert, ((*row, self.checksum(row)) for row in rows))

    def select(self, connection: sqlite3.Connection, where: str = "1", *parameters: object) -> Iterator[Row]:
        """Yield the matching records, without their checksums. Raises `DamageError` and `sqlite3.Error`."""
        for row in connection.execute(f"SELECT * FROM {self.name} WHERE {where}", parameters):  # noqa: S608
            values = row[:-1]
            if not self.is_intact(values, row[-1]):
                raise DamageError(f"a record in the table {self.name} does not match its checksum")
            yield values


MESSAGES: Final = JournalTable(
    "messages", 3, ("id INTEGER PRIMARY KEY", "queue", "seq", "expires", "record", "priority")
)
DELIVERED: Final = JournalTable("delivered", 4, ("id INTEGER PRIMARY KEY", "returns"))
ENTRIES: Final = JournalTable("entries", 5, ("kind", "key", "expires", "value"), key="kind, key")
HISTORY: Final = JournalTable("history", 6, ("position INTEGER PRIMARY KEY", "chunk"))
"""History has a separate table, because its large values would slow down the `entries` table."""
TABLES: Final = (MESSAGES, DELIVERED, ENTRIES, HISTORY)
