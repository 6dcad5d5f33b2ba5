"""A cached virtual environment that has Django, and a runner for commands in it."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Self

from tests.support.cache import ROOT, cached, environment
from tests.support.fog import Command


async def make_environment() -> Path:
    """Return the interpreter of an environment that has Django."""
    packages = ["django", "gunicorn", "psycopg[binary,pool]", "sentry-sdk"]
    packages += tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    made = await cached("django", "\n".join((sys.version, *packages)), lambda to: environment(to, packages))
    return made / "bin/python"


class Project:
    """A runner for Python commands in a project's directory. Leaving its `with` block kills them."""

    def __init__(self, python: Path, folder: Path, **variables: str) -> None:
        self.python = python
        self.folder = folder
        inherited = {name: value for name, value in os.environ.items() if not name.startswith(("FOGACTORS_", "PG"))}
        self._environment = {**inherited, "PYTHONPATH": str(ROOT), "FOGACTORS_RUNTIME_DIR": str(folder), **variables}
        self._commands: list[Command] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for command in self._commands:
            command.clean_up()
            print(command)  # noqa: T201 - pytest shows this if the test fails.

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
            (self.folder / name).write_text(text)

    def start(self, *words: str, **variables: str) -> Command:
        out, err = (self.folder / f"{len(self._commands)}.{stream}" for stream in ("out", "err"))
        with out.open("wb") as to_out, err.open("wb") as to_err:
            process = subprocess.Popen(
                [self.python, *words],
                cwd=self.folder,
                env={**self._environment, **variables},
                stdin=subprocess.DEVNULL,
                stdout=to_out,
                stderr=to_err,
            )
        self._commands.append(Command(process, out, err))
        return self._commands[-1]

    async def run(self, *words: str, **variables: str) -> str:
        """Run a command that must succeed, and return its standard output."""
        done = await self.start(*words, **variables).wait(timeout=180)
        assert done.code == 0, done.out + done.err
        return done.out
