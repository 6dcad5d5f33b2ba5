"""Shared helpers for the blocking API tests."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any
from uuid import uuid4

DEADLINE_S = 20.0
"""The timeout for an expected event, in seconds. A passing test never reaches it."""


class Heard:
    """A thread-safe collector that a test can wait on."""

    def __init__(self) -> None:
        self.all: list[Any] = []
        self._changed = threading.Condition()

    def add(self, item: Any) -> None:
        with self._changed:
            self.all.append(item)
            self._changed.notify_all()

    def wait(self, count: int) -> list[Any]:
        """Wait for at least `count` items and return all items."""
        with self._changed:
            if not self._changed.wait_for(lambda: len(self.all) >= count, DEADLINE_S):
                raise AssertionError(f"{len(self.all)} instead of {count} within {DEADLINE_S:g} s: {self.all}")
            return list(self.all)


class Worker(threading.Thread):
    """A thread that runs one function. Waiting for it re-raises its exception, or fails if it hangs."""

    def __init__(self, function: Callable[..., Any], *args: Any) -> None:
        super().__init__(daemon=True)
        self._call = lambda: function(*args)
        self.result: Any = None
        self._error: BaseException | None = None
        self.start()

    def run(self) -> None:
        try:
            self.result = self._call()
        except BaseException as error:
            self._error = error

    def end(self) -> Any:
        self.join(DEADLINE_S)
        assert not self.is_alive(), f"it did not end within {DEADLINE_S:g} s"
        if self._error is not None:
            raise self._error
        return self.result


def assert_one_line(error: BaseException) -> None:
    assert len(str(error).splitlines()) == 1


def word() -> str:
    """Return a unique name prefix, so that tests can share a broker without interfering."""
    return f"t{uuid4().hex[:8]}"
