"""Docker as the stack's commands see it: the client, the swarm's nodes, and a stack's services.

The client runs as a process: each call has a deadline, and an error is one line. The engine's API would not do, because
the client knows its contexts and registry logins, and `docker stack deploy` exists nowhere else.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import IO, Any, Final

from fogactors.errors import FogError

NAMESPACE: Final = "com.docker.stack.namespace"
"""The label that holds the stack's name."""
_CALL_S: Final = 60.0
"""A slow machine answers any simple question within this time, too."""
_SHOWN: Final = 300
_RESTARTS: Final = ("Image", "Args", "Env", "Configs", "Secrets")
"""Parts of a container's description whose change makes a new task."""


class DockerFailed(FogError):
    """The docker client failed."""


@dataclass(frozen=True, slots=True)
class Docker:
    """The docker client. Every method raises `DockerFailed`.

    Args:
        program: Its name or path.
        environment: Its variables, instead of those of this process.
        poll_s: The interval between status queries while waiting, in seconds.
    """

    program: str = "docker"
    environment: Mapping[str, str] = field(default_factory=lambda: dict(os.environ), repr=False)
    poll_s: float = 1.0

    def run(
        self,
        *words: str,
        stdin: bytes | IO[bytes] | None = None,
        stdout: IO[bytes] | None = None,
        extra: Mapping[str, str] | None = None,
        timeout: float = _CALL_S,
    ) -> str:
        """Return what the client prints, or write it to the file `stdout`.

        Errors contain neither `stdin` nor `extra`, the additional variables of the environment.
        """
        shown = f"docker {' '.join(words[:3])}"
        try:
            process = subprocess.Popen(  # noqa: S603 - the docker client, whose words are ours
                [self.program, *words],
                stdin=subprocess.PIPE if isinstance(stdin, bytes) else stdin or subprocess.DEVNULL,
                stdout=subprocess.PIPE if stdout is None else stdout,
                stderr=subprocess.PIPE,
                env={**self.environment, **(extra or {})},
                start_new_session=True,  # so that its children can be killed with it
            )
        except FileNotFoundError:
            text = f"there is no program {self.program!r}; install Docker Engine 20.10 or newer with its client"
            raise DockerFailed(text) from None
        except OSError as error:
            raise DockerFailed(f"{self.program} cannot be run: {error.strerror}") from None
        try:
            out, err = process.communicate(stdin if isinstance(stdin, bytes) else None, timeout=timeout)
        except subprocess.TimeoutExpired:
            raise DockerFailed(f"{shown}: no answer within {timeout:g} s; is the engine busy or hung?") from None
        finally:
            if process.poll() is None:
                with process, suppress(ProcessLookupError):  # leaving `process` closes the pipes and waits
                    os.killpg(process.pid, signal.SIGKILL)
        if process.returncode != 0:
            # The last line has the reason; those before it are progress.
            lines = [line.strip() for line in (err or b"").decode(errors="replace").splitlines() if line.strip()]
            reason = (lines[-1] if lines else "it said nothing")[:_SHOWN]
            raise DockerFailed(f"{shown} ended with {process.returncode}: {reason}")
        return (out or b"").decode(errors="replace")

    def inspect(self, kind: str, *names: str) -> list[dict[str, Any]]:
        """Describe objects of one kind, such as `node`, `service` or `secret`; all of them must exist."""
        if not names:
            return []
        # `docker inspect --type` knows neither secrets nor configs.
        words = (kind, "inspect") if kind in ("secret", "config") else ("inspect", "--type", kind)
        text = self.run(*words, *names)
        try:
            return json.loads(text)
        except ValueError:
            raise DockerFailed(f"docker {words[0]}: expected JSON, got {text.strip()[:_SHOWN]!r}") from None

    def attach(self, *words: str) -> int:
        """Run the client on our own terminal, without a deadline, and return its exit code."""
        try:
            with subprocess.Popen([self.program, *words], env=self.environment) as process:  # noqa: S603 - as in `run`
                return process.wait()
        except OSError as error:
            raise DockerFailed(f"{self.program} cannot be run: {error.strerror}") from None

    def names(self, kind: str, *words: str) -> frozenset[str]:
        """Return the names of all objects of a kind, such as `secret`."""
        return frozenset(self.run(kind, "ls", *words, "--format", "{{.Name}}").split())


def _part(found: Mapping[str, Any], *keys: str) -> Mapping[str, Any]:
    """Return a table in what docker describes; empty where docker leaves it out or says null."""
    for key in keys:
        found = found.get(key) or {}
    return found


# -- nodes


@dataclass(frozen=True, slots=True)
class SwarmNode:
    """A node of the swarm.

    Args:
        ready: It runs and takes tasks.
        reachable: False for a manager that the other managers do not see.
        engine: The version of Docker Engine, e.g. 27.3.1.
        cpus: Cores.
        memory_mb: MiB.
    """

    id: str
    name: str
    manager: bool
    ready: bool = True
    reachable: bool = True
    address: str = ""
    engine: str = ""
    cpus: float = 0.0
    memory_mb: int = 0
    labels: Mapping[str, str] = field(default_factory=dict[str, str])


def nodes(docker: Docker) -> list[SwarmNode]:
    """Return all nodes, managers first, by name. Raises `DockerFailed`, also where this host is no manager."""
    ids = docker.run("node", "ls", "--quiet").split()
    found = [_node(each) for each in docker.inspect("node", *ids)]
    return sorted(found, key=lambda node: (not node.manager, node.name))


def _node(found: Mapping[str, Any]) -> SwarmNode:
    spec, status, manager = _part(found, "Spec"), _part(found, "Status"), _part(found, "ManagerStatus")
    description = _part(found, "Description")
    resources = _part(description, "Resources")
    return SwarmNode(
        id=found["ID"],
        name=description.get("Hostname") or found["ID"],
        manager=spec.get("Role") == "manager",
        ready=status.get("State") == "ready" and spec.get("Availability") == "active",
        reachable=not manager or manager.get("Reachability") == "reachable",
        address=status.get("Addr", ""),
        engine=_part(description, "Engine").get("EngineVersion", ""),
        cpus=resources.get("NanoCPUs", 0) / 1e9,
        memory_mb=resources.get("MemoryBytes", 0) // 1_048_576,
        labels=dict(_part(spec, "Labels")),
    )


# -- services


@dataclass(frozen=True, slots=True)
class ServiceState:
    """A service of the stack.

    Args:
        running: Tasks that run with the service's present description; during an update the old ones do not count.
        update: The state of the last update in docker's words: `updating`, `completed`, `paused`,
            `rollback_completed` and so on; empty when there was none.
        problem: The error of the newest task that failed, while tasks are missing.
    """

    name: str
    wanted: int
    running: int
    image: str
    update: str = ""
    hosts: tuple[str, ...] = ()
    problem: str = ""

    @property
    def is_converged(self) -> bool:
        return self.running == self.wanted and self.update in ("", "completed")

    @property
    def failed(self) -> bool:
        """Return whether docker has given the update up, so that waiting is useless."""
        return self.update == "paused" or self.update.startswith("rollback")

    def __str__(self) -> str:
        update = "" if self.update == "completed" else self.update
        return ", ".join(part for part in (f"{self.name} {self.running}/{self.wanted}", update, self.problem) if part)


def service_names(docker: Docker, stack: str) -> list[str]:
    """Return the names of the stack's services, which begin with the stack's name. Raises `DockerFailed`."""
    return sorted(docker.names("service", "--filter", f"label={NAMESPACE}={stack}"))


def service_states(docker: Docker, stack: str) -> list[ServiceState]:
    """Return the state of each service; none when there is no such stack. Raises `DockerFailed`."""
    services = docker.inspect("service", *service_names(docker, stack))
    if not services:
        return []
    tasks = docker.inspect("task", *docker.run("stack", "ps", "--quiet", "--no-trunc", stack).split())
    rows = docker.run("node", "ls", "--format", "{{.ID}} {{.Hostname}}").splitlines()
    hosts = {id_: name for id_, _, name in (row.partition(" ") for row in rows)}
    return [
        _state(stack, each, [task for task in tasks if task["ServiceID"] == each["ID"]], hosts) for each in services
    ]


def _state(
    stack: str, service: Mapping[str, Any], tasks: Sequence[Mapping[str, Any]], hosts: Mapping[str, str]
) -> ServiceState:
    template = service["Spec"]["TaskTemplate"]
    running = [task for task in tasks if task["Status"]["State"] == "running" and task["DesiredState"] == "running"]
    current = [task for task in running if _is_current(task["Spec"], template)]
    wanted = replicas_of(service)
    failures = [(task["Status"]["Timestamp"], task["Status"]["Err"]) for task in tasks if task["Status"].get("Err")]
    return ServiceState(
        name=service["Spec"]["Name"].removeprefix(f"{stack}_"),
        wanted=wanted,
        running=len(current),
        image=template["ContainerSpec"]["Image"].partition("@")[0],
        update=_part(service, "UpdateStatus").get("State", ""),
        hosts=tuple(sorted(hosts.get(task.get("NodeID", ""), "?") for task in running)),
        problem=max(failures)[1] if failures and len(current) < wanted else "",
    )


def _is_current(spec: Mapping[str, Any], template: Mapping[str, Any]) -> bool:
    ours, theirs = _part(spec, "ContainerSpec"), _part(template, "ContainerSpec")
    same = all(ours.get(key) == theirs.get(key) for key in _RESTARTS)
    return same and spec.get("ForceUpdate", 0) == template.get("ForceUpdate", 0)


def replicas_of(service: Mapping[str, Any]) -> int:
    """Return how many tasks an inspected service should have."""
    return int(_part(service, "Spec", "Mode", "Replicated").get("Replicas", 1))


def wait_converged(
    docker: Docker,
    stack: str,
    names: Collection[str],
    timeout: float,
    report: Callable[[str], None] = lambda _: None,
) -> list[ServiceState]:
    """Wait until all tasks of these services run, and return the services' states.

    Args:
        names: The services, without the stack's name.
        timeout: Seconds.
        report: Gets a line whenever the list of missing tasks changes.

    Raises:
        DockerFailed: Tasks are still missing at the end of the time, or docker has given an update up.
    """
    deadline, reported = time.monotonic() + timeout, ""
    while True:
        try:
            states = [state for state in service_states(docker, stack) if state.name in names]
            lacking = [str(state) for state in states if not state.is_converged]
            lacking += [f"{name} is not there" for name in sorted(set(names) - {state.name for state in states})]
        except DockerFailed as error:  # the managers elect a new leader when a host fails: that passes
            states, lacking = [], [str(error)]
        if not lacking:
            return states
        text = "; ".join(lacking)
        if any(state.failed for state in states):
            raise DockerFailed(f"an update was given up: {text}; `docker service ps` shows more")
        if time.monotonic() >= deadline:
            raise DockerFailed(f"not up within {timeout:g} s: {text}; `docker service ps` shows more")
        if text != reported:
            report(f"waiting for {text}")
            reported = text
        time.sleep(docker.poll_s)
