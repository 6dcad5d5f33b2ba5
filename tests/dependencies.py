"""Run pytest with the oldest or the newest dependencies that pyproject.toml allows.

Usage: ``python -m tests.dependencies lowest|latest [ARGUMENT ...]``. The environment is `.venv/python-<choice>`.
"""

import re
import subprocess
import sys
import tomllib

from tests.support.cache import ROOT, environment

INSTALL_S = 900


def lowest_requirements() -> list[str]:
    """Return the runtime dependencies, pinned to their lower bounds."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    requirements = [*project["dependencies"], *extras["web"], *extras["celery"], *extras["mqtt"]]
    # The oldest Starlette needs an older FastAPI, and its test client needs httpx.
    requirements += ["fastapi==0.129.0", "httpx"]
    return [re.sub(r">=([\d.]+)[^;]*", r"==\1", each) for each in requirements]


def main(choice: str, *arguments: str) -> int:
    folder = ROOT / f".venv/python-{choice}"
    python = str(folder / "bin/python")
    project = ["-e", f"{ROOT}[dev,test,web]"]
    changes = {"lowest": lowest_requirements(), "latest": ["--upgrade", "--upgrade-strategy=eager", *project]}
    # The change is a separate step, because the development tools may declare newer lower bounds.
    commands = [*environment(folder, project), [python, "-m", "pip", "-qq", "install", *changes[choice]]]
    for command in commands:
        subprocess.run(command, timeout=INSTALL_S, check=True)
    return subprocess.call([python, "-m", "pytest", *arguments])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
