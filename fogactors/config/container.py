"""The memory limit of this process's container, and the share of it that is available to tasks."""

from __future__ import annotations

from pathlib import Path, PurePosixPath
from typing import Final

OWN_MB: Final = 192
"""The memory in MiB that an executor's container needs in addition to the memory for running tasks.

The executor itself uses about 80 MiB. The rest is reserved for idle worker processes and files in /tmp.
"""

_NO_LIMIT: Final = 1 << 60


def task_memory_mb(asked_mb: int, limit_mb: int | None) -> int:
    """Return the total memory limit in MiB for this process's running tasks, or 0 if only per-tier limits apply.

    Args:
        asked_mb: The value of `[node] memory_mb`, or 0 if it is not set.
        limit_mb: The container's memory limit, or `None` if it has no limit.
    """
    if limit_mb is None:
        return asked_mb
    # Reserve less memory in a small container, since its tasks are small too.
    free_mb = limit_mb - min(OWN_MB, limit_mb // 4)
    return min(asked_mb or free_mb, free_mb)


def low_memory_warning(largest: str, largest_mb: int, limit_mb: int | None) -> str:
    """Return a warning if the container has less memory than a tier needs, or an empty string otherwise.

    Args:
        largest: The largest tier that this process serves.
        largest_mb: The value of `[tiers.<largest>] memory_mb`.
        limit_mb: The container's memory limit, or `None` if it has no limit.
    """
    free_mb = task_memory_mb(0, limit_mb)
    if limit_mb is None or free_mb >= largest_mb:
        return ""
    return (
        f"the container's {limit_mb} MiB limit leaves {free_mb} MiB for tasks, less than [tiers.{largest}] memory_mb = "
        f"{largest_mb}, which limits concurrency and memory per task; give the container {largest_mb + OWN_MB} MiB"
    )


def memory_limit_mb(root: Path = Path("/")) -> int | None:
    """Return the smallest memory limit among this process's control groups in MiB, or `None` if there is no limit.

    Args:
        root: The directory that contains `proc` and `sys`.
    """
    limits = [limit for file in _files(root) if (limit := _limit(file)) is not None]
    return min(limits) >> 20 if limits else None


def _files(root: Path) -> list[Path]:
    """Return the paths of the memory limit files for this process's cgroup and its ancestors. Some may not exist."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:  # Control groups exist only on Linux.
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
        # In a container, this path may exist only on the host. In that case, the container's cgroup is at the root.
        group = PurePosixPath(path.lstrip("/"))
        files += [top / each / name for each in (group, *group.parents)]
    return files


def _limit(file: Path) -> int | None:
    try:
        text = file.read_text().strip()
    except OSError:
        return None
    # cgroup v2 represents "no limit" as "max", and v1 as a very large number.
    return int(text) if text.isdecimal() and int(text) < _NO_LIMIT else None
