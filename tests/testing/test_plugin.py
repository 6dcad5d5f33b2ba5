"""Tests for the test kit under the common async test runners."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.errors import Mentions

pytestmark = [pytest.mark.system, pytest.mark.slow]

SHOP = """
import asyncio
import unittest

import pytest
import pytest_asyncio

from fogactors import Service
from fogactors.errors import TaskFailed

shop = Service("shop")


@shop.task(retry=3)
async def charge(order: str) -> str:
    return f"{order}: paid"


async def charges(fog):
    fog.fail_next(charge, ConnectionError("reset"), times=2)
    handle = await charge.submit("order-7")
    assert await handle.result(timeout=10) == "order-7: paid"
"""

RUNNERS = {
    "the fixture with pytest-asyncio": """
@pytest.mark.asyncio
@pytest.mark.parametrize("number", [1, 2])
async def test_charge(fogactors, number):
    await charges(await fogactors(shop))
""",
    "the fixture with anyio": """
@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_charge(fogactors):
    await charges(await fogactors(shop))
""",
    "a fixture of pytest-asyncio": """
@pytest_asyncio.fixture
async def fog():
    async with shop.testing() as system:
        yield system


@pytest.mark.asyncio
async def test_charge(fog):
    await charges(fog)
""",
    "unittest": """
class ChargeTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        self.fog = await self.enterAsyncContext(shop.testing())

    async def test_charge(self):
        await charges(self.fog)
""",
    "the cells of a notebook": """
def test_charge():
    with asyncio.Runner() as cells:
        testing = shop.testing()
        fog = cells.run(testing.__aenter__())
        cells.run(charges(fog))
        cells.run(testing.__aexit__(None, None, None))
""",
}


@pytest.mark.parametrize("runner", RUNNERS)
def test_service_can_be_tested_with_each_runner(runner: str, tmp_path: Path):
    done = run(SHOP + RUNNERS[runner], tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr


def test_fixture_stops_system_after_test(tmp_path: Path):
    """Unused injected failures are reported only when the system stops, so the report proves that it stopped."""
    test = """
@pytest.mark.asyncio
async def test_nothing(fogactors):
    fog = await fogactors(shop)
    fog.fail_next(charge, ConnectionError("reset"))
"""
    done = run(SHOP + test, tmp_path)
    assert done.stdout == Mentions("fail_next")


def run(tests: str, tmp_path: Path) -> subprocess.CompletedProcess[str]:
    (tmp_path / "test_shop.py").write_text(tests)
    (tmp_path / "pytest.ini").write_text("[pytest]\nasyncio_default_fixture_loop_scope = function\n")
    plugins = ("fogactors.testing.plugin", "pytest_asyncio.plugin", "anyio.pytest_plugin")
    command = [
        sys.executable,
        "-W",
        "error",
        "-m",
        "pytest",
        "-q",
        *(word for each in plugins for word in ("-p", each)),
    ]
    # Plugins are loaded by name, so the test works even if the installed package lacks the plugin's entry point.
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(Path.cwd())}
    return subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
