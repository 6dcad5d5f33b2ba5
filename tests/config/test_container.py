"""Tests of reading a container's memory limit from the kernel and calculating the share for tasks."""

from __future__ import annotations

from pathlib import Path

import pytest

from fogactors.config.container import low_memory_warning, memory_limit_mb, task_memory_mb
from tests.support.errors import Mentions

MIB = 1 << 20
NO_LIMIT = "9223372036854771712\n"


@pytest.mark.parametrize(
    ("groups", "files", "limit_mb"),
    [
        ("0::/\n", {"memory.max": 64 * MIB}, 64),
        ("0::/\n", {"memory.max": "max\n"}, None),
        ("0::/\n", {}, None),
        ("0::/a/b\n", {"a/b/memory.max": "max\n", "a/memory.max": 64 * MIB}, 64),
        ("0::/a/b\n", {"a/b/memory.max": 32 * MIB, "a/memory.max": 64 * MIB}, 32),
        ("0::/../other\n", {"memory.max": 64 * MIB}, 64),
        ("2:cpu:/\n1:memory:/docker/1f\n0::/\n", {"memory/memory.limit_in_bytes": 64 * MIB}, 64),
        ("1:memory:/a\n", {"memory/a/memory.limit_in_bytes": 64 * MIB, "memory/memory.limit_in_bytes": NO_LIMIT}, 64),
        ("1:memory:/\n", {"memory/memory.limit_in_bytes": NO_LIMIT}, None),
        (None, {}, None),
    ],
    ids=[
        *("v2", "v2-without-a-limit", "v2-host", "v2-around", "v2-the-smaller", "v2-outside"),
        *("v1-container", "v1", "v1-without-a-limit", "not-linux"),
    ],
)
def test_smallest_cgroup_limit_is_used(tmp_path: Path, groups, files, limit_mb):
    if groups is not None:
        (tmp_path / "proc/self").mkdir(parents=True)
        (tmp_path / "proc/self/cgroup").write_text(groups)
    for name, limit in files.items():
        file = tmp_path / "sys/fs/cgroup" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{limit}")
    assert memory_limit_mb(tmp_path) == limit_mb


@pytest.mark.parametrize(
    ("asked_mb", "limit_mb", "tasks_mb"),
    [(0, None, 0), (800, None, 800), (0, 1024, 832), (800, 1024, 800), (1024, 1024, 832), (0, 128, 96)],
)
def test_task_memory_excludes_executor_overhead(asked_mb, limit_mb, tasks_mb):
    assert task_memory_mb(asked_mb, limit_mb) == tasks_mb


def test_executor_warns_if_container_is_too_small():
    assert low_memory_warning("heavy", 1024, None) == low_memory_warning("heavy", 1024, 1216) == ""
    assert low_memory_warning("heavy", 1024, 1215) == Mentions(1216)
