"""Stand-ins for the official base images, built from the Debian root filesystems of `tests.services`.

They need no container registry, so the Swarm tests can run with access to only the Debian archive, conda-forge and
PyPI. Each stand-in provides what our Dockerfiles rely on in the official image: programs, accounts with their IDs, and
paths. The stand-in for the Python image gets its interpreter from conda-forge, because that build runs on any Debian
release.

The stand-ins also contain the certificates and pip settings that this machine needs to reach its package sources, so
the project's Dockerfiles do not have to.
"""

import hashlib
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import anyio

from tests.services.releases import FORKY, TRIXIE, Suite
from tests.services.roots import ensure_conda, ensure_root
from tests.swarm.hosts import Engine
from tests.swarm.shell import DOCKER, SwarmFailed, run

_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")
# Avoid Debian's bundle path, which installing the ca-certificates package would overwrite.
_COPY = "/etc/ssl/machine.crt"
_ROOT_S = 600
_BUILD_S = 900
# The official image keeps its programs in /opt/rabbitmq/sbin and uses UID 999. Debian's wrappers in /usr/sbin require
# root, but the scripts under /usr/lib do not.
_RABBITMQ = """
RUN usermod -o --uid 999 rabbitmq && groupmod -o --gid 999 rabbitmq \\
 && install -d -o rabbitmq -g rabbitmq -m 0755 /var/lib/rabbitmq /var/log/rabbitmq /etc/rabbitmq \\
 && chown -R rabbitmq:rabbitmq /var/lib/rabbitmq /var/log/rabbitmq /etc/rabbitmq \\
 && rm -f /var/lib/rabbitmq/.erlang.cookie /etc/rabbitmq/rabbitmq-env.conf /etc/rabbitmq/enabled_plugins \\
 && mkdir -p /opt/rabbitmq && ln -s /usr/lib/rabbitmq/bin /opt/rabbitmq/sbin
ENV PATH=/opt/rabbitmq/sbin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin \\
    RABBITMQ_DATA_DIR=/var/lib/rabbitmq HOME=/var/lib/rabbitmq LANG=C.UTF-8
"""
_REDIS = """
RUN usermod -o --uid 999 redis && groupmod -o --gid 1000 redis && install -d -o redis -g redis -m 0755 /data \\
 && rm -rf /etc/redis
WORKDIR /data
"""
# Install conda-forge's Python in a subdirectory, so that its bundled libraries do not override the system libraries.
_PYTHON = """
COPY python /usr/local/python
RUN ln -s ../python/bin/python3 /usr/local/bin/python && ln -s ../python/bin/python3 /usr/local/bin/python3
ENV LANG=C.UTF-8
CMD ["python3"]
"""
# Like the official image, this creates a database on first start, with the password in POSTGRES_PASSWORD_FILE.
_POSTGRES = """
RUN apt-get update && apt-get install --yes --no-install-recommends postgresql-17 \\
 && install -d -o postgres -g postgres -m 0700 /var/lib/postgresql/data
ENV PATH=/usr/lib/postgresql/17/bin:/usr/bin:/bin PGDATA=/var/lib/postgresql/data
USER postgres
STOPSIGNAL SIGINT
CMD [ -e $PGDATA/PG_VERSION ] || { initdb --auth-local trust --pwfile "$POSTGRES_PASSWORD_FILE" \\
 && echo 'host all all all scram-sha-256' >>$PGDATA/pg_hba.conf; }; exec postgres -c 'listen_addresses=*'
"""


@dataclass(frozen=True)
class Base:
    """A stand-in for the `official` image, built by applying `recipe` to the Debian root of `suite`."""

    official: str
    suite: Suite
    recipe: str


BASES = {
    "rabbitmq-4.3": Base("rabbitmq:4.3-management", FORKY, _RABBITMQ),
    "rabbitmq-4.0": Base("rabbitmq:4.0-management", TRIXIE, _RABBITMQ),
    "redis": Base("redis:8", FORKY, _REDIS),
    "python": Base("python:3.15-slim", TRIXIE, _PYTHON),
    "postgres": Base("postgres:17", TRIXIE, _POSTGRES),
}


def base_variables(builder: Engine, rabbitmq: str) -> dict[str, str]:
    """Return the variables that make `fogactors deploy` build on the stand-ins, for a RabbitMQ version such as 4.3."""
    return {
        "BASE_RABBITMQ": ensure_base(builder, f"rabbitmq-{rabbitmq}"),
        "BASE_REDIS": ensure_base(builder, "redis"),
        "BASE_PYTHON": ensure_base(builder, "python"),
        "BASE_SERVER_PYTHON": ensure_base(builder, "python"),
    }


def ensure_base(builder: Engine, name: str) -> str:
    """Return a stand-in's image tag, building it if necessary. Raise `ServiceUnavailable` or `SwarmFailed` on error."""
    base = BASES[name]
    root = anyio.run(ensure_root, base.suite)
    settings = _machine_settings()
    digest = hashlib.sha256("\n".join((root.name, base.recipe, settings)).encode()).hexdigest()[:10]
    tag = f"stand-in/{name}:{digest}"
    if _has(builder, tag):
        return tag
    imported = f"stand-in/root:{root.name}"
    if not _has(builder, imported):
        _import(builder, root, imported)
    folder = Path(builder.socket.removeprefix("unix://")).with_name(f"base-{name}")
    folder.mkdir(exist_ok=True)
    (folder / "ca-certificates.crt").write_bytes(_CERTIFICATES.read_bytes() if _CERTIFICATES.exists() else b"")
    (folder / "pip.conf").write_text(settings, encoding="utf-8")
    if name == "python":
        programs = anyio.run(ensure_conda, "python", "3.15", "--relocate-prefix=/usr/local/python")
        shutil.copytree(programs.parent, folder / "python", symlinks=True)
    lines = (
        f"FROM {imported}",
        f"COPY ca-certificates.crt {_COPY}",
        "COPY pip.conf /etc/pip.conf",
        base.recipe.strip(),
    )
    (folder / "Dockerfile").write_text("\n".join(lines) + "\n", encoding="utf-8")
    builder.docker("build", "--quiet", "--network", "host", "--tag", tag, str(folder), timeout=_BUILD_S)
    return tag


def _has(builder: Engine, tag: str) -> bool:
    return bool(builder.docker("image", "ls", "--quiet", tag).strip())


def _import(builder: Engine, root: Path, tag: str) -> None:
    """Import a Debian root filesystem as a single-layer image."""
    pack = (
        "tar",
        "--directory",
        str(root),
        "--numeric-owner",
        "--exclude=./proc/*",
        "--exclude=./srv/*",
        "--exclude=./usr/share/locale/*",
        "-c",
        ".",
    )
    take = (DOCKER, "--host", builder.socket, "import", "-", tag)
    with subprocess.Popen(pack, stdout=subprocess.PIPE) as packing:
        done = subprocess.run(take, stdin=packing.stdout, capture_output=True, text=True, timeout=_ROOT_S, check=False)
    if packing.returncode or done.returncode:
        raise SwarmFailed(f"the root {root.name} could not be imported: {done.stderr.strip()}")


def _machine_settings() -> str:
    """Return a pip.conf with this machine's index, proxy and certificate settings."""
    listed = run((sys.executable, "-m", "pip", "config", "list"))
    lines = ["[global]"]
    if _CERTIFICATES.exists():
        lines.append(f"cert = {_COPY}")
    for name, value in re.findall(r"^\S+\.([\w-]+)='(.*)'$", listed, re.MULTILINE):
        if name in ("index-url", "trusted-host", "proxy"):
            lines.append(f"{name} = {value}")
    return "\n".join(lines) + "\n"
