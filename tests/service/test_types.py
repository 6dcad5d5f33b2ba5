"""Type checkers know what the tasks, events and calls of a `Service` take and return."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROGRAM = Path(__file__).with_name("typed_shop.py")
REFUSED = {number for number, line in enumerate(PROGRAM.read_text().splitlines(), 1) if line.endswith("# refused")}


def run(folder: Path, *command: str) -> str:
    """Run a checker elsewhere, so that fogactors is a library to it, as it is to an application."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(
        [sys.executable, "-m", *command], cwd=folder, env=environment, capture_output=True, text=True, timeout=300
    )
    return done.stdout


def test_mypy_refuses_what_does_not_fit_and_nothing_else(tmp_path: Path):
    report = run(tmp_path, "mypy", "--strict", str(PROGRAM))
    assert {int(line) for line in re.findall(r":(\d+): error: ", report)} == REFUSED, report


def test_basedpyright_refuses_what_does_not_fit_and_nothing_else(tmp_path: Path):
    config = tmp_path / "pyrightconfig.json"
    options = {"include": [str(PROGRAM)], "extraPaths": [str(ROOT)], "typeCheckingMode": "strict"}
    config.write_text(json.dumps(options))
    report = run(tmp_path, "basedpyright", "-p", str(config), "--pythonpath", sys.executable, "--outputjson")
    found = json.loads(report)["generalDiagnostics"]
    assert {each["range"]["start"]["line"] + 1 for each in found} == REFUSED, report
