"""Lock, open, verify and copy the journal's database.

A new database is written under a temporary name and then renamed. An existing file is therefore never empty or
incomplete unless it is damaged. A damaged database is replaced in the same way, with the records that can be salvaged.
"""

import os
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from fogactors.embedded.journal import redo
from fogactors.embedded.journal.records import (
    ENTRIES,
    PAGE_BYTES,
    READABLE_VERSIONS,
    TABLES,
    VERSION,
    DamageError,
    is_damage,
)
from fogactors.embedded.journal.salvage import WriteAheadLog, read_file, salvage
from fogactors.errors import ConfigError
from fogactors.util.files import lock, replace_durably

NAME: Final = "fogactors.db"
LOSS: Final = "loss"
"""The kind of entry that holds a `Loss` until the store has converted it to a damage report."""


def open_database(path: Path) -> sqlite3.Connection:
    """Open and verify a database. Create it if it is missing, and salvage it if it is damaged. Raises `ConfigError`."""
    try:
        _finish_replacement(path)
        if not path.exists():
            _replace(path)
        try:
            return _connect(path)
        except (sqlite3.Error, DamageError, UnicodeDecodeError) as error:
            if not is_damage(error):
                raise
        _replace(path)
        return _connect(path)
    except (OSError, sqlite3.Error, DamageError) as error:
        raise ConfigError(f"cannot open {path}: {error}") from error


def mark_damaged(path: Path) -> None:
    """Make the next `open_database` salvage the database, even if it cannot reproduce the error."""
    with suppress(OSError):  # The disk may be full or failing, and the caller is already handling an error.
        _sibling(path, "suspect").touch()


def read_redo_log(path: Path) -> tuple[bytes, bool]:
    """Apply `read_file` to a database's redo log. A database that was closed normally has none."""
    return read_file(Path(f"{path}{redo.SUFFIX}"))


def _sibling(path: Path, suffix: str) -> Path:
    return path.with_name(f"{path.name}.{suffix}")


def _connect(path: Path) -> sqlite3.Connection:
    # SQLite would accept a truncated file as a new database.
    if path.stat().st_size < PAGE_BYTES:
        raise DamageError("the database is damaged")
    if _sibling(path, "suspect").exists() or WriteAheadLog.of(path).is_damaged:
        # Salvage would discard every record of another format. `immutable` keeps SQLite from touching the log.
        uri = f"{path.absolute().as_uri()}?immutable=1"
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as connection:
            _check_version(connection, path)
        raise DamageError("the database or its write-ahead log is damaged")

    connection = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
    try:
        version = _check_version(connection, path)
        connection.execute("PRAGMA journal_mode = WAL")
        connection.execute("PRAGMA temp_store = MEMORY")  # A read-only container has no temporary directory.
        connection.execute("PRAGMA secure_delete = ON")  # See `salvage`.
        connection.execute("PRAGMA synchronous = FULL")  # The redo log is overwritten after each transaction.
        connection.execute("PRAGMA fullfsync = ON")  # On macOS, `fsync` leaves the data in the drive's cache.
        _verify(connection)
        if redo.recover(*read_redo_log(path), connection).is_damaged:
            raise DamageError("the redo log is damaged")
        if version != VERSION:
            _upgrade(connection)
        with suppress(sqlite3.OperationalError):  # The disk may be full.
            connection.execute("PRAGMA wal_checkpoint(RESTART)")  # Invalidate the frames of an interrupted commit.
    except BaseException:
        connection.close()
        raise
    return connection


def _verify(connection: sqlite3.Connection) -> None:
    """Read every record. If the database is damaged, raise an error that satisfies `is_damage`."""
    schema = connection.execute("SELECT sql, rootpage FROM sqlite_master ORDER BY rootpage").fetchall()
    if schema != [(table.definition, table.root) for table in TABLES]:
        raise DamageError("the database has an unexpected schema")
    problem = connection.execute("PRAGMA quick_check(1)").fetchone()[0]
    if problem != "ok":
        raise DamageError(problem)
    for table in TABLES:
        for _ in table.select(connection):  # Reading a record verifies its checksum.
            pass


def _upgrade(connection: sqlite3.Connection) -> None:
    """Convert a verified database to the current version, in one transaction.

    Changing only the header would not lock out an older release, which would take the new header for damage.
    """
    with connection:
        connection.execute("BEGIN")
        for table in TABLES:
            table.renew_checksums(connection)
        connection.execute(f"PRAGMA user_version = {VERSION}")
    connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")  # The log is now as large as the database.


def _check_version(connection: sqlite3.Connection, path: Path) -> int:
    """Return the version of a database. Raises `ConfigError` if it is not readable."""
    version = connection.execute("PRAGMA user_version").fetchone()[0]
    if version in READABLE_VERSIONS:
        return version
    is_ours = version == 0
    with suppress(sqlite3.Error, DamageError):  # A checksum proves the version, even if the header is damaged.
        is_ours = is_ours or any(next(table.select(connection), None) for table in TABLES)
    if is_ours:
        raise DamageError("the database header is damaged")
    age = "older" if version < VERSION else "newer"
    raise ConfigError(
        f"{path} has data format {version}, but this version of fogactors requires format {VERSION}; "
        f"open it with the {age} version of fogactors that wrote it, "
        "or use another directory"
    )


def _replace(path: Path) -> None:
    """Write a new database with the intact records of the old database, if it exists."""
    draft = _sibling(path, "draft")
    draft.unlink(missing_ok=True)
    draft.touch(mode=0o600)  # Task arguments and results may be sensitive.
    try:
        with closing(sqlite3.connect(draft, isolation_level=None)) as connection:
            connection.executescript(
                f"PRAGMA page_size = {PAGE_BYTES}; PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = OFF; "
                "PRAGMA secure_delete = ON; PRAGMA fullfsync = ON; PRAGMA temp_store = MEMORY; "
                f"BEGIN; PRAGMA user_version = {VERSION}; {'; '.join(table.definition for table in TABLES)}"
            )
            kept_as = _unused_name(path)
            if path.exists():
                loss = salvage(path, connection, kept_as.name)
                ENTRIES.insert(connection, [(LOSS, loss.file, None, msgspec.json.encode(loss))])
            connection.execute("COMMIT")
    except BaseException:
        draft.unlink(missing_ok=True)
        raise
    replace_durably(draft, _sibling(path, f"replaces{kept_as.suffix}"))
    _finish_replacement(path)


def _unused_name(path: Path) -> Path:
    stamp = time.strftime("%Y%m%dT%H%M%S")
    name = _sibling(path, f"damaged-{stamp}")
    number = 0
    while name.exists():
        number += 1
        name = _sibling(path, f"damaged-{stamp}-{number}")
    return name


def _finish_replacement(path: Path) -> None:
    """Rename the old database, and move its replacement into place. This also completes an interrupted replacement."""
    for replacement in path.parent.glob(f"{path.name}.replaces.*"):
        for ending in ("-wal", "-shm", redo.SUFFIX, ""):
            with suppress(FileNotFoundError):
                replace_durably(Path(f"{path}{ending}"), Path(f"{path}{replacement.suffix}{ending}"))
        _sibling(path, "suspect").unlink(missing_ok=True)
        replace_durably(replacement, path)


def copy(folder: Path, target: Path) -> int:
    """Copy the journal to another directory, verify the copy, and return its size in bytes. The journal may be in use.

    Raises:
        ConfigError: The source journal is missing, is damaged or has another format, or the target already has a
            journal or is not writable.
    """
    source = folder / NAME
    copied = target / NAME
    if not source.is_file():
        raise ConfigError(f"{folder} has no journal; specify a directory used by `fogactors up --data`")
    if copied.exists():
        raise ConfigError(f"{target} already contains a journal; specify a new directory", code="duplicate")

    try:
        target.mkdir(mode=0o700, parents=True, exist_ok=True)
        os.close(os.open(copied, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600))
        with closing(sqlite3.connect(source)) as old, closing(sqlite3.connect(copied)) as new:
            if _check_version(old, source) != VERSION:  # The copy must stay usable for a rollback.
                raise ConfigError("an older version of fogactors wrote it; create the backup with that version")
            log = read_redo_log(source)  # If the log is applied in the meantime, the backup includes its changes.
            old.backup(new)
            _verify(new)
            recovered = redo.recover(*log, new)
            # A log that was being written while it was read can appear damaged once.
            if recovered.is_damaged and redo.recover(*read_redo_log(source), old).is_damaged:
                raise DamageError("the redo log is damaged")
            with new:
                recovered.changes.write(new)
    except (OSError, sqlite3.Error, DamageError, UnicodeDecodeError, ConfigError) as error:
        copied.unlink(missing_ok=True)
        problem = str(error)
        if is_damage(error):
            problem = "the source is damaged; restart `fogactors up` to salvage its data"
        raise ConfigError(f"cannot copy {folder} to {target}: {problem}") from error
    return copied.stat().st_size


def lock_directory(folder: Path) -> Any:
    """Lock the data directory until the returned file is closed. Raises `ConfigError`."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        file = os.fdopen(os.open(folder / "lock", os.O_RDWR | os.O_CREAT, 0o600), "r+")
    except OSError as error:
        raise ConfigError(f"{folder} cannot be used as a data directory: {error.strerror}") from error
    if not lock(file):
        owner = file.read() or "(unknown)"
        file.close()
        raise ConfigError(f"{folder} is in use by process {owner}, probably `fogactors up`; stop it", code="in_use")
    file.truncate(0)
    file.write(str(os.getpid()))
    file.flush()
    return file
