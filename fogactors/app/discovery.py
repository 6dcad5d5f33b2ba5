"""Discovery of `fogactors up` by programs and commands that have no broker configured.

A *link directory* contains symbolic links to instance files:

    up.json             the instance that commands and new services use
    services/<name>     the instance that a service has used

Links outlive the instance. A client whose service has a link therefore waits or fails while the instance is stopped,
and never falls back to an in-memory broker.

Each link is written to two directories, because either one alone misses some clients. The project's `.fogactors` is
found regardless of user and environment, as under cron or sudo. The user's state directory is found regardless of where
the code is installed. `FOGACTORS_RUNTIME_DIR` replaces both.
"""

from __future__ import annotations

import hashlib
import logging
import os
import stat
import sys
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import anyio

from fogactors.app.instance import INSTANCE_FILE, Instance, draft_of, read_instance, replace_durably, running_instance
from fogactors.app.settings import Settings
from fogactors.errors import BusUnavailable, ConfigError
from fogactors.journal import NAME as JOURNAL_FILE

PROJECT_LINKS: Final = ".fogactors"
POLL_S: Final = 0.1

_log: Final = logging.getLogger("fogactors.service")


# -- finding an instance


def find_for_command(service: str = "") -> Path | None:
    """Return the link that a command or the worker of `service` must follow, or `None` if there is none."""
    for directory in _project_directories(Path()):
        if _exists(link := _first_link([directory], service) or directory / INSTANCE_FILE):
            return link
    return _first_link(_user_directories(), service) or _first_running(_user_directories())


def find_for_client(service: str, origin: Path) -> Path | None:
    """Return the link that a client must follow, or `None` if the service may run in memory.

    Args:
        service: The name of the service.
        origin: The directory of the module that defines the service.
    """
    projects = _project_directories(origin, *map(Path, sys.path[:1]), Path())
    if link := _first_link(projects, service):
        return link
    if link := _first_link(_user_directories(), service):
        if (last := read_instance(link)) and not _target(origin).is_relative_to(last.project):
            _log.warning("service %s uses the `fogactors up` of another directory, %s", service, last.project)
        return link
    return _first_running(projects[:1])


async def attach(link: Path, service: str, wait_s: float) -> Instance:
    """Wait until the linked instance is running, and record that `service`, if not empty, uses it.

    Raises:
        BusUnavailable: The instance did not start within `wait_s` seconds.
        ConfigError: The instance belongs to another user.
    """
    deadline = anyio.current_time() + wait_s
    while (instance := running_instance(link)) is None:
        if anyio.current_time() >= deadline:
            raise BusUnavailable(not_running(link, service))
        await anyio.sleep(POLL_S)
    if service:
        _link_service(service, _target(link), instance)
    return instance


def remember(service: str, url: str) -> None:
    """Record that a service uses a local instance through a configured URL, for its clients that lack the URL."""
    with suppress(ConfigError):
        link = find_for_command(service)
        if link and (instance := running_instance(link)) and instance.url == url:
            _link_service(service, _target(link), instance)


def not_running(link: Path, service: str = "") -> str:
    """Return the error message for a link whose instance is stopped."""
    last = read_instance(link)
    where = f" in {last.project}" if last and last.project else ""
    subject, command = (f"service {service}", f"forget {service}") if service else ("this project", "forget")
    return (
        f"{subject} uses `fogactors up`, which is not running (data directory: {_target(link).parent}); "
        f"start it{where}, or run `fogactors {command}` to stop using it"
    )


def with_instance(settings: Settings, url: str) -> Settings:
    """Return settings that use the instance at `url` as both broker and store."""
    return replace(settings, bus=replace(settings.bus, url=url), coord=replace(settings.coord, url=url))


# -- starting an instance


def data_directory(services: Sequence[str] = ()) -> Path:
    """Return the default data directory for the project in the working directory.

    A project keeps the directory that it or its services last used, so that moving the code does not strand queued
    tasks. Otherwise the user's first project gets `fogactors/up`, and each later project a separate directory.

    Raises:
        ConfigError: The user has no home directory.
    """
    project, *user = _link_directories(Path.cwd())
    links = [*(_service_link(project, name) for name in services), project / INSTANCE_FILE]
    # A running instance that this project has no link to serves another project with the same service name.
    links += [link for each in user for name in services if not _is_running(link := _service_link(each, name))]
    for link in filter(_is_own, links):
        if _exists(_target(link).with_name(JOURNAL_FILE)):
            return _target(link).parent
    base = _xdg("XDG_DATA_HOME", ".local/share")
    if base is None:
        raise ConfigError("this user has no home directory for the data")
    first, separate = read_instance(base / "up" / INSTANCE_FILE), base / f"up-{_project_id()}"
    is_taken = first is not None and first.project != str(Path.cwd())
    return separate if is_taken or _exists(separate) else base / "up"


def memory_directory() -> Path:
    """Return the directory for the instance file of this project's `fogactors up --memory`."""
    return next(iter(_user_directories()), Path.cwd() / PROJECT_LINKS) / f"memory-{_project_id()}"


def register(path: Path, services: Sequence[str]) -> list[str]:
    """Link the working directory and its services to a newly started instance. Running instances keep their links.

    Args:
        path: The instance file.
        services: The services that the instance runs. If empty, it adopts all of the project's services.

    Returns:
        Warnings for the operator.
    """
    path, directories = _target(path), _link_directories(Path.cwd())
    warnings: list[str] = []
    for name in services or _linked_services(directories[0]):
        previous = _service_link(directories[0], name)
        if _exists(previous) and (other := _target(previous)) != path:
            if _is_running(previous):
                warnings.append(f"clients of service {name} still use the running instance in {other.parent}")
            elif _exists(other.with_name(JOURNAL_FILE)):
                warnings.append(f"service {name} previously used {other.parent}; tasks queued there are not moved")
        for directory in directories:
            _write_link(directory, _service_link(directory, name), path)
    for directory in directories:
        _write_link(directory, directory / INSTANCE_FILE, path)
    default = find_for_command()
    if default is None or _target(default) != path:
        warnings.append(f"commands will not find this instance; set FOGACTORS_URL to the URL in {path}")
    return warnings


def legacy_instance() -> Instance | None:
    """Return the stopped instance of an earlier version, which kept its file in the runtime directory."""
    files = (directory / INSTANCE_FILE for directory in _user_directories())
    stopped = (path for path in files if _is_own(path) and not path.is_symlink() and not _is_running(path))
    return next(map(read_instance, stopped), None)


def forget(services: Sequence[str]) -> list[Path]:
    """Remove the links of these services, or by default those of the current project. Return the removed links.

    Raises:
        ConfigError: A linked instance is running, or a link cannot be removed.
    """
    projects = _project_directories(Path())[:1]
    links = [] if services else [directory / INSTANCE_FILE for directory in projects]
    for name in services or [name for directory in projects for name in _linked_services(directory)]:
        found = [link for each in (*projects, *_user_directories()) if _exists(link := _service_link(each, name))]
        if found and (last := read_instance(found[0])):
            found.append(_service_link(_link_directories(Path(last.project))[0], name))
        links += [link for link in found if _target(link) == _target(found[0])]
    links = list(filter(_exists, dict.fromkeys(links)))
    if running := next(filter(None, map(running_instance, links)), None):
        raise ConfigError(f"`fogactors up` is still running as process {running.pid}; stop it first")
    for link in links:
        try:
            link.unlink()
        except OSError as error:
            raise ConfigError(f"cannot remove {link}: {error.strerror}") from error
    return links


# -- link directories


def _override() -> list[Path]:
    directory = os.environ.get("FOGACTORS_RUNTIME_DIR")
    return [Path(directory).absolute()] if directory else []


def _link_directories(project: Path) -> list[Path]:
    """Return the directories that receive an instance's links, starting with its project's."""
    return _override() or [project / PROJECT_LINKS, *_user_directories()]


def _user_directories() -> list[Path]:
    # Clients of earlier versions look only in the runtime directory.
    return _override() or list(filter(None, (_xdg("XDG_STATE_HOME", ".local/state"), _xdg("XDG_RUNTIME_DIR"))))


def _project_directories(*starts: Path) -> list[Path]:
    """Return the link directories at and above each starting point, nearest first."""
    found: list[Path] = []
    for start in starts:
        with suppress(OSError):  # The working directory may be deleted or inaccessible.
            start = start.resolve()
            found += [each / PROJECT_LINKS for each in (start, *start.parents) if each == start or not _is_shared(each)]
    return _override() or list(filter(_exists, dict.fromkeys(found)))


def _is_shared(directory: Path) -> bool:
    """Return whether a directory holds unrelated projects: the root, the home or a temporary directory."""
    is_home = str(directory) == os.environ.get("HOME")
    return is_home or directory == directory.parent or bool(directory.stat().st_mode & stat.S_ISVTX)


def _xdg(variable: str, default: str | None = None) -> Path | None:
    """Return our subdirectory of an XDG base directory. `default` is relative to the home directory."""
    if (base := Path(os.environ.get(variable, ""))).is_absolute():
        return base / "fogactors"
    with suppress(RuntimeError):
        return Path.home() / default / "fogactors" if default else None
    return None


def _project_id() -> str:
    project = Path.cwd()
    return f"{project.name[:40]}-{hashlib.sha256(bytes(project)).hexdigest()[:8]}"


# -- links


def _service_link(directory: Path, service: str) -> Path:
    return directory / "services" / service


def _linked_services(directory: Path) -> list[str]:
    with suppress(OSError):
        return sorted(link.name for link in (directory / "services").iterdir() if not link.name.startswith("."))
    return []


def _link_service(service: str, path: Path, instance: Instance) -> None:
    for directory in _link_directories(Path(instance.project)):
        if not _exists(link := _service_link(directory, service)):
            _write_link(directory, link, path)


def _write_link(directory: Path, link: Path, target: Path) -> None:
    """Point a link at an instance file, unless it refers to a running instance or the directory is not writable."""
    if _is_running(link):
        return
    try:
        if directory.name != PROJECT_LINKS:
            directory.parent.mkdir(parents=True, exist_ok=True)
        for each in (directory, link.parent):
            with suppress(FileExistsError):
                each.mkdir()
                each.chmod(0o755)  # Other users must see the links, or their clients would run tasks in memory.
            if directory.name == PROJECT_LINKS and not _is_own(each):
                raise PermissionError(f"{each} belongs to another user")
        if directory.name == PROJECT_LINKS:
            (directory / ".gitignore").write_text("*\n")
        draft = draft_of(link)
        draft.symlink_to(target)
        replace_durably(draft, link)
    except OSError as error:
        _log.debug("cannot write %s: %s", link, error)


def _first_link(directories: Iterable[Path], service: str) -> Path | None:
    return next(filter(_exists, (_service_link(directory, service) for directory in directories if service)), None)


def _first_running(directories: Iterable[Path]) -> Path | None:
    links = filter(_exists, (directory / INSTANCE_FILE for directory in directories))
    return next(filter(running_instance, links), None)


def _is_running(link: Path) -> bool:
    with suppress(ConfigError):
        return running_instance(link) is not None
    return False


def _is_own(path: Path) -> bool:
    return _exists(path) and path.lstat().st_uid == os.geteuid()


def _exists(path: Path) -> bool:
    """Return whether a path exists. A dangling link counts, because its data volume may not be mounted yet."""
    return os.path.lexists(path)


def _target(link: Path) -> Path:
    return Path(os.path.realpath(link))
