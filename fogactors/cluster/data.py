"""A node's data directory, and what in it must survive a crash of the sentinel: three marks and a number.

- `joining`: the node is about to become a member; the mark names the node that it joins.
- `growing`: the node is a member, but its queues do not have their replicas on it yet.
- `recover`: a person has decided that this data is what is left of the cluster; the mark names the nodes given up.

The number is the data's incarnation. It moves with the data.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal

from fogactors.errors import FogError

Mark = Literal["joining", "growing", "recover"]

ARCHIVE: Final = "fog-aside"
"""The folder for data that no cluster can use. It is kept until the next time, so that people can look at it."""


class DataError(FogError):
    """The data directory cannot be read or written."""


def private_file(path: Path, text: str) -> None:
    """Write a file that only the server's account can read: the owner of its folder. Raises `OSError`."""
    path.unlink(missing_ok=True)
    path.touch(mode=0o600)
    path.write_text(text, encoding="utf-8")
    path.chmod(0o400)
    if os.geteuid() == 0:  # the server's account may be another
        owner = path.parent.stat()
        os.chown(path, owner.st_uid, owner.st_gid)


@contextmanager
def _data_errors() -> Generator[None]:
    try:
        yield
    except OSError as error:
        text = f"[cluster] data_dir: {error.strerror or error}: {error.filename}; it must be ours to write to"
        raise DataError(text) from error


class DataDir:
    """The data of one node, below `base`. Methods raise `DataError`."""

    def __init__(self, base: Path, node: str) -> None:
        self._base = base
        self._node = node
        self._own = base / node
        self._number = base / f"{node}.incarnation"

    @_data_errors()
    def state(self) -> Literal["blank", "joining", "kept"]:
        self._base.mkdir(parents=True, exist_ok=True)
        if not self._own.is_dir() or not any(self._own.iterdir()):
            return "blank"
        return "joining" if self.marked("joining") else "kept"

    def has_khepri(self) -> bool:
        """Return whether the node's metadata store is Khepri: RabbitMQ lists the feature beside the data."""
        return "khepri_db" in _read(self._base / f"{self._node}-feature_flags")

    def marked(self, mark: Mark) -> bool:
        return self._mark(mark).exists()

    def named(self, mark: Mark) -> tuple[str, ...]:
        """Return the nodes that the mark names; none if there is no such mark."""
        return tuple(_read(self._mark(mark)).split())

    def mark(self, mark: Mark, *nodes: str) -> None:
        """Write a mark that names `nodes`. It is on the disk when this returns: after a power cut a node that has just
        begun must not look like one with data."""
        self._write(self._mark(mark), "\n".join(nodes))

    @_data_errors()
    def unmark(self, mark: Mark) -> None:
        """Remove a mark. It is gone from the disk when this returns: after a power cut a node with data must not look
        like one that has just begun."""
        self._mark(mark).unlink(missing_ok=True)
        self._sync()

    def incarnation(self) -> int:
        """Return the number of the data; 0: there is none, or none that can be read."""
        text = _read(self._number).strip()
        return int(text) if text.isdecimal() else 0

    def set_incarnation(self, incarnation: int) -> None:
        """Give the data a new number. It is on the disk when this returns."""
        self._write(self._number, f"{incarnation}\n")

    @_data_errors()
    def archive(self) -> None:
        """Make the node blank. Its data is renamed, not removed: that takes no time, and a person can undo it until the
        next time. Only the plan may decide this."""
        aside = self._base / ARCHIVE
        shutil.rmtree(aside, ignore_errors=True)
        aside.mkdir(parents=True)
        for path in self._files():
            path.rename(aside / path.name)

    @_data_errors()
    def clear_joining(self) -> None:
        """Remove the data of an interrupted join. Without the mark `joining` nothing is removed."""
        if self.marked("joining"):
            for path in self._files():
                shutil.rmtree(path) if path.is_dir() else path.unlink()

    def _files(self) -> list[Path]:
        """Return the node's folder, and what RabbitMQ and we store beside it."""
        endings = ("", "-feature_flags", "-plugins-expand", ".pid", ".incarnation")
        return [path for ending in endings if (path := self._base / f"{self._node}{ending}").exists()]

    @_data_errors()
    def _write(self, path: Path, text: str) -> None:
        """Replace a file as a whole, and return when it is on the disk."""
        self._base.mkdir(parents=True, exist_ok=True)
        fresh = path.with_name(f"{path.name}.new")
        with fresh.open("w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        fresh.rename(path)
        self._sync()

    def _sync(self) -> None:
        folder = os.open(self._base, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)

    def _mark(self, mark: Mark) -> Path:
        return self._base / f"fog-{mark}"


def _read(path: Path) -> str:
    """Return the text of a file; empty if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8")
    except (OSError, UnicodeError):
        return ""
