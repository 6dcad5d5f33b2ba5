"""Read the user's override file, and complete the services that it adds.

The file is in Compose format, and Docker merges it last. `docker stack deploy` supports only part of that format, so
this module converts the rest where it can, and rejects what Docker would ignore or report only during the deployment.
"""

import json
import re
from collections.abc import Hashable, Iterator, Mapping
from dataclasses import dataclass, field
from difflib import get_close_matches
from pathlib import Path
from typing import Any, Final, cast

import yaml

from fogactors.deploy.dotenv import expand
from fogactors.deploy.env import read_env
from fogactors.deploy.secrets import RESERVED
from fogactors.deploy.stack import (
    BUILT_IN,
    DATA_VOLUMES,
    GPU_RESERVATION,
    SECTIONS,
    SERVERS,
    SLOT,
    Document,
    Stack,
    table,
    with_defaults,
    without_extensions,
)
from fogactors.errors import ConfigError
from fogactors.util.nesting import MAX_NESTING

IMAGE: Final = "FOG_IMAGE"
"""The variable that holds the name of the application's image."""
USER: Final = "FOGACTORS_NODE__USER"
"""The variable with which an added service asks for a connection to the brokers and Redis."""

_MODEL: Final = "dlq-reaper"
"""The service whose logging and connection settings the added services receive."""
_CONNECTION: Final = ("FOGACTORS_BUS__", "FOGACTORS_STORE__", "FOGACTORS_TLS__", "FOGACTORS_PAYLOADS__")
_RESERVE_DEVICES: Final = f"to use a GPU, set deploy.resources.reservations to {GPU_RESERVATION}"
_UNSUPPORTED: Final = {
    "build": f"use `image: ${{{IMAGE}}}` for the image of your Dockerfile, or push another image to the registry",
    "container_name": "remove it; other services reach this one by its service name",
    "depends_on": "remove it; services with other images start before those with your application's image",
    "restart": "remove it; Swarm restarts every container unless you set deploy.restart_policy",
    **dict.fromkeys(("devices", "gpus", "runtime"), _RESERVE_DEVICES),
    **dict.fromkeys(("cgroup_parent", "ipc", "links", "network_mode", "pid", "privileged"), "remove it"),
    **dict.fromkeys(("security_opt", "userns_mode"), "remove it"),
    "shm_size": "mount a tmpfs volume on /dev/shm",
    "tmpfs": "use a volume with `type: tmpfs`",
}
"""The service options that Swarm silently ignores, with advice."""
_STOP_FIRST: Final = {"deploy": {key: {"order": "stop-first"} for key in ("update_config", "rollback_config")}}
"""The defaults of a service with devices. A new container would wait forever for those that the old one holds."""
_CONSTRAINT: Final = re.compile(
    r"\s*(node\.(id|hostname|ip|role|platform\.(os|arch))|(node|engine)\.labels\.[\w.-]+)\s*[=!]=\s*\S.*"
)
_REFERENCE: Final = re.compile(r"\$\$|\$\{?([A-Za-z_]\w*)")
_TYPED_OPTION: Final = re.compile(
    r"""
    services/[^/]+/(
        init | read_only | stdin_open | tty | oom_score_adj | ulimits/.+ | healthcheck/(disable|retries)
        | ports/\d+/(target|published) | (secrets|configs)/\d+/mode
        | volumes/\d+/(read_only|volume/nocopy|tmpfs/size)
        | deploy/(
            replicas | placement/max_replicas_per_node | restart_policy/max_attempts
            | (update|rollback)_config/(parallelism|max_failure_ratio)
            | resources/(limits/pids|.+/discrete_resource_spec/value)
        )
    )
    | (secrets|configs|volumes|networks)/[^/]+/(external|internal|attachable)
    """,
    re.VERBOSE,
)
"""The paths of the options that Docker's schema requires to be numbers or booleans. All others accept text."""
_NUMBER_OR_WORD: Final = re.compile(r"-?[0-9]{1,19}(\.[0-9]+)?|[A-Za-z]+")


class ComposeLoader(yaml.SafeLoader):
    """A loader that rejects duplicate keys, and keeps scalars as text. YAML would change `01234`, `NO` and `1.10`."""

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        seen: set[str] = set()
        for key, _ in node.value:
            if str(key.value) in seen and key.value != "<<":
                raise yaml.MarkedYAMLError(problem=f"duplicate key {key.value}", problem_mark=key.start_mark)
            seen.add(str(key.value))
        return super().construct_mapping(node, deep)


for _tag in ("bool", "int", "float", "timestamp", "value", "binary"):
    ComposeLoader.add_constructor(f"tag:yaml.org,2002:{_tag}", ComposeLoader.construct_scalar)


# -- read


def read_override(path: Path) -> Document:
    """Return the file's contents in long syntax, with absolute paths. Raises `ConfigError`."""
    try:
        content: Any = yaml.load(path.read_bytes(), ComposeLoader)  # noqa: S506 - this is a SafeLoader
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        raise ConfigError(f"{path}: line {line}: not valid YAML: {error.problem}") from None
    except yaml.YAMLError:
        raise ConfigError(f"{path}: not valid YAML: the file is not UTF-8 text") from None
    except RecursionError:
        raise ConfigError(f"{path}: a value is nested too deeply") from None

    try:
        document = _with_types(without_extensions(_mapping(content, "the file")))
        for section in ("services", *SECTIONS):
            entries = _mapping(document.get(section), section)
            document[section] = {name: _mapping(entry, f"{section}.{name}") for name, entry in entries.items()}
        folder = path.resolve().parent
        for definition in (*document["secrets"].values(), *document["configs"].values()):
            if "file" in definition:
                definition["file"] = str(folder / Path(str(definition["file"])).expanduser())
        for name, service in document["services"].items():
            document["services"][name] = _long_syntax(service, f"services.{name}", folder)
        _reject_reserved_names(document)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return document


def _with_types(value: Any, path: tuple[str, ...] = ()) -> Any:
    """Convert the options that cannot be text to numbers and booleans."""
    if len(path) > MAX_NESTING:
        raise ConfigError(f"{'.'.join(path[:3])}: the value is nested too deeply or contains itself")
    if isinstance(value, dict):
        return {key: _with_types(item, (*path, str(key))) for key, item in cast("Document", value).items()}
    if isinstance(value, list):
        return [_with_types(item, (*path, str(index))) for index, item in enumerate(cast("list[Any]", value))]
    if isinstance(value, str) and _TYPED_OPTION.fullmatch("/".join(path)) and _NUMBER_OR_WORD.fullmatch(value):
        return yaml.safe_load(value)
    return value


def _mapping(value: Any, where: str) -> Document:
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise ConfigError(f"{where}: expected a mapping")
    return {str(key): item for key, item in cast("dict[Any, Any]", value).items()}


def _list(value: Any, where: str) -> list[Any]:
    if not isinstance(value, list):
        raise ConfigError(f"{where}: expected a list")
    return cast("list[Any]", value)


def _long_syntax(service: Document, where: str, folder: Path) -> Document:
    for key, advice in _UNSUPPORTED.items():
        if key in service:
            raise ConfigError(f"{where}.{key}: Docker Swarm does not support this option; {advice}")
    service = without_extensions(service)
    for key in service.keys() & {"deploy", "healthcheck", "logging"}:
        service[key] = _mapping(service[key], f"{where}.{key}")
    resources = _mapping(table(service, "deploy").get("resources"), f"{where}.deploy.resources")
    if "devices" in _mapping(resources.get("reservations"), f"{where}.deploy.resources.reservations"):
        raise ConfigError(f"{where}: Docker Swarm does not support reservations of devices; {_RESERVE_DEVICES}")
    for key in service.keys() & {"ports", "networks"}:
        if not (key == "networks" and isinstance(service[key], dict)):
            _list(service[key], f"{where}.{key}")
    for key in ("environment", "labels"):
        if key in service:
            service[key] = _assignments(service[key], f"{where}.{key}")
    if "env_file" in service:
        files = service["env_file"]
        files = [files] if isinstance(files, str) else _list(files, f"{where}.env_file")
        service["env_file"] = [str(folder / str(file)) for file in files]
    for key in service.keys() & {"secrets", "configs"}:
        service[key] = [_reference(entry, f"{where}.{key}") for entry in _list(service[key], f"{where}.{key}")]
    if "volumes" in service:
        where = f"{where}.volumes"
        service["volumes"] = [_mount(entry, where, folder) for entry in _list(service["volumes"], where)]
    return service


def _assignments(value: Any, where: str) -> Document:
    """Convert a list of `NAME=value` to a mapping. A name without a value takes it from the environment or `.env`."""
    if not isinstance(value, list):
        return _mapping(value, where)
    assignments: Document = {}
    for entry in _list(value, where):
        name, separator, text = str(entry).partition("=")
        assignments[name] = text if separator else None
    return assignments


def _reject_reserved_names(document: Document) -> None:
    """Raise `ConfigError` if a name that is common in Compose files would take over a part of the stack."""
    for key in sorted(document["secrets"].keys() & RESERVED):
        raise ConfigError(f"secrets.{key}: the stack has its own secret with this name; choose another name")
    for name, service in document["services"].items():
        if name in SERVERS and "image" in service:
            raise ConfigError(
                f"services.{name}: this is one of the stack's own servers, so its image cannot be replaced; to add a "
                "server for your application, choose another name"
            )
        for section, key in references(service):
            if section == "volumes" and key in DATA_VOLUMES:
                raise ConfigError(f"services.{name}: the volume {key} belongs to the stack; choose another name")


def _reference(entry: Any, where: str) -> Document:
    if isinstance(entry, str):
        return {"source": entry}
    return _mapping(entry, where)


def _mount(entry: Any, where: str, folder: Path) -> Document:
    mount = _parse_mount(entry, where) if isinstance(entry, str) else _mapping(entry, where)
    source = str(mount.get("source", ""))
    if source.startswith((".", "~")):
        return mount | {"type": "bind", "source": str((folder / Path(source).expanduser()).resolve())}
    return mount


def _parse_mount(text: str, where: str) -> Document:
    if "$" in text:
        raise ConfigError(f"{where}: to use a variable, write {text!r} as {{type: ..., source: ..., target: ...}}")
    match text.split(":"):
        case [target]:
            return {"type": "volume", "target": target}
        case [source, target] | [source, target, "ro" | "rw"]:
            kind = "bind" if source.startswith("/") else "volume"
            return {"type": kind, "source": source, "target": target, "read_only": text.endswith(":ro")}
        case _:
            raise ConfigError(f"{where}: expected SOURCE:TARGET or SOURCE:TARGET:ro, got {text!r}")


def variables_in(document: object) -> set[str]:
    """Return the names of the variables that a document refers to."""
    return {name for name in _REFERENCE.findall(json.dumps(document)) if name}


def passed_variables(document: Document) -> set[str]:
    """Return the names of the variables that services, secrets and configs take without referring to them."""
    names: set[str] = set()
    for service in table(document, "services").values():
        names |= {name for name, value in table(service, "environment").items() if value is None}
    for definition in (*table(document, "secrets").values(), *table(document, "configs").values()):
        if "environment" in definition:
            names.add(str(definition["environment"]))
    return names


# -- expand


@dataclass(slots=True)
class Expansion:
    """The expansion of the override file's variables by the rules of Compose.

    `docker stack deploy` gets some expressions wrong, such as `${A:?must be non-empty}` and `${A:-${B}}`. Each value
    is therefore expanded here, and replaced with one numbered variable. Docker converts that to the option's type.

    Args:
        available: The variables that the file can use.
        env_file: The stack's `.env`, which services must not receive.
        values: The value of each numbered variable.
    """

    available: Mapping[str, str]
    env_file: Path
    values: dict[str, str] = field(default_factory=dict[str, str])

    def apply(self, document: Document) -> Document:
        """Return the document with numbered variables, and with each `env_file` inlined. Raises `ConfigError`."""
        services: Document = {}
        for name, service in table(document, "services").items():
            others = {key: value for key, value in service.items() if key not in ("environment", "env_file")}
            services[name] = self._replaced(others, f"services.{name}")
            if environment := self._environment(service, f"services.{name}"):
                services[name]["environment"] = environment
        sections = {key: self._replaced(value, key) for key, value in document.items() if key != "services"}
        return sections | {"services": services}

    def _environment(self, service: Document, where: str) -> Document:
        # Swarm treats the value of a variable as a template, in which `{{` starts an expression.
        literal = {name: _without_template(value) for name, value in self.available.items()}
        environment: Document = {}
        for file in map(Path, service.get("env_file", ())):
            for name, value in self._read(file, f"{where}.env_file").items():
                environment[name] = self._numbered(_without_template(value), f"{where}.env_file")
        for name, value in table(service, "environment").items():
            if value is not None:
                environment[name] = self._replaced(value, f"{where}.environment.{name}", literal)
            elif name in literal:
                environment[name] = self._numbered(literal[name], f"{where}.environment.{name}")
        return environment

    def _read(self, file: Path, where: str) -> dict[str, str]:
        if file.resolve() == self.env_file.resolve():
            raise ConfigError(
                f"{where}: {file.name} contains the passwords of all users; pass individual variables, as in "
                "`environment: [DATABASE_URL]`"
            )
        if not file.is_file():
            raise ConfigError(f"{where}: {file} does not exist")
        return read_env(file, complete=lambda _: True)

    def _replaced(self, value: Any, where: str, variables: Mapping[str, str] | None = None) -> Any:
        if isinstance(value, list):
            return [self._replaced(item, where) for item in cast("list[Any]", value)]
        if isinstance(value, dict):
            return {key: self._replaced(item, f"{where}.{key}") for key, item in cast("Document", value).items()}
        if not isinstance(value, str) or "$" not in value:
            return value
        try:
            return self._numbered(expand(value, variables or self.available), where)
        except ValueError as error:  # Docker would substitute an empty string for an unset variable.
            raise ConfigError(f"{where}: cannot expand {value!r}: {error}; set it in {self.env_file}") from None

    def _numbered(self, value: str, where: str) -> str:
        if re.search(r"[\0\ud800-\udfff]", value):
            raise ConfigError(f"{where}: the value is not valid UTF-8 text")
        name = f"FOG_VALUE_{len(self.values)}"
        self.values[name] = value
        return f"${{{name}}}"


def _without_template(text: str) -> str:
    return text.replace("{{", '{{"{{"}}')


# -- complete


def completed(override: Document, base: Stack, replicas: Mapping[str, int]) -> Document:
    """Return the override file with the defaults of the services that it adds, and with the scaled replica counts.

    An added service is thus defined in only one document. Docker's merge would drop some of its ports and secrets.
    """
    model = base.services[_MODEL]
    expanded = Stack(base.name, (override,), base.variables).services
    services = table(override, "services")
    for name in services.keys() - base.services.keys():
        services[name] = with_defaults(services[name], _defaults(name, expanded[name], model, base))
    for name, service in services.items():
        if table(service, "deploy", "resources", "reservations").get("generic_resources"):
            services[name] = with_defaults(service, _STOP_FIRST)
    for name, count in replicas.items():
        is_specified = table(services, name, "deploy").keys() & {"replicas", "mode"}
        if not is_specified and (name in services or name in base.services):
            services[name] = with_defaults(table(services, name), {"deploy": {"replicas": count}})
    return override | {"services": services}


def _defaults(name: str, service: Document, model: Document, base: Stack) -> Document:
    defaults = {key: model[key] for key in ("logging", "networks") if key not in service}
    if service.get("image") == base.variables[IMAGE] and "entrypoint" in service and "healthcheck" not in service:
        defaults["healthcheck"] = {"disable": True}  # The image's check works only for fogactors processes.
    if user := table(service, "environment").get(USER):
        defaults |= _client(name, str(user), model, base)
    return defaults


def _client(name: str, user: str, model: Document, base: Stack) -> Document:
    """Return the options with which a service connects to the brokers and Redis as `user`. Raises `ConfigError`."""
    if f"{user}_password" not in base.definitions("secrets"):
        raise ConfigError(f"{name}: {USER}: the stack has no user {user}; use submitter for a client")
    environment = {key: value for key, value in model["environment"].items() if key.startswith(_CONNECTION)}
    prefix = f"FOGACTORS_USERS__{user.upper()}__"
    environment[f"{prefix}PASSWORD_FILE"] = f"/run/secrets/{user}_password"
    if login := base.services["rabbitmq1"]["environment"].get(f"{prefix}LOGIN"):
        environment[f"{prefix}LOGIN"] = login
    secrets = [value.removeprefix("/run/secrets/") for key, value in environment.items() if key.endswith("_FILE")]
    return {
        "hostname": f"{name.replace('_', '-')}-{SLOT}",
        "init": True,
        "stop_grace_period": model["stop_grace_period"],
        "environment": environment,
        "secrets": [{"source": secret} for secret in secrets],
        "configs": model["configs"],
    }


# -- check


def mistakes(stack: Stack) -> Iterator[str]:
    """Describe each mistake that Docker would report only after it has changed other services."""
    for name, service in stack.services.items():
        if "image" not in service:
            yield f"services.{name}: {_unknown_service(name, stack)}"
            continue
        for text in (*_undefined(service, stack), *_invalid_deploy_options(name, stack)):
            yield f"services.{name}: {text}"


def _unknown_service(name: str, stack: Stack) -> str:
    existing = [other for other in BUILT_IN if "image" in stack.services.get(other, {})]
    text = "the stack has no such service, and a new service needs an image"
    if near := get_close_matches(name, existing, n=1):
        return f"{text}; did you mean {near[0]}?"
    return f"{text}; the services are {', '.join(existing)}"


def references(service: Document) -> Iterator[tuple[str, str]]:
    """Yield the section and key of each secret, config, named volume and network that a service uses."""
    for section in ("secrets", "configs"):
        for entry in service.get(section) or ():
            yield section, entry.get("source", "")
    for mount in service.get("volumes") or ():
        if mount.get("type") == "volume" and mount.get("source"):
            yield "volumes", mount["source"]
    for network in service.get("networks") or ():
        yield "networks", network


def _undefined(service: Document, stack: Stack) -> Iterator[str]:
    for section, key in references(service):
        if key not in stack.definitions(section) and (section, key) != ("networks", "default"):
            yield f"the {section.removesuffix('s')} {key} is not defined; add it to the top-level `{section}`"


def _invalid_deploy_options(name: str, stack: Stack) -> Iterator[str]:
    for constraint in stack.constraints(name):
        if not _CONSTRAINT.fullmatch(constraint):
            yield f"expected a constraint such as `node.hostname == host1` or `node.labels.a == b`, got {constraint!r}"
    limits = stack.resources(name, "limits")
    reservations = stack.resources(name, "reservations")
    for unit, limit, reservation in zip(("cores", "MiB"), limits, reservations, strict=True):
        if 0 < limit < reservation:
            yield f"the limit of {limit:g} {unit} is below the reservation of {reservation:g}; lower the reservation"
    deploy = table(stack.services[name], "deploy")
    choices = {
        "mode": (deploy.get("mode"), ("replicated", "global")),
        "endpoint_mode": (deploy.get("endpoint_mode"), ("vip", "dnsrr")),
        "restart_policy.condition": (table(deploy, "restart_policy").get("condition"), ("none", "on-failure", "any")),
    }
    for key, (value, valid) in choices.items():
        if value not in (None, *valid):
            yield f"deploy.{key}: expected one of {', '.join(valid)}, got {value!r}"
    if deploy.get("endpoint_mode") == "dnsrr" and uses_routing_mesh(stack.services[name]):
        yield "endpoint_mode dnsrr requires ports such as {target: 8000, published: 8000, mode: host}"


def uses_routing_mesh(service: Document) -> bool:
    """Return whether a service publishes a port on all hosts, which requires Docker's `ingress` network."""
    return len(host_ports(service)) < len(service.get("ports") or ())


def host_ports(service: Document) -> list[int]:
    """Return the ports that a service publishes directly on its host. Docker chooses a port that is listed as 0."""
    ports = [cast("Document", port) for port in service.get("ports") or () if isinstance(port, dict)]
    return [int(port.get("published", 0)) for port in ports if port.get("mode") == "host"]
