"""The interpreters of the previous release and of the current code."""

import subprocess
import sys
from pathlib import Path

import anyio
import pytest

from tests.pythons import find_python
from tests.support.cache import ROOT, cached, environment

OLD_COMMIT = "a3f46e9cba65fe3176ebb21705f814c3507f22b6"
"""The commit of version 0.3."""
OLD_PYTHON_VERSION = "3.11"
"""The oldest Python that fogactors 0.3 supports. Users upgrade Python together with fogactors."""
NEW_PYTHON = Path(sys.executable)


def install_old_release() -> Path:
    """Return an interpreter that has version 0.3, or skip the test if the repository does not have that commit."""
    git = ["git", "-C", str(ROOT)]
    try:
        subprocess.run([*git, "cat-file", "-e", OLD_COMMIT], check=True, capture_output=True)
    except FileNotFoundError, subprocess.CalledProcessError:
        pytest.skip(f"version 0.3 is installed from commit {OLD_COMMIT[:8]}, which requires a full Git clone")
    python = anyio.run(find_python, OLD_PYTHON_VERSION)

    def commands(folder: Path) -> list[list[str]]:
        archive = folder / "fogactors.tar.gz"
        packages = [f"fogactors[celery] @ {archive.as_uri()}"]
        create, install = environment(folder, packages, python, folder / "fogactors/constraints.txt")
        export = [*git, "archive", "--prefix=fogactors/", f"--output={archive}", OLD_COMMIT]
        unpack = ["tar", "-xf", str(archive), "-C", str(folder), "fogactors/constraints.txt"]
        return [create, export, unpack, install]

    return anyio.run(cached, "release-0.3", f"{OLD_COMMIT} {python}", commands) / "bin/python"
