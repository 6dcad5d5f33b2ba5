"""Actors that fail on command, to test supervision trees."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from math import inf
from typing import Any, Literal, NamedTuple

import anyio
from msgspec import Struct

from fogactors.core import Actor, ChildSpec, Exit, Stop, StopRequested

# -- commands for a ScriptedChild: `await ref.tell(Crash())`. It returns any other message as the answer.


class Crash(Struct, frozen=True):
    """A command to raise `error`, or a `ScriptedError`."""

    error: Exception | None = None


class Return(Struct, frozen=True):
    """A command to end without a failure."""


class Hang(Struct, frozen=True):
    """A command to handle this message for ever. Only a cancellation ends the child."""


class IgnoreStop(Struct, frozen=True):
    """A command to ignore stop requests. Only a cancellation ends the child."""


class Shield(Struct, frozen=True):
    """A command to ignore even cancellation, for some seconds or until `Script.release()`."""

    seconds: float = inf


class ScriptedError(Exception):
    """The error of a scripted child."""


class LifecycleEntry(NamedTuple):
    """An entry of the journal."""

    what: Literal["started", "start failed", "stopped"]
    path: str
    incarnation: int

    @property
    def id(self) -> str:
        return self.path.rpartition("/")[2]


@dataclass(slots=True)
class Behavior:
    """The behaviour of a child in each incarnation. A test may change it at any time.

    Args:
        fail_starts: how many of the next starts fail.
        start_takes_s: seconds in `on_start`.
        stop_takes_s: seconds in `on_stop`.
        error: raised by failed starts.
    """

    fail_starts: int = 0
    start_takes_s: float = 0.0
    stop_takes_s: float = 0.0
    error: type[Exception] = ScriptedError


class Script:
    """A factory of scripted children, with a journal of their starts and stops.

        script = Script()
        tree = SupervisorSpec(id="root", children=(script.child("a"), script.child("b", restart="transient")))
        async with ActorSystem() as system:
            await system.start(tree)
            script["b"].fail_starts = 2
            await system.ref("root/b").tell(Crash())
            ...
        assert script.ids("stopped") == ["b", "b", "a"]

    Each id may be used once per test. `overlaps` lists the paths at which two incarnations existed at the same time,
    which must never happen.
    """

    def __init__(self) -> None:
        self.journal: list[LifecycleEntry] = []
        self.messages: list[Any] = []
        self.overlaps: list[str] = []
        self.alive: dict[str, int] = {}
        self._parts: dict[str, Behavior] = {}
        self._released: anyio.Event | None = None

    def __getitem__(self, id: str) -> Behavior:  # noqa: A002
        """Return the behaviour of the child `id`."""
        return self._parts[id]

    def child(
        self,
        id: str,  # noqa: A002
        *,
        fail_starts: int = 0,
        start_takes_s: float = 0.0,
        stop_takes_s: float = 0.0,
        **spec: Any,
    ) -> ChildSpec:
        """Return the spec of a scripted child. `spec` has further fields of `ChildSpec`."""
        part = self._parts[id] = Behavior(fail_starts, start_takes_s, stop_takes_s)
        return ChildSpec(id=id, factory=lambda: ScriptedChild(self, part), **spec)

    def ids(self, what: Literal["started", "start failed", "stopped"], start: int = 0) -> list[str]:
        """Return the ids of all entries of this kind, from the entry `start` on."""
        return [life.id for life in self.journal[start:] if life.what == what]

    def release(self) -> None:
        """End all `Shield` commands."""
        self._release_event().set()

    def __iter__(self) -> Iterator[LifecycleEntry]:
        return iter(self.journal)

    # -- for ScriptedChild

    def _release_event(self) -> anyio.Event:
        if self._released is None:
            self._released = anyio.Event()
        return self._released

    async def wait_release(self) -> None:
        await self._release_event().wait()

    def record_start(self, path: str) -> None:
        if self.alive.get(path, 0):
            self.overlaps.append(path)
        self.alive[path] = self.alive.get(path, 0) + 1

    def record_stop(self, path: str) -> None:
        self.alive[path] -= 1
        if not self.alive[path]:
            del self.alive[path]


class ScriptedChild(Actor[Any]):
    """An actor that obeys the commands above. `Script.child` makes its spec."""

    def __init__(self, script: Script, part: Behavior) -> None:
        self.script = script
        self.part = part
        self._ignores_stop = False

    async def on_start(self) -> None:
        self.script.record_start(self.ctx.path)
        try:
            await anyio.sleep(self.part.start_takes_s)
            if self.part.fail_starts > 0:
                self.part.fail_starts -= 1
                raise self.part.error(f"{self.ctx.path} was told to fail its start")
        except BaseException:
            self._note("start failed")
            self.script.record_stop(self.ctx.path)
            raise
        self._note("started")

    async def run(self) -> None:
        while True:
            try:
                await super().run()
            except StopRequested:
                if not self._ignores_stop:
                    raise

    async def handle(self, message: Any) -> Any:
        match message:
            case Crash(error):
                raise error or ScriptedError(f"{self.ctx.path} was told to crash")
            case Return():
                raise Stop
            case Hang():
                await anyio.sleep_forever()
            case IgnoreStop():
                self._ignores_stop = True
            case Shield(seconds):
                with anyio.CancelScope(shield=True), anyio.move_on_after(seconds):
                    await self.script.wait_release()
            case _:
                self.script.messages.append(message)
                return message
        return None

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        try:
            await anyio.sleep(self.part.stop_takes_s)
        finally:
            self._note("stopped")
            self.script.record_stop(self.ctx.path)

    def _note(self, what: Literal["started", "start failed", "stopped"]) -> None:
        self.script.journal.append(LifecycleEntry(what, self.ctx.path, self.ctx.incarnation))
