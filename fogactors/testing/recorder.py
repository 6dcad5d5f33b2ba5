"""Record events and wait for them, so that tests need no sleeps."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import Any, TypeVar

import anyio

from fogactors.core import ActorSystem, Events

E = TypeVar("E")


class EventRecorder:
    """A list of all events of an actor system, in order.

        async with ActorSystem() as system:
            recorder = EventRecorder(system)
            root = await system.start(tree)
            ...
            await recorder.wait_for(ActorStarted, path="root/link", incarnation=2, timeout=1)
            assert not recorder.of(ChildStuck)

    As a context manager, it ends its subscription on leaving.
    """

    def __init__(self, source: ActorSystem | Events) -> None:
        self.events: list[object] = []
        self._changed = anyio.Event()
        self._unsubscribe = (source.events if isinstance(source, ActorSystem) else source).subscribe(self._record)

    def __enter__(self) -> EventRecorder:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        self._unsubscribe()

    def of(self, kind: type[E], path: str | None = None) -> list[E]:
        """Return the events of this type, by default for all paths."""
        return [
            event
            for event in self.events
            if isinstance(event, kind) and (path is None or getattr(event, "path", None) == path)
        ]

    def clear(self) -> None:
        """Delete the recorded events, so that `wait_for` finds only later ones."""
        self.events.clear()

    async def wait_for(
        self,
        kind: type[E],
        *,
        path: str | None = None,
        count: int = 1,
        timeout: float = 5.0,
        where: Callable[[E], bool] | None = None,
        **fields: Any,
    ) -> E:
        """Return the `count`-th event that matches, and wait for it if necessary.

        Args:
            kind: the type of the event.
            path: the path of its actor.
            count: counted from 1.
            timeout: seconds.
            where: a condition for the event.
            fields: values that the event's fields must equal.

        Raises:
            AssertionError: there was none in time; lists the events there were.
        """
        with anyio.move_on_after(timeout):
            while True:
                matching = (event for event in self.of(kind, path) if _matches(event, fields))
                matches = [event for event in matching if where is None or where(event)]
                if len(matches) >= count:
                    return matches[count - 1]
                if self._changed.is_set():
                    self._changed = anyio.Event()
                await self._changed.wait()
        given = {"path": path, **fields} if path is not None else fields
        wanted = ", ".join(f"{name}={value!r}" for name, value in given.items())
        seen = "\n".join(f"  {event}" for event in self.events) or "  nothing"
        raise AssertionError(f"no {kind.__name__}({wanted}) x {count} within {timeout:g} s; seen:\n{seen}")

    def _record(self, event: object) -> None:
        self.events.append(event)
        self._changed.set()


def _matches(event: object, fields: dict[str, Any]) -> bool:
    # An unknown field is a mistake in the test, so the AttributeError is not caught.
    return all(getattr(event, name) == value for name, value in fields.items())
