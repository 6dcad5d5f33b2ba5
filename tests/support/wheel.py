"""Build the wheel that users install."""

import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
_SOURCES = ("fogactors", "swarm", "images", "helm", "docs/prometheus")
_FILES = ("pyproject.toml", "README.md", "LICENSE", "constraints.txt", "actors.toml")


def build_wheel(folder: Path) -> Path:
    """Build the wheel in `folder`, from a copy of the sources, because setuptools writes to the source directory."""
    source = folder.resolve() / "source"
    for name in _SOURCES:
        shutil.copytree(ROOT / name, source / name, symlinks=True)
    for name in _FILES:
        shutil.copy(ROOT / name, source)
    command = (sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--wheel-dir", folder, source)
    subprocess.run(command, check=True, capture_output=True, timeout=600)
    shutil.rmtree(source)
    [wheel] = folder.glob("fogactors-*.whl")
    return wheel
