"""Check that every module can be imported on Windows, and that publishing, submitting and testing work there.

The test simulates Windows by removing Unix-only parts of the standard library. It imports third-party libraries first,
because they have separate Windows builds.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

ROOT = Path(__file__).parent.parent

PROGRAM = """
import importlib, os, pkgutil, signal, socket, sys

import anyio._backends._asyncio, httpx2, pamqp, prometheus_client, psutil, redis.asyncio, rich.console, typer, yaml

for module, names in {
    os: "fork forkpty getegid geteuid getgid getpgid getuid killpg posix_spawn register_at_fork sched_getaffinity "
    "setpgid setsid statvfs uname wait3 WNOHANG",
    signal: "SIGALRM SIGCHLD SIGHUP SIGKILL SIGPIPE SIGQUIT SIGUSR1 SIGUSR2 pthread_kill pthread_sigmask sigwait",
    socket: "TCP_USER_TIMEOUT",
}.items():
    for name in names.split():
        delattr(module, name)
for name in "fcntl grp pty pwd resource syslog termios tty uvloop".split():
    sys.modules[name] = None

import fogactors

for module in pkgutil.walk_packages(fogactors.__path__, "fogactors."):
    # Celery selects its imports by the name of the platform, which this test does not change.
    if not module.name.endswith("__main__") and ".django" not in module.name and ".celery." not in module.name:
        importlib.import_module(module.name)

from fogactors import EventBus, task
from fogactors.contrib.compat import blocking
from fogactors.testing import fog


@task
def add(a: int, b: int) -> int:
    return a + b


async def main():
    async with fog() as system, EventBus("memory://", source="shop") as bus:
        assert await (await system.submit(add, 1, 2)).result(timeout=5) == 3
        await bus.publish("order.placed")


anyio.run(main)
with blocking.EventBus("memory://", source="shop") as bus, blocking.TaskQueue("memory://", "jobs") as queue:
    bus.publish("order.placed")
    queue.submit("print")
"""


@pytest.mark.slow
def test_imports_and_client_api_work_on_simulated_windows():
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
