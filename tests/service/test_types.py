"""Type checkers infer the argument and return types of the tasks, events and calls of a `Service`."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
PROGRAM = Path(__file__).with_name("typed_shop.py")
REFUSED = {number for number, line in enumerate(PROGRAM.read_text().splitlines(), 1) if line.endswith("# refused")}


def run(folder: Path, *command: str) -> str:
    """Run a type checker outside the repository, so that it treats fogactors as a third-party library."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, "-m", *command], cwd=folder, env=environment, capture_output=True, text=True, timeout=300
    )
    return done.stdout


@pytest.mark.slow
def test_mypy_rejects_exactly_the_marked_lines(tmp_path: Path):
    report = run(tmp_path, "mypy", "--strict", str(PROGRAM))
    assert {int(line) for line in re.findall(r":(\d+): error: ", report)} == REFUSED, report


def test_basedpyright_rejects_exactly_the_marked_lines(tmp_path: Path):
    config = tmp_path / "pyrightconfig.json"
    options = {"include": [str(PROGRAM)], "extraPaths": [str(ROOT)], "typeCheckingMode": "strict"}
    config.write_text(json.dumps(options))
    report = run(tmp_path, "basedpyright", "-p", str(config), "--pythonpath", sys.executable, "--outputjson")
    found = json.loads(report)["generalDiagnostics"]
    assert {each["range"]["start"]["line"] + 1 for each in found} == REFUSED, report
