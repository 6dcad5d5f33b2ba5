"""The interpreters of the released versions and of the current code."""

import subprocess
import sys
from pathlib import Path

import anyio
import pytest

from tests.pythons import find_python
from tests.support.cache import ROOT, cached, environment

RELEASES = {
    "0.3": ("a3f46e9cba65fe3176ebb21705f814c3507f22b6", "3.11"),
    "0.4": ("8131231a7b37a1bf1d4ee89d60ab8e281641c4b3", "3.15"),
}
"""The commit of each version, and the oldest Python that it supports. Users upgrade Python together with fogactors."""
NEW_PYTHON = Path(sys.executable)


def install_release(version: str) -> Path:
    """Return an interpreter that has a version, or skip the test if the repository does not have its commit."""
    commit, python_version = RELEASES[version]
    git = ["git", "-C", str(ROOT)]
    try:
        subprocess.run([*git, "cat-file", "-e", commit], check=True, capture_output=True)
    except FileNotFoundError, subprocess.CalledProcessError:
        pytest.skip(f"version {version} is installed from commit {commit[:8]}, which requires a full Git clone")
    python = anyio.run(find_python, python_version)

    def commands(folder: Path) -> list[list[str]]:
        archive = folder / "fogactors.tar.gz"
        packages = [f"fogactors[celery] @ {archive.as_uri()}"]
        create, install = environment(folder, packages, python, folder / "fogactors/constraints.txt")
        export = [*git, "archive", "--prefix=fogactors/", f"--output={archive}", commit]
        unpack = ["tar", "-xf", str(archive), "-C", str(folder), "fogactors/constraints.txt"]
        return [create, export, unpack, install]

    return anyio.run(cached, f"release-{version}", f"{commit} {python}", commands) / "bin/python"
