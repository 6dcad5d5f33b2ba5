"""Releases, and the history that makes it possible to roll one back.

A release refers to images, secrets and configs by their versioned names, so it can be deployed again without the
project's files. A rollback replaces only its application. The passwords, the certificates and the fogactors images stay
as they are, because the servers would reject old passwords, and RabbitMQ does not support downgrades.
"""

import hashlib
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from fogactors.deploy.docker import Docker, config_content
from fogactors.deploy.override import IMAGE, completed
from fogactors.deploy.secrets import VersionedFile, create
from fogactors.deploy.stack import Document, Stack, table

KEPT: Final = 5
"""The maximum number of application versions in the history."""


class ApplicationVersion(Struct, frozen=True):
    """The part of a release that comes from the user's code, `actors.toml` and override file.

    Attributes:
        override: The override file, to which the config for `actors.toml` has been added.
        variables: The name of the image, and the expanded values of the override file.
        settings: The fingerprint of `actors.toml`, which a sentinel publishes once it has applied the file.
    """

    override: Document
    variables: dict[str, str]
    settings: str = ""

    @property
    def id(self) -> str:
        """The name under which commands show the release."""
        return hashlib.sha256(msgspec.json.encode(self, order="sorted")).hexdigest()[:8]

    @property
    def image(self) -> str:
        return self.variables[IMAGE]


class Commit(Struct, frozen=True):
    """A Git commit's abbreviated ID, and its time in seconds since the epoch."""

    id: str
    seconds: int


class Release(Struct, frozen=True):
    """Everything that a deployment applies.

    Attributes:
        name: The name of the stack.
        documents: The bundled stack files.
        variables: The variables in those files, except for the application's. They include no passwords.
        format: The format of the store. Processes that have different formats cannot run alongside each other.
    """

    name: str
    documents: tuple[Document, ...]
    variables: dict[str, str]
    application: ApplicationVersion
    format: int = 1

    def stack(self, replicas: Mapping[str, int] | None = None) -> Stack:
        """Return the stack. `replicas` are the counts for services whose override does not specify one."""
        variables = self.application.variables | self.variables
        base = Stack(self.name, self.documents, variables)
        override = completed(self.application.override, base, replicas or {})
        return Stack(self.name, (*self.documents, override), variables)

    def with_application(self, application: ApplicationVersion) -> Release:
        return replace(self, application=application)


class ReleaseHistory(Struct, frozen=True):
    """The deployments of a stack.

    Attributes:
        current: The release that was deployed last, even if it failed.
        succeeded: The application versions that worked, oldest first.
        commits: The commit that was checked out when each of these versions was last deployed, by the version's ID.
        backup: The directory that `up --restore` was given, until a deployment has succeeded.
    """

    current: Release
    succeeded: tuple[ApplicationVersion, ...] = ()
    commits: dict[str, Commit] = {}
    backup: str = ""

    def followed_by(self, release: Release, commit: Commit | None, backup: str) -> ReleaseHistory:
        """Return the history at the start of a deployment."""
        commits = {each.id: self.commits[each.id] for each in self.succeeded if each.id in self.commits}
        if commit is not None:
            commits[release.application.id] = commit
        return ReleaseHistory(release, self.succeeded, commits, backup)

    def after_success(self) -> ReleaseHistory:
        application = self.current.application
        if self.succeeded[-1:] == (application,):
            return replace(self, backup="")
        return replace(self, succeeded=(*self.succeeded, application)[-KEPT:], backup="")

    def previous(self) -> ReleaseHistory | None:
        """Return the history for a rollback, or `None` if no application has started before the current one."""
        earlier = self.succeeded
        if earlier[-1:] == (self.current.application,):
            earlier = earlier[:-1]
        if not earlier:
            return None
        return replace(self, current=self.current.with_application(earlier[-1]), succeeded=earlier)

    @property
    def files(self) -> set[str]:
        """The names of the secrets and configs that a rollback could need."""
        documents = [*self.current.documents, *(application.override for application in self.succeeded)]
        sections = [table(document, section) for document in documents for section in ("secrets", "configs")]
        return {definition.get("name", "") for section in sections for definition in section.values()}


def read_history(docker: Docker, stack: str) -> ReleaseHistory | None:
    """Return the stack's history, or `None` if it has none that this version can read. Raises `DockerFailed`."""
    configs = docker.inspect("config", *history_configs(docker, stack))
    if not configs:
        return None
    newest = max(configs, key=lambda config: config["Version"]["Index"])
    try:
        return msgspec.json.decode(config_content(newest), type=ReleaseHistory)
    except msgspec.DecodeError:
        return None


def write_history(docker: Docker, history: ReleaseHistory) -> None:
    """Store the history in the swarm, so that any manager can roll back. Raises `DockerFailed`."""
    stack = history.current.name
    content = msgspec.json.encode(history)
    name = f"{stack}_history_{hashlib.sha256(content).hexdigest()[:12]}"
    create(docker, stack, [VersionedFile("config", "history", name, content)])
    if older := [other for other in history_configs(docker, stack) if other != name]:
        docker.run("config", "rm", *older)


def history_configs(docker: Docker, stack: str) -> list[str]:
    """Return the names of the configs that hold the history. They change whenever the history does."""
    return sorted(name for name in docker.names("config") if name.rpartition("_")[0] == f"{stack}_history")
