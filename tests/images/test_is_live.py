"""Test images/fogactors/is-live against a real probe server."""

from __future__ import annotations

import shutil

import anyio
import pytest

from fogactors.roles.health import Health
from fogactors.runtime.observe.probe import ProbeServer
from tests.images.conf import IMAGES

pytestmark = [
    pytest.mark.system,
    pytest.mark.asyncio,
    pytest.mark.skipif(not shutil.which("bash"), reason="bash is not installed"),
]


async def is_live(port: int, *probe: str) -> bool:
    command = ["bash", str(IMAGES / "fogactors/is-live"), *probe]
    process = await anyio.run_process(command, env={"FOGACTORS_PROBE__PORT": str(port)}, check=False)
    return process.returncode == 0


@pytest.mark.parametrize(("dead_s", "expected"), [(600.0, True), (-1.0, False)])
async def test_exit_code_matches_liveness_check(dead_s, expected):
    server = ProbeServer("127.0.0.1", 0, Health(dead_s=dead_s))
    try:
        assert await is_live(server.address[1]) == expected
    finally:
        server.close()


async def test_argument_selects_the_probe():
    health = Health()
    server = ProbeServer("127.0.0.1", 0, health)
    try:
        assert not await is_live(server.address[1], "startupz")
        health.program = "ok"
        assert await is_live(server.address[1], "startupz")
    finally:
        server.close()


async def test_check_fails_if_port_is_closed():
    assert not await is_live(1)
