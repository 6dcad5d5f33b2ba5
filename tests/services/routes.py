"""Two ways to run a server: from its official Docker image, or in a chroot with a Debian root filesystem.

Both run one foreground program with the same arguments, environment and configuration. Both use the host's loopback
interface and mount a private directory at /srv, so the server behaves the same either way.
"""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT
from typing import Protocol

import anyio

from tests.services.errors import ServiceFailed, ServiceUnavailable
from tests.services.processes import ProcessId, wait_gone
from tests.services.releases import Release
from tests.services.roots import CHROOT_TOOLS, cached_conda, cached_root, ensure_conda, ensure_root, require_privilege

HOME = "/srv"
_DOCKER_ANSWERS_S = 3
_DOCKER_PULL_S = 300
_SPAWN_S = 20
# The program directories of both Debian and the official images.
_PATH = "/usr/lib/rabbitmq/bin:/opt/rabbitmq/sbin:/opt/erlang/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# The mounts exist only in this namespace and disappear with its last process. The server becomes PID 1 of its PID
# namespace, so a single SIGKILL also kills epmd and every other process that the Erlang VM started.
_ENTER = """
set -e
root=$1 folder=$2 user=$3
shift 3
mount -t proc proc "$root/proc"
mount --bind "$folder" "$root/srv"
exec chroot "$root" /usr/bin/setpriv --reuid "$user" --regid "$user" --init-groups --no-new-privs --pdeathsig keep \
    /usr/bin/env -i "$@"
"""


@dataclass(frozen=True)
class Running:
    """A handle to a running server, which another process can use to stop it.

    The first of `processes` is the server as seen from the host, and receives the signals. `container` is the Docker
    container ID, or an empty string for a chroot.
    """

    processes: tuple[ProcessId, ...]
    container: str = ""

    @property
    def pid(self) -> int:
        return self.processes[0].pid

    def alive(self) -> bool:
        return self.processes[0].alive()

    def signal(self, number: signal.Signals) -> None:
        if self.container:
            # Unless we are root, only the Docker Engine has permission to signal the server.
            command = ("docker", "kill", "--signal", number.name, self.container)
            subprocess.run(command, stdout=DEVNULL, stderr=DEVNULL, timeout=_SPAWN_S, check=False)
        else:
            self.processes[0].signal(number)

    async def kill(self, timeout: float = 10) -> None:
        """Kill all processes. Raise `ServiceFailed` if one is still running after `timeout` seconds."""
        self.signal(signal.SIGKILL)
        for process in self.processes:
            # The other processes exit when the first one does. Kill them only if they fail to.
            if not await wait_gone(process, timeout / 2):
                process.signal(signal.SIGKILL)
            if not await wait_gone(process, timeout / 2):
                raise ServiceFailed(f"process {process.pid} survived SIGKILL for {timeout:.0f} s")

    def dump(self) -> str:
        return json.dumps(asdict(self))

    @classmethod
    def load(cls, text: str) -> Running:
        data = json.loads(text)
        return cls(tuple(ProcessId(**process) for process in data["processes"]), data["container"])


class Route(Protocol):
    """A way to run a server. The directory passed to `prepare` becomes the server's /srv."""

    def prepare(self, folder: Path) -> None:
        """Make the server's user the owner of the directory and its contents."""
        ...

    def command(self, folder: Path, environment: Mapping[str, str], program: Sequence[str]) -> list[str]: ...

    def identify(self, folder: Path, spawned: int) -> Running | None:
        """Return a handle to the server that process `spawned` started, or `None` if it has not started yet."""
        ...

    def inside(self, running: Running, environment: Mapping[str, str], program: Sequence[str]) -> list[str]:
        """Return a command that runs a program, such as rabbitmqctl, in the server's environment."""
        ...


@dataclass(frozen=True)
class Chroot:
    """A route that uses a root filesystem. A conda-forge package uses the host's root, with its programs on `path`."""

    root: Path
    user: str
    path: str = _PATH

    def prepare(self, folder: Path) -> None:
        uid, gid = self._account()
        for path in (folder, *folder.rglob("*")):
            os.chown(path, uid, gid, follow_symlinks=False)

    def command(self, folder: Path, environment: Mapping[str, str], program: Sequence[str]) -> list[str]:
        namespaces = ["unshare", "--mount", "--pid", "--fork", "--kill-child=SIGKILL", "--"]
        enter = ["sh", "-c", _ENTER, "enter", str(self.root), str(folder), self.user]
        return [*namespaces, *enter, *_assignments({"PATH": self.path, **environment}), *program]

    def identify(self, folder: Path, spawned: int) -> Running | None:
        children = Path(f"/proc/{spawned}/task/{spawned}/children").read_text(encoding="ascii").split()
        if not children:
            return None
        return Running((ProcessId.of(int(children[0])), ProcessId.of(spawned)))

    def inside(self, running: Running, environment: Mapping[str, str], program: Sequence[str]) -> list[str]:
        user = ["setpriv", "--reuid", self.user, "--regid", self.user, "--init-groups"]
        enter = ["nsenter", "--target", str(running.pid), "--mount", "--pid", "--root", "--wd", "--"]
        return [*enter, *user, "env", "-i", *_assignments({"PATH": self.path, **environment}), *program]

    def _account(self) -> tuple[int, int]:
        for line in (self.root / "etc/passwd").read_text(encoding="utf-8").splitlines():
            name, _, uid, gid, *_ = line.split(":")
            if name == self.user:
                return int(uid), int(gid)
        raise ServiceUnavailable(f"the root {self.root.name} has no account {self.user}")


@dataclass(frozen=True)
class Docker:
    """A route that uses a local Docker Engine with host networking, so each server binds its own loopback ports."""

    image: str

    def prepare(self, folder: Path) -> None:
        pass  # The container runs as the current user.

    def command(self, folder: Path, environment: Mapping[str, str], program: Sequence[str]) -> list[str]:
        identity = folder.with_name("container")
        identity.unlink(missing_ok=True)  # Docker does not overwrite an existing ID file.
        account = f"{os.getuid()}:{os.getgid()}"
        options = ["--rm", "--cidfile", str(identity), "--network", "host", "--user", account]
        volume = ["--mount", f"type=bind,source={folder},target={HOME}"]
        variables = [word for pair in _assignments(environment) for word in ("--env", pair)]
        return ["docker", "run", *options, *volume, *variables, "--entrypoint", program[0], self.image, *program[1:]]

    def identify(self, folder: Path, spawned: int) -> Running | None:
        identity = folder.with_name("container")
        container = identity.read_text(encoding="ascii").strip() if identity.exists() else ""
        if not container:
            return None
        state = ("docker", "inspect", "--format", "{{.State.Pid}}", container)
        asked = subprocess.run(state, stdout=PIPE, stderr=DEVNULL, timeout=_SPAWN_S, check=False, text=True)
        pid = int(asked.stdout.strip() or 0)
        return Running((ProcessId.of(pid), ProcessId.of(spawned)), container) if pid else None

    def inside(self, running: Running, environment: Mapping[str, str], program: Sequence[str]) -> list[str]:
        variables = [word for pair in _assignments(environment) for word in ("--env", pair)]
        return ["docker", "exec", *variables, running.container, *program]


async def cached_route(release: Release) -> Route | None:
    """Return a route to a release that is already on this machine, or `None`. Install nothing."""
    if await _docker_engine() and await _docker("image", "inspect", release.image, timeout=_DOCKER_ANSWERS_S):
        return Docker(release.image)
    if os.geteuid() != 0 or not all(map(shutil.which, CHROOT_TOOLS)):
        return None
    if release.suite is None:
        programs = cached_conda(release.conda_package, release.version)
        return None if programs is None else _conda_route(programs, release)
    root = cached_root(release.suite)
    return None if root is None else Chroot(root, release.user)


async def choose_route(release: Release) -> Route:
    """Return the cheapest available route, preferring one that needs no download.

    Raise `ServiceUnavailable` if Docker cannot provide the image and this process is not running as root.
    """
    with _test_timeout_paused():
        if route := await cached_route(release):
            return route
        source = cached_root(release.suite) if release.suite else shutil.which("micromamba")
        chroot_ready = os.geteuid() == 0 and source is not None
        if not chroot_ready and await _docker_engine() and await _docker("pull", release.image, timeout=_DOCKER_PULL_S):
            return Docker(release.image)
        require_privilege()
        if release.suite is None:
            return _conda_route(await ensure_conda(release.conda_package, release.version), release)
        return Chroot(await ensure_root(release.suite), release.user)


def _conda_route(programs: Path, release: Release) -> Route:
    return Chroot(Path("/"), release.user, f"{programs}:{programs.with_name('sbin')}:{_PATH}")


@contextmanager
def _test_timeout_paused() -> Iterator[None]:
    """Pause pytest-timeout's alarm. A first download has a separate deadline and does not count against the test."""
    remaining_s, interval_s = signal.setitimer(signal.ITIMER_REAL, 0)
    try:
        yield
    finally:
        if remaining_s:  # Zero would clear an alarm that a concurrent download has just restored.
            signal.setitimer(signal.ITIMER_REAL, remaining_s, interval_s)


async def _docker_engine() -> bool:
    return shutil.which("docker") is not None and await _docker("info", timeout=_DOCKER_ANSWERS_S)


async def _docker(*arguments: str, timeout: float) -> bool:
    with anyio.move_on_after(timeout):
        done = await anyio.run_process(("docker", *arguments), stdout=DEVNULL, stderr=STDOUT, check=False)
        return done.returncode == 0
    return False


def _assignments(environment: Mapping[str, str]) -> list[str]:
    return [
        f"{name}={value}" for name, value in {"PATH": _PATH, "HOME": HOME, "LANG": "C.UTF-8", **environment}.items()
    ]
