"""Node queries use the management API if possible, and the command-line tools otherwise."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import chain, repeat
from pathlib import Path

import anyio
import pytest
from anyio.abc import SocketAttribute, SocketStream

from fogactors.roles.cluster import queries
from fogactors.roles.cluster.config import ClusterConfig
from fogactors.roles.cluster.ctl import Status
from fogactors.roles.cluster.queries import NodeQueries
from tests.roles.cluster.test_ctl import ctl

pytestmark = pytest.mark.asyncio

A, B, C = "rabbit@a", "rabbit@b", "rabbit@c"
NODES = [
    {"name": A, "running": True, "mem_alarm": False, "disk_free_alarm": True, "partitions": [C]},
    {"name": B, "running": True, "mem_alarm": True, "disk_free_alarm": False, "partitions": []},
    {"name": C, "running": False, "mem_alarm": True},
]
TOOL = """case "$*" in
*cluster_status*) echo '{"disk_nodes": ["tool"], "running_nodes": []}' ;;
*list_global_parameters*) echo '[{"name": "number", "value": "7"}]' ;;
*quorum_critical*) echo "queue 'tool' in vhost"; exit 69 ;;
esac"""
FROM_TOOL = Status(members=frozenset({"tool"}), running=frozenset())


@asynccontextmanager
async def queries_with_api(
    folder: Path, code: int, body: str | None, nodes: tuple[str, ...] = (A, B, C), errors: int = 0
) -> AsyncIterator[NodeQueries]:
    """Simulate the management API of host `a` with `errors` server errors followed by a fixed response.

    If `body` is `None`, the API never responds.
    """
    codes = chain([500] * errors, repeat(code))

    async def respond(stream: SocketStream) -> None:
        async with stream:
            if body is None:
                await anyio.sleep_forever()
            await stream.receive()
            await stream.send(f"HTTP/1.0 {next(codes)} -\r\n\r\n{body}".encode())

    tool = ctl(folder, TOOL)
    async with await anyio.create_tcp_listener(local_host="127.0.0.1") as listener, anyio.create_task_group() as group:
        group.start_soon(listener.serve, respond)
        url = f"http://127.0.0.1:{listener.extra(SocketAttribute.local_port)}"
        yield NodeQueries(ClusterConfig(nodes=nodes), tool, {"a": url})
        group.cancel_scope.cancel()


async def test_status_includes_alarms_and_partitions_of_running_nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(queries, "API_TIMEOUT_S", 60.0)
    async with queries_with_api(tmp_path, 200, json.dumps(NODES)) as nodes:
        status = await nodes.status(A)
    assert status == Status(
        members=frozenset({A, B, C}),
        running=frozenset({A, B}),
        partitions={A: (C,)},
        alarms=frozenset({(A, "disk"), (B, "memory")}),
    )


@pytest.mark.system
@pytest.mark.parametrize(
    ("code", "body"),
    [
        pytest.param(401, "{}", id="login rejected"),
        pytest.param(500, "", id="server error"),
        pytest.param(200, "<html>", id="not JSON"),
        pytest.param(200, '{"ok": true}', id="another service"),
        pytest.param(200, None, id="no response"),
        pytest.param(200, json.dumps([{"name": A, "running": True}]), id="no statistics"),
        pytest.param(200, json.dumps([{"name": A, "running": False, "mem_alarm": False}]), id="still booting"),
    ],
)
async def test_status_falls_back_to_command_line_tool(tmp_path, monkeypatch, code, body):
    if body is None:
        monkeypatch.setattr(queries, "API_TIMEOUT_S", 0.05)
    async with queries_with_api(tmp_path, code, body) as nodes:
        status = await nodes.status(A)
    assert status == FROM_TOOL


async def test_waiting_for_api_of_booted_node_avoids_command_line_tool(tmp_path, monkeypatch):
    for name, value in (("API_TIMEOUT_S", 60.0), ("API_START_S", 60.0), ("API_POLL_S", 0.01)):
        monkeypatch.setattr(queries, name, value)
    async with queries_with_api(tmp_path, 200, json.dumps(NODES), errors=2) as nodes:
        await nodes.wait_for_api(A)
        assert (await nodes.status(A)).running == {A, B}


@pytest.mark.system
async def test_status_falls_back_if_api_of_booted_node_never_starts(tmp_path, monkeypatch):
    monkeypatch.setattr(queries, "API_START_S", 0.05)
    async with queries_with_api(tmp_path, 500, "") as nodes:
        await nodes.wait_for_api(A)
        assert await nodes.status(A) == FROM_TOOL


@pytest.mark.system
async def test_api_is_not_used_for_nodes_that_share_a_host(tmp_path):
    async with queries_with_api(tmp_path, 200, json.dumps(NODES), nodes=(A, "other@a")) as nodes:
        status = await nodes.status(A)
    assert status == FROM_TOOL


@pytest.mark.system
async def test_parameter_missing_from_api_is_confirmed_with_tool(tmp_path):
    async with queries_with_api(tmp_path, 200, '[{"name": "other", "value": 1}]') as nodes:
        value = await nodes.parameter(A, "number")
    assert value == "7"


@pytest.mark.parametrize(
    ("code", "body", "expected"),
    [
        (200, '{"status": "ok"}', ""),
        (503, '{"status": "failed", "queues": [{"name": "b"}, {"name": "a"}]}', "a, b"),
        (503, "<html>", "tool"),
        (503, '{"status": "failed"}', "tool"),
    ],
)
@pytest.mark.system
async def test_quorum_check_prefers_the_api(tmp_path, monkeypatch, code, body, expected):
    monkeypatch.setattr(queries, "API_TIMEOUT_S", 60.0)
    async with queries_with_api(tmp_path, code, body) as nodes:
        assert await nodes.critical(A) == expected
