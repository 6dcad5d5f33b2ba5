"""The wheel runs `fogactors up` on arm64, emulated by qemu-user. This requires Linux 6.7 or newer."""

import json
import os
import shutil
import sys
from functools import partial
from pathlib import Path

import anyio
import pytest

from tests.services import ServiceUnavailable, skip_or_fail
from tests.services.archive import unpacked_program
from tests.services.roots import ensure_conda
from tests.support.wheel import ROOT, build_wheel
from tests.swarm.shell import run

pytestmark = [pytest.mark.system, pytest.mark.slow]
PYTHON = "3.15"
PACKAGES = ("dash", "coreutils", "libstdc++6", "tzdata")
# An arm64 executable has this value at offset 18 of its ELF header. Since Linux 6.7, a user namespace has a separate
# binfmt_misc, so the registration does not affect the rest of the machine.
EMULATE = r"""
set -e
root=$1
ip link set lo up
mount -t binfmt_misc none "$root/mnt"
printf %s ":arm64:M:18:\xb7\x00::$2:F" >"$root/mnt/register"
mount -t proc proc "$root/proc"
mount --rbind /dev "$root/dev"
exec env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/bin HOME=/root LANG=C.UTF-8 chroot "$root" sh -c "$3"
"""
SMOKE = """
set -e
cd /srv
export FOGACTORS_TASKS__PROCESS_START_TIMEOUT_S=300 FOGACTORS_BUS__BOOT_WAIT_S=300
python3 -m fogactors up application:service --data /srv/data --processes 1 >up.log 2>&1 &
until python3 -c 'import sys; sys.exit("platform is up" not in open("up.log").read())'; do kill -0 $!; sleep 3; done
python3 -c "import asyncio, application; asyncio.run(application.main('smoke'))"
kill $!
wait $!
"""


def unpack_debian(root: Path, apt: Path) -> None:
    """Unpack the arm64 packages of this machine's Debian release, without changing its apt state."""
    for name in ("lists", "archives"):
        (apt / name / "partial").mkdir(parents=True)
    (apt / "status").touch()
    settings = {"APT::Architecture": "arm64", "APT::Architectures": "arm64", "APT::Sandbox::User": "root"}
    settings |= {"Dir::State": apt, "Dir::State::status": apt / "status", "Dir::Cache": apt}
    apt_get = ("apt-get", "--yes", *(f"--option={name}={value}" for name, value in settings.items()))
    run((*apt_get, "update"), timeout=300)
    run((*apt_get, "install", "--download-only", "--no-install-recommends", *PACKAGES), timeout=600)
    for name in ("dev", "etc", "mnt", "proc", "root", "srv", "tmp"):
        (root / name).mkdir(parents=True)
    for package in apt.glob("archives/*.deb"):
        run(("dpkg-deb", "--extract", str(package), str(root)))
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n")


def install_wheel(root: Path, wheel: Path) -> None:
    """Install the wheel with all extras of the image. This fails if a dependency has no arm64 wheel."""
    platforms = [f"--platform=manylinux{version}_aarch64" for version in ("_2_28", "_2_24", "_2_17", "2014")]
    target = (f"--target={root}/usr/local/lib/python{PYTHON}/site-packages", f"--python-version={PYTHON}")
    options = (*target, *platforms, "--only-binary=:all:", f"--constraint={ROOT}/constraints.txt")
    run((sys.executable, "-m", "pip", "install", *options, f"{wheel}[cloud,web]"), timeout=600)


def test_up_runs_tasks_child_processes_and_actors(tmp_path: Path) -> None:
    try:
        if os.geteuid() != 0:
            raise ServiceUnavailable("unpacking the arm64 packages needs root")
        qemu = anyio.run(partial(unpacked_program, "qemu-user-static", "usr/bin/qemu-aarch64-static"))
        options = ("--platform=linux-aarch64", "--relocate-prefix=/usr/local", "--no-pyc")
        python = anyio.run(ensure_conda, "python", PYTHON, *options).parent
    except ServiceUnavailable as error:
        skip_or_fail(error)
    root = tmp_path / "root"
    unpack_debian(root, tmp_path / "apt")
    shutil.copytree(python, root / "usr/local", symlinks=True)
    install_wheel(root, build_wheel(tmp_path))
    shutil.copy(Path(__file__).with_name("application.py"), root / "srv")

    namespaces = ("unshare", "--user", "--map-root-user", "--mount", "--net", "--pid", "--fork", "--kill-child")
    try:
        output = run((*namespaces, "sh", "-c", EMULATE, "sh", str(root), str(qemu), SMOKE), timeout=1800)
    finally:
        print(*(log.read_text() for log in root.glob("srv/*.log")))  # noqa: T201 - pytest reports it
    assert json.loads(output) == ["aarch64", "aarch64", 1, 2]
    assert list((root / "srv/data").iterdir())
