"""Assertions on errors and messages that do not depend on their wording.

Prefer the error's type, then its fields, then the data that the message must contain: the offending value, a limit,
or the name of a parameter, setting or command.
"""

from __future__ import annotations

import re
from collections.abc import Generator, Iterator
from contextlib import contextmanager

import pytest


class Mentions:
    """A value that equals any text in which one line contains all the data, in any order.

    Only whole words and numbers match, so `Mentions(2)` equals neither "120" nor "0.2". Tuples are flattened.
    """

    def __init__(self, *data: object) -> None:
        self._data = list(_flatten(data))

    def __eq__(self, text: object) -> bool:
        if not isinstance(text, str):
            return NotImplemented
        return any(all(re.search(_pattern(each), line) for each in self._data) for line in text.split("\n"))

    def __repr__(self) -> str:
        return f"Mentions({', '.join(map(repr, self._data))})"


@contextmanager
def raises[E: BaseException](kind: type[E], /, *data: object, **fields: object) -> Generator[pytest.ExceptionInfo[E]]:
    """Assert that the block raises `kind`, with these attribute values and a message that mentions the data."""
    __tracebackhide__ = True
    with pytest.raises(kind) as caught:
        yield caught
    error = caught.value
    actual = {name: getattr(error, name) for name in fields}
    assert actual == fields, f"{error!r} has {actual}, expected {fields}"
    assert str(error) == Mentions(*data), f"{error!r} does not mention {data}"


def _flatten(data: tuple[object, ...]) -> Iterator[str]:
    for each in data:
        yield from _flatten(each) if isinstance(each, tuple) else [str(each)]


def _pattern(text: str) -> str:
    start = r"(?<!\w)(?<!\d\.(?=\d))" if text[:1].isalnum() else ""
    end = r"(?!\w)(?!(?<=\d)\.\d)" if text[-1:].isalnum() else ""
    return start + re.escape(text) + end
