"""Convert values to and from plain JSON. For an application's values, use `fogactors.wire.values`, which checks them.

The module keeps its imports to a minimum, because every child process loads it at startup.
"""

import math
import re
from collections.abc import Iterator
from contextlib import suppress
from contextvars import ContextVar
from copy import copy
from dataclasses import fields, is_dataclass
from io import BytesIO, IOBase
from pathlib import PurePath
from typing import Any, Final, cast
lazy import hashlib

import msgspec
from msgspec import UNSET, Raw, Struct

from fogactors.wire.advice import orm_advice
from fogactors.wire.arrays import array_from_bytes, array_to_bytes, is_array, is_scalar
from fogactors.wire.exceptions import safe_str
from fogactors.wire.models import adapter_of, is_pydantic
from fogactors.wire.notes import keep_references, with_references, without_contents
from fogactors.wire.records import is_model, set_field

BAD_VALUE: Final = (TypeError, ValueError, OverflowError, RecursionError)
"""The exceptions raised when a value cannot be encoded or decoded. For example, invalid data and lone surrogates raise
`ValueError`, and a list that contains itself raises `RecursionError`."""

JSON_TYPES: Final = (
    "use built-in types, dataclasses, TypedDicts, msgspec structs, pydantic models, pathlib.Path, NumPy arrays or "
    "fogactors.File, and convert others in the function"
)

is_inlining: Final = ContextVar("fogactors inlining", default=False)
"""Whether a small `File` is encoded with its content, instead of as a reference to a payload in the cache."""


# -- values ------------------------------------------------------------------------------------------------------------


def to_json(value: Any) -> bytes:
    """Encode a value as JSON. Supports all msgspec types, pydantic models, paths and subclasses of `str`.

    Dict keys become strings, tuples and sets become lists, and `bytes` become base64. Typed decoding restores them.

    Raises:
        BAD_VALUE: The value is not JSON serializable, or contains NaN or infinity.
    """
    raw = with_references(_encode(value))
    # msgspec encodes NaN as null. Most messages contain no null, so they can skip the search for NaN.
    if b"null" not in raw or value is None:
        return raw
    path = _find_nan(value)
    if path is not None:
        where = f" - at `${path}`" if path else ""
        raise ValueError(f"NaN and infinity are not valid JSON; send None or a string instead{where}")
    return raw


def from_json(raw: Raw | bytes, kind: Any = Any) -> Any:
    """Decode JSON as the type `kind`.

    `kind` can be any type that `to_json` supports. Invalid input raises one of the exceptions in `BAD_VALUE`.
    """
    return msgspec.json.decode(raw, type=kind, dec_hook=from_wire)


def is_json(raw: Raw | bytes, kind: Any = Any) -> bool:
    """Return whether `raw` is valid JSON that matches the type `kind`. By default, any JSON value matches."""
    try:
        from_json(raw, kind)
    except BAD_VALUE:
        return False
    return True


def fingerprint(value: Any) -> str:
    """Return a hash of a value's JSON encoding, ignoring the order of items in dicts and sets.

    Raises:
        BAD_VALUE: The value is not JSON serializable.
    """
    with is_inlining.set(True):  # A file that is only hashed must not enter the cache.
        raw = with_references(_encode(_canonical(value)))
    return hashlib.sha256(without_contents(raw)).hexdigest()[:32]


def _canonical(value: Any) -> Any:
    # msgspec's `order` option is not used because it rejects non-string keys and sets with unorderable members.
    kind = cast("type[Any]", type(value))
    if isinstance(value, Struct):
        return [value.__struct_config__.tag, _canonical(msgspec.structs.asdict(value))]
    if is_dataclass(kind):
        return _canonical({field.name: getattr(value, field.name) for field in fields(kind)})
    if is_model(kind):
        try:
            return Raw(_encode(_canonical(value.model_dump())))
        except TypeError:  # A field has a type that only pydantic can encode.
            return _canonical(_to_wire(value))
    if issubclass(kind, dict):
        items = [(_encode(key).decode(), _canonical(item)) for key, item in value.items() if item is not UNSET]
        return dict(sorted(items))
    if issubclass(kind, (set, frozenset)):
        return sorted(map(_canonical, value), key=_encode)
    if issubclass(kind, (list, tuple)):
        return list(map(_canonical, value))
    return value


class _SortedSet(set[Any]):
    """A set that encoders read in sorted order."""

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(set(self), key=fingerprint))


class _SortedFrozenset(frozenset[Any]):
    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(set(self), key=fingerprint))


def with_sorted_sets(value: Any) -> Any:
    """Return a value that has the same encoding, except that its sets are sorted."""
    kind = cast("type[Any]", type(value))
    if kind in (set, frozenset):
        return _SortedSet(value) if kind is set else _SortedFrozenset(value)
    if kind in (list, tuple):
        return cast("Any", kind)(map(with_sorted_sets, value))
    if issubclass(kind, dict):
        return {key: with_sorted_sets(item) for key, item in value.items()}

    if isinstance(value, Struct):
        names = value.__struct_fields__
    elif is_dataclass(kind):
        names = [field.name for field in fields(kind)]
    elif is_model(kind):
        names = list(kind.model_fields)
    else:
        return value
    duplicate = copy(value)
    for name in names:
        set_field(duplicate, name, with_sorted_sets(getattr(value, name)))
    return duplicate


def reason(error: BaseException) -> str:
    """Return a short, single-line explanation of why a value could not be encoded or decoded."""
    if isinstance(error, RecursionError):
        return "the value is nested too deeply or contains itself"
    return " ".join(safe_str(error).split())


def _to_wire(value: Any) -> Any:
    if isinstance(value, str):  # The value is an instance of a `str` subclass, such as `Handle`.
        return str.__str__(value)
    if isinstance(value, PurePath):
        return str(value)
    kind = cast("type[Any]", type(value))
    if is_pydantic(kind):
        return adapter_of(kind).dump(value, for_pydantic)
    if is_file(kind):
        return value._to_wire()
    if is_array(kind):
        return array_to_bytes(value)
    if is_scalar(value):
        return value.item()
    text = f"{kind.__qualname__} is not JSON serializable"
    if isinstance(value, IOBase):
        text += "; pass File(path) or File.from_bytes(data, name)"
    elif advice := orm_advice(kind):
        text += f"; {advice}"
    raise TypeError(text)


def for_pydantic(value: Any) -> Any:
    """Convert an object that pydantic cannot encode, such as a `File`."""
    return msgspec.json.decode(keep_references(to_json(value)))


def from_wire(kind: type[Any], value: Any) -> Any:
    """Convert plain JSON to a class that msgspec does not support."""
    if is_pydantic(kind):
        return adapter_of(kind).load(_encode(value))
    if is_file(kind):
        return cast("Any", kind)._from_wire(value)
    if not isinstance(value, str):
        raise ValueError(f"Expected `{kind.__name__}`, got `{type(value).__name__}`")
    if is_array(kind):
        return array_from_bytes(BytesIO(msgspec.convert(value, bytes)))
    return kind(value)


def is_file(kind: type[Any]) -> bool:
    """Return whether a class is `fogactors.File`, which encodes itself as a reference to a payload."""
    return hasattr(kind, "_from_wire")


_encode: Final = msgspec.json.Encoder(enc_hook=_to_wire).encode
_pack: Final = msgspec.msgpack.Encoder(enc_hook=_to_wire).encode
_MAYBE_NAN: Final = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")
"""A pattern that matches NaN or infinity in MessagePack data. It can also match other numbers by chance."""


def _find_nan(value: Any) -> str | None:
    """Return the path of the first NaN or infinity in a value, or `None` if there is none."""
    with suppress(OverflowError):  # MessagePack does not support integers wider than 64 bits.
        if not _MAYBE_NAN.search(_pack(value)):
            return None
    return _nan_path(msgspec.to_builtins(value, enc_hook=_to_wire_without_raw))


def _to_wire_without_raw(value: Any) -> Any:
    # Skip `Raw` values. They are already encoded as JSON, and `to_builtins` does not support them.
    if isinstance(value, Raw):
        return None
    return _to_wire(value)


def _nan_path(value: Any) -> str | None:
    if isinstance(value, dict):
        step = ".{}"
        items = cast("dict[Any, Any]", value).items()
    elif isinstance(value, (list, tuple, set, frozenset)):
        step = "[{}]"
        items = enumerate(cast("list[Any]", value))
    elif isinstance(value, float) and not math.isfinite(value):
        return ""
    else:
        return None

    for key, item in items:
        rest = _nan_path(item)
        if rest is not None:
            return step.format(key) + rest
    return None
