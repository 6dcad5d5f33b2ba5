"""Helpers for broker and store URLs."""

from __future__ import annotations

from typing import Final
from urllib.parse import quote, unquote_to_bytes

MEMORY: Final = "memory://"
"""The URL of the in-process broker or store."""


def with_quoted_login(url: str) -> str:
    """Percent-encode the user and password of a URL, so that URL parsers identify the host correctly.

    The login ends at the last `@` in the URL, so a password may contain any character. Characters that are already
    encoded are left unchanged. Users must escape only two things: a literal `%` before two hex digits as `%25`, and an
    `@` after the host as `%40`.
    """
    scheme, separator, rest = url.partition("://")
    login, at, location = rest.rpartition("@")
    user, colon, password = login.partition(":")
    return f"{scheme}{separator}{_quoted(user)}{colon}{_quoted(password)}{at}{location}"


def _quoted(text: str) -> str:
    return quote(unquote_to_bytes(text), safe="")
