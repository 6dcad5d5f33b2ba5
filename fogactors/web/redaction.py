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
from fogactors.ops.formats import MAX_DEPTH

HIDDEN: Final = b'"(hidden)"'
_STRING: Final = re.compile(rb'("(?:[^"\\]|\\.)*+"?)(\s*:)?')
"""A string in JSON, which may be cut off. With a colon it is a key."""


class Redactor:
    """The patterns of hidden values: `KEY` or `TASK:KEY`, with `*` for any text. Keys match at any depth."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns = [(task or "*", key.lower()) for task, _, key in (each.rpartition(":") for each in patterns)]
        self._hides_short = lru_cache(4096)(self._matches)

    def hides(self, task: str, key: str) -> bool:
        """Return whether a key is hidden. For a message without a task's name, the keys of all tasks are."""
        return (self._hides_short if len(key) < 100 else self._matches)(task, key)

    def _matches(self, task: str, key: str) -> bool:
        keys = (pattern for name, pattern in self._patterns if not task or fnmatchcase(task, name))
        return any(fnmatchcase(key.lower(), pattern) for pattern in keys)

    def shown(self, task: str, raw: bytes) -> str:
        """Return the arguments or the result of a task as compact JSON, without the hidden values."""
        if raw and self.hides(task, "") and not raw.startswith(b"{"):  # all of this task is hidden
            return HIDDEN.decode()
        if b"\\" in raw:  # other clients write `\u00fc`, which a search for `ü` must find
            raw = _STRING.sub(_respelled, raw)
        keys = (found for found in _STRING.finditer(raw) if found[2])
        if first := next((key for key in keys if self.hides(task, key[1][1:-1].decode(errors="replace"))), None):
            try:
                raw = self._masked(task, raw)
            except BAD_VALUE:  # cut off by the history, or no JSON: the end of the value is unknown
                raw = raw[: first.end()] + HIDDEN
        with suppress(*BAD_VALUE):
            raw = msgspec.json.format(raw, indent=-1)
        return raw.decode(errors="replace")

    def _masked(self, task: str, raw: bytes, depth: int = 0) -> bytes:
        if depth > MAX_DEPTH:  # each level holds a copy
            raise RecursionError
        parts = _split(raw)
        for key, part in parts.items():
            is_hidden = isinstance(key, str) and self.hides(task, key)
            parts[key] = HIDDEN if is_hidden else self._masked(task, part, depth + 1)
        return _joined(parts, raw)

    def restored(self, task: str, edited: bytes, old: bytes) -> bytes:
        """Return edited arguments in which each value that reads `(hidden)` is the old one. Raises `BAD_VALUE`."""
        if HIDDEN not in edited:
            return edited
        parts, before = _split(edited), _split(old)
        if 0 in parts:  # the items of a list are told apart only by their position
            changed = sum(self.shown(task, parts[at]) != self.shown(task, before.get(at, b"")) for at in parts)
            if changed > 1 or len(parts) != len(before):
                raise ValueError("in a list with hidden values, change one item at a time, and add or remove none")
        for key, part in parts.items():
            if part != HIDDEN:
                parts[key] = self.restored(task, part, before.get(key, b"null"))
            elif key in before and (isinstance(key, str) and self.hides(task, key)):
                parts[key] = before[key]
            else:
                raise ValueError(f"there is no hidden value at {key!r}; type the value")
        return _joined(parts, edited)


def _respelled(string: re.Match[bytes]) -> bytes:
    try:
        return msgspec.json.encode(msgspec.json.decode(string[1])) + (string[2] or b"")
    except BAD_VALUE:
        return string[0]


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
