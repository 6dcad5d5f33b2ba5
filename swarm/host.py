"""Ask each host of the swarm what docker does not know of it: free disk, used ports and a setting of its network.

`ask_hosts` runs the program in host_info.py as a job in the fogactors image, once on each host.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from swarm.docker import Docker, DockerFailed

_ASK_S: Final = 120.0
"""A host may have to pull the image first."""
_POLL_S: Final = 0.5
_PROGRAM: Final = Path(__file__).with_name("host_info.py")


@dataclass(frozen=True, slots=True)
class HostInfo:
    """The answer of a host.

    Args:
        disk_free_mb: MiB where docker keeps containers.
        taken: Those of the asked ports on which something listens.
        tcp_retries2: How often Linux repeats an unacknowledged packet before it gives up; None: unknown.
    """

    disk_free_mb: int
    taken: tuple[int, ...] = ()
    tcp_retries2: int | None = None


def ask_hosts(
    docker: Docker, image: str, hosts: Collection[str], ports: Iterable[int], timeout: float = _ASK_S
) -> dict[str, HostInfo]:
    """Return the answer of each host that gives one within `timeout` seconds. Raises `DockerFailed` when the job cannot
    be created."""
    name = f"fog-doctor-{secrets.token_hex(4)}"
    mode = ("--detach", "--quiet", "--mode", "global-job", "--restart-condition", "none", "--network", "host")
    program = ("--env", "FOG_HOST={{.Node.Hostname}}", "--entrypoint", "python")
    words = (
        "service",
        "create",
        "--name",
        name,
        *mode,
        *program,
        "--no-healthcheck",
        image,
        "-c",
        _PROGRAM.read_text(),
        *map(str, ports),
    )
    deadline = time.monotonic() + timeout
    try:
        docker.run(*words, timeout=timeout)
        found: dict[str, HostInfo] = {}
        while time.monotonic() < deadline:
            with suppress(DockerFailed):  # there are no logs yet, or the host that has them is down
                found = _parse_replies(docker.run("service", "logs", "--raw", name))
            if found.keys() >= set(hosts) or _has_failed(docker, name):
                break
            time.sleep(_POLL_S)
        return found
    finally:
        with suppress(DockerFailed):  # the job may not exist
            docker.run("service", "rm", name)


def _parse_replies(text: str) -> dict[str, HostInfo]:
    found: dict[str, HostInfo] = {}
    for line in text.splitlines():
        with suppress(ValueError, KeyError, TypeError):  # other programs may write to the log, too
            reply: dict[str, Any] = json.loads(line)
            found[reply["host"]] = HostInfo(
                int(reply["disk_free_mb"]), tuple(reply["taken"]), reply.get("tcp_retries2")
            )
    return found


def _has_failed(docker: Docker, name: str) -> bool:
    """Return whether every task has failed, as without the image."""
    states = docker.run("service", "ps", "--format", "{{.CurrentState}}", name).splitlines()
    return bool(states) and all(state.startswith(("Failed", "Rejected")) for state in states)
