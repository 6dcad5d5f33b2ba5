"""Back up what the stack cannot restore itself, Redis' data and the broker's definitions, and restore it.

Messages are not copied: each is on three hosts, and a copy would be out of date at once. Nor is `.env`: the operator
decides where to keep passwords. Backups run on the host with Redis, because its volume is there.
"""

from __future__ import annotations

import hashlib
import json
import os
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from fogactors.errors import ConfigError
from swarm.docker import Docker, DockerFailed
from swarm.inside import in_broker, in_redis, read_json, redis_info

_RDB: Final = "redis.rdb"
_DEFINITIONS: Final = "definitions.json"
_MANIFEST: Final = "manifest.json"
_RESTORED: Final[Mapping[str, tuple[str, ...]]] = {
    "vhosts": ("name",),
    "policies": ("vhost", "name"),
    "operator_policies": ("vhost", "name"),
    "queues": ("vhost", "name"),
    "exchanges": ("vhost", "name"),
    "bindings": ("vhost", "source", "destination_type", "destination", "routing_key", "arguments"),
    "parameters": ("component", "vhost", "name"),
}
"""The restored parts of the definitions, each with the fields that identify an entry. Users and permissions are not
restored: the sentinel makes them from the present secrets."""
_OURS: Final = "fog."
"""Policies with this prefix are made from the present settings by the sentinel or `topology apply`."""
EXPORT: Final = ("rabbitmqctl", "-q", "export_definitions", "-")
IMPORT: Final = ("rabbitmqctl", "-q", "import_definitions")
_SAVE_S: Final = 600.0
_COPY_S: Final = 3600.0
_STOP_S: Final = 120.0
_POLL_S: Final = 0.2

PUT: Final = """\
set -eu
cd "$1"
rm -f restore.rdb
cat >restore.rdb
redis-check-rdb restore.rdb >/dev/null
rm -rf before-restore new-appendonlydir
mkdir new-appendonlydir
mv restore.rdb new-appendonlydir/appendonly.aof.1.base.rdb
printf 'file appendonly.aof.1.base.rdb seq 1 type b\\n' >new-appendonlydir/appendonly.aof.manifest
sync
if [ -d appendonlydir ]; then mv appendonlydir before-restore; fi
mv new-appendonlydir appendonlydir
"""
"""A script for sh that replaces the data in the folder `$1` with standard input, while Redis is down, and keeps the old
data as `before-restore`. With `appendonly yes` Redis reads only the append-only files, so the copy becomes the first of
them. A damaged copy changes nothing."""


@dataclass(frozen=True, slots=True)
class Manifest:
    """The manifest of a backup.

    Args:
        made: When, as RFC 3339 in UTC.
        redis: The version of Redis.
        files: Name to SHA-256.
    """

    stack: str
    made: str
    redis: str
    files: Mapping[str, str]


def save(docker: Docker, stack: str, redis: str, broker: str, folder: Path) -> Manifest:
    """Write a backup to a new folder. The folder appears only when the backup is complete.

    Args:
        redis: The id of Redis' container on this host.
        broker: The id of a broker's container on this host.

    Raises:
        ConfigError: The folder exists or cannot be written.
        DockerFailed: A container refuses.
    """
    work = folder.with_name(f".{folder.name}.new")
    try:
        if folder.exists():
            raise ConfigError(f"{folder} is there already; name another with --out")
        work.mkdir(mode=0o700, parents=True)
        version = _save_redis(docker, redis, work / _RDB)
        with _private(work / _DEFINITIONS) as file:
            file.write(in_broker(docker, broker, *EXPORT).encode())
        files = {name: _digest(work / name) for name in (_RDB, _DEFINITIONS)}
        copy = Manifest(stack, datetime.now(UTC).isoformat(timespec="seconds"), version, files)
        with _private(work / _MANIFEST) as file:
            file.write(json.dumps(asdict(copy), indent=2).encode() + b"\n")
        work.rename(folder)
    except OSError as error:
        raise ConfigError(f"{folder} cannot be written: {error.strerror or error}") from None
    finally:
        with suppress(OSError):
            for path in work.glob("*"):
                path.unlink()
            work.rmdir()
    return copy


def _private(path: Path) -> Any:
    """Create a file that only its owner can read: it has results of tasks and hashes of passwords."""
    return os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb")


def _save_redis(docker: Docker, container: str, path: Path) -> str:
    """Make a snapshot, check it in the container, copy it to `path`, and return Redis' version."""
    before = redis_info(docker, container)
    in_redis(docker, container, "BGSAVE", "SCHEDULE")  # after a running rewrite of the append-only files
    deadline = time.monotonic() + _SAVE_S
    while True:
        now = redis_info(docker, container)
        # Redis counts a save when it begins.
        if now["rdb_saves"] != before["rdb_saves"] and now["rdb_bgsave_in_progress"] == "0":
            break
        if time.monotonic() > deadline:
            raise DockerFailed(f"Redis has not saved its data within {_SAVE_S:g} s")
        time.sleep(_POLL_S)
    if now["rdb_last_bgsave_status"] != "ok":
        raise DockerFailed("Redis cannot save: its log says why; is there disk and memory for a copy?")
    docker.run("exec", container, "redis-check-rdb", "/data/dump.rdb", timeout=_SAVE_S)
    with _private(path) as file:
        docker.run("exec", container, "cat", "/data/dump.rdb", stdout=file, timeout=_COPY_S)
    docker.run("exec", container, "rm", "-f", "/data/dump.rdb")
    return before["redis_version"]


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def read_manifest(folder: Path) -> Manifest:
    """Return the manifest of a backup. Raises `ConfigError` when the backup is incomplete or damaged."""
    try:
        found: dict[str, Any] = json.loads((folder / _MANIFEST).read_bytes())
        copy = Manifest(**found)
        for name in (_RDB, _DEFINITIONS):
            if _digest(folder / name) != copy.files[name]:
                raise ConfigError(f"{folder / name} is not as it was made: its checksum differs")
    except OSError as error:
        raise ConfigError(f"{folder} is no whole copy: {error.filename}: {error.strerror}") from None
    except (ValueError, TypeError, KeyError):
        raise ConfigError(f"{folder / _MANIFEST} is no manifest of a copy") from None
    return copy


def restore_redis(docker: Docker, service: str, container: str, folder: Path) -> None:
    """Stop Redis, replace its data by the copy's, and start it again, also after an error. Raises `DockerFailed`.

    Args:
        service: Redis' service, with the stack's name.
        container: Its container on this host, whose volume gets the data.
    """
    [found] = docker.inspect("container", container)
    [volume] = [each["Name"] for each in found["Mounts"] if each["Destination"] == "/data"]
    image = found["Image"]  # by its digest, so exactly the running version
    docker.run("service", "scale", "--detach", f"{service}=0")
    try:
        deadline = time.monotonic() + _STOP_S
        running = ("ps", "--quiet", "--no-trunc", "--filter", f"id={container}", "--filter", "status=running")
        while docker.run(*running).strip():
            if time.monotonic() > deadline:
                raise DockerFailed(f"Redis has not stopped within {_STOP_S:g} s; nothing was changed")
            time.sleep(_POLL_S)
        program = ("run", "--rm", "--interactive", "--network", "none", "--entrypoint", "sh")
        words = (*program, "--volume", f"{volume}:/data", image, "-c", PUT, "sh", "/data")
        with (folder / _RDB).open("rb") as file:
            docker.run(*words, stdin=file, timeout=_COPY_S)
    finally:
        docker.run("service", "scale", "--detach", f"{service}=1")


def restore_broker(docker: Docker, container: str, folder: Path) -> None:
    """Add the copy's queues, exchanges, bindings, policies and parameters that the broker lacks. Raises
    `DockerFailed`."""
    missing = missing_from(in_broker(docker, container, *EXPORT), (folder / _DEFINITIONS).read_text())
    if not json.loads(missing):
        return
    with tempfile.TemporaryFile() as file:
        file.write(missing)
        file.seek(0)
        in_broker(docker, container, *IMPORT, stdin=file)


def missing_from(existing: str, copy: str) -> bytes:
    """Return the definitions of the copy that the broker lacks; both are exported definitions.

    RabbitMQ's own import would leave existing queues unchanged, but overwrite policies, parameters and the attributes
    of virtual hosts.
    """
    live, kept = read_json(existing), read_json(copy)
    missing: dict[str, list[Any]] = {}
    for part, named_by in _RESTORED.items():

        def identity(each: Mapping[str, Any], named_by: tuple[str, ...] = named_by) -> str:
            return json.dumps([each.get(key) for key in named_by], sort_keys=True)

        have = {identity(each) for each in live.get(part, ())}
        missing[part] = [
            each
            for each in kept.get(part, ())
            if identity(each) not in have and not (part == "policies" and each["name"].startswith(_OURS))
        ]
    return json.dumps({part: found for part, found in missing.items() if found}).encode()
