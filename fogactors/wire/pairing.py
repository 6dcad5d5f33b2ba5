"""Write the notes for a value, apply notes to a decoded value, and find the fields that decoding has dropped.

See `fogactors.wire.notes` for the format. A *tree* is a JSON document, as `load_tree` returns it.
"""

from collections import deque
from collections.abc import Callable, Mapping
from datetime import datetime, time, timedelta
from itertools import chain
from typing import Any, Literal, cast, get_origin
lazy from zoneinfo import ZoneInfo

from msgspec import Struct

from fogactors.wire.columns import Column, walk
from fogactors.wire.models import adapter_of
from fogactors.wire.notes import UNSET_KEY, ZONE_START, dump_tree, without_notes
from fogactors.wire.records import Layout, layout_of, set_field
from fogactors.wire.roundtrip import SCALARS, ValueChanged, class_of, is_equal

# -- writing notes -----------------------------------------------------------------------------------------------------


def add_notes(
    value: Any, tree: Any, *, omits_defaults: bool = False, encode: Callable[[Column], list[Any] | None] | None = None
) -> Any:
    """Add a value's notes to its plain JSON, and return the new tree.

    Args:
        value: The value.
        tree: Its plain JSON, which this function modifies.
        omits_defaults: Whether to remove the unset fields that have their default. pydantic does not validate
            defaults, so some are not valid as input, as in `title: str = None`.
        encode: A function that may return the finished nodes for a column of records.

    Raises:
        ValueChanged: A time zone cannot be sent.
    """
    replacements: dict[int, Any] = {}

    def visit(column: Column) -> bool:
        kind, layout, node_kind, values, nodes = column
        if layout is None:
            if node_kind is str and issubclass(kind, datetime | time):
                notes = zip(nodes, map(_zone_note, values), strict=True)
                replacements.update((id(node), node + note) for node, note in notes if note)
            elif node_kind is dict and issubclass(kind, Mapping):
                _unshare_keys(column)
        elif encode is not None and node_kind in (dict, list) and (finished := encode(column)) is not None:
            replacements.update(zip(map(id, nodes), finished, strict=True))
            return True
        elif layout.is_model and not layout.is_root and node_kind is dict:
            _note_unset(column, layout, omits_defaults)
        return False

    walk(value, tree, visit)
    return _replaced(tree, replacements) if replacements else tree


def _unshare_keys(column: Column) -> None:
    """Give each datetime key a distinct ID. The JSON decoder reuses equal keys, but their zones may differ."""
    if any(issubclass(kind, datetime) for kind in set(map(class_of, chain.from_iterable(column.values)))):
        for node in column.nodes:
            for key in list(node):
                node[key.encode().decode()] = node.pop(key)


def _zone_note(moment: datetime | time) -> str:
    zone = moment.tzinfo
    if zone is None:
        return ""
    if isinstance(zone, ZoneInfo) and zone.key and isinstance(moment, datetime):
        return f"{ZONE_START}{zone.key}]"
    if zone.utcoffset(None) is not None:  # The zone is a fixed offset, which JSON preserves.
        return ""
    raise ValueChanged(
        f"a {type(moment).__name__} would lose its time zone of type {type(zone).__name__}; "
        "send a datetime whose tzinfo is ZoneInfo(name) or a fixed offset such as UTC"
    )


def _note_unset(column: Column, layout: Layout, omits_defaults: bool) -> None:
    names = layout.names.items()
    for model, node in zip(column.values, column.nodes, strict=True):
        given = model.__pydantic_fields_set__
        if omits_defaults:
            for key, name in names:
                if name not in given and _has_omissible_default(model, name):
                    node.pop(key, None)
        if unset := [key for key, name in names if name not in given and key in node]:
            node[UNSET_KEY] = unset


def _has_omissible_default(model: Any, name: str) -> bool:
    info = class_of(model).model_fields[name]
    is_discriminator = get_origin(info.annotation) is Literal and info.default is not None
    return not is_discriminator and is_equal(getattr(model, name), info.default)


# -- applying notes ----------------------------------------------------------------------------------------------------


def apply_notes(value: Any, tree: Any, *, allows_subset: bool) -> Any:
    """Return a value that was decoded from the plain form of a tree, with its time zones and unset fields.

    Raises:
        ValueError: A time zone is unknown, or the value lacks a field that the tree has and `allows_subset` is false.
    """
    replacements: dict[int, Any] = {}

    def visit(column: Column) -> None:
        kind, layout, node_kind, values, nodes = column
        if not allows_subset:
            _check_fields(column)
        if node_kind is str and issubclass(kind, datetime):
            noted = (pair for pair in zip(values, nodes, strict=True) if ZONE_START in pair[1])
            replacements.update((id(moment), _in_noted_zone(moment, node)) for moment, node in noted)
        elif layout is not None and layout.is_model and not layout.is_root and node_kind is dict:
            for model, node in zip(values, nodes, strict=True):
                for key in node.get(UNSET_KEY, ()):
                    model.__pydantic_fields_set__.discard(layout.names.get(key))

    walk(value, tree, visit)
    return _replaced(value, replacements) if replacements else value


def _in_noted_zone(moment: datetime, node: str) -> datetime:
    text, _, key = node.removesuffix("]").partition(ZONE_START)
    offset = datetime.fromisoformat(text).utcoffset()
    if offset is None:
        raise ValueError(f"a datetime in the time zone {key!r:.60} must also have a UTC offset")
    if moment.utcoffset() != offset or isinstance(moment.tzinfo, ZoneInfo):  # A validator has chosen another zone.
        return moment
    try:
        zone = ZoneInfo(key)
    except (KeyError, OSError, ValueError) as error:
        raise ValueError(f"unknown time zone {key!r:.60}; update the package tzdata") from error
    # `astimezone` would move a time that does not exist, in the hour that daylight saving time skips.
    for fold in (0, 1):
        local = moment.replace(tzinfo=zone, fold=fold)
        # JSON omits the seconds of an offset, which zones had before they adopted standard time.
        if abs(cast("timedelta", local.utcoffset()) - offset) < timedelta(minutes=1):
            return local
    return moment.astimezone(zone)  # The sender had other rules for this zone.


def _replaced(value: Any, replacements: dict[int, Any]) -> Any:
    """Replace the parts of a tree or of a newly decoded value, by their IDs. Records are changed in place."""
    kind = class_of(value)
    if id(value) in replacements or kind in SCALARS:
        return replacements.get(id(value), value)
    layout = layout_of(kind)
    if layout is not None:
        for name in layout.attributes:
            member = getattr(value, name, None)
            if (new := _replaced(member, replacements)) is not member:
                set_field(value, name, new)
        return value

    create: Any = class_of(value)
    if issubclass(kind, Mapping):
        items = {_replaced(key, replacements): _replaced(item, replacements) for key, item in value.items()}
        return create(value.default_factory, items) if hasattr(value, "default_factory") else create(items)
    if issubclass(kind, (list, tuple, set, frozenset, deque)):
        items = [_replaced(item, replacements) for item in value]
        return create(*items) if hasattr(value, "_fields") else create(items)
    return value


# -- finding dropped fields --------------------------------------------------------------------------------------------


def _check_fields(column: Column) -> None:
    """Raise `ValueError` if a node has a field that its value lacks."""
    kind, layout, node_kind, values, nodes = column
    if layout is None:
        if kind is dict and node_kind is dict and sum(map(len, values)) < sum(map(len, nodes)):
            _check_typed_dicts(values, nodes)
    elif node_kind is list and issubclass(kind, Struct):
        if max(map(len, nodes)) > len(layout.keys):
            raise ValueError(f"{kind.__name__} has only {len(layout.attributes)} fields")
    elif node_kind is dict and not layout.is_root:
        unknown = set[str](chain.from_iterable(nodes)) - layout.keys - {UNSET_KEY}
        if unknown:
            for record, node in zip(values, nodes, strict=True):
                if dropped := _dropped_keys(record, node, unknown.intersection(node)):
                    raise ValueError(f"{kind.__name__} has no field {min(dropped)!r:.60}")


def _dropped_keys(record: Any, node: dict[str, Any], unknown: set[str]) -> set[str]:
    """Return the unknown keys that a record has ignored."""
    keys = unknown.difference(getattr(record, "model_extra", None) or ())
    if keys and hasattr(record, "__pydantic_validator__"):
        plain = without_notes(dump_tree(node), keeps_files=True)
        keys &= adapter_of(class_of(record)).ignored_keys(plain)
    return keys


def _check_typed_dicts(values: list[dict[Any, Any]], nodes: list[dict[str, Any]]) -> None:
    for value, node in zip(values, nodes, strict=True):
        keys = node.keys() - {UNSET_KEY}
        if len(value) < len(keys):
            raise ValueError(f"the annotation has no field {min(keys - value.keys())!r:.60}")
