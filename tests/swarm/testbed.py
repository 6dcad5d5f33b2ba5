"""This machine's single testbed, which cleans up after killed runs, builds images, and starts and stops the hosts.

~/.cache/fogactors/swarm/lock       Held by the current run
~/.cache/fogactors/swarm/run        The current run's files, removed when it finishes
~/.cache/fogactors/swarm/builder    Images and layers, kept so that later runs rebuild only what has changed
~/.cache/fogactors/swarm/registry   The images that the hosts pull, kept for the same reason
"""

import fcntl
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.services import ServiceUnavailable
from tests.services.processes import ProcessId
from tests.swarm.hosts import REGISTRY, Engine, Hosts, remove_cgroups, remove_leg
from tests.swarm.shell import require, wait_for

_PUSH_S = 300
_REMOVE_S = 300
_LOCK_S = 1800


class Testbed:
    """The simulated `hosts` and the `builder` engine, which builds images and pushes them to the hosts' registry."""

    __test__ = False  # Prevent pytest from collecting this class.

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "run"
        self.builder = Engine("builder", self.folder / "builder", data=folder / "builder")
        self.hosts = Hosts(self.folder, folder / "registry")

    def push(self, image: str, name: str) -> str:
        """Tag an image as REGISTRY/name, push it, and return that name. Raise `SwarmFailed` if this fails."""
        target = f"{REGISTRY}/{name}"
        self.builder.docker("tag", image, target)
        self.builder.docker("push", "--quiet", target, timeout=_PUSH_S)
        return target

    def start(self) -> None:
        self.hosts.start_lan()
        self.builder.spawn()
        self.builder.begin()
        self.hosts.start()
        self.builder.wait_ready()
        trees = [*self.hosts.identities(), self.builder.identity]
        text = json.dumps([[tree.pid, tree.started] for tree in trees])
        (self.folder / "trees.json").write_text(text, encoding="ascii")

    def stop(self) -> None:
        self.builder.stop()
        self.hosts.close()
        _remove(self.folder)


@contextmanager
def testbed() -> Iterator[Testbed]:
    """Start five hosts that do not yet form a Swarm. Raise `ServiceUnavailable` if this machine cannot run them."""
    require()
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fogactors" / "swarm"
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("a") as lock:
        _take(lock.fileno())
        sweep(folder / "run")
        bed = Testbed(folder)
        try:
            bed.start()
            yield bed
        finally:
            bed.stop()


testbed.__test__ = False  # type: ignore[attr-defined]


def sweep(run: Path) -> None:
    """Clean up after a killed run, and kill any of its processes that survived."""
    trees = run / "trees.json"
    if trees.exists():
        for pid, started in json.loads(trees.read_text(encoding="ascii")):
            ProcessId(pid, started).signal(signal.SIGKILL)
    remove_cgroups()
    remove_leg()
    _remove(run)


def _remove(folder: Path) -> None:
    # An engine that was just killed may still be unmounting filesystems under this directory.
    def gone() -> bool:
        # The images of five engines contain half a million files, which `rm` deletes faster than Python does.
        subprocess.run(("rm", "-rf", str(folder)), capture_output=True, check=False, timeout=_REMOVE_S)
        return not folder.exists()

    wait_for(f"the removal of {folder}", gone, timeout=10)


def _take(lock: int) -> None:
    deadline = time.monotonic() + _LOCK_S
    while True:
        try:
            return fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise ServiceUnavailable(f"another run has had the testbed for {_LOCK_S} s") from None
            time.sleep(0.5)
