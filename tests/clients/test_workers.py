"""Workers of Celery and Dramatiq run their tasks through `fogactors up`."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

HERE = Path(__file__).parent


@contextmanager
def worker(url: str, *command: str | Path) -> Iterator[None]:
    """Run a worker for the duration of the `with` block."""
    process = subprocess.Popen(command, cwd=HERE, env=_environment(url), stdout=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.terminate()
        process.wait(20)


def run(url: str, *command: str | Path) -> str:
    done = subprocess.run(
        command, cwd=HERE, env=_environment(url), capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def _environment(url: str) -> dict[str, str]:
    return {**os.environ, "AMQP_URL": url, "PYTHONPATH": str(HERE), "PYTHONWARNINGS": "ignore"}


@pytest.mark.slow
def test_celery_worker_runs_tasks_retries_and_delays(url: str, clients: Path):
    command = ["-m", "celery", "-A", "celery_app", "worker", "--concurrency", "2"]
    with worker(url, clients / "bin/python", *command):
        assert run(url, clients / "bin/python", "celery_app.py").split() == ["3", "1275", "pong", "2", "5"]


@pytest.mark.slow
def test_dramatiq_worker_runs_tasks_retries_and_delays(url: str, clients: Path, tmp_path: Path):
    command = ["-m", "dramatiq", "dramatiq_app", "--processes", "1", "--threads", "4"]
    with worker(url, clients / "bin/python", *command):
        printed = run(url, clients / "bin/python", "dramatiq_app.py", tmp_path / "done")
    assert sorted(map(int, printed.split())) == [*range(10), 99]
