"""How the commands and programs of a user find the `fogactors up` that runs on the same machine.

It writes a file that only its user can read, and keeps it locked. So a file that nobody has locked is the last one's.
"""

from __future__ import annotations

import logging
import os
import tempfile
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, Final

import anyio
import msgspec
from msgspec import Struct

from fogactors.app.settings import Settings
from fogactors.errors import BusError, ConfigError, CoordError, QueueMissing
from fogactors.journal import lock
from fogactors.messaging.stores import close_store, make_store
from fogactors.wire.url import MEMORY
from fogactors.wire.work import work_queue

_log: Final = logging.getLogger("fogactors.service")

LOOK_S: Final = 1.0
"""Longer than anybody looks at the file."""


class Running(Struct, frozen=True):
    """A `fogactors up` that runs. `url`: its broker and its store, with the password."""

    url: str
    pid: int


def runtime_file() -> Path:
    """Return the file's path: in `$FOGACTORS_RUNTIME_DIR`, or else in the user's folder for such files."""
    if folder := os.environ.get("FOGACTORS_RUNTIME_DIR"):
        return Path(folder) / "up.json"
    if folder := os.environ.get("XDG_RUNTIME_DIR"):
        return Path(folder) / "fogactors/up.json"
    user = os.getuid() if hasattr(os, "getuid") else ""
    return Path(tempfile.gettempdir()) / f"fogactors-{user}/up.json"


def data_folder() -> Path:
    """Return where `fogactors up` keeps its data by default: `fogactors/up` in `$XDG_DATA_HOME` or `~/.local/share`.

    Raises:
        ConfigError: this user has no home folder.
    """
    given = Path(os.environ.get("XDG_DATA_HOME", ""))
    if given.is_absolute():  # others are to be ignored, says the specification
        return given / "fogactors/up"
    try:
        return Path.home() / ".local/share/fogactors/up"
    except RuntimeError:
        raise ConfigError("this user has no home folder for the data") from None


@contextmanager
def found_at(url: str) -> Generator[Running | None]:
    """Let other commands find this process meanwhile. Yields the other process, if there is one already: then that one
    stays to be found.

    Raises:
        OSError, ConfigError: the file cannot be written or locked, or it belongs to another user.
    """
    path = runtime_file()
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600), "r+b") as file:
        _check(file)
        until = time.monotonic() + LOOK_S
        while not lock(file):  # another one runs, or somebody looks at this moment
            if (other := find()) is not None:
                yield other
                return
            if time.monotonic() > until:
                raise OSError(f"another process has locked {path}")
            time.sleep(0.001)
        file.truncate(0)
        file.write(msgspec.json.encode(Running(url, os.getpid())))
        file.flush()
        yield None


def find() -> Running | None:
    """Return the process that runs, if any."""
    with suppress(OSError, ConfigError), runtime_file().open("rb") as file:
        return None if lock(file, shared=True) else _read(file)
    return None


def last() -> Running | None:
    """Return the process that ran last, if none runs now. The next one takes its address, so that its workers and
    clients find their way back."""
    with suppress(OSError, ConfigError), runtime_file().open("rb") as file:
        return _read(file) if lock(file, shared=True) else None
    return None


def _read(file: BinaryIO) -> Running | None:
    _check(file)
    try:
        return msgspec.json.decode(file.read(), type=Running)
    except msgspec.MsgspecError:  # it is being written
        return None


def _check(file: BinaryIO) -> None:
    """Raise `PermissionError` if the password in the file is not this user's alone."""
    status = os.fstat(file.fileno())
    if status.st_uid != os.getuid() or status.st_mode & 0o077:
        raise PermissionError(f"{file.name} belongs to another user, or others can read it")


def with_found(settings: Settings) -> Settings:
    """Return settings that reach the `fogactors up` of this user, if one runs and they name no broker."""
    running = find() if settings.bus.url == settings.coord.url == MEMORY else None
    return settings if running is None else reaching(settings, running.url)


def reaching(settings: Settings, url: str) -> Settings:
    """Return settings that reach the `fogactors up` at this URL."""
    return replace(settings, bus=replace(settings.bus, url=url), coord=replace(settings.coord, url=url))


async def with_worker(settings: Settings, service: str, *, has_tasks: bool) -> Settings:
    """Return settings as `with_found` does, but only if this service has a worker there: otherwise the program runs its
    tasks itself."""
    found = with_found(settings)
    return found if found is not settings and await _is_known(found.bus.url, service, has_tasks) else settings


async def _is_known(url: str, service: str, has_tasks: bool) -> bool:
    from fogactors.bus.amqp import AmqpBus  # here, because a program with a broker inside needs no client

    bus, coord = AmqpBus(url, name=f"{service} (look)"), make_store(url, f"{service} (look)")
    try:
        await bus.open(timeout=LOOK_S)
        with suppress(QueueMissing):  # a worker without tasks makes none, but it has a heartbeat
            if not (await bus.inspect(work_queue(service))).consumers and has_tasks:
                _log.warning("service %s has no worker at the moment; its tasks wait for one", service)
            return True
        return any(beat.role == f"worker-{service}" for beat in await coord.beats())
    except (BusError, CoordError):
        return False
    finally:
        await close_store(coord)
        with anyio.move_on_after(LOOK_S, shield=True):
            await bus.close()
