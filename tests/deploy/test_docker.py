"""Tests of the Docker client wrapper: timeouts, and one-line errors that contain no secrets."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from fogactors.deploy.docker import Docker, DockerFailed
from tests.support.errors import Mentions, raises


def shell_client(folder: Path, script: str) -> Docker:
    """Return a client that runs a shell script as a real subprocess."""
    program = folder / "docker"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    return Docker(str(program))


@pytest.mark.system
def test_run_passes_input_and_returns_output(tmp_path):
    docker = shell_client(tmp_path, 'echo "$*" "$FOG_X"; cat')
    assert docker.run("secret", "create", "x", "-", stdin=b"hush", extra={"FOG_X": "1"}) == "secret create x - 1\nhush"


@pytest.mark.system
def test_run_reads_and_writes_files(tmp_path):
    (tmp_path / "in").write_bytes(b"\xffdump")
    with (tmp_path / "in").open("rb") as source, (tmp_path / "out").open("wb") as target:
        assert shell_client(tmp_path, "cat").run("exec", stdin=source, stdout=target) == ""
    assert (tmp_path / "out").read_bytes() == b"\xffdump"


@pytest.mark.system
def test_attach_prints_output_and_returns_exit_code(tmp_path, capfd):
    assert shell_client(tmp_path, 'echo "$*"; exit 3').attach("service", "logs") == 3
    assert capfd.readouterr().out == "service logs\n"


@pytest.mark.system
def test_error_contains_last_output_line(tmp_path):
    docker = shell_client(tmp_path, r"printf 'Using default\nError: no such thing\n\n' >&2; exit 3")
    with pytest.raises(DockerFailed) as error:
        docker.run("secret", "create", "name", "-", stdin=b"hush")
    assert str(error.value) == Mentions("docker secret create name", 3, "Error: no such thing")


@pytest.mark.system
def test_missing_docker_cli_error_explains_what_to_install():
    with raises(DockerFailed, "no-such-docker", "20.10"):
        Docker("no-such-docker").run("version")


@pytest.mark.system
def test_hung_client_is_killed_with_its_children(tmp_path):
    docker = shell_client(tmp_path, f"sleep 60 & echo $! >{tmp_path / 'child'}; wait")
    begun = time.monotonic()
    with raises(DockerFailed, "docker info", 1):
        docker.run("info", timeout=1.0)
    assert time.monotonic() - begun < 10
    child, deadline = int((tmp_path / "child").read_text()), time.monotonic() + 10
    while _runs(child):  # A killed process takes a moment to exit.
        assert time.monotonic() < deadline
        time.sleep(0.01)


def _runs(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat") as stat:  # noqa: PTH123 - a process, not a file
            return stat.read().rpartition(")")[2].split()[0] != "Z"
    except OSError:
        return False


def test_invalid_inspect_output_raises(client):
    client.on("inspect --type node", "no json")
    with raises(DockerFailed, "docker inspect", "'no json'"):
        Docker().inspect("node", "m1")
