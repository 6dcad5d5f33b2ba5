"""Collect the problems that `make status` reports: those of `fogactors status`, and those that only Docker detects."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from fogactors.cli.status import EXIT_PROBLEM
from fogactors.errors import ConfigError
from fogactors.ops.problems import Problem
from swarm.docker import Docker, DockerFailed, ServiceState
from swarm.inside import container_of, read_json
from swarm.labels import BROKERS

_WITH_OPERATOR: Final = (*BROKERS.values(), "console")
"""The services whose containers have the operator's password. Every manager runs at least one of them."""
_STATUS_S: Final = 120.0


def service_problems(states: Iterable[ServiceState]) -> list[Problem]:
    """Return a problem for each service that lacks containers, or whose update is unfinished or has failed."""
    return [
        Problem(
            "service_down",
            f"a Docker service is not up: {state}",
            "Swarm is starting or updating its containers, or cannot run them.",
            "make doctor" if state.lacks_host else f'make logs ARGS="{state.name} --since 10m"',
        )
        for state in states
        if not state.is_converged
    ]


def reported_problems(docker: Docker, stack: str) -> list[Problem]:
    """Run `fogactors status` in a container on this host, and return its problems. A failure is also a problem."""
    try:
        container = container_of(docker, stack, _WITH_OPERATOR)
        command = ("exec", "--env", "FOGACTORS_NODE__USER=operator", container, "fogactors", "status", "--json")
        found = read_json(docker.run(*command, timeout=_STATUS_S, output_codes=[EXIT_PROBLEM]))
    except (ConfigError, DockerFailed) as error:
        unavailable = Problem(
            "status_unavailable",
            f"cannot run `fogactors status`: {error}",
            "The state of the brokers, the store and the queues is unknown.",
            "make status    (on another manager; if a certificate has expired, run `make certs` and `make up`)",
        )
        return [unavailable]
    return [Problem.from_json(problem) for problem in found["problems"]]
