"""Read the services, ports, secrets and configs from `swarm/stack.yml` and its override files.

Docker still expands the variables and merges the overrides. Reading the files here avoids maintaining a second list of
services.
"""

from __future__ import annotations

import hashlib
import json
import re
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import yaml

from fogactors.errors import ConfigError

OVERRIDES: Final[Mapping[str, str]] = {
    "FOG_TLS": "tls.yml",
    "FOG_NETWORK_ENCRYPTED": "encrypted.yml",
    "FOG_SITES": "sites.yml",
}
"""The override file that each variable enables."""
PAYLOADS_URL: Final = "FOG_PAYLOADS_URL"
"""The variable that holds the URL of an object store. It enables `payloads.yml`."""
REPLICATED: Final = "FOG_REDIS_REPLICATED"
"""The variable that replaces the service `redis` with the services in `replicated.yml`."""
SINGLE: Final = "redis"
MEMBERS: Final = ("redis1", "redis2", "redis3")
"""The services of the replicated Redis."""
SENTINEL_URL: Final = f"redis+sentinel://{','.join(f'{name}:26379' for name in MEMBERS)}/fog/0"
_ON: Final = {"on": True, "true": True, "yes": True, "1": True, "off": False, "false": False, "no": False, "0": False}
_USER_PASSWORD: Final = re.compile(r"FOGACTORS_USERS__(\w+)__PASSWORD")
_SLOT: Final = ".Task.Slot"
_UNITS: Final = {"": 1, "b": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30}


@dataclass(frozen=True, slots=True)
class Stack:
    """The stack files and their contents, in the order in which Docker merges them."""

    files: tuple[Path, ...]
    documents: tuple[dict[str, Any], ...]

    @property
    def services(self) -> dict[str, dict[str, Any]]:
        """Return the services in the first file. Override files do not add services."""
        return _table(self.documents[0], "services")

    @property
    def scalable(self) -> list[str]:
        """Return the services that can have several replicas, which have the task slot in their hostname."""
        return [name for name, service in self.services.items() if _SLOT in str(service.get("hostname", ""))]

    @property
    def brokers(self) -> list[str]:
        """Return the broker services, which are identified by their use of the Erlang cookie."""
        return [name for name in self.services if "erlang_cookie" in self._secrets_of(name)]

    @property
    def stores(self) -> list[str]:
        """Return the store services, which are identified by their use of the Redis administrator's password."""
        return [name for name in self.services if "redis_password" in self._secrets_of(name)]

    @property
    def is_replicated(self) -> bool:
        """Return whether Redis is replicated, in which case the documents differ from the files."""
        return len(self.stores) > 1

    @property
    def secrets(self) -> list[str]:
        """Return the keys of all secrets in the files."""
        return list(dict.fromkeys(key for document in self.documents for key in _table(document, "secrets")))

    @property
    def ports(self) -> dict[str, list[int]]:
        """Return for each service the ports that must be free on its host."""
        ports = dict[str, list[int]]()
        for document in self.documents:
            for name, service in _table(document, "services").items():
                for port in service.get("ports") or ():
                    ports.setdefault(name, []).append(int(port["published"]))
        return ports

    def hostname(self, service: str) -> str:
        return str(self.services[service].get("hostname", service))

    def constraint(self, service: str) -> str:
        """Return a service's placement constraints, such as `node.labels.fog == 1`, or an empty string."""
        return " and ".join(self._deploy(service).get("placement", {}).get("constraints") or ())

    def memory_mb(self, service: str) -> int:
        """Return a service's memory limit in MiB, or 0 if it has no limit."""
        limit = str(self._deploy(service).get("resources", {}).get("limits", {}).get("memory", "0")).lower()
        parsed = re.fullmatch(r"([0-9.]+)([bkmg]?)b?", limit)
        return int(float(parsed[1]) * _UNITS[parsed[2]]) >> 20 if parsed else 0

    def config_hashes(self) -> dict[str, str]:
        """Return a variable with the content hash of each config file. Raises `ConfigError` if a file is unreadable.

        The stack files include the hash in the config's name, so a change restarts only the services that use the file.
        """
        found: dict[str, str] = {}
        for document in self.documents:  # As in Docker, an entry in a later file replaces an earlier one.
            for key, config in _table(document, "configs").items():
                if "file" in config:
                    found[f"FOG_CONFIG_{key.upper()}"] = self._hash(self._path(config))
        return found

    def require_users(self) -> None:
        """Raise `ConfigError` unless `actors.toml` defines every user for which a service has a password.

        The brokers and Redis do not start if a user is missing, for example because the file is from an earlier
        release.
        """
        config = _table(self.documents[0], "configs").get("actors_toml", {})
        if "file" not in config:
            return
        path = self._path(config)
        try:
            users = _table(tomllib.loads(path.read_text()), "users")
        except (OSError, ValueError) as error:
            raise ConfigError(f"{path}: {error}") from None
        for service in self.services.values():
            for variable in _table(service, "environment"):
                match = _USER_PASSWORD.match(variable)
                if match and match[1].lower() not in users:
                    raise ConfigError(
                        f"{path}: [users] lacks {match[1].lower()}, which the stack needs; "
                        f"copy that entry from this release's actors.toml"
                    )

    def only(self, services: Collection[str], folder: Path) -> list[Path]:
        """Write copies of the stack files that contain only `services` to `folder`, and return their paths.

        Docker leaves omitted services unchanged, so these files allow updating one service at a time.
        """
        written: list[Path] = []
        for number, document in enumerate(self.documents):
            kept = {name: service for name, service in _table(document, "services").items() if name in services}
            # Keys that start with x- only hold YAML anchors, which are already resolved.
            part: dict[str, Any] = {key: value for key, value in document.items() if not key.startswith("x-")}
            part["services"] = kept
            if "configs" in part:
                part["configs"] = {key: self._absolute(config) for key, config in _table(part, "configs").items()}
            path = folder / f"{number}.json"  # JSON is valid YAML.
            path.write_text(json.dumps(part))
            written.append(path)
        return written

    def _absolute(self, config: dict[str, Any]) -> dict[str, Any]:
        return {**config, "file": str(self._path(config))} if "file" in config else config

    def _path(self, config: Mapping[str, Any]) -> Path:
        return (self.files[0].parent / config["file"]).resolve()

    def _hash(self, path: Path) -> str:
        try:
            return hashlib.sha256(path.read_bytes()).hexdigest()[:8]
        except OSError as error:
            raise ConfigError(f"{path}: {error.strerror or error} (referenced in {self.files[0]})") from None

    def _deploy(self, service: str) -> dict[str, Any]:
        return _table(self.services[service], "deploy")

    def _secrets_of(self, service: str) -> list[str]:
        found = self.services[service].get("secrets") or ()
        return [entry if isinstance(entry, str) else entry["source"] for entry in found]


def _table(document: Mapping[str, Any], key: str) -> dict[str, Any]:
    return document.get(key) or {}


def switched_on(values: Mapping[str, str], name: str) -> bool:
    """Return whether an on/off variable is on. It defaults to off. Raises `ConfigError` for an invalid value."""
    value = values.get(name, "off")
    if value.lower() not in _ON:
        raise ConfigError(f"{name}: expected on or off, got {value!r}")
    return _ON[value.lower()]


def read_stack(file: Path, values: Mapping[str, str]) -> Stack:
    """Read `file` and the override files in its directory that `values` enables. Raises `ConfigError`."""
    if switched_on(values, "FOG_SITES") and not switched_on(values, "FOG_TLS"):
        raise ConfigError("FOG_SITES=on requires FOG_TLS=on, because sites send their passwords over the Internet")
    files = (file, *(file.parent / name for variable, name in OVERRIDES.items() if switched_on(values, variable)))
    files += (file.parent / "payloads.yml",) if values.get(PAYLOADS_URL) else ()
    documents = [_read(path) for path in files]
    if switched_on(values, REPLICATED):
        replicated = _read(file.parent / "replicated.yml")
        members = _table(replicated, "services")
        first = _merged(documents[0], {key: _table(replicated, key) for key in ("volumes", "secrets")})
        # Docker merges the override files last, so they must not undo the members' variables.
        variables = {name: {"environment": member["environment"]} for name, member in members.items()}
        documents = [_with_members(first, members), *(_with_members(document, variables) for document in documents[1:])]
    return Stack(files, tuple(documents))


def _read(path: Path) -> dict[str, Any]:
    try:
        loader = yaml.CSafeLoader if yaml.__with_libyaml__ else yaml.SafeLoader  # libyaml is ten times faster.
        found: Any = yaml.load(path.read_text(), loader)  # noqa: S506 - both loaders are safe
    except OSError as error:
        reason = error.strerror or error
        raise ConfigError(f"{path}: {reason}; run this in a clone of the repository, or use --file") from None
    except (yaml.YAMLError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: not valid YAML: {' '.join(str(error).split())[:200]}") from None
    if not isinstance(found, dict):
        raise ConfigError(f"{path}: not a stack file: expected a YAML mapping with services")
    return found  # pyright: ignore[reportUnknownVariableType] - checked to be a dict


def _with_members(document: dict[str, Any], members: Mapping[str, Any]) -> dict[str, Any]:
    """Return the document with `members` in place of the single Redis, whose definition they inherit."""
    services: dict[str, Any] = {}
    for name, service in _table(document, "services").items():
        if name == SINGLE:
            services |= {key: _merged(service, member) for key, member in members.items()}
        else:
            services[name] = service
    return document | {"services": services}


def _merged(base: Any, changes: Mapping[str, Any]) -> dict[str, Any]:
    merged = dict(base)
    for key, value in changes.items():
        if isinstance(merged.get(key), dict):
            merged[key] = _merged(merged[key], value)
        else:
            merged[key] = [*merged.get(key, ()), *value] if key == "secrets" else value
    return merged
