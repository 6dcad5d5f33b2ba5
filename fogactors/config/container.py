"""The memory of the container that this process runs in, and the part of it that tasks get."""

from __future__ import annotations

from pathlib import Path, PurePosixPath
from typing import Final

OWN_MB: Final = 192
"""MiB that an executor's container needs beside its running tasks: some 80 for the executor itself, and the rest for
worker processes that wait for their next task and for files in /tmp."""

_NO_LIMIT: Final = 1 << 60


def task_memory_mb(asked_mb: int, limit_mb: int | None) -> int:
    """Return the MiB that the running tasks of this process share; 0: what their tiers have.

    Args:
        asked_mb: `[node] memory_mb`; 0: not set.
        limit_mb: what the container has; `None`: no limit.
    """
    if limit_mb is None:
        return asked_mb
    free_mb = limit_mb - min(OWN_MB, limit_mb // 4)  # a small container is one for small tasks
    return min(asked_mb or free_mb, free_mb)


def low_memory_warning(largest: str, largest_mb: int, limit_mb: int | None) -> str:
    """Return what to tell the operator of a container with less memory than a tier needs; empty: it has enough.

    Args:
        largest: the largest tier that this process serves.
        largest_mb: `[tiers.<largest>] memory_mb`.
        limit_mb: what the container has; `None`: no limit.
    """
    free_mb = task_memory_mb(0, limit_mb)
    if limit_mb is None or free_mb >= largest_mb:
        return ""
    return (
        f"the container's {limit_mb} MiB of memory leave {free_mb} MiB to tasks, less than [tiers.{largest}] memory_mb "
        f"= {largest_mb}: fewer tasks run at once, and none gets more; give the container {largest_mb + OWN_MB} MiB"
    )


def memory_limit_mb(root: Path = Path("/")) -> int | None:
    """Return the smallest memory limit of the control groups that this process is in, in MiB; `None`: there is none.

    Args:
        root: where `proc` and `sys` are.
    """
    limits = [limit for file in _files(root) if (limit := _limit(file)) is not None]
    return min(limits) >> 20 if limits else None


def _files(root: Path) -> list[Path]:
    """Return the files with a limit of this process's memory group and of all around it, whether they exist or not."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:  # not Linux
        return []
    files: list[Path] = []
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers == "":
            top, name = root / "sys/fs/cgroup", "memory.max"
        elif "memory" in controllers.split(","):
            top, name = root / "sys/fs/cgroup/memory", "memory.limit_in_bytes"
        else:
            continue
        # In a container the path may be the one on the host, which is not there: then the top is the container's group.
        group = PurePosixPath(path.lstrip("/"))
        files += [top / each / name for each in (group, *group.parents)]
    return files


def _limit(file: Path) -> int | None:
    try:
        text = file.read_text().strip()
    except OSError:
        return None
    # No limit is "max" in version 2, and in version 1 a number that no machine has.
    return int(text) if text.isdecimal() and int(text) < _NO_LIMIT else None
