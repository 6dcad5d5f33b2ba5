"""Encode and decode values by annotation. Each value arrives equal, or its sender gets an error.

An annotation that involves pydantic is converted by one `TypeAdapter`, and any other by msgspec. msgspec also converts
the types that pydantic does not support, such as structs and arrays, and leaves the models inside them to pydantic.

The sender decodes its own JSON, and compares the result with the original (`fogactors.wire.roundtrip`). The receiver
rejects fields that it does not know, so that old code never drops new data.
"""

import dataclasses
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property, lru_cache, partial
from typing import Any, TypeAliasType, cast, get_args, get_origin

import msgspec
from msgspec import Raw

from fogactors.wire.calls import BAD_VALUE, for_pydantic, from_wire, is_json, to_json
from fogactors.wire.columns import Column
from fogactors.wire.decimals import may_be_rounded, quote_decimals
from fogactors.wire.models import Adapter, adapter_of, is_pydantic
from fogactors.wire.notes import check_no_notes, dump_tree, load_tree, migrate_marks, without_notes
from fogactors.wire.pairing import add_notes, apply_notes
from fogactors.wire.records import layout_of
from fogactors.wire.roundtrip import ValueChanged, check_unchanged, is_builtin, is_identical


class Codec:
    """The encoder and decoder for one annotation. Use `codec_for` to get one.

    Attributes:
        annotation: The annotation.
        parts: The types and constraints that the annotation is made of, excluding those inside pydantic models.
        uses_pydantic: Whether a `TypeAdapter` converts the whole value.

    Raises:
        TypeError: Neither library supports the annotation.
        NameError: The annotation refers to an undefined name.
    """

    def __init__(self, annotation: Any) -> None:
        self.annotation = annotation
        self.parts = list(_parts(annotation, set()))
        self._has_fields = any(map(_has_fields, self.parts))
        self._involves_pydantic = any(map(is_pydantic, self.parts))
        # pydantic writes a variant of Base64 that other readers do not expect, but it reads both.
        self._has_bytes = any(part is bytes for part in self.parts)

        self._adapter: Adapter | None = None
        self._load: Callable[[bytes], Any]
        unsupported: TypeError | None = None
        if self._involves_pydantic and not any(map(_needs_msgspec, self.parts)):
            try:
                self._adapter = Adapter(annotation)
                self._load = self._adapter.load
            except TypeError as error:
                unsupported = error
        self.uses_pydantic = self._adapter is not None
        if not self.uses_pydantic:
            try:
                self._load = msgspec.json.Decoder(annotation, dec_hook=from_wire).decode
            except TypeError as error:
                if unsupported is None:
                    raise
                raise TypeError(f"msgspec: {error}; pydantic: {unsupported}") from error

    @cached_property
    def _rounds_decimals(self) -> bool:
        if self._adapter is not None:
            return self._adapter.has_decimals
        classes = [part for part in self.parts if isinstance(part, type) and is_pydantic(part)]
        return any(adapter_of(kind).has_decimals for kind in classes)

    def dump(self, value: Any) -> bytes:
        """Return the plain JSON of a value, without notes or checks. Raises `BAD_VALUE`."""
        if self._adapter is None or self._has_bytes:
            return to_json(value)
        return to_json(self._adapter.dump(value, for_pydantic))

    def encode(self, name: str, value: Any) -> bytes:
        """Encode a value, as `round_trip` does."""
        return self.round_trip(name, value)[0]

    def round_trip(self, name: str, value: Any, *, trusts_untyped: bool = False) -> tuple[bytes, Any]:
        """Encode a value, and return its JSON and the copy that a receiver gets.

        Args:
            name: The name of the value, for error messages.
            value: The value.
            trusts_untyped: Whether the parts that are annotated as `Any` may hold more than JSON types, because the
                receiver may have a more specific annotation.

        Raises:
            ValueChanged: The value would arrive changed.
            BAD_VALUE: The value is not JSON serializable, or does not match the annotation.
        """
        plain = self.dump(value)
        check_no_notes(plain)
        try:
            received = self._load(plain)
            if is_identical(value, received):
                return plain, received
            raw = plain
            if not is_builtin(value):
                tree = add_notes(value, load_tree(plain))
                raw = dump_tree(tree)
                received = apply_notes(received, tree, allows_subset=True)
            self._verify(name, value, raw, received, trusts_untyped)
            return raw, received
        except BAD_VALUE:
            if self._involves_pydantic:
                # A model's output is not always valid input for it. Omit its computed fields and its defaults.
                with suppress(*BAD_VALUE):
                    if self._adapter is not None:
                        plain = to_json(self._adapter.dump(value, for_pydantic, round_trip=True))
                    raw = dump_tree(add_notes(value, load_tree(plain), omits_defaults=True))
                    received = self.decode(raw)
                    self._verify(name, value, raw, received, trusts_untyped)
                    return raw, received
            raise

    def decode(self, raw: Raw | bytes, *, allows_subset: bool = False) -> Any:
        """Decode JSON. Raises `BAD_VALUE` if it is invalid, or has an unknown field and `allows_subset` is false."""
        noted = migrate_marks(bytes(raw))
        plain = without_notes(noted, keeps_files=True)
        check_no_notes(plain)  # Only a malformed note remains.
        value = self._load(plain)
        if self._rounds_decimals and may_be_rounded(plain):
            value = self._load(quote_decimals(plain, self.dump(value)))
        if len(noted) == len(plain) and (allows_subset or not self._has_fields):
            return value
        return apply_notes(value, load_tree(noted), allows_subset=allows_subset)

    def accepts(self, raw: Raw | bytes) -> bool:
        """Return whether JSON can be decoded."""
        try:
            self.decode(raw)
        except BAD_VALUE:
            return False
        return True

    def parse(self, text: str) -> bytes:
        """Return the JSON for what a user has typed. It is text if it is not JSON, or is accepted only as text."""
        as_json = text.encode()
        as_text = to_json(text)
        is_text = not self.accepts(as_json) and (self.accepts(as_text) or not is_json(as_json))
        return as_text if is_text else as_json

    def _verify(self, name: str, value: Any, raw: bytes, received: Any, trusts_untyped: bool) -> None:
        """Check that a value which may have been converted to the annotated type has lost nothing."""
        if is_identical(value, received):
            return
        # If the value already has its annotated type, a conversion means that a union has chosen the wrong member.
        is_exact = self._adapter is not None and self._adapter.matches(value, for_pydantic)
        check = partial(check_unchanged, name, trusts_untyped=trusts_untyped, allows_conversion=not is_exact)
        try:
            check(value, received, self.annotation)
        except ValueChanged:
            if self._adapter is None:
                raise
            # The annotation's validators may ask for a change, such as removing whitespace.
            check(self._adapter.convert(value), received)
        if self._has_fields:  # A dictionary that stands for a model may have unknown keys.
            self.decode(raw)


@lru_cache(maxsize=1024)
def _cached_codec(annotation: Any, _spelling: str) -> Codec:
    return Codec(annotation)


def codec_for(annotation: Any) -> Codec:
    """Return the codec of an annotation. See `Codec` for the errors."""
    try:
        hash(annotation)
    except TypeError:  # `Annotated` may contain any value.
        return Codec(annotation)
    # `A | B` equals `B | A`, but pydantic prefers the first member that matches.
    return _cached_codec(annotation, "" if isinstance(annotation, type) else repr(annotation))


def encode_untyped(value: Any) -> bytes:
    """Encode a value whose annotation only the receiver knows, such as the data of an event.

    Each record in the value is checked against its own class.

    Raises:
        BAD_VALUE: The value is not JSON serializable, or a record would arrive changed.
    """
    plain = to_json(value)
    check_no_notes(plain)
    if is_builtin(value):
        return plain
    return dump_tree(add_notes(value, load_tree(plain), encode=_encode_records))


def _encode_records(column: Column) -> list[Any] | None:
    """Return the nodes for a column of records, or `None` if they do not match the annotations of their class."""
    try:
        raw, _ = codec_for(list[column.kind]).round_trip(column.kind.__name__, column.values, trusts_untyped=True)
        return load_tree(raw)
    except ValueChanged:
        raise
    except Exception:  # A receiver that uses this class will fail in the same way, but it may use another one.
        return None


def _parts(annotation: Any, seen: set[Any]) -> Iterator[Any]:
    """Yield an annotation and everything that it is made of. `seen` has the classes and aliases visited so far."""
    origin = get_origin(annotation) or annotation
    yield origin
    for argument in get_args(annotation):
        yield from _parts(argument, seen)

    if not isinstance(origin, type | TypeAliasType | typing.NewType) or origin in seen:
        return
    if is_pydantic(origin) or hasattr(origin, "__get_pydantic_core_schema__"):
        return
    seen.add(origin)
    if isinstance(origin, TypeAliasType):
        yield from _parts(origin.__value__, seen)
    elif isinstance(origin, typing.NewType):
        yield from _parts(origin.__supertype__, seen)
    elif _has_fields(origin) or hasattr(origin, "_fields"):
        for hint in typing.get_type_hints(origin, include_extras=True).values():
            if get_origin(hint) is not typing.ClassVar:
                yield from _parts(hint, seen)


def _needs_msgspec(part: Any) -> bool:
    """Return whether pydantic would ignore a constraint, or a dataclass field that has `init=False`."""
    if dataclasses.is_dataclass(part) and not is_pydantic(part):
        return not all(field.init for field in dataclasses.fields(part))
    return isinstance(part, msgspec.Meta)


def _has_fields(part: Any) -> bool:
    """Return whether a part of an annotation is a class whose decoder ignores unknown fields."""
    if not isinstance(part, type):
        return False
    kind = cast("type[Any]", part)
    return layout_of(kind) is not None or hasattr(kind, "__required_keys__")
