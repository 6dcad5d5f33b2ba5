"""Build and cache Debian root filesystems that contain the servers.

A root is built under a temporary name and renamed when it is complete, so an interrupted build is never used. The build
steps run in separate mount and PID namespaces and inherit the lock. However a step or this process exits, no mounts or
processes remain, and no other build starts until the steps have exited.
"""

import hashlib
import os
import re
import shutil
import sys
import time
from pathlib import Path
from subprocess import STDOUT

import anyio

from tests.services.archive import Archive, ensure_tools, find_archive
from tests.services.errors import ServiceUnavailable, tail
from tests.services.processes import file_lock
from tests.services.releases import Suite

CHROOT_TOOLS = {"unshare": "util-linux", "setpriv": "util-linux", "nsenter": "util-linux", "mount": "mount"}
"""The programs that run a server in a root, and their Debian packages."""

_RECIPE = "1"  # Part of a root's name. Increment it when a change to the build steps affects the result.
_BUILD_S = 1800
_NAMESPACES = (
    "setpriv",
    "--pdeathsig",
    "KILL",
    "unshare",
    "--mount",
    "--pid",
    "--fork",
    "--kill-child=SIGKILL",
    "--mount-proc",
)
_DEBOOTSTRAP_SCRIPTS = Path("/usr/share/debootstrap/scripts")
_INSTALL = """
set -e
root=$1
shift
mount -t proc proc "$root/proc"
chroot "$root" apt-get update --quiet
chroot "$root" apt-get install --yes --quiet --no-install-recommends "$@"
chroot "$root" apt-get clean
rm -rf "$root"/var/lib/apt/lists/*
"""


def cached_root(suite: Suite) -> Path | None:
    """Return the suite's cached root, or `None` if it is missing or incomplete."""
    root = _location(suite)
    whole = (root / ".whole").is_file() and all((root / program).exists() for program in suite.programs)
    return root if whole else None


async def ensure_root(suite: Suite) -> Path:
    """Return the suite's root, building it if necessary. Raise `ServiceUnavailable` if that fails."""
    require_privilege()
    await ensure_tools(**CHROOT_TOOLS)
    root = cached_root(suite)
    if root is not None:
        return root
    target = _location(suite)
    try:
        with anyio.fail_after(_BUILD_S):
            async with file_lock(target.with_name(f"{target.name}.lock"), _BUILD_S) as lock:
                root = cached_root(suite)  # Another process may have built it while we waited.
                return root if root is not None else await _make(suite, target, lock)
    except TimeoutError:
        raise ServiceUnavailable(f"no Debian {suite.name} root within {_BUILD_S} s; the log is beside it") from None


def cached_conda(package: str, version: str, *options: str) -> Path | None:
    """Return the program directory of a conda-forge package, or `None` if it is missing or incomplete."""
    target = _conda_location(package, version, *options)
    return target / "bin" if (target / ".whole").exists() else None


async def ensure_conda(package: str, version: str, *options: str) -> Path:
    """Return the program directory of a conda-forge package, installing it if necessary.

    `options` are passed to `micromamba create`. Raise `ServiceUnavailable` if the installation fails.
    """
    target = _conda_location(package, version, *options)
    async with file_lock(target.with_name(f"{target.name}.lock"), _BUILD_S):
        if not cached_conda(package, version, *options):
            if not shutil.which("micromamba"):
                raise ServiceUnavailable(f"{package} {version} requires micromamba, or Docker with registry access")
            await anyio.to_thread.run_sync(_remove, target)
            create = ("micromamba", "create", "-qy", "--override-channels", "-c", "conda-forge", "-p", str(target))
            with anyio.fail_after(_BUILD_S):
                done = await anyio.run_process((*create, *options, f"{package}={version}"), check=False)
            if done.returncode != 0:
                raise ServiceUnavailable(f"cannot install {package} {version}: {done.stderr.decode().strip()}")
            (target / ".whole").touch()
    return target / "bin"


def require_privilege() -> None:
    if os.geteuid() != 0:
        raise ServiceUnavailable("running a test server needs root (for chroot) or Docker with registry access")


def _location(suite: Suite) -> Path:
    recipe = "\n".join((_RECIPE, suite.name, *suite.packages, os.uname().machine, _INSTALL))
    digest = hashlib.sha256(recipe.encode()).hexdigest()[:10]
    return _cache() / "roots" / f"{suite.name}-{digest}"


def _conda_location(*words: str) -> Path:
    return _cache() / "conda" / re.sub(r"[^\w.]+", "-", " ".join(words))


def _cache() -> Path:
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "fogactors"


async def _make(suite: Suite, target: Path, lock: int) -> Path:
    began = time.monotonic()
    sys.stderr.write(f"making a Debian {suite.name} root with {', '.join(suite.packages)}: once, some minutes\n")
    await ensure_tools(debootstrap="debootstrap")
    archive = await find_archive()
    partial = target.with_name(f"{target.name}.partial")
    for leftover in (partial, target):
        await anyio.to_thread.run_sync(_remove, leftover)
    partial.mkdir(mode=0o755)
    log = target.with_name(f"{target.name}.log")
    log.unlink(missing_ok=True)
    # An older debootstrap has no script for a newer suite, but the script for sid works for all recent suites.
    script = next(path for name in (suite.name, "sid") if (path := _DEBOOTSTRAP_SCRIPTS / name).exists())
    include = ["--include=ca-certificates"] if archive.uri.startswith("https:") else []
    bootstrap = ("debootstrap", "--variant=minbase", *include, suite.name, str(partial), archive.uri, str(script))
    await _step("debootstrap", bootstrap, archive, log, lock)
    await anyio.to_thread.run_sync(_configure, partial, archive)
    await _step("install", ("sh", "-c", _INSTALL, "install", str(partial), *suite.packages), archive, log, lock)
    absent = [program for program in suite.programs if not (partial / program).exists()]
    if absent:
        raise ServiceUnavailable(f"the packages of Debian {suite.name} do not hold {', '.join(absent)} any more")
    (partial / ".whole").touch()
    partial.rename(target)
    sys.stderr.write(f"made the Debian {suite.name} root in {time.monotonic() - began:.0f} s\n")
    return target


async def _step(name: str, command: tuple[str, ...], archive: Archive, log: Path, lock: int) -> None:
    environment = {**os.environ, **archive.environment, "DEBIAN_FRONTEND": "noninteractive", "LC_ALL": "C"}
    environment.pop("TMPDIR", None)  # That directory does not exist inside the chroot.
    with log.open("ab") as output:
        done = await anyio.run_process(
            (*_NAMESPACES, *command), stdout=output, stderr=STDOUT, check=False, env=environment, pass_fds=(lock,)
        )
    if done.returncode != 0:
        raise ServiceUnavailable(f"{name} failed with exit code {done.returncode}:\n{archive.hide(tail(log))}")


def _configure(root: Path, archive: Archive) -> None:
    # Prevent packages from starting their servers during installation.
    policy = root / "usr/sbin/policy-rc.d"
    policy.write_text("#!/bin/sh\nexit 101\n", encoding="ascii")
    policy.chmod(0o755)
    (root / "etc/apt/apt.conf.d/90host").write_text(archive.options, encoding="utf-8")
    (root / "etc/dpkg/dpkg.cfg.d/90small").write_text(
        "force-unsafe-io\npath-exclude /usr/share/doc/*\npath-exclude /usr/share/man/*\n", encoding="ascii"
    )
    for name in ("etc/hosts", "etc/ssl/certs/ca-certificates.crt"):
        source, copy = Path("/", name), root / name
        if source.exists() and copy.parent.is_dir():
            shutil.copyfile(source, copy)


def _remove(tree: Path) -> None:
    if not tree.exists():
        return
    for folder, _, _ in os.walk(tree):
        if os.path.ismount(folder):
            raise ServiceUnavailable(f"something is mounted at {folder}: unmount it, then try again")
    shutil.rmtree(tree)
