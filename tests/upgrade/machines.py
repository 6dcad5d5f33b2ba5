"""Machines that run the project in `project/` with either release."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from secrets import token_hex
from typing import Any

from tests.support.fog import Command, Fog, Services, own_vhost, with_empty_store
from tests.support.page import free_port
from tests.support.polling import eventually
from tests.upgrade.releases import NEW_PYTHON

PROJECT = Path(__file__).parent / "project"
PASSWORD = token_hex(12)
WAIT_S = 150


class Machine:
    """A working directory and a payload cache, which both outlive an upgrade.

    Attributes:
        python: The interpreter of the installed release. Running processes are not affected if it changes.
        services: The servers to which clients and commands connect.
    """

    def __init__(self, folder: Path, python: Path, services: Services) -> None:
        shutil.copytree(PROJECT, folder)
        self.folder = folder
        self.python = python
        self.services = services
        self.fog = Fog(services, folder)
        self.processes: list[Command] = []
        self.settings = {
            "CACHE_DIR": str(folder / "cache"),
            "RUNTIME_DIR": str(folder),
            "CONSOLE__PORT": "0",
            "UP__PASSWORD": PASSWORD,
            "NODE__NAME": folder.name,
            "NODE__MEMORY_MB": "16000",
            "EXECUTOR__DRAIN_S": "1",
            "HEARTBEAT__INTERVAL_S": "2",
            "TASKS__UNKNOWN_FOR_S": "3600",
        }

    @property
    def is_version_0_3(self) -> bool:
        return "release-0.3" in str(self.python)

    def install_new_release(self) -> None:
        self.python = NEW_PYTHON

    def start(self, module: str, *words: str, services: Services | None = None) -> Command:
        return self.fog.start(*words, program=(str(self.python), "-m", module), services=services, **self.settings)

    async def serve(self, *words: str, services: Services | None = None) -> Command:
        """Start a worker or a role, and wait until it is ready."""
        process = self.start("fogactors", *words, services=services)
        self.processes.append(process)
        await process.line(" is up ", WAIT_S)
        return process

    def start_up(self, *words: str) -> Command:
        """Start `fogactors up` on this machine's data directory."""
        options = ("--data", "data", "--listen", self.services.address, "--processes", "1")
        return self.start("fogactors", "up", *words, *options, services=Services("", ""))

    async def up(self, *words: str) -> Command:
        """Call `start_up`, and wait until the server accepts connections."""
        process = self.start_up(*words)
        self.processes.append(process)
        await process.line("the server is up", WAIT_S)
        return process

    async def stop(self) -> None:
        """Stop the workers, the roles and `fogactors up` with SIGTERM."""
        while self.processes:
            done = await self.processes.pop().stop(WAIT_S)
            assert done.code == 0, done

    async def run(self, *words: str) -> str:
        """Run a `fogactors` command that must succeed, and return its output."""
        done = await self.start("fogactors", *words).wait(WAIT_S)
        assert done.code == 0, done
        return done.out

    async def query(self, *words: str) -> Any:
        """Run a `fogactors` command with `--json`, and return its decoded output regardless of the exit code."""
        done = await self.start("fogactors", *words, "--json").wait(WAIT_S)
        assert done.out, done
        return json.loads(done.out)

    async def call(self, function: str, *arguments: object) -> Any:
        """Run a function of `project/client.py` in a new process, and return its result."""
        return await result_of(self.start("client", function, json.dumps(arguments)))

    async def submit(self, task: str, *arguments: object, **options: object) -> str:
        return await self.call("submit", task, arguments, options)

    async def result(self, task_id: str, service: str = "shop") -> Any:
        [value] = await self.call("results", service, [task_id])
        return value

    def ledger(self) -> list[str]:
        """Return the lines that the application has recorded on this machine."""
        path = self.folder / "ledger.txt"
        return path.read_text().splitlines() if path.exists() else []

    async def wait_for(self, *lines: str) -> None:
        await eventually(lambda: set(lines) <= set(self.ledger()), f"{lines} in the ledger", WAIT_S)

    def __enter__(self) -> Machine:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.fog.clean_up()
        print(self.fog.transcript())  # noqa: T201 - pytest shows this if a test fails


async def result_of(client: Command) -> Any:
    done = await client.wait(WAIT_S)
    assert done.code == 0, done.err
    return json.loads(done.out)


def embedded_services() -> Services:
    """Return the URLs of a `fogactors up` that has not started yet."""
    url = f"amqp://up:{PASSWORD}@127.0.0.1:{free_port()}"
    return Services(url, "", url)


@contextmanager
def empty_center(folder: Path, python: Path, shared: Services) -> Iterator[Machine]:
    """Yield a machine without any topology or data. It uses RabbitMQ and Redis unless `shared.is_up`."""
    with ExitStack() as stack:
        if shared.is_up:
            services = embedded_services()
        else:
            services = with_empty_store(stack.enter_context(own_vhost(shared)))
        yield stack.enter_context(Machine(folder, python, services))
