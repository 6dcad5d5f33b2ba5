"""The URLs of brokers and stores."""

from __future__ import annotations

from typing import Final
from urllib.parse import quote, unquote_to_bytes

MEMORY: Final = "memory://"
"""The broker or the store inside the process."""


def with_quoted_login(url: str) -> str:
    """Percent-encode the user and password of a URL, so that every parser finds the host.

    The login ends at the last `@` of the URL, so a password may contain any character. Encoded characters stay as they
    are. Only a `%` before two hex digits must be written as `%25`, and an `@` behind the host as `%40`.
    """
    scheme, separator, rest = url.partition("://")
    login, at, location = rest.rpartition("@")
    user, colon, password = login.partition(":")
    return f"{scheme}{separator}{_quoted(user)}{colon}{_quoted(password)}{at}{location}"


def _quoted(text: str) -> str:
    return quote(unquote_to_bytes(text), safe="")
