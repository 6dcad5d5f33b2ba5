"""Run examples/shop with the embedded broker, and with a separate worker on RabbitMQ and Redis."""

from __future__ import annotations

import os
import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from fogactors.testing import eventually
from tests.support.fog import Fog

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "examples/shop"
PRINTED = ["100 g cost 2.50", "order-1: 3.00 paid", "order-2: 1.00 paid", "order-3: 1.89 paid"]
MAILS = ["mail to Ada: thank you for 3.00", "mail to Alan: thank you for 1.89", "mail to Grace: thank you for 1.00"]

OURS = re.compile(r"fogactors import|Service\(|@shop\.|async with shop|shop\.\w+\(|\.(call|submit|result)\(")


@pytest.fixture(autouse=True)
def path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Set up the environment so that subprocesses can import this fogactors checkout and the example."""
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join((str(ROOT), str(FOLDER))))


def run_shop() -> list[str]:
    """Run the program to completion. It reads the broker URL from the environment."""
    command = [sys.executable, "-W", "error", "shop.py"]
    done = subprocess.run(command, cwd=FOLDER, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_example_uses_at_most_12_lines_of_fogactors_code():
    """Count imports, the service, decorators, and every line that submits, calls, publishes or waits."""
    lines = (FOLDER / "shop.py").read_text().splitlines()
    assert len([line for line in lines if OURS.search(line)]) <= 12


@pytest.mark.system
@pytest.mark.usefixtures("in_memory")
def test_example_runs_in_one_process():
    printed = run_shop()
    assert [line for line in printed if not line.startswith("mail")] == PRINTED
    assert sorted(line for line in printed if line.startswith("mail")) == MAILS


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.asyncio
async def test_example_uses_worker_when_environment_sets_broker_and_store(fog: Fog, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("FOGACTORS_BUS__URL", fog.services.amqp_url)
    monkeypatch.setenv("FOGACTORS_STORE__URL", fog.services.redis_url)
    monkeypatch.setenv("SHOP_DATABASE", str(fog.folder / "shop.db"))
    worker = fog.start("worker", "shop:shop")
    await worker.line(" is up ")
    assert run_shop() == PRINTED
    await eventually(lambda: sorted(worker.out.splitlines()) == MAILS, "the worker has thanked all", timeout=20)
    assert (await worker.stop()).code == 0
    with closing(sqlite3.connect(fog.folder / "shop.db")) as database:
        assert database.execute("SELECT sum(cents) FROM payments").fetchone() == (589,)
