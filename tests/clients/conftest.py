"""A `fogactors up`, and an environment with clients that are not ours."""

from __future__ import annotations

import tarfile
from collections.abc import Iterator
from pathlib import Path

import anyio
import pytest

from fogactors.runtime.instance import running_instance
from tests.cli.test_cli import start, wait_line
from tests.support.cache import CONSTRAINTS, cached, environment

HERE = Path(__file__).parent
SUITES = ("aio-pika", "aiormq")


@pytest.fixture(scope="session")
def clients() -> Path:
    """The environment. Its folder `sources` has the archives of those clients whose tests we run."""
    requirements = HERE / "requirements.txt"

    def commands(folder: Path) -> list[list[str]]:
        pip = [str(folder / "bin/python"), "-m", "pip", "-q"]
        sources = ["--no-binary", ",".join(SUITES), "--no-deps", "-c", str(CONSTRAINTS), "-d", str(folder / "sources")]
        return [
            *environment(folder, ["--upgrade", "pip", "-r", str(requirements)]),
            [*pip, "download", *sources, *SUITES],
        ]

    return anyio.run(cached, "clients", requirements.read_text(), commands)


@pytest.fixture(scope="session")
def sources(clients: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("sources")
    for archive in (clients / "sources").iterdir():
        with tarfile.open(archive) as file:
            # Extraction filters were added in Python 3.11.4, and Debian 12 has 3.11.2.
            file.extraction_filter = getattr(tarfile, "data_filter", None)
            file.extractall(folder)  # noqa: S202 - the tests run the code in these archives anyway
    return folder


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The URL of a `fogactors up` that keeps all on disk."""
    folder = tmp_path_factory.mktemp("up")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FOGACTORS_RUNTIME_DIR", str(folder))
        patch.setenv("FOGACTORS_UP__PASSWORD", "guest")  # The clients' own tests log in as guest.
        path = folder / "data/up.json"
        process = start("up", "--no-live", "--data", str(path.parent))
        try:
            wait_line(process, "up is up")
            running = running_instance(path)
            assert running is not None
            yield f"{running.url}//"
        finally:
            process.terminate()
            process.communicate(timeout=20)
