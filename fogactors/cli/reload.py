"""The `--reload` option, which restarts a command when the application's source or configuration changes.

The command runs in two processes. The first process, the reloader, only watches files. It never imports the
application, so an error in the application cannot stop it. It runs the same command line in a child process, which does
the work.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import cache_from_source
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Final, NoReturn

import typer

from fogactors.cli.common import print_stderr, state
from fogactors.config.load import override
from fogactors.config.settings import DEFAULT_FILE
from fogactors.errors import ConfigError
from fogactors.runtime.workers import stop_with

DRAIN_S: Final = 1.0
"""The drain timeout during a reload, in seconds. It replaces `[executor] drain_s`."""
STOP_S: Final = 3.0
"""The time until a stopping child is killed, in seconds. A thread or an event handler can delay its exit."""
TICK_MS: Final = 250
"""The interval at which the reloader checks the child and the configuration file."""

_PARENT: Final = "FOGACTORS_RELOADER_PID"
_DIRECTORY: Final = "FOGACTORS_RELOADER_DIR"
_INSTALLED: Final = frozenset(("site-packages", "dist-packages", "node_modules"))

Reload = Annotated[
    bool, typer.Option("--reload", help="Restart when a Python file or the configuration changes; for development.")
]


def run_with_reloader(targets: Iterable[str], data: Path | None = None) -> Path:
    """Run the reloader for this command. This function returns only in the reloader's child process.

    Args:
        targets: The application's modules, each as `MODULE` or `MODULE:NAME`.
        data: The data directory, whose changes are ignored.

    Returns:
        A temporary directory that is kept across restarts.
    """
    if _PARENT not in os.environ:
        _supervise(_source_directories(targets), data and data.resolve())
    stop_with(int(os.environ.pop(_PARENT)))
    return Path(os.environ.pop(_DIRECTORY))


def _supervise(roots: Sequence[Path], data: Path | None) -> NoReturn:
    stopping, config = threading.Event(), state.config or Path(DEFAULT_FILE)
    # A second signal has no further effect, because exiting before the child could leave its subprocesses running.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # Respect `nohup`.
            signal.signal(number, lambda _number, _frame: stopping.set())
    with TemporaryDirectory(prefix="fogactors-reload-") as directory:
        env = override(os.environ, {"executor.drain_s": str(DRAIN_S)})
        child = _Child(env | {_PARENT: str(os.getpid()), _DIRECTORY: directory})
        changes = _changes(roots, data, config, stopping)
        try:
            if next(changes, None) is not None:  # Start watching first, so that a change during startup is not missed.
                print_stderr(f"watching {config} and the Python files in {', '.join(map(str, roots))}")
                child.start()
            for changed in changes:
                if changed:
                    print_stderr(f"{', '.join(map(os.path.relpath, changed[:3]))} changed; restarting")
                    child.stop()
                    _remove_bytecode(changed)
                    if not stopping.is_set():
                        child.start()
                elif (code := child.poll()) is not None:
                    child.stop()
                    print_stderr(f"the process exited with code {code}; waiting for a change")
        finally:
            child.stop()
    raise typer.Exit


class _Child:
    """The process that runs the command."""

    def __init__(self, env: dict[str, str]) -> None:
        self._env = env
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        # In a separate session, the child does not receive Ctrl-C, and can be killed along with its subprocesses.
        command = [sys.executable, "-m", "fogactors", *sys.argv[1:]]
        self._process = subprocess.Popen(command, env=self._env, start_new_session=True)  # noqa: S603

    def poll(self) -> int | None:
        """Return the exit code if the process has exited without a call to `stop`."""
        return self._process and self._process.poll()

    def stop(self) -> None:
        """Stop the process gracefully, and then kill any processes that remain in its process group."""
        process, self._process = self._process, None
        if process is None:
            return
        process.terminate()
        with suppress(subprocess.TimeoutExpired):
            process.wait(STOP_S)
        with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter if only zombies remain.
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _changes(roots: Sequence[Path], data: Path | None, config: Path, stop: threading.Event) -> Iterator[list[Path]]:
    """Yield the files that have changed, or an empty list at each tick, until `stop` is set."""
    import watchfiles  # Imported late because only the reloader needs it.

    # Poll the configuration file. It may be outside the watched directories, and a watch on a single file stops working
    # when the file is replaced.
    content = _read(config)
    try:
        for events in watchfiles.watch(
            *roots,
            watch_filter=None,  # A steady stream of filtered events would suppress the ticks.
            debounce=TICK_MS,
            rust_timeout=TICK_MS,
            yield_on_timeout=True,
            stop_event=stop,
            ignore_permission_denied=True,
        ):
            paths = sorted({Path(name) for _, name in events})
            changed = [path for path in paths if any(is_source(path, root, data) for root in roots)]
            previous, content = content, _read(config)
            yield changed if content == previous else [config, *changed]
    except OSError as error:
        raise ConfigError(
            f"--reload cannot watch {', '.join(map(str, roots))}: {error}; set WATCHFILES_FORCE_POLLING=true"
        ) from error


def is_source(path: Path, root: Path, data: Path | None) -> bool:
    """Return whether `path` is one of the application's Python files in the directory `root`."""
    if path.suffix != ".py" or not path.is_relative_to(root):
        return False
    relative = path.relative_to(root)
    if any(part.startswith(".") or part in _INSTALLED for part in relative.parts):
        return False
    directories = [root / each for each in relative.parents[:-1]]
    return not any(each == data or _is_environment(each) for each in directories)


def _is_environment(directory: Path) -> bool:
    return any(os.path.lexists(directory / marker) for marker in ("pyvenv.cfg", "conda-meta"))


def _source_directories(targets: Iterable[str]) -> list[Path]:
    """Return the working directory, and the directories of any targets that are located outside it."""
    roots = [Path.cwd()]
    for target in targets:
        # Look up only the top-level name, because finding a submodule would import its package.
        if spec := PathFinder.find_spec(target.partition(":")[0].partition(".")[0]):
            for location in spec.submodule_search_locations or [Path(spec.origin or "").parent]:
                directory = Path(location).resolve()
                if _INSTALLED.isdisjoint(directory.parts) and not any(map(directory.is_relative_to, roots)):
                    roots.append(directory)
    return roots


def _read(path: Path) -> bytes | None:
    with suppress(OSError):
        return path.read_bytes()
    return None


def _remove_bytecode(paths: Iterable[Path]) -> None:
    """Remove cached bytecode. Python would reuse it if a file changed twice within a second and kept its size."""
    for path in paths:
        if path.suffix == ".py":
            with suppress(OSError):
                Path(cache_from_source(path)).unlink()
