"""Run pytest on another Python version: ``python -m tests.pythons VERSION [PYTEST_ARGUMENT ...]``.

The version ``lowest`` selects this Python, with the oldest version of each runtime dependency in pyproject.toml.
"""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path

import anyio
import pytest

from tests.services import ServiceUnavailable, skip_or_fail
from tests.support.cache import ROOT, cached, environment

INSTALL_S = 900


async def find_python(*versions: str) -> str:
    """Return the path of an interpreter, preferring an installed one to a download.

    The caller is skipped if none is available, or fails if CI=true.

    Args:
        versions: Acceptable versions, such as "3.14". If none is installed, micromamba or uv downloads the first.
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


def lowest_requirements() -> list[str]:
    """Return the runtime dependencies, pinned to their lower bounds."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    requirements = [*project["dependencies"], *extras["web"], *extras["celery"], *extras["mqtt"]]
    # The oldest Starlette needs an older FastAPI, and its test client needs httpx.
    requirements += ["fastapi==0.129.0", "httpx"]
    return [re.sub(r">=([\d.]+)[^;]*", r"==\1", each) for each in requirements]


def main(version: str, *arguments: str) -> int:
    try:
        python = sys.executable if version == "lowest" else anyio.run(find_python, version)
    except (pytest.skip.Exception, pytest.fail.Exception) as outcome:
        sys.stderr.write(f"{type(outcome).__name__}: {outcome.msg}\n")
        return 0 if isinstance(outcome, pytest.skip.Exception) else 1
    folder = ROOT / ".venv" / f"python-{version}"
    commands = environment(folder, ["-e", f"{ROOT}[dev,test,web]"], python)
    if version == "lowest":  # This is a separate step, because the development tools may declare newer bounds.
        commands.append([str(folder / "bin/python"), "-m", "pip", "-qq", "install", *lowest_requirements()])
    for command in commands:
        subprocess.run(command, timeout=INSTALL_S, check=True)
    return subprocess.call([folder / "bin/python", "-m", "pytest", *arguments])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
