"""`fogactors tree --live` against running processes."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


async def printed_nodes(fog) -> list[str]:
    done = await fog.run("tree", "--live", "--wait", "5")
    return [line.split()[0] for line in done.out.splitlines() if line.startswith("edge")]


@pytest.mark.slow
async def test_tree_lists_identical_processes_separately(fog):
    for node in ("edge1", "edge2", "edge2"):
        await fog.executor(NODE__NAME=node)
    assert await printed_nodes(fog) == ["edge1", "edge2", "edge2"]


async def test_process_with_several_roles_is_printed_once(fog):
    await fog.start("up", NODE__NAME="edge1").line(" is up ")
    assert await printed_nodes(fog) == ["edge1"]


async def test_heartbeat_alone_replies(fog):
    await fog.role("heartbeat", NODE__NAME="edge1")
    assert await printed_nodes(fog) == ["edge1"]


async def test_heartbeat_alone_runs_without_a_topology(fog, bare):
    heartbeat = await fog.role("heartbeat", services=bare)
    await heartbeat.line("cannot reply")
    assert (await heartbeat.stop()).code == 0
