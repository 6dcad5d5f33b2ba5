"""Read the bundled stack files, and compute the merged service definitions.

Docker expands the variables and merges the documents for deployment. `Stack.services` repeats that only to check the
stack and to detect changes, because Docker 20.10 cannot print the merged result.
"""

import json
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property, reduce
from pathlib import Path
from typing import Any, Final, Literal, cast

import yaml

from fogactors.deploy import BUNDLED
from fogactors.deploy.dotenv import expand
from fogactors.errors import ConfigError

Document = dict[str, Any]
"""The contents of a file in Compose format, or a mapping inside it."""
Layout = Literal[1, 3, 5]
"""The number of hosts that the stack is arranged for. See `labels.layout_of`."""

VERSION: Final = "3.9"
"""The version of the Compose format. Docker 20.10 merges only files with the same version."""
SECTIONS: Final = ("secrets", "configs", "volumes", "networks")
"""The top-level keys that define the objects that services refer to."""
TLS: Final = "FOG_TLS"
OVERRIDES: Final[Mapping[str, str]] = {
    TLS: "tls.yml",
    "FOG_NETWORK_ENCRYPTED": "encrypted.yml",
    "FOG_SITES": "sites.yml",
}
"""The override file that each variable enables."""
PAYLOADS_URL: Final = "FOG_PAYLOADS_URL"
"""The variable that holds the URL of an object store. It enables `payloads.yml`."""
REPLICATED: Final = "FOG_REDIS_REPLICATED"
"""The variable that replaces the service `redis` with the services in `replicated.yml`."""
BROKERS: Final = ("rabbitmq1", "rabbitmq2", "rabbitmq3")
SINGLE: Final = "redis"
MEMBERS: Final = ("redis1", "redis2", "redis3")
"""The services of the replicated Redis."""
EXECUTORS: Final[Mapping[str, str]] = {"fog-node-1": "light", "fog-node-2": "medium", "fog-node-3": "heavy"}
"""The tier of each executor service."""
SETTINGS: Final = "settings"
"""The service that delivers `actors.toml` to the brokers and Redis."""
SERVERS: Final = (*BROKERS, SINGLE, *MEMBERS)
DATA_VOLUMES: Final = (*(f"{name}-data" for name in SERVERS), "settings")
BUILT_IN: Final = (*SERVERS, SETTINGS, *EXECUTORS, "dlq-reaper", "metrics-sink", "console")
SENTINEL_URL: Final = f"redis+sentinel://{','.join(f'{name}:26379' for name in MEMBERS)}/fog/0"
SLOT: Final = "{{.Task.Slot}}"
"""The template for a replica's number. Only services that have it in their hostname can be scaled."""
GPU_RESERVATION: Final = "{generic_resources: [{discrete_resource_spec: {kind: NVIDIA-GPU, value: 1}}]}"

_FOLDER: Final = BUNDLED / "swarm"
_ON: Final = {"on": True, "true": True, "yes": True, "1": True, "off": False, "false": False, "no": False, "0": False}
_UNITS: Final = {"": 1, "k": 1 << 10, "m": 1 << 20, "g": 1 << 30, "t": 1 << 40}
_REPLACED: Final = ("command", "entrypoint")
_IDENTITIES: Final = {"secrets": "source", "configs": "source", "volumes": "target", "ports": "target"}
"""The field that identifies an entry in each of a service's lists. A later entry replaces an earlier one."""


@dataclass(frozen=True)
class Stack:
    """The input of `docker stack deploy`.

    Args:
        documents: The files, in the order in which Docker merges them.
        variables: The values to substitute in the documents.
    """

    name: str
    documents: tuple[Document, ...]
    variables: Mapping[str, str] = field(default_factory=dict[str, str], repr=False)

    @cached_property
    def services(self) -> dict[str, Document]:
        """The merged services, with their variables expanded."""
        parts = [table(document, "services") for document in _without_replaced(self.documents)]
        return self._expanded(reduce(_merged, parts))

    def definitions(self, section: str) -> dict[str, Document]:
        """Return the `secrets`, `configs`, `volumes` or `networks`. A later definition replaces an earlier one."""
        return self._definitions[section]

    @cached_property
    def _definitions(self) -> dict[str, dict[str, Document]]:
        found: dict[str, Document] = {section: {} for section in SECTIONS}
        for document in self.documents:
            for section in SECTIONS:
                found[section] |= {key: table(document, section, key) for key in table(document, section)}
        return self._expanded(found)

    @property
    def brokers(self) -> list[str]:
        return [name for name in BROKERS if name in self.services]

    @property
    def stores(self) -> list[str]:
        return [name for name in (SINGLE, *MEMBERS) if name in self.services]

    @property
    def is_replicated(self) -> bool:
        return len(self.stores) > 1

    def constraints(self, service: str) -> list[str]:
        """Return a service's placement constraints, such as `node.labels.fog == 1`."""
        return table(self.services[service], "deploy", "placement").get("constraints") or []

    def resources(self, service: str, kind: Literal["limits", "reservations"]) -> tuple[float, int]:
        """Return a service's CPU cores and its memory in MiB. Each is 0 if it is not set. Raises `ConfigError`."""
        values = table(self.services[service], "deploy", "resources", kind)
        cpus = re.fullmatch(r"\d*\.?\d+", str(values.get("cpus", 0)))
        memory = re.fullmatch(r"(\d*\.?\d+) ?([kmgt]?)i?b?", str(values.get("memory", 0)).lower())
        if not cpus or not memory:
            raise ConfigError(f'{service}: expected {kind} such as {{cpus: "0.5", memory: 512M}}, got {values}')
        return float(cpus[0]), int(float(memory[1]) * _UNITS[memory[2]]) >> 20

    def generic_resources(self, service: str) -> dict[str, int]:
        """Return the units that a service reserves of each kind, such as `NVIDIA-GPU`. Raises `ConfigError`."""
        reservations = table(self.services[service], "deploy", "resources", "reservations")
        try:
            specs = [entry["discrete_resource_spec"] for entry in reservations.get("generic_resources") or ()]
            return {str(spec["kind"]): int(spec["value"]) for spec in specs}
        except KeyError, TypeError, ValueError:
            raise ConfigError(f"{service}: expected reservations such as {GPU_RESERVATION}") from None

    def replicas(self, service: str) -> int | None:
        """Return a service's replica count, or `None` if it runs on every host that meets its constraints."""
        deploy = table(self.services[service], "deploy")
        if deploy.get("mode") == "global":
            return None
        return int(deploy.get("replicas", 1))

    def write(self, services: Collection[str], folder: Path) -> list[Path]:
        """Write the documents to `folder` with only the given services, and return the paths.

        Docker leaves omitted services unchanged, so these files allow updating one service at a time.
        """
        paths: list[Path] = []
        for number, document in enumerate(_without_replaced(self.documents)):
            kept = {name: service for name, service in table(document, "services").items() if name in services}
            path = folder / f"{number}.json"  # JSON is valid YAML.
            text = json.dumps(document | {"version": VERSION, "services": kept}, ensure_ascii=False)
            path.write_text(text, encoding="utf-8")
            paths.append(path)
        return paths

    def _expanded(self, value: Any) -> Any:
        if isinstance(value, str):
            return expand(value, self.variables)
        if isinstance(value, list):
            return [self._expanded(item) for item in cast("list[Any]", value)]
        if isinstance(value, dict):
            return {key: self._expanded(item) for key, item in cast("Document", value).items()}
        return value


def table(document: Mapping[str, Any], *keys: str) -> Document:
    """Return a nested mapping, or an empty one if it is missing or null."""
    for key in keys:
        document = document.get(key) or {}
    return dict(document)


def _without_replaced(documents: tuple[Document, ...]) -> list[Document]:
    """Remove the values that a later document replaces, where Docker would keep them.

    Docker 20.10 concatenates commands and keeps duplicate mounts. All versions concatenate health checks and ports, and
    ignore `false` and `[]` in a later document.
    """
    result: list[Document] = []
    for position, document in enumerate(documents):
        services = table(document, "services")
        for later in documents[position + 1 :]:
            for name in services:
                services[name] = _without(services[name], table(later, "services", name))
        result.append(document | {"services": services})
    return result


def _without(service: Document, later: Document) -> Document:
    replaced = [key for key, value in later.items() if key in _REPLACED or value is False or value == []]
    if table(later, "healthcheck").keys() & {"test", "disable"}:
        replaced.append("healthcheck")
    kept = {key: value for key, value in service.items() if key not in replaced}
    for key, identity in _IDENTITIES.items():
        if key in kept and key in later:
            taken = {str(entry.get(identity)) for entry in later[key] if not isinstance(entry, str | int)}
            kept[key] = [entry for entry in kept[key] if str(entry.get(identity)) not in taken]
    return kept


def with_defaults(service: Document, defaults: Document) -> Document:
    """Return a service's definition, completed by the defaults that it does not replace."""
    return _merged(_without(defaults, service), service)


def _merged(base: Document, changes: Document) -> Document:
    """Merge as Docker does: mappings by key, and lists by concatenation."""
    merged = dict(base)
    for key, value in changes.items():
        earlier = merged.get(key)
        if isinstance(earlier, dict) and isinstance(value, dict):
            merged[key] = _merged(cast("Document", earlier), cast("Document", value))
        elif isinstance(earlier, list) and isinstance(value, list):
            merged[key] = [*earlier, *value]
        else:
            merged[key] = value
    return merged


# -- the bundled files


def switched_on(values: Mapping[str, str], name: str) -> bool:
    """Return whether an on/off variable is on. It defaults to off. Raises `ConfigError` for an invalid value."""
    value = values.get(name, "off")
    if value.lower() not in _ON:
        raise ConfigError(f"{name}: expected on or off, got {value!r}")
    return _ON[value.lower()]


def bundled_stack(
    name: str, values: Mapping[str, str], layout: Layout, *, keeps_plaintext_cluster: bool = False
) -> Stack:
    """Return `stack.yml`, with the override files for the layout and for the features that `values` enables.

    Args:
        keeps_plaintext_cluster: Whether the brokers must be able to join peers that have no TLS between them.

    Raises:
        ConfigError: A variable is invalid, or the features conflict.
    """
    if switched_on(values, "FOG_SITES") and not switched_on(values, TLS):
        raise ConfigError("FOG_SITES=on requires FOG_TLS=on, because sites send their passwords over the Internet")
    files = ["stack.yml", *(file for variable, file in OVERRIDES.items() if switched_on(values, variable))]
    if switched_on(values, TLS) and not keeps_plaintext_cluster:
        files.append("cluster-tls.yml")
    if values.get(PAYLOADS_URL):
        files.append("payloads.yml")
    if layout == 5:
        files.append("five-hosts.yml")
    documents = [_read(file) for file in files]

    variables: dict[str, str] = {}
    if switched_on(values, TLS):
        variables["FOG_MANAGEMENT_PORT"] = "15671"
    if switched_on(values, REPLICATED):
        if layout == 1:
            raise ConfigError(f"{REPLICATED}=on requires three hosts, but this stack has one")
        documents = _replicated(documents)
        variables["FOG_STORE_URL"] = SENTINEL_URL
    if layout == 1:
        documents = [_with_one_broker(document) for document in documents]
        variables["FOG_BROKERS"] = BROKERS[0]
    return Stack(name, tuple(documents), variables)


def _read(file: str) -> Document:
    loader = yaml.CSafeLoader if yaml.__with_libyaml__ else yaml.SafeLoader  # libyaml is ten times faster.
    document: Document = yaml.load((_FOLDER / file).read_bytes(), loader)  # noqa: S506 - both loaders are safe
    for config in table(document, "configs").values():
        config["file"] = str((_FOLDER / config["file"]).resolve())
    return without_extensions(document)


def without_extensions(document: Document) -> Document:
    """Remove the keys that start with `x-`. They only hold YAML anchors, which are already resolved."""
    return {key: value for key, value in document.items() if not key.startswith("x-")}


def _with_one_broker(document: Document) -> Document:
    services = {name: service for name, service in table(document, "services").items() if name not in BROKERS[1:]}
    return document | {"services": services}


def _replicated(documents: list[Document]) -> list[Document]:
    replicated = _read("replicated.yml")
    members = table(replicated, "services")
    first = _merged(documents[0], {key: table(replicated, key) for key in ("volumes", "secrets")})
    # Docker merges the override files last, so they must not undo the members' variables.
    variables = {name: {"environment": member["environment"]} for name, member in members.items()}
    return [_with_members(first, members), *(_with_members(document, variables) for document in documents[1:])]


def _with_members(document: Document, members: Document) -> Document:
    """Return the document with `members` in place of the single Redis, whose definition they inherit."""
    services: Document = {}
    for name, service in table(document, "services").items():
        if name == SINGLE:
            services |= {key: _inherited(service, member) for key, member in members.items()}
        else:
            services[name] = service
    return document | {"services": services}


def _inherited(single: Document, member: Document) -> Document:
    service = with_defaults(member, single)
    if placement := table(member, "deploy", "placement"):
        service["deploy"] = service["deploy"] | {"placement": placement}
    return service
