"""An upgrade starts by loading the new Redis ACL file, so it must allow everything that the old processes need."""

from collections.abc import Iterator
from fnmatch import fnmatchcase
from itertools import product

import pytest

from fogactors.features.access import redis_selectors
from fogactors.wire.access import ACCESS_ROLES, AccessRole
from tests.formats.golden import read_lines

LIMITER_KEYS = "keyed keys:* names permits:* rule:* state:* statuses tickets:* waiting:*"
"""The keys under `fog:limit:` that version 0.3 uses. Its selectors also cover the newer keys of the fair queues."""


def permissions(selector: str) -> Iterator[tuple[str, str]]:
    """Yield each pair of a command and a key or channel pattern. The pattern is empty if the selector has none."""
    commands = [word for word in selector.split() if word.startswith("+")]
    patterns = [word for word in selector.split() if not word.startswith("+")]
    yield from product(commands, patterns or [""])


def released_permissions(role: AccessRole) -> Iterator[tuple[str, str]]:
    limiter_patterns = " ".join(f"~fog:limit:{name}" for name in LIMITER_KEYS.split())
    for line in read_lines("0.3", "selectors.txt"):
        selector, _, roles = line.partition(" = ")
        if role in roles.split():
            yield from permissions(selector.replace("~fog:limit:*", limiter_patterns))


@pytest.mark.parametrize("role", ACCESS_ROLES)
def test_role_keeps_its_permissions_from_0_3(role: AccessRole):
    current = [permission for selector in redis_selectors(role) for permission in permissions(selector)]

    def is_granted(command: str, pattern: str) -> bool:
        return any(command == name and fnmatchcase(pattern, granted) for name, granted in current)

    assert {permission for permission in released_permissions(role) if not is_granted(*permission)} == set()
