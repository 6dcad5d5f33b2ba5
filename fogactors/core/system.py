"""The actor system: the roots of the tree, and what all actors share (clock, timers, events, randomness, refs)."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal
from weakref import WeakValueDictionary

import anyio

from fogactors.core.events import ChildStuck, Events, Exit
from fogactors.core.owner import OwnedTaskGroup
from fogactors.core.ref import Ref
from fogactors.core.signals import stop_signal
from fogactors.core.spec import ChildSpec, SupervisorSpec, validate
from fogactors.core.supervisor import ChildInfo, Supervisor, next_incarnation
from fogactors.core.timers import Timers, waiter_factory
from fogactors.errors import ActorDead, StartFailed

if TYPE_CHECKING:
    from fogactors.core.incarnation import Incarnation


@dataclass(frozen=True, slots=True)
class ActorNode:
    """One actor in a snapshot of the live tree. `queued`: unread messages in its mailbox."""

    id: str
    path: str
    kind: Literal["worker", "supervisor"]
    state: str
    restarts: int
    queued: int
    children: tuple[ActorNode, ...] = ()


class ActorSystem:
    """A place for trees of actors: `async with ActorSystem() as system: root = await system.start(spec)`.

    Leaving the `async with` stops the roots in reverse order of their start; another task than the one that entered may
    leave. When a root fails, the task that entered is cancelled, and the root's error is raised on leaving.

    Args:
        events: receives the events of all actors; by default a new `Events`.
        rng: decides jitter. Pass a seeded one to repeat a run.
    """

    def __init__(self, *, events: Events | None = None, rng: random.Random | None = None) -> None:
        self.events = events or Events()
        self.rng = rng or random.Random()  # noqa: S311 - jitter, not secrets
        self.incarnations: dict[str, int] = {}
        """By path, the number of the last incarnation."""
        self.supervisors: dict[str, Supervisor] = {}
        """By path, the supervisors that are starting or running."""
        self._refs: WeakValueDictionary[str, Ref[Any]] = WeakValueDictionary()
        self._roots: list[Incarnation] = []
        self._failure: BaseException | None = None
        self.clock: Callable[[], float]
        self.timers: Timers

    async def __aenter__(self) -> ActorSystem:
        try:
            self.clock = asyncio.get_running_loop().time  # the same as anyio.current_time, but faster
        except RuntimeError:
            self.clock = anyio.current_time
        self.new_waiter = waiter_factory()
        self.timers = Timers(self.clock)
        self._group = OwnedTaskGroup("actor system")
        self._tasks = await self._group.__aenter__()
        self._timers_scope = anyio.CancelScope(shield=True)
        self._tasks.start_soon(self._run_timers, name="timers")
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> bool | None:
        try:
            with anyio.CancelScope(shield=True):
                for root in reversed(tuple(self._roots)):  # a copy, because roots that end leave the list
                    await self._stop(root)
        finally:
            self._timers_scope.cancel()
            swallowed = await self._group.__aexit__(exc_type, exc, tb)
        if self._failure is not None:
            if exc is None or swallowed:
                raise self._failure
            exc.add_note(f"meanwhile the actor system failed: {self._failure}")
        return swallowed

    async def start(self, spec: ChildSpec | SupervisorSpec) -> Ref[Any]:
        """Validate and start a tree. Return its root's ref when all of it is up.

        Raises:
            SpecError: the tree is invalid; nothing was started.
            StartFailed: an actor did not come up; all others are stopped again.
        """
        validate(spec)
        if self._failure is not None:
            raise StartFailed(f"{spec.id}: the actor system has failed: {self._failure}") from self._failure
        ref = self.ref(spec.id)
        if any(root.ref is ref for root in self._roots):  # including one that is starting, stopping or stuck
            raise StartFailed(f"{spec.id} is running already", code="duplicate")
        root = next_incarnation(spec, ref, self)
        self._roots.append(root)
        self._tasks.start_soon(root.run, self._on_root_exit, name=spec.id)
        try:
            with anyio.move_on_after(spec.start_s):
                await root.start_finished.wait()
        except anyio.get_cancelled_exc_class():
            with anyio.CancelScope(shield=True):
                await self._stop(root)  # it is a task of the system, so our caller's cancellation does not end it
            raise
        if root.is_up:
            return ref
        if not root.done.is_set():
            await self._stop(root)
            raise StartFailed(f"{spec.id} did not come up within {spec.start_s:g} s")
        error = (root.exit or Exit("killed")).error
        if isinstance(error, StartFailed):
            raise error  # a child's, which names the actor that did not come up
        raise StartFailed(f"{spec.id} did not come up: {root.exit}") from error

    async def run(self, spec: ChildSpec | SupervisorSpec) -> None:
        """Start a tree and wait for its end. SIGTERM and Ctrl-C stop it in reverse order; then this returns.

        A second signal ends the process at once. If the program has signal handlers of its own, or the event loop does
        not run in the main thread, cancel this call instead: leaving the `async with` stops the tree, too. Raises the
        errors of `start`.
        """
        with stop_signal() as stopped:
            ref = await self.start(spec)
            root = next((each for each in self._roots if each.ref is ref), None)
            if root is None:
                return  # it has ended already

            async def stop() -> None:
                await stopped.wait()
                await self._stop(root)

            async with anyio.create_task_group() as tasks:
                tasks.start_soon(stop)
                await root.done.wait()
                tasks.cancel_scope.cancel()

    async def stop(self, ref: Ref[Any]) -> None:
        """Stop a root that `start` returned, and wait for its end, at most as long as its `shutdown_s` allows."""
        for root in self._roots:
            if root.ref is ref:
                await self._stop(root)
                return
        raise ActorDead(f"{ref.path} is not a root of this system")

    def ref(self, path: str) -> Ref[Any]:
        """Return the address of a place in the tree. There need not be an actor yet."""
        ref = self._refs.get(path)
        if ref is None:
            ref = self._refs[path] = Ref(path, self.timers, self.new_waiter)
        return ref

    def tree(self) -> tuple[ActorNode, ...]:
        """Return a snapshot of the live tree: its roots, with all actors below them."""
        roots: list[ActorNode] = []
        for root in self._roots:
            state = "running" if root.is_up and not root.done.is_set() else "starting"
            roots.append(self._node(ChildInfo(root.spec.id, root.spec.kind, state, 0, root.ref)))
        return tuple(roots)

    def _node(self, info: ChildInfo) -> ActorNode:
        path = info.ref.path
        supervisor = self.supervisors.get(path)
        children = () if supervisor is None else tuple(self._node(child) for child in supervisor.which_children())
        return ActorNode(info.id, path, info.kind, info.state, info.restarts, info.ref.queued, children)

    async def _run_timers(self) -> None:
        with self._timers_scope:  # shielded, because asks must still time out while a cancelled tree stops
            await self.timers.run()

    async def _stop(self, root: Incarnation) -> None:
        started_at = self.clock()
        if not await root.stop():
            self.events.emit(ChildStuck(path=root.ref.path, at=self.clock(), waited_s=self.clock() - started_at))

    def _on_root_exit(self, root: Incarnation) -> None:
        self._roots.remove(root)
        if not root.is_up or root.exit is None or not root.exit.is_failure:
            return
        if root.exit.error is None and root.context.stop_requested:
            return  # `_stop` killed it because it took too long, which is no failure of the system
        self._failure = root.exit.error or ActorDead(f"{root.ref.path} was killed")
        self._tasks.cancel_scope.cancel()
