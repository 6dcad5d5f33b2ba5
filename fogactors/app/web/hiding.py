"""Hide the arguments that `[console] hide` names, before they are indexed or shown."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final

import msgspec
from msgspec import Raw

from fogactors.calls import BAD_VALUE

HIDDEN: Final = b'"(hidden)"'
_STRING: Final = re.compile(rb'("(?:[^"\\]|\\.)*+"?)(\s*:)?')
"""A string in JSON, which may be cut off. With a colon it is a key."""


class Hider:
    """The patterns of hidden values: `KEY` or `TASK:KEY`, with `*` for any text. Keys match at any depth."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns = [(task or "*", key.lower()) for task, _, key in (each.rpartition(":") for each in patterns)]
        self.hides = lru_cache(4096)(self._hides)

    def _hides(self, task: str, key: str) -> bool:
        return any(fnmatchcase(task, name) and fnmatchcase(key.lower(), pattern) for name, pattern in self._patterns)

    def shown(self, task: str, raw: bytes) -> str:
        """Return the arguments or the result of a task as compact JSON, without the hidden values."""
        if raw and self.hides(task, "") and not raw.startswith(b"{"):  # all of this task is hidden
            return HIDDEN.decode()
        keys = (found for found in _STRING.finditer(raw) if found[2])
        if first := next((key for key in keys if self.hides(task, _unquoted(key[1]))), None):
            try:
                raw = self._masked(task, raw)
            except BAD_VALUE:  # cut off by the history, or no JSON: the end of the value is unknown
                raw = raw[: first.end()] + HIDDEN
        with suppress(*BAD_VALUE):
            raw = msgspec.json.format(raw, indent=-1)
        return raw.decode(errors="replace")

    def _masked(self, task: str, raw: bytes) -> bytes:
        parts = _split(raw)
        for key, part in parts.items():
            parts[key] = HIDDEN if isinstance(key, str) and self.hides(task, key) else self._masked(task, part)
        return _joined(parts, raw)

    def restored(self, task: str, edited: bytes, old: bytes) -> bytes:
        """Return edited arguments in which each value that reads `(hidden)` is the old one. Raises `BAD_VALUE`."""
        if HIDDEN not in edited:
            return edited
        parts, before = _split(edited), _split(old)
        for key, part in parts.items():
            if part != HIDDEN:
                parts[key] = self.restored(task, part, before.get(key, b"null"))
            elif key in before and (isinstance(key, str) and self.hides(task, key)):
                parts[key] = before[key]
            else:
                raise ValueError(f"there is no hidden value at {key!r}; type the value")
        return _joined(parts, edited)


def _unquoted(string: bytes) -> str:
    try:
        return msgspec.json.decode(string)
    except BAD_VALUE:
        return string[1:-1].decode(errors="replace")


def _split(raw: bytes) -> dict[str | int, bytes]:
    """Return the parts of an object or an array, not decoded: that could change numbers. Other values have none."""
    match raw.lstrip()[:1]:
        case b"{":
            return {key: bytes(part) for key, part in msgspec.json.decode(raw, type=dict[str, Raw]).items()}
        case b"[":
            return {at: bytes(part) for at, part in enumerate(msgspec.json.decode(raw, type=list[Raw]))}
        case _:
            msgspec.json.decode(raw, type=Raw)  # raises for text that is no JSON
            return {}


def _joined(parts: dict[str | int, bytes], whole: bytes) -> bytes:
    raws = {key: Raw(part) for key, part in parts.items()}
    return msgspec.json.encode(list(raws.values()) if 0 in raws else raws) if raws else whole
