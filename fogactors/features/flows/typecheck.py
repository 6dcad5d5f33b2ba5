"""Check that a step's result type is compatible with the next step's parameter.

Results are sent as JSON, so the check compares JSON schemas instead of classes. For example, a `Path` is compatible
with a `str`, and a struct is compatible with any struct that requires a subset of its fields. If compatibility cannot
be determined, the check passes, because the worker validates each value anyway.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Any, cast

import msgspec

from fogactors.tasks.payloads.file import File
from fogactors.wire.arrays import is_array

Schema = dict[str, Any]


@lru_cache(maxsize=1024)
def fits(given: Any, wanted: Any) -> bool:
    """Return whether values of the type `given` can be decoded as the type `wanted`."""
    try:
        (sources, wants), named = msgspec.json.schema_components(
            (given, wanted), schema_hook=_custom, ref_template="{name}"
        )
    except Exception:  # msgspec or pydantic cannot generate a schema for one of the types.
        return True
    compared: dict[tuple[int, int], bool] = {}

    def choices(schema: Any) -> list[Schema]:
        if not isinstance(schema, dict):
            return [_ANY]
        schema = cast("Schema", schema)
        if "$ref" in schema:
            return choices(named.get(schema["$ref"]))
        return [choice for each in schema["anyOf"] for choice in choices(each)] if "anyOf" in schema else [schema]

    def all_fit(sources: Any, wants: Any) -> bool:
        return all(any(one_fits(source, want) for want in choices(wants)) for source in choices(sources))

    def one_fits(source: Schema, want: Schema) -> bool:
        kinds = source.get("type"), want.get("type")
        if None in kinds or kinds == ("integer", "number") or want.get("format") == "decimal":
            return True
        pair = id(source), id(want)
        if pair not in compared:
            compared[pair] = True  # This prevents infinite recursion on a recursive type.
            compared[pair] = kinds[0] == kinds[1] and parts_fit(source, want)
        return compared[pair]

    def parts_fit(source: Schema, want: Schema) -> bool:
        fields = source.get("properties")
        wanted_fields = want.get("properties", {})
        if fields is None:
            return all(all_fit(source.get(part), want.get(part)) for part in ("items", "additionalProperties"))
        has_required = all(name in fields for name in want.get("required", ()))
        return has_required and all(all_fit(field, wanted_fields.get(name)) for name, field in fields.items())

    return given == wanted or all_fit(sources, wants)


_ANY: Schema = {}


def _custom(kind: Any) -> Schema:
    """Return the schema for a pydantic model, a file, an array, a path type or a subclass of `str`."""
    if kind is File or is_array(kind):
        return {"type": "file" if kind is File else "ndarray"}
    return kind.model_json_schema(by_alias=False) if hasattr(kind, "model_json_schema") else {"type": "string"}


def type_name(kind: Any) -> str:
    """Format a type as it is written in code, without module names."""
    text = kind.__name__ if isinstance(kind, type) else re.sub(r"(?:[\w<>]+\.)+(?=\w)", "", repr(kind))
    return text.replace("NoneType", "None")
