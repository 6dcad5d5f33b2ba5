"""Detect that the process has forked, even if the fork bypassed Python.

uWSGI forks from C, and by default does not run the hooks of `os.register_at_fork`. State that must not be shared with a
forked process is therefore stored together with the result of `current_process`, and compared before use.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any, NamedTuple


class Process(NamedTuple):
    """The identity of a process.

    Attributes:
        pid: The process ID.
        is_preloading: Whether this is a uWSGI process that loads the application and then forks the workers. Without
            a master, that process later becomes the first worker, and then counts as a new process.
    """

    pid: int
    is_preloading: bool


def current_process() -> Process:
    """Return the identity of this process."""
    pid = os.getpid()
    uwsgi: Any = sys.modules.get("uwsgi")
    if not hasattr(uwsgi, "worker_id") or uwsgi.worker_id():
        return Process(pid, False)
    master = uwsgi.masterpid()  # Mules and spoolers have no worker ID either, but they always have a master.
    return Process(pid, pid == master if master else uwsgi.numproc > 1)


def at_fork(**hooks: Callable[[], object]) -> None:
    """Call `os.register_at_fork`, except on Windows, which cannot fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)
