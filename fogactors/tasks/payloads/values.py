"""Encode and decode JSON whose large parts are in the local cache.

`shrink` and `inflate` work on any JSON. The other functions add a shortcut for an argument or a result that is a large
`bytes` object or array, so that it is never converted to Base64.
"""

from __future__ import annotations

import base64
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from types import NoneType, UnionType
from typing import Any, Final, Union, cast, get_args, get_origin

from msgspec import Raw, json

from fogactors.tasks.payloads.cache import Pin, local_cache
from fogactors.tasks.payloads.file import File
from fogactors.tasks.payloads.references import Reference, find_references, has_references, substitute
from fogactors.wire.arrays import array_from_bytes, array_to_bytes, is_array
from fogactors.wire.binary import join_json, split_json
from fogactors.wire.calls import Arguments, Decoder, from_json, to_json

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

_recent: Final[dict[tuple[int, int, int], Reference]] = {}
"""The references of recently encoded `bytes` objects. Lookups are fast, because a `bytes` object caches its hash."""


class _Pinned(bytes):
    """JSON that keeps its payloads in the cache, so that a prepared call can be submitted at any later time."""

    pins: list[Pin]


def all_references(raw: Raw | bytes) -> list[Reference]:
    """Return the references in `raw`, including those inside the cached values that it refers to."""
    found = find_references(raw)
    seen = set(found)
    for each in found:  # The loop also visits the references that it appends.
        if each.kind == "json" and (path := local_cache().find(each)) is not None:
            found += (inner := [it for it in find_references(path.read_bytes()) if it not in seen])
            seen.update(inner)
    return found


def shrink(raw: bytes, limit: int) -> bytes:
    """Replace parts of `raw` with references until it has at most `limit` bytes. Raises `StoreFull`."""
    if len(raw) > limit:
        raw = _BASE64.sub(_detach_base64, raw)
    if len(raw) > limit and raw.startswith(b"{") and len(members := split_json(raw)) <= MAX_MEMBERS:
        excess = len(raw) - limit
        for key, member in sorted(members.items(), key=lambda item: -len(item[1])):
            if excess > 0 and len(member) > MIN_MEMBER_BYTES:
                members[key] = local_cache().add("json", member).encode()
                excess -= len(member) - len(members[key])
        raw = join_json(members, raw)
    return raw if len(raw) <= max(limit, MIN_MEMBER_BYTES) else local_cache().add("json", raw).encode()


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
    size = 0

    def measure(reference: Reference) -> bytes:
        nonlocal size
        is_local = local_cache().find(reference) is not None
        size += {"file": 0, "json": reference.size, "bytes": reference.size * 4 // 3}[reference.kind]
        size += 0 if is_local or reference.kind == "file" else limit + 1
        return b""

    if len(substitute(raw, measure)) + size <= limit and len(whole := inflate(raw)) <= limit:
        return whole
    return shrink(raw, limit)


def encode_arguments(codec: Arguments, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Raw:
    """Encode a call's arguments, as `Arguments.encode` does."""
    detached: dict[str | int, bytes] = {}
    if any(type(each).__name__ in _BINARY_TYPES and _has_many_bytes(each) for each in (*args, *kwargs.values())):
        codec.validate()

        def detach(name: str, value: Any) -> Any:
            if name not in codec.parameters or not _is_large(value, codec.parameters[name].type):
                return value
            detached[name] = _detach_binary(value)
            return _empty(type(value).__name__)

        args = (*map(detach, codec.parameters, args), *args[len(codec.parameters) :])
        kwargs = {name: detach(name, value) for name, value in kwargs.items()}
    raw = codec.encode(args, kwargs)
    if detached:
        raw = Raw(join_json(split_json(bytes(raw)) | detached, b"{}"))
    if len(raw) <= LARGE_BYTES and not has_references(raw):
        return raw
    return shrink_and_pin(raw)


def shrink_and_pin(raw: Raw) -> Raw:
    """Reduce JSON to `LARGE_BYTES`, and keep its payloads in the cache for as long as the result is referenced."""
    pinned = _Pinned(shrink(bytes(raw), LARGE_BYTES))
    pinned.pins = [Pin(local_cache(), reference.id) for reference in all_references(pinned)]
    return Raw(pinned)


def decode_arguments(codec: Arguments, raw: Raw | bytes) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Decode a call's arguments, as `Arguments.decode` does. Their payloads must have been fetched."""
    if not has_references(raw):
        return codec.decode(raw)
    codec.validate()
    members = split_json(bytes(raw))
    attached = dict[str, Any]()
    for name, parameter in codec.parameters.items():
        if (value := _attach_binary(members.get(name, b""), parameter.type)) is not None:
            attached[name], members[name] = value, to_json(_empty(type(value).__name__))
        elif parameter.type is Any and has_references(members.get(name, b"")):
            attached[name], members[name] = decode_value(members[name], Any), b"null"
    args, kwargs = codec.decode(inflate(join_json(members, bytes(raw))))
    return tuple(
        attached.pop(name, value) for name, value in zip(codec.parameters, args, strict=False)
    ), kwargs | attached


def encode_result(codec: Decoder, value: Any) -> bytes:
    """Encode a return value, as `Decoder.encode_result` does."""
    if type(value).__name__ in _BINARY_TYPES and _is_large(value, codec.validate()):
        return _detach_binary(value)
    raw = codec.encode_result(value)
    return raw if len(raw) <= LARGE_BYTES else shrink(raw, LARGE_BYTES)


def decode_value(raw: Raw | bytes, kind: Any, decode: Callable[[Raw | bytes], Any] | None = None) -> Any:
    """Decode JSON as the type `kind`, with a prepared decoder if there is one. Its payloads must have been fetched."""
    if has_references(raw):
        if (value := _attach_binary(bytes(raw), kind)) is not None:
            return value
        raw = inflate(raw)
        if kind is Any and has_references(raw):
            return _with_files(from_json(raw), {json.decode(each.encode()) for each in find_references(raw)})
    return decode(raw) if decode else from_json(raw, kind)


def _with_files(value: Any, references: set[str]) -> Any:
    """Replace the references in an untyped value with files."""
    if isinstance(value, dict):
        return {key: _with_files(each, references) for key, each in cast("dict[str, Any]", value).items()}
    if isinstance(value, list):
        return [_with_files(each, references) for each in cast("list[Any]", value)]
    return from_json(to_json(value), File) if value in references else value


def _detach_base64(found: re.Match[bytes]) -> bytes:
    """Replace a Base64 string with a reference to its data. This is lossless even for text that resembles Base64."""
    with suppress(ValueError):
        data = json.decode(text := found[0], type=bytes)
        if text[:-1].endswith(base64.b64encode(data[-(len(data) % 3 or 3) :])):
            return local_cache().add("bytes", data).encode()
    return found[0]


def binary_type(annotation: Any) -> str:
    """Return `bytes` or `ndarray` if an annotation allows only that type and `None`, and otherwise an empty string."""
    choices = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
    match [each for each in choices if each is not NoneType]:
        case [kind]:
            return "bytes" if kind is bytes else "ndarray" if is_array(kind) else ""
        case _:
            return ""


def _is_large(value: Any, annotation: Any) -> bool:
    return type(value).__name__ == binary_type(annotation) and _has_many_bytes(value)


def _has_many_bytes(value: Any) -> bool:
    """Return whether the Base64 form of a `bytes` object or an array would exceed `LARGE_BYTES`."""
    return 4 * (len(value) if isinstance(value, bytes) else getattr(value, "nbytes", 0)) > 3 * LARGE_BYTES


def _empty(name: str) -> Any:
    return b"" if name == "bytes" else sys.modules["numpy"].empty(0)


def _detach_binary(value: Any) -> bytes:
    cache = local_cache()
    if not isinstance(value, bytes):
        return cache.add("bytes", array_to_bytes(value)).encode()
    if (reference := _recent.get(key := (id(value), len(value), hash(value)))) is not None:
        with cache.staging(reference):
            if cache.find(reference, may_borrow=False) is not None:
                return reference.encode()
    if len(_recent) >= MAX_MEMBERS:
        _recent.clear()
    _recent[key] = reference = cache.add("bytes", value)
    return reference.encode()


def _attach_binary(raw: bytes, annotation: Any) -> Any:
    """Return the value if `raw` is a single reference to binary data of the annotated type, and otherwise `None`."""
    found = find_references(raw) if raw.startswith(b'"') else []
    name = binary_type(annotation)
    if not (found and name and found[0].kind == "bytes"):
        return None
    with local_cache().require(found[0]).open("rb") as stream:
        return stream.read() if name == "bytes" else array_from_bytes(stream)
