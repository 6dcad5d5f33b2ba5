from __future__ import annotations

import os
import subprocess
import sys
from functools import partial
from types import SimpleNamespace

import pytest

from fogactors.cli.common import state
from fogactors.cli.main import main
from swarm.commands import swarm
from swarm.docker import Docker
from tests.deploy.client import PREFIXES, ScriptedClient, ScriptedProcess


@pytest.fixture
def client(monkeypatch):
    """Replace the Docker client with a scripted one that runs in this process."""
    scripted = ScriptedClient()
    replacement = SimpleNamespace(**vars(subprocess) | {"Popen": partial(ScriptedProcess, scripted)})
    monkeypatch.setattr("swarm.docker.subprocess", replacement)
    for name in list(os.environ):
        if name == "DOCKER" or name.startswith((*PREFIXES, "DOCKER_")):
            monkeypatch.delenv(name)
    return scripted


@pytest.fixture
def fog(client, tmp_path, monkeypatch, capsys, request):
    """Provide a function that runs a command in a temporary directory: `code, out, err = fog("label")`."""
    folder = tmp_path / "here"
    folder.mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setattr(state, "config", None)
    monkeypatch.setattr("swarm.commands.Docker", partial(Docker, poll_s=0.01))

    def run(*words: str) -> tuple[int, str, str]:
        with monkeypatch.context() as patch:
            patch.setattr(sys, "argv", ["swarm", *words])
            with pytest.raises(SystemExit) as left:
                main(swarm)
        captured = capsys.readouterr()
        request.node.add_report_section("call", f"stderr of {words[0]}", captured.err)  # Shown if the test fails.
        return int(left.value.code or 0), captured.out, captured.err

    return run
