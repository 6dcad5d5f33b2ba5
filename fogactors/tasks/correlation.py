"""The conversation of the current work: messages that a handler publishes belong to that of its own message.

It is a context variable, so every asyncio task and thread that a handler starts inherits it.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

_current: ContextVar[tuple[str | None, str | None]] = ContextVar("fogactors conversation", default=(None, None))


def correlation_id() -> str | None:
    """Return the correlation id of the current conversation; `None` outside of any handler."""
    return _current.get()[0]


def causation_id() -> str | None:
    """Return the id of the message that is handled now; `None` outside of any handler."""
    return _current.get()[1]


def join(id: str, cause: str) -> None:  # noqa: A002
    """Join a conversation for the rest of this asyncio task."""
    _current.set((id, cause))


@contextmanager
def correlated(id: str | None, cause: str | None = None) -> Generator[None]:  # noqa: A002
    """Join a conversation inside a `with` block.

    Args:
        id: the correlation id for everything that is published, called or submitted inside.
        cause: the id of the message that is handled inside.
    """
    token = _current.set((id, cause))
    try:
        yield
    finally:
        _current.reset(token)
