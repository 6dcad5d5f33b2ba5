"""Encode and decode JSON whose large parts are in the local cache.

`shrink` and `inflate` work on any JSON. The other functions add a shortcut for an argument or a result that is a large
`bytes` object or array, so that it is never converted to Base64.
"""

import base64
import math
import re
from contextlib import suppress
from types import NoneType, UnionType
from typing import Any, Final, Union, cast, get_args, get_origin

from msgspec import Raw, json

from fogactors.payloads.cache import Pin, local_cache
from fogactors.payloads.file import File
from fogactors.payloads.references import (
    Reference,
    find_inline_files,
    find_references,
    has_attachments,
    has_references,
    substitute,
    substitute_inline,
)
from fogactors.wire.arrays import array_from_bytes, array_to_bytes, is_array
from fogactors.wire.binary import join_json, split_json
from fogactors.wire.calls import from_json, is_inlining, to_json
from fogactors.wire.notes import migrate_marks
from fogactors.wire.signatures import Arguments, Decoder
from fogactors.wire.values import Codec, codec_for

LARGE_BYTES: Final = 1 << 20
"""The size above which JSON is moved to the cache as soon as it is encoded, so that many calls can share one copy.

The limit that applies to a message may be lower or higher. `fit` applies it later.
"""
MAX_MEMBERS: Final = 256
"""The maximum number of members that an object can have for them to become separate payloads.

Arguments must remain a JSON object, so that a flow can add a step's input to them."""
MIN_MEMBER_BYTES: Final = 256
_BASE64: Final = re.compile(rb'"(?<!\\")[A-Za-z0-9+/]{65536,}+={0,2}"(?!\s*:)')
"""A long Base64 string that is neither a key nor a part of another string."""
_BINARY_TYPES: Final = ("bytes", "ndarray")
_MAX_RECENT: Final = 256

_recent: Final[dict[tuple[int, int, int], Reference]] = {}
"""The references of recently encoded `bytes` objects. Lookups are fast, because a `bytes` object caches its hash."""


class _Pinned(bytes):
    """JSON that keeps its payloads in the cache, so that a prepared call can be submitted at any later time."""

    pins: list[Pin]


def all_references(raw: Raw | bytes) -> list[Reference]:
    """Return the references in `raw`, including those inside the cached values that it refers to."""
    references = find_references(raw)
    seen = set(references)
    for reference in references:  # The loop also visits the references that it appends.
        if reference.kind != "json":
            continue
        path = local_cache().find(reference)
        if path is not None:
            unseen = [nested for nested in find_references(path.read_bytes()) if nested not in seen]
            references += unseen
            seen.update(unseen)
    return references


def shrink(raw: bytes, limit: int) -> bytes:
    """Replace parts of `raw` with references until it has at most `limit` bytes. Raises `StoreFull`."""
    if len(raw) > limit:
        raw = _BASE64.sub(_detach_base64, raw)
    if len(raw) > limit and raw.startswith(b"{"):
        raw = _detach_members(raw, limit)
    if len(raw) > max(limit, MIN_MEMBER_BYTES):
        raw = local_cache().add("json", raw).encode()
    return raw


def _detach_members(raw: bytes, limit: int) -> bytes:
    """Replace the members of a JSON object with references, largest first, until it has at most `limit` bytes."""
    members = split_json(migrate_marks(raw))
    if len(members) > MAX_MEMBERS:
        return raw
    excess = len(raw) - limit
    for key, member in sorted(members.items(), key=lambda item: -len(item[1])):
        if excess > 0 and len(member) > MIN_MEMBER_BYTES:
            members[key] = local_cache().add("json", member).encode()
            excess -= len(member) - len(members[key])
    return join_json(members)


def inflate(raw: Raw | bytes) -> bytes:
    """Reverse `shrink`. References to files are kept. Raises `PayloadLost` if a payload has not been fetched."""

    def content(reference: Reference) -> bytes:
        if reference.kind == "file":
            return reference.encode()
        data = local_cache().require(reference).read_bytes()
        return inflate(data) if reference.kind == "json" else json.encode(data)

    return substitute(raw, content)


def fit(raw: bytes, limit: int) -> bytes:
    """Return JSON of at most `limit` bytes. Referenced values are inlined if all of them fit within the limit."""
    if _inflated_size(raw) <= limit:
        whole = inflate(raw)
        if len(whole) <= limit:
            return whole
    return shrink(raw, limit)


def _inflated_size(raw: bytes) -> float:
    """Estimate the size of `inflate(raw)` without reading any payloads. It is infinite if a value is not cached."""
    size = 0.0

    def measure(reference: Reference) -> bytes:
        nonlocal size
        if reference.kind == "file":
            return b""
        if local_cache().find(reference) is None:
            size = math.inf
        elif reference.kind == "json":
            size += reference.size
        else:
            size += reference.size * 4 // 3  # This is the size of the data in Base64.
        return b""

    without_references = substitute(raw, measure)
    return len(without_references) + size


def encode_arguments(
    codec: Arguments, args: tuple[Any, ...], kwargs: dict[str, Any], *, sorts_sets: bool = False
) -> Raw:
    """Encode a task's arguments, as `Arguments.encode` does. Small files are inline."""
    with is_inlining.set(True):
        raw = codec.encode(args, kwargs, sorts_sets=sorts_sets, encode=_encode_argument)
    if len(raw) <= LARGE_BYTES and not has_references(raw):
        return raw
    return shrink_and_pin(raw)


def _encode_argument(codec: Codec, name: str, value: Any) -> bytes:
    if _is_large(value, codec.annotation):
        return _detach_binary(value)
    return codec.encode(name, value)


def detach_files(raw: Raw) -> Raw:
    """Replace inline files with references, because a flow or an actor's turn has a size limit. Raises `StoreFull`."""
    if not has_attachments(raw):
        return raw
    return pinned(substitute_inline(raw, lambda inline: to_json(from_json(inline, File))))


def shrink_and_pin(raw: Raw) -> Raw:
    """Reduce JSON to `LARGE_BYTES`, and keep its payloads in the cache for as long as the result is referenced."""
    return pinned(shrink(bytes(raw), LARGE_BYTES))


def pinned(raw: Raw | bytes) -> Raw:
    """Return a copy of a JSON value that keeps its payloads in the cache for as long as the copy is referenced."""
    copy = _Pinned(raw)
    copy.pins = [Pin(local_cache(), reference.id) for reference in all_references(copy)]
    return Raw(copy)


def decode_arguments(codec: Arguments, raw: Raw | bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Decode a call's arguments, as `Arguments.decode` does. Their payloads must have been fetched."""
    if not has_attachments(raw):
        return codec.decode(raw)
    if bytes(raw).startswith(b'"'):  # All the arguments are in one payload.
        raw = inflate(raw)
    return codec.decode(raw, _decode)


def encode_result(codec: Decoder, value: Any) -> bytes:
    """Encode a return value, as `Decoder.encode_result` does."""
    if _is_large(value, codec.validate()):
        return _detach_binary(value)
    raw = codec.encode_result(value)
    return raw if len(raw) <= LARGE_BYTES else shrink(raw, LARGE_BYTES)


def decode_with(codec: Decoder, raw: Raw | bytes, *, allows_subset: bool = True) -> Any:
    """Decode a value, as `Codec.decode` does. Its payloads must have been fetched."""
    return _decode(codec.get(), raw, allows_subset=allows_subset)


def decode_value(raw: Raw | bytes, kind: Any, *, allows_subset: bool = True) -> Any:
    """Decode JSON as the type `kind`, like `decode_with`."""
    return _decode(codec_for(kind), raw, allows_subset=allows_subset)


def _decode(codec: Codec, raw: Raw | bytes, *, allows_subset: bool = False) -> Any:
    if has_attachments(raw):
        value = _attach_binary(bytes(raw), codec.annotation)
        if value is not None:
            return value
        raw = inflate(raw)
        if codec.annotation is Any and has_attachments(raw):
            files = [reference.encode() for reference in find_references(raw)] + find_inline_files(raw)
            return _with_files(codec.decode(raw), set(map(json.decode, files)))
    return codec.decode(raw, allows_subset=allows_subset)


def _with_files(value: Any, references: set[str]) -> Any:
    """Replace the references in an untyped value with files."""
    if isinstance(value, dict):
        return {key: _with_files(item, references) for key, item in cast("dict[str, Any]", value).items()}
    if isinstance(value, list):
        return [_with_files(item, references) for item in cast("list[Any]", value)]
    if value in references:
        return from_json(to_json(value), File)
    return value


def _detach_base64(match: re.Match[bytes]) -> bytes:
    """Replace a Base64 string with a reference to its data. This is lossless even for text that resembles Base64."""
    text = match[0]
    with suppress(ValueError):
        data = json.decode(text, type=bytes)
        # Only the last group of three bytes can have several encodings, so the rest need not be compared.
        last_group_bytes = len(data) % 3 or 3
        if text.removesuffix(b'"').endswith(base64.b64encode(data[-last_group_bytes:])):
            return local_cache().add("bytes", data).encode()
    return text


def binary_type(annotation: Any) -> str:
    """Return `bytes` or `ndarray` if an annotation allows only that type and `None`, and otherwise an empty string."""
    choices = [annotation]
    if get_origin(annotation) in (Union, UnionType):
        choices = get_args(annotation)
    kinds = [choice for choice in choices if choice is not NoneType]
    if len(kinds) != 1:
        return ""
    if kinds[0] is bytes:
        return "bytes"
    return "ndarray" if is_array(kinds[0]) else ""


def _is_large(value: Any, annotation: Any) -> bool:
    name = type(value).__name__
    return name in _BINARY_TYPES and name == binary_type(annotation) and _has_many_bytes(value)


def _has_many_bytes(value: Any) -> bool:
    """Return whether the Base64 form of a `bytes` object or an array would exceed `LARGE_BYTES`."""
    size = len(value) if isinstance(value, bytes) else getattr(value, "nbytes", 0)
    return 4 * size > 3 * LARGE_BYTES


def _detach_binary(value: Any) -> bytes:
    cache = local_cache()
    if not isinstance(value, bytes):
        return cache.add("bytes", array_to_bytes(value)).encode()

    key = (id(value), len(value), hash(value))
    reference = _recent.get(key)
    if reference is not None:
        with cache.staging(reference):
            if cache.find(reference, may_borrow=False) is not None:
                return reference.encode()

    if len(_recent) >= _MAX_RECENT:
        _recent.clear()
    reference = cache.add("bytes", value)
    _recent[key] = reference
    return reference.encode()


def _attach_binary(raw: bytes, annotation: Any) -> Any:
    """Return the value if `raw` is a single reference to binary data of the annotated type, and otherwise `None`."""
    if not raw.startswith(b'"'):
        return None
    references = find_references(raw)
    name = binary_type(annotation)
    if not name or not references or references[0].kind != "bytes":
        return None
    with local_cache().require(references[0]).open("rb") as stream:
        return stream.read() if name == "bytes" else array_from_bytes(stream)
