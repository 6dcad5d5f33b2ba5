"""`fogactors tree --live` against running processes."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


async def printed_nodes(fog) -> list[str]:
    done = await fog.run("tree", "--live", "--wait", "5")
    return [line for line in done.out.splitlines() if line.startswith("edge")]


async def test_tree_lists_identical_processes_separately(fog):
    for node in ("edge1", "edge2", "edge2"):
        await fog.executor(NODE__NAME=node)
    assert await printed_nodes(fog) == ["edge1", "edge2", "edge2"]


async def test_process_with_several_roles_is_printed_once(fog):
    await fog.start("up", NODE__NAME="edge1").line(" is up ")
    assert await printed_nodes(fog) == ["edge1"]
