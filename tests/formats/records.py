"""The shapes of the store records that the scenario writes, and of the messages that it publishes.

A shape omits what differs between runs: `#` stands for a number or an ID, and a time is replaced by its unit.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, cast
from unittest.mock import patch

from msgspec.structs import asdict

from fogactors.bus.base import Message
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.store.data import Database
from tests.formats.scenario import START, write_data

_TIMES = {"<unix s>": 1, "<unix ms>": 1e3, "<unix us>": 1e6}
_VARIABLE = re.compile(
    r"(?P<time>\d{4}-\d\d-\d\dT[\d:.]+(Z|\+00:00))"
    r"|id-[a-z]+|[0-9a-f]{8}-[0-9a-f-]+"  # The scenario's IDs, and UUIDs.
    r"|(?<![a-z0-9])(?P<number>-?\d+(\.\d+)?(e-?\d+)?)(?![a-z0-9])"
    r"|(?<![a-z0-9])[0-9a-f]{8,}(?![a-z0-9])"
)


def record_shapes(target: Path, *, sync: bool = False) -> dict[str, str]:
    """Run `write_data`, and return the shape of everything that it writes or publishes, each with an example."""
    found: dict[str, str] = {}
    set_string, put, publish = Database.set_string, Database.put, MemoryBroker.publish

    def add(prefix: str, value: object) -> None:
        for shape, example in _flatten(value):
            found.setdefault(f"{prefix} = {shape}".rstrip(), example)

    def record_string(database: Database, key: bytes, value: bytes, expires: float | None) -> None:
        add(f"string {_shape(key)}", value)
        set_string(database, key, value, expires)

    def record_field(database: Database, kind: Any, key: bytes, field: bytes, value: Any) -> int:
        is_named = kind not in ("list", "stream")
        add(f"{kind} {_shape(key)}" + f" [{_shape(field)}]" * is_named, value)
        return put(database, kind, key, field, value)

    def record_message(broker: MemoryBroker, exchange: str, key: str, message: Message, *, mandatory: bool) -> None:
        properties = {name: value for name, value in asdict(message).items() if value and name != "body"}
        words = (f"{name}={value}" if name.endswith("type") else name for name, value in properties.items())
        add(f"publish {_shape(exchange)} [{_shape(key)}] {' '.join(words)}", message.content_type and message.body)
        publish(broker, exchange, key, message, mandatory=mandatory)
        found.update({f"queue {name}": "" for name in broker.queues if not name.startswith("ctl.")})

    with (
        patch.multiple(Database, set_string=record_string, put=record_field),
        patch.object(MemoryBroker, "publish", record_message),
    ):
        write_data(target, sync=sync)
    return found


def _flatten(value: object) -> Iterator[tuple[str, str]]:
    """Yield a shape and an example for a value, or for each of its parts if it contains a JSON object or array."""
    if not isinstance(value, bytes):
        yield ("", "") if value in (None, "") else (_shape(str(value)), str(value))
    elif found := re.fullmatch(rb"(\d+ )?([\[{].*[\]}])", value, re.DOTALL):
        for shape, example in _flatten_json(json.loads(found[2]), "$"):
            yield _shape(found[1] or b"") + shape, example
    else:
        yield _shape(value), repr(value)[2:-1]


def _flatten_json(value: Any, path: str) -> Iterator[tuple[str, str]]:
    match value:
        case {"schema": str(schema)}:  # `structs` describes the fields, whose presence may depend on timing.
            yield f"{path}: {schema}", json.dumps(value)
        case dict() if value:
            for name, item in cast("dict[str, Any]", value).items():
                yield from _flatten_json(item, f"{path}.{_shape(name)}")
        case list() if value:
            for index, item in enumerate(cast("list[Any]", value)):
                yield from _flatten_json(item, f"{path}[{index}]")
        case int() | float() if not isinstance(value, bool):
            yield f"{path}: {_shape(str(value))}", str(value)
        case _:
            yield f"{path}: {type(value).__name__}", json.dumps(value)


def _shape(value: str | bytes) -> str:
    text = value if isinstance(value, str) else value.decode("latin-1")
    if re.search(r"[^\n -~]", text):
        return "<binary>"
    return _VARIABLE.sub(_placeholder, text).replace("\n", r"\n")


def _placeholder(found: re.Match[str]) -> str:
    if found["time"]:
        return "<RFC 3339>"
    ratio = float(found["number"] or 0) / START.timestamp()
    return next((name for name, scale in _TIMES.items() if 0.999 < ratio / scale < 1.03), "#")
