"""The `fogactors` command as PID 1 of a container."""

import shutil
import subprocess
import sys

import pytest

from tests.services.errors import ServiceUnavailable, skip_or_fail

pytestmark = pytest.mark.system

CONTAINER = ["unshare", "--map-root-user", "--pid", "--fork", "--kill-child"]

PROGRAM = """
import os, signal, subprocess, sys, time, types
import fogactors.__main__, fogactors.cli

def command():
    orphan = int(subprocess.check_output("sleep 0.1 & echo $!", shell=True))
    try:
        while True:
            os.kill(orphan, 0)  # This succeeds for a zombie.
            time.sleep(0.01)
    except ProcessLookupError:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
        os.kill(1, signal.SIGTERM)
        while True:  # Python does not wake up for a signal that arrives just before a sleep starts.
            time.sleep(0.01)

fogactors.cli.main = types.SimpleNamespace(main=command, preload=lambda arguments: None)
fogactors.__main__.main()
"""


def test_pid_1_reaps_orphans_and_forwards_signals_and_exit_code():
    if not shutil.which("unshare") or subprocess.run([*CONTAINER, "true"], capture_output=True).returncode:
        skip_or_fail(ServiceUnavailable("PID namespaces are unavailable"))
    assert subprocess.run([*CONTAINER, sys.executable, "-c", PROGRAM], timeout=20).returncode == 7
