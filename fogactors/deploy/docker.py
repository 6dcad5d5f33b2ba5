"""A wrapper for the Docker client, and queries for the swarm's nodes and the stack's services.

The client runs as a subprocess. Each call has a timeout, and errors are reduced to one line. The Engine API is not an
alternative, because only the client supports contexts, registry logins and `docker stack deploy`.
"""

import base64
import json
import math
import os
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import IO, Any, Final

from fogactors.errors import FogError

NAMESPACE: Final = "com.docker.stack.namespace"
"""The label that holds the stack's name."""
_CALL_S: Final = 60.0
"""The default timeout for a Docker command. It is long enough for any simple query, even on a slow machine."""
_SHOWN: Final = 300
_STDERR: Final = 2
_EXITED: Final = ("failed", "rejected", "complete")
_NO_ERROR: Final = "its container exited or did not become healthy"
_RESTARTS: Final = ("Image", "Args", "Env", "Configs", "Secrets", "Labels")
"""The fields of a container spec that cause Docker to replace the task when they change."""


Progress = Callable[[str], None]
"""A function that shows a progress message."""


class DockerFailed(FogError):
    """An error from the Docker client. `output` is the client's complete error output, if it has exited."""

    def __init__(self, message: str, output: str = "") -> None:
        super().__init__(message)
        self.output = output


class ServiceStartFailed(DockerFailed):
    """A failure of a service whose containers exit or do not pass their health check."""

    def __init__(self, service: str, task: FailedTask | None) -> None:
        super().__init__(f"{service} did not start: {task.error if task else 'Docker stopped its update'}")
        self.service = service
        self.task = task


@dataclass(frozen=True, slots=True)
class Docker:
    """The Docker client. Every method raises `DockerFailed` on failure.

    Args:
        program: The name or path of the executable.
        environment: The environment variables for the client. Defaults to those of this process.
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
        output_codes: Collection[int] = (),
        shows_output: bool = False,
        merges_errors: bool = False,
    ) -> str:
        """Run the client and return its output, or write the output to the file `stdout`.

        `extra` contains additional environment variables. Error messages never include `stdin` or `extra`.
        The exit codes in `output_codes` count as success if there is any output. If `shows_output` is true, all output
        goes to this process's standard error. If `merges_errors` is true, the result includes the error output.
        """
        shown = f"docker {' '.join(words[:3])}"
        output = subprocess.PIPE if stdout is None else stdout
        errors = subprocess.STDOUT if merges_errors else subprocess.PIPE
        if shows_output:
            output = _STDERR
            errors = _STDERR
        try:
            process = subprocess.Popen(  # noqa: S603 - this package builds the arguments
                [self.program, *words],
                stdin=subprocess.PIPE if isinstance(stdin, bytes) else stdin or subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                env={**self.environment, **(extra or {})},
                start_new_session=True,  # This allows killing the client together with its child processes.
            )
        except FileNotFoundError:
            text = f"{self.program!r} was not found; install Docker Engine 20.10 or newer, including the client"
            raise DockerFailed(text) from None
        except OSError as error:
            raise DockerFailed(f"cannot run {self.program}: {error.strerror}") from None
        try:
            out, err = process.communicate(stdin if isinstance(stdin, bytes) else None, timeout=timeout)
        except subprocess.TimeoutExpired:
            raise DockerFailed(f"{shown} timed out after {timeout:g} s; Docker Engine may be busy or hung") from None
        finally:
            if process.poll() is None:
                with process, suppress(ProcessLookupError):  # On exit, `process` closes its pipes and waits.
                    os.killpg(process.pid, signal.SIGKILL)
        if process.returncode != 0 and not (out and process.returncode in output_codes):
            # The last line contains the error. Earlier lines are progress output.
            lines = [line.strip() for line in (err or b"").decode(errors="replace").splitlines() if line.strip()]
            if shows_output:
                raise DockerFailed(f"docker {words[0]} exited with code {process.returncode}; see its output above")
            reason = (lines[-1] if lines else "no error output")[:_SHOWN]
            raise DockerFailed(f"{shown} exited with code {process.returncode}: {reason}", "\n".join(lines))
        return (out or b"").decode(errors="replace")

    def inspect(self, kind: str, *names: str) -> list[dict[str, Any]]:
        """Inspect objects of one kind, such as `node`, `service` or `secret`. All of them must exist."""
        if not names:
            return []
        # `docker inspect --type` does not support secrets or configs.
        if kind in ("secret", "config"):
            words = (kind, "inspect")
        else:
            words = ("inspect", "--type", kind)
        text = self.run(*words, *names)
        try:
            return json.loads(text)
        except ValueError:
            raise DockerFailed(f"docker {words[0]}: expected JSON, got {text.strip()[:_SHOWN]!r}") from None

    def attach(self, *words: str, stdin: IO[bytes] | None = None, extra: Mapping[str, str] | None = None) -> int:
        """Run the client on the current terminal without a timeout, and return its exit code."""
        environment = {**self.environment, **(extra or {})}
        try:
            with subprocess.Popen([self.program, *words], stdin=stdin, env=environment) as process:  # noqa: S603 - as in `run`
                return process.wait()
        except OSError as error:
            raise DockerFailed(f"cannot run {self.program}: {error.strerror}") from None

    def logs(self, source: str, lines: int) -> str:
        """Return the last lines that a service or a task has written to its standard output and standard error."""
        return self.run("service", "logs", "--raw", "--tail", str(lines), source, merges_errors=True)

    def has_routing_mesh(self) -> bool:
        """Return whether the swarm has an ingress network, which can have any name."""
        networks = self.run("network", "ls", "--quiet", "--filter", "scope=swarm").split()
        return any(network.get("Ingress") for network in self.inspect("network", *networks))

    def names(self, kind: str, *words: str) -> frozenset[str]:
        """Return the names of all objects of a kind, such as `secret`."""
        return frozenset(self.run(kind, "ls", *words, "--format", "{{.Name}}").split())


def config_content(config: Mapping[str, Any]) -> bytes:
    """Return the content of an inspected config."""
    return base64.b64decode(config["Spec"]["Data"])


def _part(found: Mapping[str, Any], *keys: str) -> Mapping[str, Any]:
    """Return a nested mapping from `docker inspect` output, or an empty mapping if it is missing or null."""
    for key in keys:
        found = found.get(key) or {}
    return found


# -- nodes


@dataclass(frozen=True, slots=True)
class SwarmNode:
    """A node of the swarm.

    Args:
        ready: Whether the node is up and accepts tasks.
        reachable: False if the node is a manager that the other managers cannot reach.
        engine: The Docker Engine version, such as 27.3.1.
        cpus: The number of CPU cores.
        memory_mb: The total memory, in MiB.
        generic_resources: The number of units that the node advertises of each kind, such as `NVIDIA-GPU`.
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
    generic_resources: Mapping[str, int] = field(default_factory=dict[str, int])


def nodes(docker: Docker) -> list[SwarmNode]:
    """Return all nodes, managers first, sorted by name. Raises `DockerFailed`, e.g. if this host is not a manager."""
    ids = docker.run("node", "ls", "--quiet").split()
    found = [_node(node) for node in docker.inspect("node", *ids)]
    return sorted(found, key=lambda node: (not node.manager, node.name))


def _node(found: Mapping[str, Any]) -> SwarmNode:
    spec = _part(found, "Spec")
    status = _part(found, "Status")
    manager = _part(found, "ManagerStatus")
    description = _part(found, "Description")
    resources = _part(description, "Resources")
    units = Counter[str]()
    for resource in resources.get("GenericResources") or ():
        if named := resource.get("NamedResourceSpec"):
            units[named["Kind"]] += 1
        elif counted := resource.get("DiscreteResourceSpec"):
            units[counted["Kind"]] += counted.get("Value", 0)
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
        generic_resources=dict(units),
    )


# -- services


@dataclass(frozen=True, slots=True)
class FailedTask:
    """A task whose container could not be created, has exited, or was stopped because it was unhealthy."""

    id: str
    error: str


@dataclass(frozen=True, slots=True)
class ServiceState:
    """The state of a service in the stack.

    Args:
        running: The number of tasks that run with the current service spec. During an update, old tasks do not count.
        update: The state of the last update as Docker reports it, such as `updating`, `completed`, `paused` or
            `rollback_completed`. It is empty if the service was never updated.
        problem: The reason why tasks are missing, if a task with the current spec has failed or cannot be scheduled.
        failures: The tasks that have failed, oldest first, including those of an update that Docker has rolled back.
    """

    name: str
    wanted: int
    running: int
    image: str
    update: str = ""
    hosts: tuple[str, ...] = ()
    problem: str = ""
    failures: tuple[FailedTask, ...] = ()

    @property
    def is_converged(self) -> bool:
        return self.running == self.wanted and self.update in ("", "completed")

    @property
    def lacks_host(self) -> bool:
        """Return whether Docker cannot schedule a task, because its host is down or no host has the required label."""
        return "no suitable node" in self.problem

    def __str__(self) -> str:
        update = "" if self.update == "completed" else self.update
        return ", ".join(part for part in (f"{self.name} {self.running}/{self.wanted}", update, self.problem) if part)


def has_failed(update: str) -> bool:
    """Return whether the state of an update means that Docker has paused it or rolled it back."""
    return update == "paused" or update.startswith("rollback")


def service_names(docker: Docker, stack: str) -> list[str]:
    """Return the names of the stack's services, including the stack prefix. Raises `DockerFailed`."""
    return sorted(docker.names("service", "--filter", f"label={NAMESPACE}={stack}"))


def deployed_services(docker: Docker, stack: str) -> dict[str, dict[str, Any]]:
    """Return the output of `docker inspect` for each service, by its name in the stack. Raises `DockerFailed`."""
    services = docker.inspect("service", *service_names(docker, stack))
    return {service["Spec"]["Name"].removeprefix(f"{stack}_"): service for service in services}


def service_states(docker: Docker, stack: str) -> list[ServiceState]:
    """Return the state of each service, or an empty list if the stack does not exist. Raises `DockerFailed`."""
    services = docker.inspect("service", *service_names(docker, stack))
    if not services:
        return []
    tasks = docker.inspect("task", *docker.run("stack", "ps", "--quiet", "--no-trunc", stack).split())
    rows = docker.run("node", "ls", "--format", "{{.ID}} {{.Hostname}}").splitlines()
    hosts = {id_: name for id_, _, name in (row.partition(" ") for row in rows)}
    return [
        _state(stack, service, [task for task in tasks if task["ServiceID"] == service["ID"]], hosts)
        for service in services
    ]


def _state(
    stack: str, service: Mapping[str, Any], tasks: Sequence[Mapping[str, Any]], hosts: Mapping[str, str]
) -> ServiceState:
    template = service["Spec"]["TaskTemplate"]
    # A service that Docker does not restart after success, such as a database migration, is up once it has finished.
    is_job = _part(template, "RestartPolicy").get("Condition", "any") != "any"
    finished = [task for task in tasks if is_job and task["Status"]["State"] == "complete"]
    running = [task for task in tasks if task["Status"]["State"] == "running" and task["DesiredState"] == "running"]
    current = [task for task in (*running, *finished) if _is_current(task["Spec"], template)]
    wanted = replicas_of(service)
    if wanted is None:  # Docker creates one task on each eligible host that is up.
        wanted = max(1, len({task.get("NodeID") for task in tasks if task["DesiredState"] != "shutdown"}))
    in_order = sorted(tasks, key=lambda task: task["Status"]["Timestamp"])
    with_errors = [task for task in in_order if task["Status"].get("Err") and _is_current(task["Spec"], template)]
    # A container that is stopped for being unhealthy can exit with code 0.
    failed = [task for task in in_order if task["Status"]["State"] in _EXITED and task not in finished]
    return ServiceState(
        name=service["Spec"]["Name"].removeprefix(f"{stack}_"),
        wanted=wanted,
        running=min(len(current), wanted) if is_job else len(current),
        image=template["ContainerSpec"]["Image"].partition("@")[0],
        update=_part(service, "UpdateStatus").get("State", ""),
        hosts=tuple(sorted(hosts.get(task.get("NodeID", ""), "?") for task in running)),
        problem=with_errors[-1]["Status"]["Err"] if with_errors and len(current) < wanted else "",
        failures=tuple(FailedTask(task["ID"], task["Status"].get("Err") or _NO_ERROR) for task in failed),
    )


def _is_current(spec: Mapping[str, Any], template: Mapping[str, Any]) -> bool:
    ours = _part(spec, "ContainerSpec")
    theirs = _part(template, "ContainerSpec")
    same = all(ours.get(key) == theirs.get(key) for key in _RESTARTS)
    return same and spec.get("ForceUpdate", 0) == template.get("ForceUpdate", 0)


def replicas_of(service: Mapping[str, Any]) -> int | None:
    """Return the replica count of an inspected service, or `None` if it runs on every eligible host."""
    if "Global" in _part(service, "Spec", "Mode"):
        return None
    return int(_part(service, "Spec", "Mode", "Replicated").get("Replicas", 1))


def wait_converged(
    docker: Docker,
    stack: str,
    names: Collection[str],
    timeout: float,
    report: Progress = lambda _: None,
    *,
    crashes: float = math.inf,
    earlier: Collection[FailedTask] = (),
    polls: int = 1,
) -> list[ServiceState]:
    """Wait until all tasks of the given services are running, and return the states of those services.

    Args:
        names: The service names, without the stack prefix.
        timeout: The maximum time to wait, in seconds.
        report: A function that is called with a progress message whenever the list of missing tasks changes.
        crashes: The number of failed tasks after which a service counts as unable to start.
        earlier: The tasks that had failed before the deployment, which do not count.
        polls: The number of consecutive queries in which all tasks must be running.

    Raises:
        ServiceStartFailed: Tasks keep failing, or Docker has paused or rolled back an update.
        DockerFailed: Tasks are still missing after the timeout.
    """
    deadline = time.monotonic() + timeout
    reported = ""
    passed = 0
    while True:
        try:
            states = [state for state in service_states(docker, stack) if state.name in names]
            lacking = [str(state) for state in states if not state.is_converged]
            lacking += [f"{name} (not found)" for name in sorted(set(names) - {state.name for state in states})]
        except DockerFailed as error:  # Queries fail temporarily while the managers elect a new leader.
            states = []
            lacking = [str(error)]
        passed = 0 if lacking else passed + 1
        if passed >= polls:
            return states
        text = "; ".join(lacking)
        for state in states:
            failures = [task for task in state.failures if task not in earlier]
            if has_failed(state.update) or len(failures) >= crashes:
                raise ServiceStartFailed(state.name, failures[-1] if failures else None)
        if lacking and time.monotonic() >= deadline:
            raise DockerFailed(f"services not ready after {timeout:g} s: {text}")
        if lacking and text != reported:
            report(f"waiting for {text}")
            reported = text
        time.sleep(docker.poll_s)


def wait_stopped(docker: Docker, services: Collection[str], timeout: float) -> None:
    """Wait until services that were scaled to zero have no containers on any host. Raises `DockerFailed`.

    Args:
        services: The service names, including the stack prefix.
    """
    deadline = time.monotonic() + timeout
    while True:
        tasks = docker.run("service", "ps", "--format", "{{.CurrentState}}: {{.Name}} on {{.Node}}", *services)
        running = [line.partition(": ")[2] for line in tasks.splitlines() if line.startswith(("Starting", "Running"))]
        if not running:
            return
        if time.monotonic() >= deadline:
            raise DockerFailed(f"{', '.join(running)} did not stop within {timeout:g} s; check that its host is up")
        time.sleep(docker.poll_s)
