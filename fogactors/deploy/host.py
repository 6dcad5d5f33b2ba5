"""Query each swarm host for information that Docker does not report: free disk space, used ports and a TCP setting.

`ask_hosts` runs `host_info.py` once on each host, as a job in the fogactors image.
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

from fogactors.deploy.docker import Docker, DockerFailed

_ASK_S: Final = 120.0
"""The timeout for the job. It is long because a host may have to pull the image first."""
_POLL_S: Final = 0.5
_PROGRAM: Final = Path(__file__).with_name("host_info.py")


@dataclass(frozen=True, slots=True)
class HostInfo:
    """The information that a host reports.

    Args:
        disk_free_mb: The free space on the filesystem where Docker stores containers, in MiB.
        taken: The queried ports that are already in use.
        tcp_retries2: How many times Linux retransmits an unacknowledged packet before it drops the connection, or
            `None` if unknown.
    """

    disk_free_mb: int
    taken: tuple[int, ...] = ()
    tcp_retries2: int | None = None


def ask_hosts(
    docker: Docker, image: str, hosts: Collection[str], ports: Iterable[int], timeout: float = _ASK_S
) -> dict[str, HostInfo]:
    """Return the information from each host that responds within `timeout` seconds.

    Raises:
        DockerFailed: The job could not be created.
    """
    name = f"fog-doctor-{secrets.token_hex(4)}"
    mode = ("--detach", "--quiet", "--mode", "global-job", "--restart-condition", "none", "--network", "host")
    image_options = ("--with-registry-auth", "--no-resolve-image", "--no-healthcheck")
    program = ("--env", "FOG_HOST={{.Node.Hostname}}", "--entrypoint", "python")
    words = (
        "service",
        "create",
        "--name",
        name,
        *mode,
        *program,
        *image_options,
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
            with suppress(DockerFailed):  # There are no logs yet, or the host that has them is down.
                found = _parse_replies(docker.run("service", "logs", "--raw", name))
            if found.keys() >= set(hosts) or _has_failed(docker, name):
                break
            time.sleep(_POLL_S)
        return found
    finally:
        with suppress(DockerFailed):  # The job may not exist.
            docker.run("service", "rm", name)


def _parse_replies(text: str) -> dict[str, HostInfo]:
    found: dict[str, HostInfo] = {}
    for line in text.splitlines():
        with suppress(ValueError, KeyError, TypeError):  # Other programs may also write to the log.
            reply: dict[str, Any] = json.loads(line)
            found[reply["host"]] = HostInfo(
                int(reply["disk_free_mb"]), tuple(reply["taken"]), reply.get("tcp_retries2")
            )
    return found


def _has_failed(docker: Docker, name: str) -> bool:
    """Return whether every task of the job has failed, for example because the image is missing."""
    states = docker.run("service", "ps", "--format", "{{.CurrentState}}", name).splitlines()
    return bool(states) and all(state.startswith(("Failed", "Rejected")) for state in states)
