"""Test URLs whose passwords are not percent-encoded."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import quote

import pytest
import redis

from tests.support.fog import Services

pytestmark = pytest.mark.services

USER = "any-password"
PASSWORD = "".join(map(chr, range(ord("!"), ord("~") + 1)))
"""Every printable ASCII character except space, including `@`, `/`, `?`, `#` and `%`."""


def with_password(services: Services, password: str) -> Services:
    def url(old: str) -> str:
        return f"{old.partition('://')[0]}://{USER}:{password}@{old.rpartition('@')[2].rpartition('//')[2]}"

    return replace(
        services,
        amqp_url=url(services.amqp_url),
        management_url=url(services.management_url),
        redis_url=url(services.redis_url),
    )


@pytest.fixture
def users(bare: Services) -> Iterator[Services]:
    """Create the user on the broker and in Redis."""
    bare.api("PUT", f"/users/{USER}", {"password": PASSWORD, "tags": "administrator"})
    everything = {"configure": ".*", "write": ".*", "read": ".*"}
    bare.api("PUT", f"/permissions/{quote(bare.vhost, safe='')}/{USER}", everything)
    with redis.Redis.from_url(bare.redis_url) as client:
        client.execute_command("ACL", "SETUSER", USER, "reset", "on", f">{PASSWORD}", "~*", "&*", "+@all")
        try:
            yield bare
        finally:
            client.execute_command("ACL", "DELUSER", USER)
            bare.api("DELETE", f"/users/{USER}")


@pytest.mark.parametrize("words", [("topology", "apply"), ("nodes", "--json"), ("check", "--values")], ids="-".join)
def test_password_with_special_characters_works_and_is_not_printed(command, users, words):
    done = command(*words, services=with_password(users, PASSWORD))
    assert done.out, done.err  # `nodes` prints an empty list and exits 1 if no role is running
    assert PASSWORD[:8] not in done.out + done.err
    assert PASSWORD[-8:] not in done.out + done.err


@pytest.mark.parametrize("words", [("topology", "apply"), ("nodes", "--json")], ids="-".join)
def test_rejected_password_is_not_printed(command, users, words):
    done = command(*words, services=with_password(users, PASSWORD[::-1]))
    assert done.out == ""
    assert done.err.count("\n") == 1
    assert PASSWORD[::-1][:8] not in done.err
    assert PASSWORD[::-1][-8:] not in done.err
