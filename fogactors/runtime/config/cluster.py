"""Convert the settings to the definitions that a RabbitMQ node imports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any
from urllib.parse import unquote, urlsplit

from fogactors.bus.hosts import parse_hosts
from fogactors.runtime.config.settings import Settings, users_of
from fogactors.runtime.config.topology import topology_of
from fogactors.wire.access import User, user_definitions
from fogactors.wire.definitions import definitions


def topology_definitions(settings: Settings) -> dict[str, Any]:
    """Return the RabbitMQ definitions of the topology alone, for the virtual host in `[bus] url`."""
    return definitions(topology_of(settings), _vhost(settings))


def broker_definitions(settings: Settings, *, queues: bool) -> Mapping[str, Any]:
    """Return the RabbitMQ definitions for the virtual host in `[bus] url`.

    They contain users, permissions, policies and exchanges. If `queues` is true, they also contain queues and bindings.
    """
    vhost = _vhost(settings)
    whole = topology_definitions(settings)
    if not queues:
        whole |= {"queues": [], "bindings": []}
    users = users_of(settings)
    return whole | user_definitions(users, [tier.name for tier in settings.tiers], vhost)


def boot_definitions(settings: Settings) -> tuple[Mapping[str, Any], list[str]]:
    """Return the definitions that a new RabbitMQ node loads at first boot, and the names of any added users.

    A broker that loads definitions does not create any users itself, not even `guest`. If `[users]` has no passwords,
    the users in `[bus] management_url` and `[bus] url` are therefore added as administrators. If those URLs contain no
    credentials, `guest` is added instead.
    """
    whole = broker_definitions(settings, queues=True)
    if whole["users"]:
        return whole, []
    management = urlsplit(settings.bus.management_url)
    logins = {unquote(management.username or ""): unquote(management.password or "")}
    if not settings.bus.is_embedded:
        broker = parse_hosts(settings.bus.url)
        logins[broker.user] = broker.password
    logins = {name: password for name, password in logins.items() if password} or {"guest": "guest"}
    admins = [User(name, ("admin",), password=password) for name, password in logins.items()]
    users = user_definitions(admins, [tier.name for tier in settings.tiers], _vhost(settings))
    return {**whole, **users}, list(logins)


def _vhost(settings: Settings) -> str:
    if settings.bus.is_embedded:
        return "/fog"
    return parse_hosts(settings.bus.url).vhost
