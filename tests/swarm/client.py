"""Clients that run in containers on the stack's network and log in as the submitter."""

import json
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from fogactors.deploy.stack import SENTINEL_URL
from tests.swarm.hosts import REGISTRY
from tests.swarm.images import LOAD_IMAGE, LOAD_MODULES
from tests.swarm.shell import DOCKER, SwarmFailed, run, wait_for
from tests.swarm.stack import Stack


def client_options(stack: Stack, user: str = "submitter") -> list[str]:
    """Return the `docker run` options that provide the server addresses and credentials."""
    environment = {
        "FOGACTORS_BUS__URL": "amqp://rabbitmq1,rabbitmq2,rabbitmq3/%2Ffog",
        "FOGACTORS_STORE__URL": SENTINEL_URL if stack.replicated else "redis://redis:6379/0",
        "FOGACTORS_NODE__USER": user,
        f"FOGACTORS_USERS__{user.upper()}__PASSWORD": stack.passwords[user],
    }
    words = ["--network", "fog-network"]
    if stack.tls:
        environment |= {"FOGACTORS_TLS__ENABLED": "true", "FOGACTORS_TLS__CA_FILE": "/ca.crt"}
        words += ["--volume", f"{stack.certs / 'ca.crt'}:/ca.crt:ro"]
    return [*words, *(word for name, value in environment.items() for word in ("--env", f"{name}={value}"))]


def run_client(stack: Stack, *command: str, user: str = "submitter", check: bool = True, timeout: float) -> str:
    """Run a fogactors command in a temporary container and return its output.

    If `check` is true, raise `SwarmFailed` if the command fails.
    """
    image = f"{REGISTRY}/{LOAD_IMAGE}:{stack.tag}"
    options = ("--rm", "--init", "--no-healthcheck", *client_options(stack, user))
    program = (image,) if check else ("--entrypoint", "sh", image, "-c", 'fogactors "$@" || true', "sh")
    return stack.bed.hosts["worker1"].docker("run", *options, *program, *command, timeout=timeout)


def run_module(stack: Stack, module: str, *, timeout: float) -> str:
    """Run a Python module in a temporary container and return its output. Raise `SwarmFailed` if it fails."""
    options = ("--rm", "--init", "--no-healthcheck", "--entrypoint", "python", *client_options(stack))
    image = f"{REGISTRY}/{LOAD_IMAGE}:{stack.tag}"
    return stack.bed.hosts["worker1"].docker("run", *options, image, "-m", module, timeout=timeout)


@contextmanager
def service_worker(stack: Stack, host: str) -> Iterator[None]:
    """Run a worker of the service in work.py during the block. The submitter needs the role `task-worker`."""
    engine, image = stack.bed.hosts[host], f"{REGISTRY}/{LOAD_IMAGE}:{stack.tag}"
    options = ("--detach", "--init", "--no-healthcheck", "--hostname", f"mixed-{host}", *client_options(stack))
    command = ("worker", f"{LOAD_MODULES}:mixed", "--concurrency", "50")
    container = engine.docker("run", *options, image, *command, timeout=120).strip()
    try:
        yield
    finally:
        engine.docker("stop", container)


@contextmanager
def edge_site(stack: Stack, name: str) -> Iterator[None]:
    """Enroll a site for the service in work.py, and run it outside the stack's network during the block."""
    token = stack.command("exec", "--user", "admin", "site", "add", name, "--runs", "mixed", *_address_options(stack))
    try:
        with running_site(stack, token.strip()):
            yield
    finally:
        run_client(stack, "site", "remove", name, user="admin", timeout=120)


def site_token(stack: Stack, *command: str) -> str:
    """Run `fogactors site add` or `fogactors site rotate` with the brokers' addresses, and return the token."""
    return run_client(stack, "site", *command, *_address_options(stack), user="admin", timeout=120).strip()


def _address_options(stack: Stack) -> list[str]:
    hosts = enumerate(stack.broker_hosts.values(), 5671)
    return [f"--address={stack.bed.hosts[host].address}:{port}" for port, host in hosts]


@contextmanager
def running_site(stack: Stack, token: str) -> Iterator[None]:
    """Run an enrolled site during the block."""
    engine = stack.bed.hosts["worker2"]
    image = f"{REGISTRY}/{LOAD_IMAGE}:{stack.tag}"
    command = ("up", f"{LOAD_MODULES}:mixed", "--data", "/var/tmp/site", "--join", token)
    options = ("--detach", "--init", "--no-healthcheck", "--network", "host")
    container = engine.docker("run", *options, image, *command, timeout=120).strip()
    try:
        yield
    finally:
        engine.docker("stop", container)


class LoadRun:
    """A load generator in a container on the stack's network: `with LoadRun(stack, folder, rate=500) as load`.

    `module` selects the generator. `rate`, `again`, `result_ttl` and `settle` are options of the default one.
    """

    def __init__(
        self,
        stack: Stack,
        folder: Path,
        *,
        module: str = "load",
        rate: float = 0,
        again: bool = False,
        result_ttl: float | None = None,
        settle: float | None = None,
        host: str = "worker1",
        user: str = "submitter",
    ) -> None:
        self._user = user
        self._stack = stack
        self._engine = stack.bed.hosts[host]
        self.folder = folder
        self._module = f"tests.swarm.{module}"
        options = {f"--rate={rate}": rate, "--again": again, f"--result-ttl={result_ttl}": result_ttl}
        options[f"--settle={settle}"] = settle
        self._options = [option for option, value in options.items() if value]
        self._id = ""

    def __enter__(self) -> LoadRun:
        self.folder.mkdir(parents=True)
        self.folder.chmod(0o777)
        inside = f"/loads/{self.folder.name}"
        place = ("--volume", f"{self.folder}:{inside}", "--entrypoint", "python")
        command = ("-m", self._module, inside, *self._options)
        options = ("--detach", "--init", "--no-healthcheck", *place, *client_options(self._stack, self._user))
        image = f"{REGISTRY}/{LOAD_IMAGE}:{self._stack.tag}"
        self._id = self._engine.docker("run", *options, image, *command, timeout=120).strip()
        return self

    def __exit__(self, *exc: object) -> None:
        with suppress(SwarmFailed):  # The host may be off. The testbed's teardown removes the container anyway.
            self._engine.docker("rm", "--force", "--volumes", self._id, timeout=30)

    def status(self) -> dict[str, Any]:
        """Return the load generator's status, or an empty dictionary if it has not started yet."""
        try:
            return json.loads((self.folder / "status.json").read_text(encoding="utf-8"))
        except FileNotFoundError:
            return {}

    def wait_confirmed(self, more: int, timeout: float) -> None:
        """Wait until `more` additional tasks have been confirmed."""
        wanted = self.status().get("confirmed", 0) + more

        def there() -> bool:
            self._check_alive()
            return self.status().get("confirmed", 0) >= wanted

        wait_for(f"{more} more confirmed tasks ({self.status()})", there, timeout=timeout)

    def finish(self, timeout: float = 900) -> dict[str, Any]:
        """Stop publishing, wait until every task is accounted for, and return the report.

        This can take minutes if there is a backlog. Raise `SwarmFailed` on a timeout or if the load generator crashes.
        """
        (self.folder / "stop").touch()

        def reported() -> bool:
            self._check_alive()
            if not network and stall.exists():  # Look at the host's side while the client is still stalled.
                network.append(self._network())
            return (self.folder / "report.json").exists()

        stall, network = self.folder / "stall.txt", list[str]()
        try:
            wait_for("the load's report", reported, timeout=timeout)
        finally:
            if stall.exists():
                print(stall.read_text(encoding="utf-8"), *network, sep="\n")  # noqa: T201 - pytest reports it
        return json.loads((self.folder / "report.json").read_text(encoding="utf-8"))

    def _network(self) -> str:
        """Return the stack's tasks, and the peers and forwarding tables of the overlay network on the client's host."""
        # The engine has a private /run, so its network namespaces are visible only through its root directory.
        namespaces = Path(f"/proc/{self._engine.pid}/root/run/docker/netns").glob("1-*")
        commands = [("nsenter", f"--net={each}", "sh", "-c", "ip neigh; bridge fdb show") for each in namespaces]
        commands.append((DOCKER, "--host", self._engine.socket, "network", "inspect", "--verbose", "fog-network"))
        parts = [self._stack.services()]
        for command in commands:
            with suppress(SwarmFailed):
                parts.append(f"== {' '.join(command)}\n{run(command, timeout=30)}")
        return "\n".join(parts)

    def _check_alive(self) -> None:
        state = self._engine.docker("inspect", "--format", "{{.State.Running}}", self._id).strip()
        # Look for the report only now, because the load may have written it and exited during the query.
        if state != "true" and not (self.folder / "report.json").exists():
            log = run(("sh", "-c", f"{DOCKER} --host {self._engine.socket} logs --tail 30 {self._id} 2>&1"))
            raise SwarmFailed(f"the load ended before its time:\n{log}")
