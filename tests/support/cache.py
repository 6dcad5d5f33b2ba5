"""Cached directories that are built once and shared by all checkouts of this repository."""

from __future__ import annotations

import hashlib
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import anyio

from tests.services import ServiceUnavailable, skip_or_fail
from tests.services.processes import file_lock

ROOT = Path(__file__).parents[2]
CONSTRAINTS = ROOT / "constraints.txt"
MAKE_S = 300


async def cached(name: str, content: str, commands: Callable[[Path], list[list[str]]]) -> Path:
    """Return a cached directory built by `commands`. It is rebuilt when its description, `content`, changes."""
    digest = hashlib.sha256(f"{content}\n{CONSTRAINTS.read_text()}".encode()).hexdigest()[:10]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    target = cache / "fogactors" / f"{name}-{digest}"
    async with file_lock(target.with_name(f"{target.name}.lock"), MAKE_S):
        if not (target / ".whole").exists():
            shutil.rmtree(target, ignore_errors=True)
            for command in commands(target):
                done = await anyio.run_process(command, check=False)
                if done.returncode != 0:
                    skip_or_fail(ServiceUnavailable(f"cannot make {target.name}: {done.stderr.decode().strip()}"))
            (target / ".whole").touch()
    return target


def environment(
    folder: Path, packages: list[str], python: str = sys.executable, constraints: Path = CONSTRAINTS
) -> list[list[str]]:
    """Return the commands that create a virtual environment with the given packages."""
    # Use the new environment's pip, because ours may be too old to run on its interpreter.
    pip = [str(folder / "bin/python"), "-m", "pip", "--disable-pip-version-check", "-qq", "install", "--no-compile"]
    return [[python, "-m", "venv", str(folder)], [*pip, "-c", str(constraints), *packages]]
