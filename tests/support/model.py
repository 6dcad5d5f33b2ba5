"""The libraries of the image model in examples/edge. They take a gigabyte or more, so they are not in `.venv`."""

import sys
from pathlib import Path

from tests.support.cache import CONSTRAINTS, cached

PACKAGES = ["torch==2.16.0", "transformers==5.27.1"]


async def model_libraries() -> Path:
    """Install PyTorch and Transformers in a cached directory, and return it for use in `PYTHONPATH`."""

    def commands(folder: Path) -> list[list[str]]:
        pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "-qq", "install", "--no-compile"]
        return [[*pip, "--target", str(folder), "-c", str(CONSTRAINTS), *PACKAGES]]

    return await cached("image-model", f"{sys.version} {PACKAGES}", commands)
