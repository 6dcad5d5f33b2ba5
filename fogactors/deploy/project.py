"""Turn the files in the user's repository into a release, and reject mistakes before anything changes."""

import hashlib
import os
import re
import tempfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from operator import attrgetter
from pathlib import Path
from typing import Final

import msgspec

from fogactors.deploy import BUNDLED
from fogactors.deploy.certs import require_names, require_unexpired
from fogactors.deploy.docker import Docker, DockerFailed
from fogactors.deploy.dotenv import expand
from fogactors.deploy.env import read_env
from fogactors.deploy.override import IMAGE, USER, Expansion, mistakes, passed_variables, read_override, variables_in
from fogactors.deploy.release import ApplicationVersion, Release
from fogactors.deploy.secrets import (
    CERTIFICATES,
    Kind,
    VersionedFile,
    of_certs,
    of_hashes,
    of_payloads,
    of_values,
    variable,
    versioned,
)
from fogactors.deploy.stack import EXECUTORS, Document, Layout, Stack, bundled_stack, table
from fogactors.errors import ConfigError
from fogactors.roles.cluster.applied import file_fingerprint
from fogactors.runtime.config.check import check
from fogactors.runtime.config.load import setting_error
from fogactors.runtime.config.settings import DEFAULT_FILE, Settings, load, updated
from fogactors.runtime.workers.parent import EXIT_MARGIN_S
from fogactors.store.format import FORMAT

OVERRIDE_FILE: Final = "stack.override.yml"

_SECTIONS: Final[Mapping[str, Kind]] = {"secrets": "secret", "configs": "config"}
_APPLICATION_VARIABLES: Final = ("FOG_TASKS_SERVICE", "FOG_TASKS_MODULES")
_PER_PROCESS: Final = ("node.name", "cluster.node", "bus.management_url", "tls.enabled", "uplink.token")
"""The settings that a development `actors.toml` may have, but that would break the stack's services."""
_USER_PASSWORD: Final = re.compile(r"FOGACTORS_USERS__(\w+)__PASSWORD")
_SECONDS: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600}
_NO_ENGINE: Final = "no-engine.sock"


@dataclass(frozen=True)
class Project:
    """The files in the working directory that describe a deployment.

    Args:
        name: The name of the stack.
        values: The variables from `env_file` and the environment.
        override_file: The override file, or `None` for the default one, which is optional.
        settings_file: The configuration file, or `None` for the default one, which is optional.
        keeps_plaintext_cluster: See `bundled_stack`.
    """

    name: str
    values: Mapping[str, str]
    layout: Layout
    env_file: Path
    certs: Path
    override_file: Path | None = None
    settings_file: Path | None = None
    keeps_plaintext_cluster: bool = False

    @cached_property
    def override(self) -> Document:
        if self.override_file is None and not self._override_path.exists():
            return {}
        return read_override(self._override_path)

    @property
    def private_files(self) -> list[Path]:
        """The files that must stay out of the application's image."""
        secrets = [Path(secret["file"]) for secret in table(self.override, "secrets").values() if "file" in secret]
        services = table(self.override, "services").values()
        env_files = [Path(file) for service in services for file in service.get("env_file", ())]
        copies = sorted(self.env_file.parent.glob(f"{self.env_file.name}.bak*"))
        keys = [self.certs / "ca.key", self.certs / "server.key"]
        return [self.env_file, *copies, *keys, Path("backups"), *secrets, *env_files]

    def release(self, version: str, image: str) -> tuple[Release, list[VersionedFile]]:
        """Return the release, and the secrets and configs that it needs.

        Args:
            version: The tag of the fogactors images.
            image: The name of the executors' image.

        Raises:
            ConfigError: A file is invalid, a variable or password is missing, or a certificate is missing or expired.
        """
        bundled = bundled_stack(
            self.name, self.values, self.layout, keeps_plaintext_cluster=self.keeps_plaintext_cluster
        )
        files = self._passwords_and_certificates(bundled)
        used = variables_in(bundled.documents) - {IMAGE, *_APPLICATION_VARIABLES}
        variables = {
            **bundled.variables,
            **{name: value for name, value in self.values.items() if name in used},
            **{variable(file.key): file.name for file in files},
            "FOG_VERSION": version,
        }
        documents = tuple(self._with_versioned_files(document, {}, files) for document in bundled.documents)
        return Release(self.name, documents, variables, self._application(image, variables, files), FORMAT), files

    def check(self, docker: Docker, release: Release) -> None:
        """Raise `ConfigError` if Docker or a service would reject the release."""
        _check_with_docker(docker, release, self._override_path)
        stack = release.stack()
        for text in mistakes(stack):
            raise ConfigError(f"{self._override_path}: {text}")
        for key in _PER_PROCESS:
            if self._settings.source(key) != "default" and attrgetter(key)(self._settings):
                text = "all services of the stack read this file, so remove this key; use a variable where you need it"
                raise setting_error(str(self._settings_path), key, text)
        for name, service in stack.services.items():
            for text in self._settings_mistakes(name, service):
                raise ConfigError(text)

    @property
    def _override_path(self) -> Path:
        return self.override_file or Path(OVERRIDE_FILE)

    @property
    def _settings_path(self) -> Path:
        if self.settings_file is None and not Path(DEFAULT_FILE).exists():
            return BUNDLED / DEFAULT_FILE
        return self.settings_file or Path(DEFAULT_FILE)

    def _passwords_and_certificates(self, bundled: Stack) -> list[VersionedFile]:
        needed = bundled.definitions("secrets")
        files = of_values(self.name, self.values) + of_hashes(self.name, self.values)
        files += of_payloads(self.name, self.values)
        if needed.keys() & CERTIFICATES.keys():
            files += of_certs(self.name, self.certs, self.values)
            require_unexpired(self.certs)
            if bundled.is_replicated:
                require_names(self.certs, bundled.stores)
        return [file for file in files if file.key in needed]

    def _application(
        self, image: str, stack_variables: Mapping[str, str], files: list[VersionedFile]
    ) -> ApplicationVersion:
        """Return the application, and add its secrets and configs to `files`."""
        path = self._settings_path
        cluster = msgspec.structs.replace(self._settings.cluster, node="any")
        tasks = self._settings.tasks
        own = {"FOG_TASKS_SERVICE": tasks.service, "FOG_TASKS_MODULES": ",".join(tasks.modules)}
        own |= {name: self.values[name] for name in _APPLICATION_VARIABLES if name in self.values}
        own[IMAGE] = image
        own["FOG_CLUSTER_SETTINGS"] = hashlib.sha256(msgspec.json.encode(cluster)).hexdigest()[:8]

        available = {**self._user_variables(), **stack_variables, **own}
        configs = table(self.override, "configs") | {"actors_toml": {"file": str(path)}}
        expansion = Expansion(available, self.env_file)
        try:
            override = self._with_versioned_files(self.override | {"configs": configs}, available, files)
            override = expansion.apply(override)
        except ConfigError as error:
            raise ConfigError(f"{self._override_path}: {error}") from None
        return ApplicationVersion(override, own | expansion.values, file_fingerprint(path.read_bytes()))

    def _user_variables(self) -> dict[str, str]:
        """Return the variables that the override file can use. As in Compose, the environment takes precedence."""
        used = variables_in(self.override) | passed_variables(self.override)
        return {**read_env(self.env_file, complete=used.__contains__), **self.values, **os.environ}

    def _with_versioned_files(
        self, document: Document, variables: Mapping[str, str], files: list[VersionedFile]
    ) -> Document:
        """Refer to each secret and config by a name that depends on its contents, and add it to `files`."""
        result = dict(document)
        for section, kind in _SECTIONS.items():
            result[section] = table(document, section)
            for key, definition in table(document, section).items():
                if not definition.get("external"):
                    content = _content(definition, variables, f"{section}.{key}")
                    files.append(versioned(kind, self.name, key, content, self.values))
                    result[section][key] = {"external": True, "name": files[-1].name}
        return result

    @cached_property
    def _settings(self) -> Settings:
        return load(self._settings_path, {}, default_ok=False)

    def _settings_mistakes(self, name: str, service: Document) -> Iterator[str]:
        """Describe the problems that would stop a service when it loads `actors.toml` and its variables."""
        environment = {key: str(value) for key, value in table(service, "environment").items() if value is not None}
        if not any(key.startswith("FOGACTORS_") for key in environment):
            return
        users = {user.name for user in self._settings.users}
        for match in filter(None, map(_USER_PASSWORD.match, environment)):
            if match[1].lower() not in users:
                yield (
                    f"{self._settings_path}: [users] lacks {match[1].lower()}, which {name} needs; copy that entry "
                    "from the file that `fogactors deploy path settings` shows"
                )

        # The secret files, including the user's password, exist only in the container.
        known = {key: value for key, value in environment.items() if not key.endswith("_FILE") and key != USER}
        settings = load(self._settings_path, known, default_ok=False)
        for finding in check(updated(settings, {"tasks.modules": ()})):  # The modules may need the image.
            if finding.level == "error":
                yield f"{settings.source(finding.key)}: {finding.key}: {finding.text}"
        if name in EXECUTORS:
            yield from self._executor_mistakes(name, service, settings)

    def _executor_mistakes(self, name: str, service: Document, settings: Settings) -> Iterator[str]:
        tier = EXECUTORS[name]
        if tier in service["command"] and tier not in {defined.name for defined in settings.tiers}:
            yield f"{self._settings_path}: [tiers] lacks {tier}, which {name} runs"
        parts = re.findall(r"([\d.]+)(ms|s|m|h)", service["stop_grace_period"])
        grace_s = sum(float(number) * _SECONDS[unit] for number, unit in parts)
        needed_s = settings.shutdown.timeout_s + EXIT_MARGIN_S
        if grace_s < needed_s:
            yield (
                f"Docker would kill {name} after {grace_s:g} s, before [shutdown] timeout_s has passed; set its "
                f"stop_grace_period to at least {needed_s:g}s in {self._override_path}"
            )


def _content(definition: Document, variables: Mapping[str, str], where: str) -> bytes:
    """Return the contents of a secret or config. The Compose specification defines the three sources."""
    if unknown := definition.keys() - {"file", "environment", "content", "name"}:
        raise ConfigError(f"{where}: unsupported option {min(unknown)}; use file, environment, content or external")
    try:
        if "file" in definition:
            content = Path(expand(definition["file"], variables)).read_bytes()
        elif "environment" in definition:
            content = os.fsencode(expand(f"${{{definition['environment']}}}", variables))
        else:
            content = os.fsencode(expand(str(definition.get("content", "")), variables))
    except OSError as error:
        raise ConfigError(f"{where}: cannot read {error.filename}: {error.strerror}") from None
    except ValueError as error:
        raise ConfigError(f"{where}: {error}; set it in .env") from None
    if not content and "environment" in definition:
        raise ConfigError(f"{where}: {definition['environment']} is empty; set it in .env")
    if not 0 < len(content) < 500 * 1024:
        raise ConfigError(f"{where}: has {len(content)} bytes, but Docker requires between 1 byte and 500 KiB")
    return content


def _check_with_docker(docker: Docker, release: Release, override: Path) -> None:
    """Let the Docker client validate and merge the documents.

    Version 20.10 has no command for that, so this runs a deployment against a socket that does not exist. If the client
    gets as far as connecting, the documents are valid.
    """
    stack = release.stack()
    names = {name for document in stack.documents for name in table(document, "services")}
    with tempfile.TemporaryDirectory(prefix="fog-stack-") as temp_dir:
        files = [word for path in stack.write(names, Path(temp_dir)) for word in ("-c", str(path))]
        host = ("--host", f"unix://{temp_dir}/{_NO_ENGINE}")
        try:
            docker.run(*host, "stack", "deploy", *files, stack.name, extra=stack.variables)
        except DockerFailed as error:
            if _NO_ENGINE not in error.output:
                raise ConfigError(f"{override}: Docker rejects the file: {' '.join(error.output.split())}") from None
