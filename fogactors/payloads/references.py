r"""The references that stand for payloads in JSON.

A reference is a JSON string such as `"\u0024payload:file:<id>:<size>:<name>"`. Encoders never escape a dollar sign, so
an application's strings cannot be mistaken for references. Code that modifies JSON must keep its strings as `Raw`,
because decoding and encoding them again would remove the escape.

A small file in a task's arguments is *inline*: its string continues with a colon and the content in Base64. It is not a
reference for the functions in this module, because there is no payload to store or to fetch.
"""

import base64
import re
from collections.abc import Callable, Iterator
from functools import cache
from typing import Final, Literal, cast, get_args
from urllib.parse import quote, unquote

from msgspec import Raw, Struct, json

from fogactors.util.units import format_size
from fogactors.wire.notes import without_contents

Kind = Literal["json", "bytes", "file"]
"""The content of a payload: a JSON value, the data of a Base64 string, or a `File`."""

MAX_NAME_BYTES: Final = 200
MAX_INLINE_BYTES: Final = 4096
"""The size of the largest file that is sent inline."""
_BODY: Final = r"payload:(json|bytes|file):([0-9a-f]{32}):([0-9]{1,15}):([A-Za-z0-9%_.~-]{0,600})"
_ENCODED: Final = re.compile(rb'"\\u0024%b"' % _BODY.encode())
_DECODED: Final = re.compile(rf"\${_BODY}")
_INLINE: Final = re.compile(rb'"\\u0024%b:[A-Za-z0-9+/=]*+"' % _BODY.encode())
_UNSAFE: Final = re.compile(r"[/\\:\x00-\x1f\x7f]")

has_references: Final = cast("Callable[[Raw | bytes], object | None]", _ENCODED.search)
"""Return a match if the given JSON contains a reference, and otherwise `None`."""
has_attachments: Final = cast("Callable[[Raw | bytes], object | None]", re.compile(rb'"\\u0024payload:').search)
"""Return a match if the given JSON contains a reference or an inline file, and otherwise `None`."""


class Reference(Struct, frozen=True):
    """The identity of a payload.

    Attributes:
        id: 32 hexadecimal digits. For a value, this is a hash of the content, so equal values are stored once.
        size: The size of the content in bytes.
        name: The name of a file, which is safe to use in any directory.
    """

    kind: Kind
    id: str
    size: int
    name: str = ""

    def __str__(self) -> str:
        label = {"file": f"file {self.name}", "bytes": "binary", "json": "large value"}[self.kind]
        return f"{label}, {format_size(self.size)}"

    def encode(self) -> bytes:
        """Return the reference as JSON."""
        return f'"\\u0024payload:{self.kind}:{self.id}:{self.size}:{quote(self.name, safe="")}"'.encode()

    def encode_inline(self, content: bytes) -> bytes:
        """Return an inline file as JSON."""
        return b'%b:%b"' % (self.encode().removesuffix(b'"'), base64.b64encode(content))

    @classmethod
    def parse(cls, text: str) -> Reference | None:
        """Return the reference in a decoded JSON string, if it is one."""
        match = _DECODED.fullmatch(text)
        if match is None:
            return None
        kind, payload_id, size, quoted_name = match.groups()
        name = safe_name(unquote(quoted_name)) if kind == "file" else ""
        return cls(cast("Kind", kind), payload_id, int(size), name)


def may_need_payloads(raw: Raw, limit: int) -> bool:
    """Return whether a message that contains `raw` and is limited to `limit` bytes may need `Payloads.attach`."""
    return 2 * len(raw) > limit or has_references(raw) is not None


def find_references(raw: Raw | bytes) -> list[Reference]:
    """Return the distinct references in `raw`, in order."""
    return list(dict.fromkeys(map(_parsed, _ENCODED.finditer(cast("bytes", raw)))))


def parse_inline(text: str) -> tuple[Reference, bytes] | None:
    """Return the inline file in a decoded JSON string, if it is one. Raises `ValueError` if its Base64 is invalid."""
    head, _, content = text.rpartition(":")
    reference = Reference.parse(head)
    if reference is None or reference.kind != "file":
        return None
    return reference, base64.b64decode(content, validate=True)


def find_inline_files(raw: Raw | bytes) -> list[bytes]:
    """Return the JSON of each inline file in `raw`."""
    return [match[0] for match in _INLINE.finditer(bytes(raw))]


def substitute_inline(raw: Raw | bytes, replacement: Callable[[bytes], bytes]) -> bytes:
    """Replace the JSON of each inline file with other JSON."""
    return _INLINE.sub(lambda match: replacement(match[0]), bytes(raw))


def total_size(raw: bytes) -> int:
    """Return the total size of a JSON document and the payloads that it refers to directly, in bytes."""
    if not has_references(raw):
        return len(raw)
    return len(raw) + sum(reference.size for reference in find_references(raw))


def iter_untrusted(raw: bytes) -> Iterator[Reference]:
    """Yield each occurrence of a reference, after checking that `raw` has no alternatively encoded ones.

    A `File` parameter parses a decoded string, so it accepts encodings that the functions in this module do not find.

    Raises:
        ValueError: `raw` is not JSON, or a string has the prefix of a reference but is not a correctly encoded one.
    """
    json.decode(raw, type=Raw)
    for start in _any_spelling().finditer(raw):
        if _INLINE.match(raw, start.start()):  # An inline file is decoded from its own content, whatever its ID is.
            continue
        match = _ENCODED.match(raw, start.start())
        if match is None:
            raise ValueError("a string imitates a payload reference")
        if raw.endswith(b"\\", 0, match.start()):
            raise ValueError("a payload reference is part of another string")
        yield _parsed(match)


@cache
def _any_spelling() -> re.Pattern[bytes]:
    """Return a pattern for the start of a reference, in which any character may be a JSON escape sequence."""

    def spelled(text: str) -> str:
        return "".join(rf"(?:{re.escape(character)}|\\u(?i:{ord(character):04x}))" for character in text)

    kinds = "|".join(spelled(f"{kind}:") for kind in get_args(Kind))
    return re.compile(f'"{spelled("$payload:")}(?:{kinds})'.encode())


def substitute(raw: Raw | bytes, replacement: Callable[[Reference], bytes]) -> bytes:
    """Replace each reference with other JSON."""
    return _ENCODED.sub(lambda match: replacement(_parsed(match)), bytes(raw))


def describe(raw: Raw | bytes) -> bytes:
    """Replace each reference with a description, such as `(file cat.jpg, 3.0 MiB)`."""
    return substitute(without_contents(bytes(raw)), lambda reference: json.encode(f"({reference})"))


def safe_name(name: str) -> str:
    """Return a file name that cannot refer to another directory. A long name is truncated from the left."""
    name = _UNSAFE.sub("_", name).encode(errors="replace")[-MAX_NAME_BYTES:].decode(errors="ignore")
    return name if name.strip(". ") else "file"


def _parsed(match: re.Match[bytes]) -> Reference:
    return cast("Reference", Reference.parse(json.decode(match[0])))
