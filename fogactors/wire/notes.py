r"""The notes that record what plain JSON cannot: a datetime's time zone, and the unset fields of a pydantic model.

    {"seats":1,"at":"2027-03-25T09:00:00+01:00[$fog:zone=Europe/Berlin]","$fog:unset":["seats"]}

An unset field is sent with its value, because that value may come from a `default_factory`, and because the reader may
have other defaults, or no class at all. A note is next to the value it describes, so it survives when a flow or an edit
moves a part of the document. Readers remove the notes, decode the plain JSON, and then apply them.

The content of an inline file (see `fogactors.payloads.references`) is treated like a note of its reference. It is not
displayed, is not part of a fingerprint, and survives an edit.

This module works on JSON alone. `fogactors.wire.pairing` writes notes for a value, and applies them to one.
"""

import os
import re
from itertools import chain, repeat
from typing import Any, Final, cast

from msgspec import Raw, json

UNSET_KEY: Final = "$fog:unset"
"""The key of the list of an object's unset keys. It is always the object's last key."""
ZONE_START: Final = "[$fog:zone="

_PREFIX: Final = b"$fog:"
_UNSET_NOTE: Final = re.compile(rb',\s*+"\$fog:unset":\s*+\[(?:"(?:[^"\\]++|\\.)*+"|[,\s])*+\]')
_ZONE_NOTE: Final = re.compile(rb'\[\$fog:zone=[^]["]++\](?=")')
_ZONED: Final = re.compile(rb'"([0-9T:.Z+-]++)(\[\$fog:zone=[^]"]++\])"')

_TAB_MARK: Final = b'"\t:'
"""The mark that version 0.4 wrote after the key of an unset field."""

_TOKEN: Final = os.urandom(8).hex()
"""A random string that never leaves the process, so that an application's strings cannot contain it."""
_REFERENCE: Final = b'"\\u0024payload:'
_KEPT_REFERENCE: Final = f'"{_TOKEN}:'.encode()
_INLINE_FILE: Final = re.compile(rb'("\\u0024payload:file:\w++:\d++:[\w%.~-]*+):[A-Za-z0-9+/=]*+')
"""An inline file without its closing quote, which truncated JSON may lack."""
_decode_tree: Final = json.Decoder(float_hook=Raw).decode


def load_tree(raw: bytes) -> Any:
    """Decode JSON to dictionaries and lists, such that `dump_tree` restores its numbers and references exactly."""
    return _decode_tree(keep_references(raw))


def dump_tree(tree: Any) -> bytes:
    """Reverse `load_tree`."""
    return with_references(json.encode(tree))


def keep_references(raw: bytes) -> bytes:
    """Respell the payload references in JSON, because decoding would remove the escape that identifies them."""
    return raw.replace(_REFERENCE, _KEPT_REFERENCE)


def with_references(raw: bytes) -> bytes:
    """Reverse `keep_references`."""
    return raw.replace(_KEPT_REFERENCE, _REFERENCE)


def without_notes(raw: bytes, *, keeps_files: bool = False) -> bytes:
    """Return plain JSON, which has the contents of inline files only with `keeps_files`."""
    if not keeps_files:
        raw = without_contents(raw)
    if _PREFIX in raw:
        raw = _ZONE_NOTE.sub(b"", _UNSET_NOTE.sub(b"", raw))
    return raw.replace(_TAB_MARK, b'":') if b"\t" in raw else raw


def without_contents(raw: bytes) -> bytes:
    """Reduce each inline file to its reference."""
    return _INLINE_FILE.sub(rb"\1", raw) if _REFERENCE in raw else raw


def check_no_notes(raw: bytes) -> None:
    """Raise `ValueError` if an application's own keys or strings would be mistaken for notes."""
    if _PREFIX in raw and (b'"%b":' % UNSET_KEY.encode() in raw or _ZONE_NOTE.search(raw)):
        raise ValueError(f"the key {UNSET_KEY!r} and the suffix '{ZONE_START}...]' are reserved for fogactors")


def migrate_marks(raw: bytes) -> bytes:
    """Convert the marks in JSON from version 0.4 to notes."""
    if b"\t" not in raw or _TAB_MARK not in raw:
        return raw
    suffix = f" {_TOKEN}"

    def migrate(node: Any) -> Any:
        if isinstance(node, list):
            return list(map(migrate, cast("list[Any]", node)))
        if not isinstance(node, dict):
            return node
        marked = cast("dict[str, Any]", node)
        members = {key.removesuffix(suffix): migrate(member) for key, member in marked.items()}
        return _with_unset(members, [key.removesuffix(suffix) for key in marked if key.endswith(suffix)])

    return dump_tree(migrate(load_tree(raw.replace(_TAB_MARK, f'{suffix}":'.encode()))))


def _with_unset(members: dict[str, Any], unset: list[str]) -> dict[str, Any]:
    """Return the members of an object with a note of those that are unset, if any."""
    return members | {UNSET_KEY: unset} if unset else members


def keep_notes(edited: bytes, old: bytes) -> bytes:
    """Return edited JSON with the notes of `old` for the values that have not changed.

    Raises:
        BAD_VALUE: The JSON is invalid.
    """
    for file in _INLINE_FILE.finditer(old):
        edited = edited.replace(b'%b"' % file[1], b'%b"' % file[0])
    old = migrate_marks(old)
    if _PREFIX not in old:
        return edited
    # A datetime keeps its zone even if the edit has moved it.
    zoned = {text.decode(): (text + note).decode() for text, note in _ZONED.findall(old)}

    def keep(node: Any, before: Any) -> Any:
        if isinstance(node, str):
            is_unchanged = isinstance(before, str) and before.partition(ZONE_START)[0] == node
            return before if is_unchanged else zoned.get(node, node)
        if isinstance(node, list):
            items = cast("list[Any]", before) if isinstance(before, list) else []
            return list(map(keep, cast("list[Any]", node), chain(items, repeat(None)), strict=False))
        if not isinstance(node, dict):
            return node

        former = cast("dict[str, Any]", before) if isinstance(before, dict) else {}
        members: dict[str, Any] = {}
        for key, member in cast("dict[str, Any]", node).items():
            members[zoned.get(key, key)] = keep(member, former.get(key))
        members.pop(UNSET_KEY, None)
        note = former.get(UNSET_KEY)
        listed = cast("list[Any]", note) if isinstance(note, list) else []  # An edit may fix a malformed note.
        unset = [key for key in listed if isinstance(key, str) and key in members and members[key] == former.get(key)]
        return _with_unset(members, unset)

    return dump_tree(keep(load_tree(edited), load_tree(old)))
