"""Run pytest with the oldest dependencies that pyproject.toml allows: ``python -m tests.lowest [ARGUMENT ...]``."""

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


def main(*arguments: str) -> int:
    folder = ROOT / ".venv/python-lowest"
    commands = environment(folder, ["-e", f"{ROOT}[dev,test,web]"])
    # This is a separate step, because the development tools may declare newer bounds.
    commands.append([str(folder / "bin/python"), "-m", "pip", "-qq", "install", *lowest_requirements()])
    for command in commands:
        subprocess.run(command, timeout=INSTALL_S, check=True)
    return subprocess.call([folder / "bin/python", "-m", "pytest", *arguments])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
