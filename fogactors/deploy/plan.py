"""Compare a stack with the running services, to find out which of them a deployment must change.

Each container has a label with a digest of every part of its service's definition. Docker restores the label when it
rolls a service back, so the label always describes the definition that is in effect.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from fogactors.deploy.docker import has_failed, replicas_of
from fogactors.deploy.override import references
from fogactors.deploy.stack import SLOT, Document, Stack, table

LABEL: Final = "fogactors.definition"


@dataclass(frozen=True, slots=True)
class ServiceChange:
    """A change to one service.

    Args:
        action: `retry` applies to a service that is up to date, but whose last update Docker has marked as failed.
        reasons: The parts of the definition that differ, such as `image` or `secret tls_ca`.
    """

    service: str
    action: Literal["create", "restart", "scale", "retry", "remove"]
    reasons: tuple[str, ...] = ()


def plan_changes(stack: Stack, deployed: Mapping[str, Document]) -> list[ServiceChange]:
    """Return the changes. `deployed` contains the output of `docker inspect` for each existing service."""
    changes = [_change(stack, name, deployed.get(name)) for name in stack.services]
    # A service without the label was not created by `fogactors deploy`.
    obsolete = [name for name, service in deployed.items() if name not in stack.services and _digests_in(service)]
    return [change for change in changes if change] + [ServiceChange(name, "remove") for name in obsolete]


def _change(stack: Stack, name: str, deployed: Document | None) -> ServiceChange | None:
    if deployed is None:
        return ServiceChange(name, "create")
    wanted = digests(stack, name)
    actual = _digests_in(deployed)
    if not actual:
        return ServiceChange(name, "restart", ("deployed by an earlier version",))
    if reasons := [part for part in wanted | actual if wanted.get(part) != actual.get(part)]:
        return ServiceChange(name, "restart", tuple(reasons))
    if stack.replicas(name) != replicas_of(deployed):
        return ServiceChange(name, "scale", (f"from {replicas_of(deployed)} to {stack.replicas(name)} replicas",))
    if has_failed(table(deployed, "UpdateStatus").get("State", "")):
        return ServiceChange(name, "retry", ("its last update failed",))
    return None


def digests(stack: Stack, name: str) -> dict[str, str]:
    """Return a digest for each part of a service's definition, except for its replica count."""
    service = stack.services[name]
    parts: dict[str, Any] = dict(service)
    parts["deploy"] = {key: value for key, value in table(service, "deploy").items() if key != "replicas"}
    parts["environment"] = {
        key: stack.variables.get(key) if value is None else value
        for key, value in table(service, "environment").items()
    }
    for section, key in references(service):
        parts[f"{section.removesuffix('s')} {key}"] = stack.definitions(section).get(key)
    return {part: _digest(value) for part, value in parts.items()}


def labels_for(stack: Stack) -> Document:
    """Return the document that adds the label to each service."""
    return {"services": {name: {"labels": {LABEL: json.dumps(digests(stack, name))}} for name in stack.services}}


def scaled_replicas(deployed: Mapping[str, Document]) -> dict[str, int]:
    """Return the replica count of each service that can be scaled, which Docker would otherwise reset."""
    counts = {
        name: replicas_of(service)
        for name, service in deployed.items()
        if SLOT in _container(service).get("Hostname", "")
    }
    return {name: count for name, count in counts.items() if count is not None}


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:8]


def _container(service: Document) -> Document:
    return table(service, "Spec", "TaskTemplate", "ContainerSpec")


def _digests_in(service: Document) -> dict[str, str]:
    try:
        return dict(json.loads(table(_container(service), "Labels").get(LABEL, "{}")))
    except (ValueError, TypeError):
        return {}
