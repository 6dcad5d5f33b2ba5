"""Walk a value together with its JSON, one column at a time.

A *node* is the JSON of a value, as dictionaries and lists. A *column* has the values of one class from one position in
the annotation, such as the customers of a list of orders. Most of the work on a column runs in C, so a list of 10,000
records takes few more steps than one record. A walk follows the JSON, so it finishes even if the value refers to
itself through a field that is not sent.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, repeat
from operator import methodcaller
from typing import Any, Final, NamedTuple

from msgspec import Struct

from fogactors.wire.calls import to_json
from fogactors.wire.notes import UNSET_KEY, dump_tree, load_tree, without_notes
from fogactors.wire.records import Layout, layout_of
from fogactors.wire.roundtrip import SCALARS, class_of

_SETS: Final = (set, frozenset)
_COLLECTIONS: Final = (list, tuple, deque, *_SETS)

type _Pairs = tuple[list[Any], list[Any]]
"""Values and their nodes."""


class Column(NamedTuple):
    """Values of one class, and their nodes, which also have one class.

    Attributes:
        kind: The class of the values.
        layout: Its layout, if it is a record.
        node_kind: The class of the nodes.
    """

    kind: Any
    layout: Layout | None
    node_kind: Any
    values: list[Any]
    nodes: list[Any]


def walk(value: Any, node: Any, visit: Callable[[Column], bool | None]) -> None:
    """Call `visit` for each column of a value, except those of scalars. If it returns true, skip the column's parts."""
    pending: list[_Pairs] = [([value], [node])]
    while pending:
        for column in _columns(*pending.pop()):
            if not visit(column):
                pending += _parts(column)


def _columns(values: list[Any], nodes: list[Any]) -> list[Column]:
    """Group values and their nodes by their classes."""
    kinds = set(map(class_of, values))
    node_kinds = set(map(class_of, nodes))
    groups: dict[tuple[Any, Any], _Pairs] = defaultdict(lambda: ([], []))
    if len(kinds) == len(node_kinds) == 1:
        groups[kinds.pop(), node_kinds.pop()] = values, nodes
    else:
        for value, node in zip(values, nodes, strict=True):
            group = groups[class_of(value), class_of(node)]
            group[0].append(value)
            group[1].append(node)
    return [
        Column(kind, layout_of(kind), node_kind, *pairs)
        for (kind, node_kind), pairs in groups.items()
        if kind not in SCALARS
    ]


def _parts(column: Column) -> Iterator[_Pairs]:
    """Yield the fields, keys or items of a column's values, unless they are all scalars."""
    kind, layout, node_kind, values, nodes = column
    if layout is not None:
        yield from _fields(column, layout)
    elif node_kind is dict and issubclass(kind, Mapping):
        if not _are_scalars(chain.from_iterable(chain(values, map(methodcaller("values"), values)))):
            yield _flatten(map(_pair_members, values, nodes, strict=True))
    elif node_kind is list and issubclass(kind, _COLLECTIONS) and not _are_scalars(chain.from_iterable(values)):
        yield _flatten(map(_pair_items, values, nodes, strict=True))


def _fields(column: Column, layout: Layout) -> Iterator[_Pairs]:
    kind, _, node_kind, values, nodes = column
    if layout.is_root:
        yield [value.root for value in values], nodes
    elif node_kind is dict:
        for key, name in layout.names.items():
            members = list(map(getattr, values, repeat(name), repeat(None), strict=False))
            if not _are_scalars(members):
                yield members, [node.get(key) for node in nodes]
        if layout.is_model and kind.model_config.get("extra") == "allow":
            yield _flatten(map(_pair_members, (value.model_extra for value in values), nodes, strict=True))
    elif node_kind is list and issubclass(kind, Struct):
        first = 0 if kind.__struct_config__.tag is None else 1
        for index, name in enumerate(layout.attributes, first):
            present = [(value, node) for value, node in zip(values, nodes, strict=True) if index < len(node)]
            yield [getattr(value, name) for value, _ in present], [node[index] for _, node in present]


def _pair_members(mapping: Mapping[Any, Any], node: dict[str, Any]) -> _Pairs:
    keys = [key for key in node if key != UNSET_KEY]
    if len(keys) == len(mapping) and not node.keys() >= mapping.keys():  # The keys are not strings.
        return [*mapping, *mapping.values()], keys + [node[key] for key in keys]
    return list(mapping.values()), [node.get(key) for key in mapping]


def _pair_items(collection: Any, node: list[Any]) -> _Pairs:
    if class_of(collection) not in _SETS or not collection:
        length = min(len(collection), len(node))
        return list(collection)[:length], node[:length]

    # A set is unordered, so its items are matched by content. A node without a match may have an unknown field, which
    # a comparison with any item reveals.
    by_content: dict[bytes, Any] = {}
    for item in collection:
        with suppress(TypeError):  # Only pydantic can encode some types, such as `IPv4Address`.
            by_content[to_json(item)] = item
    any_item = next(iter(collection))
    items: list[Any] = []
    nodes: list[Any] = []
    for child in node:
        plain = without_notes(dump_tree(child), keeps_files=True)
        items.append(by_content.get(plain, any_item))
        nodes.append(child if plain in by_content else load_tree(plain))
    return items, nodes


def _flatten(pairs: Iterable[_Pairs]) -> _Pairs:
    values, nodes = zip(*pairs, strict=True)
    return list(chain.from_iterable(values)), list(chain.from_iterable(nodes))


def _are_scalars(values: Iterable[Any]) -> bool:
    return SCALARS.issuperset(map(type, values))
