"""Find or download other Python versions, for programs that cannot run on the project's version."""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.services import ServiceUnavailable, skip_or_fail
from tests.support.cache import cached


async def find_python(*versions: str) -> str:
    """Return the path of an interpreter, preferring an installed one to a download.

    The caller is skipped if none is available, or fails if CI=true.

    Args:
        versions: Acceptable versions, such as "3.11". If none is installed, micromamba or uv downloads the first.
    """
    for version in versions:
        if python := _installed(version):
            return python
    version = versions[0]
    if shutil.which("micromamba"):
        create = ["micromamba", "create", "-qy", "--override-channels", "-c", "conda-forge", f"python={version}", "-p"]
    elif shutil.which("uv"):
        create = ["uv", "venv", "--no-project", "--python", version]
    else:
        skip_or_fail(ServiceUnavailable(f"Python {version} not found; install python{version}, micromamba or uv"))
    folder = await cached(f"python-{version}", create[0], lambda target: [[*create, str(target)]])
    return str(folder / "bin/python")


def _installed(version: str) -> str | None:
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    candidates = [sys.executable, f"python{version}"]
    with suppress(PermissionError):  # PYENV_ROOT may be inherited from another user.
        candidates += map(str, pyenv.glob(f"versions/{version}.*/bin/python"))
    for python in filter(None, map(shutil.which, candidates)):
        # A version manager's shim can exist and still fail, so ask the interpreter itself.
        done = subprocess.run([python, "--version"], capture_output=True, text=True, timeout=30, check=False)
        if done.stdout.startswith(f"Python {version}."):
            return python
    return None
