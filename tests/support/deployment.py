"""Run a copy of an application module in worker processes, with the test's process as the client."""

from __future__ import annotations

from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from sys import modules
from typing import Any
from uuid import uuid4

import pytest

from tests.support.fog import Command, Fog, Services


class Deployment:
    """A copy of the module in the file `source`. Its name is unique, because tests share the store.

    Attributes:
        code: The imported copy.
        service: The copy's service, which connects to `fog.services` unless `connect_to` is called.
    """

    def __init__(self, fog: Fog, source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.fog, self.name = fog, f"app_{uuid4().hex[:8]}"
        self.target = f"{self.name}:service"
        path = fog.folder / f"{self.name}.py"
        path.write_text(source.read_text())
        spec = spec_from_file_location(self.name, path)
        assert spec is not None
        assert spec.loader is not None
        self.code: Any = module_from_spec(spec)
        monkeypatch.setitem(modules, self.name, self.code)
        spec.loader.exec_module(self.code)
        self.service = self.code.service
        self.connect_to(fog.services)

    def connect_to(self, services: Services) -> None:
        """Set the URLs for the client's next connection."""
        self.service.url, self.service.store = services.amqp_url, services.redis_url

    def start_worker(self, **options: Any) -> Command:
        return self.fog.start("worker", self.target, **options)

    async def workers(self, count: int, **options: Any) -> list[Command]:
        """Start workers, and wait until they are ready. See `Fog.start` for the options."""
        workers = [self.start_worker(**options) for _ in range(count)]
        for worker in workers:
            await worker.line(" is up ", timeout=60)
        return workers

    def recorded(self, name: str) -> list[int]:
        """Return the process IDs that the workers have appended to a file."""
        path = self.fog.folder / name
        return list(map(int, path.read_text().split())) if path.exists() else []
