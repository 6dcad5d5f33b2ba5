"""Fixtures for a `fogactors up` instance and an environment with third-party clients."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
from pathlib import Path

import anyio
import msgspec
import pytest

from fogactors.runtime.instance import Instance, running_instance
from tests.cli.test_cli import start, wait_line
from tests.services.server import free_ports
from tests.support.cache import CONSTRAINTS, cached, environment

HERE = Path(__file__).parent
SUITES = ("aio-pika", "aiormq")
BATCHES = "celery-batches==0.11"
"""A package that is installed without its dependencies, because it does not declare support for Celery 5.7."""


@pytest.fixture(scope="session")
def clients() -> Path:
    """Return the client environment. Its `sources` directory has the archives of the clients whose tests we run."""
    requirements = HERE / "requirements.txt"

    def commands(folder: Path) -> list[list[str]]:
        pip = [str(folder / "bin/python"), "-m", "pip", "-q"]
        sources = ["--no-binary", ",".join(SUITES), "--no-deps", "-c", str(CONSTRAINTS), "-d", str(folder / "sources")]
        return [
            *environment(folder, ["--upgrade", "pip", "-r", str(requirements)]),
            [*pip, "install", "--no-deps", BATCHES],
            [*pip, "download", *sources, *SUITES],
        ]

    return anyio.run(cached, "clients", requirements.read_text() + BATCHES, commands)


@pytest.fixture(scope="session")
def sources(clients: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("sources")
    for archive in (clients / "sources").iterdir():
        with tarfile.open(archive) as file:
            file.extractall(folder, filter="data")
    return folder


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Provide the URL of a `fogactors up` that stores all data on disk."""
    folder = tmp_path_factory.mktemp("up")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGACTORS_RUNTIME_DIR", str(folder))
        # The clients' own tests log in as guest. That is too short for `[up] password`, but `up` reuses its previous
        # password if the instance file is private and its previous port is free.
        path = folder / "data/up.json"
        path.parent.mkdir(mode=0o700)
        path.touch(mode=0o600)
        path.write_bytes(msgspec.json.encode(Instance(f"amqp://guest:guest@127.0.0.1:{free_ports()}", 0, "")))
        process = start("up", "--data", str(path.parent))
        try:
            wait_line(process, "the server is up")
            running = running_instance(path)
            assert running is not None
            yield f"{running.url}//"
        finally:
            process.terminate()
            process.communicate(timeout=20)
