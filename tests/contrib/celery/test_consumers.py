"""Celery's own consumers explain the alternatives if their broker URL is `fogactors://`."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import celery
import pytest

from tests.support.errors import Mentions
from tests.support.fog import own_up

pytestmark = pytest.mark.system

APP = """
from celery import Celery

app = Celery("proj", broker="fogactors://")
"""
COMMANDS = {
    "worker": ("-m", "celery", "--app", "proj", "worker"),
    "worker_main": ("-c", "from proj import app; app.worker_main(['worker'])"),
    "Worker": ("-c", "from proj import app; app.Worker().start()"),
    "events": ("-m", "celery", "--app", "proj", "events", "--dump"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_celery_consumer_lists_the_alternatives_and_fails(name: str, tmp_path: Path):
    if name == "events" and celery.VERSION < (5, 7):
        pytest.skip("this version of `celery events` prints a traceback for any error")
    (tmp_path / "proj.py").write_text(APP)
    command = [sys.executable, *COMMANDS[name]]
    environment = {**os.environ, "C_FORCE_ROOT": "1"}
    with ExitStack() as stack:
        if name == "events":  # This command waits for a connection before it tries to consume.
            environment |= stack.enter_context(own_up()).environment()
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode != 0
    assert done.stderr == Mentions("fogactors worker --celery APP")
    assert done.stderr == Mentions("CELERY_BROKER_URL", "fogactors url")
    assert "Traceback" not in done.stdout + done.stderr
