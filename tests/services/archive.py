"""Find this machine's Debian archive and apt transport settings.

This module queries apt instead of parsing its files, because only apt handles one-line and deb822 sources, included
directories and disabled entries. The archive's address is private, so `Archive.hide` removes it from messages.
"""

import os
import re
import shutil
import tempfile
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, STDOUT

import anyio

from tests.services.errors import ServiceUnavailable
from tests.services.processes import file_lock

_TARGETS = ("apt-get", "indextargets", "--format", "$(LABEL) $(REPO_URI)", "Created-By: Packages")
_TRANSPORT = re.compile(r"Acquire::(https?|Retries|Check-[A-Za-z-]+)(::|\s)")
_UPDATE_S = 300
_ASK_S = 60


@dataclass(frozen=True)
class Archive:
    """A Debian archive's URI, apt's transport options (proxies and checks), and the equivalent variables for wget."""

    uri: str
    options: str
    environment: dict[str, str]

    def hide(self, text: str) -> str:
        return text.replace(self.uri, "<archive>").replace(self.uri.rstrip("/"), "<archive>")


async def ensure_tools(**packages: str) -> None:
    """Install any missing programs, given as `program=package`. Raise `ServiceUnavailable` if that fails."""
    missing = sorted({package for program, package in packages.items() if shutil.which(program) is None})
    if not missing:
        return
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        raise ServiceUnavailable(f"install {', '.join(missing)}; installing it automatically needs root and apt-get")
    await _update()
    await _apt("apt-get", "install", "--yes", "--quiet", "--no-install-recommends", *missing, timeout=_UPDATE_S)


async def unpacked_program(package: str, program: str) -> Path:
    """Extract a program from a Debian package into the cache, without installing the package, and return its path.

    Args:
        package: The package name, such as "prometheus".
        program: The program's path within the package, such as "usr/bin/promtool".

    Raises:
        ServiceUnavailable: This machine has no apt, or apt cannot download the package.
    """
    cache = _cache() / "programs"
    target = cache / f"{os.uname().machine}-{Path(program).name}"
    if target.exists():
        return target
    if shutil.which("apt-get") is None:
        raise ServiceUnavailable(f"there is no {Path(program).name} here, and no apt-get to download {package} with")
    if not await _apt("apt-cache", "search", "--names-only", f"^{package}$"):  # Slim images have no package lists.
        await _update()
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as name:
        await _apt("apt-get", "download", "--quiet", package, timeout=_UPDATE_S, folder=name)
        (archive,) = [file async for file in anyio.Path(name).glob("*.deb")]
        await _apt("dpkg-deb", "--extract", str(archive), name)
        await anyio.Path(name, program).rename(target)  # Atomic, because another process may do the same.
    return target


async def find_archive() -> Archive:
    """Return the Debian archive in this machine's apt sources. Raise `ServiceUnavailable` if there is none."""
    if shutil.which("apt-get") is None:
        raise ServiceUnavailable("there is no apt on this machine, hence no Debian archive to build a root from")
    uri = await _debian_uri()
    if uri is None:
        await _update()  # Slim images lack the package lists that identify an archive as Debian's.
        uri = await _debian_uri()
    if uri is None:
        raise ServiceUnavailable("none of this machine's apt sources is a Debian archive over http or https")
    options = "".join(
        f"{line}\n" for line in (await _apt("apt-config", "dump", "Acquire")).splitlines() if _TRANSPORT.match(line)
    )
    environment = {
        f"{scheme}_proxy": found.group(1)
        for scheme in ("http", "https")
        if (found := re.search(rf'^Acquire::{scheme}::Proxy "([^"]+)";', options, re.MULTILINE))
    }
    return Archive(uri, options, environment)


def _cache() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fogactors"


async def _debian_uri() -> str | None:
    targets = await _apt(*_TARGETS)
    for line in targets.splitlines():
        label, _, uri = line.partition(" ")
        if label == "Debian" and uri.startswith(("http://", "https://")):
            return uri
    return None


async def _update() -> None:
    await _apt("apt-get", "update", "--quiet", timeout=_UPDATE_S)


async def _apt(*command: str, timeout: float = _ASK_S, folder: str | None = None) -> str:
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C"}
    try:
        # apt fails instead of waiting when another test worker is using it.
        async with file_lock(_cache() / "apt.lock", _UPDATE_S):
            with anyio.fail_after(timeout):
                done = await anyio.run_process(
                    command, stdout=PIPE, stderr=STDOUT, check=False, env=environment, cwd=folder
                )
    except TimeoutError:
        raise ServiceUnavailable(f"`{' '.join(command[:2])}` did not end within {timeout:.0f} s") from None
    if done.returncode != 0:
        raise ServiceUnavailable(f"`{' '.join(command[:2])}` failed with exit code {done.returncode}")
    return done.stdout.decode(errors="replace")
