"""Tests of the Docker client wrapper: timeouts, and one-line errors that contain no secrets."""

from __future__ import annotations

import time

import pytest

from swarm.docker import Docker, DockerFailed
from tests.support.errors import Mentions, raises


def test_run_passes_input_and_returns_output(client):
    client.on("secret create", "id\n")
    assert Docker().run("secret", "create", "x", "-", stdin=b"hush", extra={"FOG_X": "1"}) == "id\n"
    (call,) = client.calls()
    assert (call.words, call.stdin, call.environment) == (["secret", "create", "x", "-"], "hush", {"FOG_X": "1"})


def test_error_contains_last_output_line(client):
    client.on("secret create", err="Using default\nError: no such thing\n\n", code=3)
    with pytest.raises(DockerFailed) as error:
        Docker().run("secret", "create", "name", "-", stdin=b"hush")
    assert str(error.value) == Mentions("docker secret create name", 3, "Error: no such thing")


def test_missing_docker_cli_error_explains_what_to_install():
    with raises(DockerFailed, "no-such-docker", "20.10"):
        Docker("no-such-docker").run("version")


def test_hung_client_is_killed_with_its_children(tmp_path):
    program = tmp_path / "docker"
    program.write_text("#!/bin/sh\nsleep 60 & echo $! >child; wait\n".replace("child", str(tmp_path / "child")))
    program.chmod(0o755)
    begun = time.monotonic()
    with raises(DockerFailed, "docker info", 1):
        Docker(str(program)).run("info", timeout=1.0)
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
