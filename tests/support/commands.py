"""Helpers for the fixtures that run commands in the test process."""

import subprocess
import sys
from collections.abc import Sequence


def forks(words: Sequence[str]) -> bool:
    """Return whether a command starts a fork server. It must not run in a test process, which has threads."""
    return words[0] in ("up", "worker") or tuple(words[:2]) == ("run", "tier-executor")


def run_in_subprocess(words: Sequence[str]) -> tuple[int, str, str]:
    """Run a command to completion, and return its exit code, standard output and standard error."""
    command = [sys.executable, "-m", "fogactors", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    return done.returncode, done.stdout, done.stderr
