"""File locks and durable renames."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

from fogactors.errors import ConfigError

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None


def lock(file: IO[Any], *, shared: bool = False) -> bool:
    """Acquire a file lock that is held until the file is closed. Return `False` if the file is already locked.

    Raises:
        ConfigError: The platform does not support file locks.
    """
    if fcntl is None:
        raise ConfigError("file locking is required but not supported on this platform; use Linux or macOS")
    try:
        fcntl.flock(file, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def replace_durably(draft: Path, path: Path) -> None:
    """Rename `draft` to `path` so that the change survives a power failure."""
    draft.replace(path)
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        with suppress(OSError):  # Some network file systems cannot sync a directory.
            os.fsync(directory)
    finally:
        os.close(directory)
