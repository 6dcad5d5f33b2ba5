"""Redact the arguments listed in `[console] hide` before they are indexed or shown."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any, Final, cast

import msgspec

from fogactors.ops.formats import MAX_DEPTH
from fogactors.tasks.payloads.references import has_references
from fogactors.wire.binary import join_json, split_json
from fogactors.wire.calls import BAD_VALUE

HIDDEN: Final = b'"(hidden)"'
_STRING: Final = re.compile(rb'("(?:[^"\\]|\\.)*+"?)(\s*:)?')
"""A pattern that matches a complete or truncated JSON string. A string followed by a colon is an object key."""


class Redactor:
    """A filter that hides values by pattern: `KEY` or `TASK:KEY`, with `*` as a wildcard. Keys match at any depth."""

    def __init__(self, patterns: Iterable[str]) -> None:
        self._patterns = [(task or "*", key.lower()) for task, _, key in (each.rpartition(":") for each in patterns)]
        self._hides_short = lru_cache(4096)(self._matches)

    def hides(self, task: str, key: str) -> bool:
        """Return whether a key's value is hidden. If `task` is empty, the `TASK:` part of each pattern is ignored."""
        return (self._hides_short if len(key) < 100 else self._matches)(task, key)

    def _matches(self, task: str, key: str) -> bool:
        keys = (pattern for name, pattern in self._patterns if not task or fnmatchcase(task, name))
        return any(fnmatchcase(key.lower(), pattern) for pattern in keys)

    def shown(self, task: str, raw: bytes) -> str:
        """Return the arguments or the result of a task as compact JSON, without the hidden values."""
        if raw and self.hides(task, "") and not raw.startswith(b"{"):  # A pattern hides every value for this task.
            return HIDDEN.decode()
        # Other clients may write escapes such as `\u00fc`. Normalize them so that a search for `ü` matches.
        if b"\\" in raw:
            raw = _STRING.sub(_respelled, raw)
        keys = (found for found in _STRING.finditer(raw) if found[2])
        if first := next((key for key in keys if self.hides(task, key[1][1:-1].decode(errors="replace"))), None):
            try:
                raw = self._masked(task, raw)
            except BAD_VALUE:
                # The JSON is truncated or invalid, so it is impossible to tell where the hidden value ends.
                raw = raw[: first.end()] + HIDDEN
        with suppress(*BAD_VALUE):
            raw = msgspec.json.format(raw, indent=-1)
        return raw.decode(errors="replace")

    def scrubbed(self, task: str, args: bytes, output: str) -> str:
        """Remove the values of a task's hidden arguments from its output. If they are unknown, hide all of it."""
        keys = (found[1][1:-1].decode(errors="replace") for found in _STRING.finditer(args) if found[2])
        if not output or not (self.hides(task, "") or any(self.hides(task, key) for key in keys)):
            return output
        with suppress(*BAD_VALUE):
            if not self.hides(task, ""):
                for secret in sorted(self._secrets(task, msgspec.json.decode(args)), key=len, reverse=True):
                    output = output.replace(secret, HIDDEN.decode()[1:-1])
                return output
        return f"{HIDDEN.decode()[1:-1]}\n"

    def _secrets(self, task: str, value: Any, is_hidden: bool = False) -> Iterator[str]:
        if isinstance(value, dict | list):
            parts: Any = (
                cast("Any", value).items() if isinstance(value, dict) else (("", each) for each in cast("Any", value))
            )
            for key, part in parts:
                yield from self._secrets(task, part, is_hidden or self.hides(task, key))
        elif is_hidden and isinstance(value, str | int) and not isinstance(value, bool) and value != "":
            yield from (str(value), repr(value).strip("'\""))

    def _masked(self, task: str, raw: bytes, depth: int = 0) -> bytes:
        if depth > MAX_DEPTH:  # Limit memory use, because each nesting level copies the data.
            raise RecursionError
        parts = split_json(raw)
        for key, part in parts.items():
            is_hidden = isinstance(key, str) and self.hides(task, key)
            parts[key] = HIDDEN if is_hidden else self._masked(task, part, depth + 1)
        return join_json(parts, raw)

    def restored(self, task: str, edited: bytes, old: bytes) -> bytes:
        """Replace each `(hidden)` placeholder in edited arguments with its original value. Raises `BAD_VALUE`."""
        if HIDDEN not in edited:
            return edited
        parts = split_json(edited)
        before = split_json(old)
        if 0 in parts:  # List items can be identified only by their position.
            changed = sum(self.shown(task, parts[at]) != self.shown(task, before.get(at, b"")) for at in parts)
            if changed > 1 or len(parts) != len(before):
                raise ValueError(
                    "in a list that contains hidden values, you can change only one item per edit, "
                    "and you cannot add or remove items"
                )
        for key, part in parts.items():
            if part != HIDDEN:
                parts[key] = self.restored(task, part, before.get(key, b"null"))
            elif key in before and (isinstance(key, str) and self.hides(task, key)):
                parts[key] = before[key]
            else:
                raise ValueError(
                    f"the (hidden) placeholder at {key!r} does not stand for a hidden value; enter the actual value"
                )
        return join_json(parts, edited)


def _respelled(string: re.Match[bytes]) -> bytes:
    if has_references(string[1]):  # The escape is what distinguishes a reference from a string.
        return string[0]
    try:
        return msgspec.json.encode(msgspec.json.decode(string[1])) + (string[2] or b"")
    except BAD_VALUE:
        return string[0]
