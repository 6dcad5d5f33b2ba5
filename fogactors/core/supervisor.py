"""The supervisor: an actor whose messages are the exits of its children.

After OTP's supervisor.erl: the policy is data that was validated before; the strategy is one branch of one function; a
restart that fails is retried by a message to itself, so that the supervisor reads its other messages between two tries.
From suture: one loop, one mailbox, typed events.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Literal

import anyio
from anyio.abc import TaskGroup

from fogactors.core.actor import STOP, Actor, StopRequested
from fogactors.core.events import ChildStuck, Exit, RestartFailed, SupervisorEscalated, SupervisorPaused
from fogactors.core.incarnation import Incarnation
from fogactors.core.ref import Ask, Ref
from fogactors.core.spec import ChildSpec, SupervisorSpec, validate, walk
from fogactors.core.timers import Timer
from fogactors.errors import (
    ActorError,
    ChildStuckError,
    NoSuchChild,
    RestartIntensityExceeded,
    SpecError,
    StartFailed,
)

if TYPE_CHECKING:
    from fogactors.core.system import ActorSystem


# -- requests to a running supervisor: `await ref.ask(StartChild(spec), timeout=...)`


@dataclass(frozen=True, slots=True)
class StartChild:
    """A request to add a child and start it. The answer is its ref.

    Raises:
        SpecError: the spec is invalid, or its id is taken.
        StartFailed: the child did not come up; it is not added.
    """

    spec: ChildSpec | SupervisorSpec


@dataclass(frozen=True, slots=True)
class StopChild:
    """A request to stop a child and keep its spec, for `RestartChild`. The spec of a `temporary` child is deleted.

    The failure of a sibling can start the child again, depending on the strategy.

    Raises:
        NoSuchChild: there is no child of this id.
        ChildStuckError: the child did not end.
    """

    id: str


@dataclass(frozen=True, slots=True)
class RestartChild:
    """A request to start a stopped child. The answer is its ref.

    Raises:
        ActorError: the child is not stopped, or does not exist.
        StartFailed: the child did not come up.
    """

    id: str


@dataclass(frozen=True, slots=True)
class DeleteChild:
    """A request to delete the spec of a stopped child.

    Raises:
        ActorError: the child is not stopped, or does not exist.
    """

    id: str


@dataclass(frozen=True, slots=True)
class RemoveChild:
    """A request to stop a child and delete its spec in one step.

    Unlike after `StopChild`, nothing starts the child again while it stops. The supervisor does not wait for it, so
    several children can be removed at the same time.

    Args:
        id: the child.
        spec: remove the child only if it has this very spec.

    Raises:
        NoSuchChild: there is no such child.
        ChildStuckError: the child did not end.
    """

    id: str
    spec: ChildSpec | SupervisorSpec | None = None


@dataclass(frozen=True, slots=True)
class WhichChildren:
    """A request for the children. The answer is a tuple of `ChildInfo` in start order."""


State = Literal["stopped", "starting", "running", "restarting", "stopping", "stuck"]


@dataclass(frozen=True, slots=True)
class ChildInfo:
    """A child as `WhichChildren` shows it."""

    id: str
    kind: Literal["worker", "supervisor"]
    state: State
    restarts: int
    ref: Ref[Any]


# -- the supervisor's own records and messages


@dataclass(slots=True)
class _Child:
    """A child's spec and its present state.

    `pauses` counts the waits in a row after which it failed again. `is_removed` is set by `RemoveChild`: the spec is
    deleted when the child has ended, and `removal_asks` are answered then.
    """

    spec: ChildSpec | SupervisorSpec
    ref: Ref[Any]
    state: State = "stopped"
    incarnation: Incarnation | None = None
    restarts: int = -1  # the first start makes it 0
    up_since: float | None = None
    pauses: int = 0
    failed_slowly: bool = False  # its last start failed with one of `slow_after`
    restart_timer: Timer | None = None
    is_removed: bool = False
    removal_asks: list[Ask] = field(default_factory=list[Ask])


@dataclass(frozen=True, slots=True)
class _Exited:
    """The message that a child has ended."""

    incarnation: Incarnation


@dataclass(frozen=True, slots=True)
class _RestartDue:
    """The message to restart a child whose last restart failed or was delayed."""

    child: _Child
    after_pause: bool


@dataclass(frozen=True, slots=True)
class _RemovalStuck:
    """The message that a removed child was cancelled and did not end."""

    child: _Child
    incarnation: Incarnation
    waited_s: float


class Supervisor(Actor[Any]):
    """An actor that starts, restarts and stops the children of its `SupervisorSpec`. Not meant to be subclassed."""

    def __init__(self, spec: SupervisorSpec) -> None:
        self.spec = spec
        self.children: list[_Child] = []
        self._restarts: tuple[float, ...] = ()
        self._pending_start: anyio.CancelScope | None = None
        self._tasks: TaskGroup

    async def run_lifecycle(self, started: Callable[[], None]) -> None:
        self.children = [self._new_child(spec) for spec in self.spec.children]
        self.ctx.system.supervisors[self.ctx.path] = self
        failure: Exception | None = None
        try:
            async with anyio.create_task_group() as self._tasks:
                try:
                    if self.spec.background_restart and self.ctx.is_restart:
                        started()
                        await self._start_in_background()
                    else:
                        for child in self.children:
                            await self._start(child, is_restart=self.ctx.is_restart)
                        started()
                    await self.run()
                except Exception as error:
                    failure = error  # raised below: the task group would wrap it in an ExceptionGroup
                finally:
                    # The children are shielded. Only this stops them, whatever ended the loop: a stop request, a
                    # failure, or a cancellation of the whole tree.
                    with anyio.CancelScope(shield=True):
                        self.ctx.close_mailbox("stopping")
                        for child in reversed(tuple(self.children)):  # a copy, because removed children leave the list
                            await self._stop(child)
        finally:
            del self.ctx.system.supervisors[self.ctx.path]
        if failure is not None:
            raise failure

    async def run(self) -> None:
        while True:
            message = await self.ctx.mailbox.get()
            match message:
                case _Exited(incarnation):
                    await self._handle_exit(incarnation)
                case _RestartDue(child, after_pause):
                    if child.state == "restarting" and child in self.children:
                        await (self._restart(child) if after_pause else self._restart_within_intensity(child))
                case _RemovalStuck(child, incarnation, waited_s):
                    if child.incarnation is incarnation and child.state == "stopping":
                        self._report_stuck(child, waited_s)
                case Ask():
                    await self._handle_ask(message)
                case _ if message is STOP:
                    raise StopRequested
                case _:
                    pass  # a stray message must not end the tree

    def on_stop_request(self) -> None:
        if self._pending_start is not None:
            self._pending_start.cancel()

    def cancel_start(self) -> None:
        """Stop this supervisor if it is still starting. For a caller that no longer waits for its start."""
        if not self.ctx.ref.is_alive:
            self.ctx.request_stop()
            self.on_stop_request()

    # -- exits and restarts

    async def _handle_exit(self, incarnation: Incarnation) -> None:
        child = next((each for each in self.children if each.incarnation is incarnation), None)
        if child is None or not (child.is_removed or child.state in ("running", "stuck")):
            return  # `_start` or `_stop` has handled it
        was_stuck = child.state == "stuck"
        failed = incarnation.exit is not None and incarnation.exit.is_failure
        child.state = "stopped"
        child.incarnation = None
        if child.is_removed or child.spec.restart == "temporary":
            self._delete(child)
        elif not was_stuck and (child.spec.restart == "permanent" or failed):
            await self._restart_within_intensity(child)

    async def _restart_within_intensity(self, child: _Child) -> None:
        """Restart a child. After too many restarts, escalate or pause."""
        now = self.ctx.now()
        if child.up_since is not None and now - child.up_since > self.spec.intensity.period_s:
            child.pauses = 0  # it was up for a whole period, so this is a new problem
        self._restarts, too_many = self.spec.intensity.record(self._restarts, now)
        if not too_many and not child.pauses:
            await self._restart(child)
        elif self.spec.exceeded == "escalate":
            self._escalate(child)
        else:
            await self._pause(child)

    async def _restart(self, child: _Child) -> None:
        affected = self._affected(child)
        await self._stop_all(affected)
        for each in affected:
            if each.is_removed:
                continue  # it has ended and is deleted
            if each.spec.restart == "temporary":
                self._delete(each)  # it is never restarted, not even with its siblings
            elif not await self._start_or_retry(each):
                return

    def _affected(self, child: _Child) -> list[_Child]:
        """Return the children that are restarted with this one, in start order."""
        match self.spec.strategy:
            case "one_for_one":
                return [child]
            case "rest_for_one":
                return self.children[self.children.index(child) :]
            case "one_for_all":
                return list(self.children)

    def _escalate(self, child: _Child) -> None:
        limit = self.spec.intensity
        path, id_, max_restarts, period_s = self.ctx.path, child.spec.id, limit.max_restarts, limit.period_s
        self.ctx.emit(
            SupervisorEscalated(path=path, at=self.ctx.now(), child=id_, restarts=max_restarts, period_s=period_s)
        )
        raise RestartIntensityExceeded(f"{path}: {id_} needed more than {max_restarts} restarts in {period_s:g} s")

    async def _pause(self, child: _Child) -> None:
        """Stop the child and those affected, and restart them later. The others go on."""
        # The `backoff` of a child that is a supervisor itself is for its own children.
        own = child.spec.backoff if isinstance(child.spec, ChildSpec) and not child.failed_slowly else None
        delay_s = (own or self.spec.backoff).delay(child.pauses, self.ctx.system.rng)
        child.pauses += 1
        affected = self._affected(child)
        await self._stop_all(affected)
        for each in affected:
            each.ref.unbind(f"down; its supervisor tries again in {delay_s:.1f} s")
        path, now = self.ctx.path, self.ctx.now()
        self.ctx.emit(SupervisorPaused(path=path, at=now, child=child.spec.id, delay_s=delay_s, pauses=child.pauses))
        self._schedule_restart(child, delay_s, after_pause=True)

    def _schedule_restart(self, child: _Child, delay_s: float, *, after_pause: bool = False) -> None:
        """Send a `_RestartDue` to this supervisor after `delay_s`.

        A timer sends it even without a delay. The message is read before all requests, so these need a turn first.
        """
        child.state = "restarting"
        message = _RestartDue(child, after_pause)
        child.restart_timer = self.ctx.system.timers.call_at(
            self.ctx.now() + delay_s, lambda: self.ctx.mailbox.put_system(message)
        )

    async def _start_in_background(self) -> None:
        """Start the children after this supervisor is up. One that does not come up is retried like any that fails."""
        for child in tuple(self.children):
            if not await self._start_or_retry(child) and self.spec.strategy != "one_for_one":
                return  # the retry starts the children after it, too

    async def _start_or_retry(self, child: _Child) -> bool:
        """Start a child. If that fails, schedule a restart and return false."""
        try:
            await self._start(child, is_restart=True)
        except StartFailed as failed:
            error = failed.__cause__ or failed
            slowly = isinstance(child.spec, ChildSpec) and isinstance(error, child.spec.slow_after)
            if slowly != child.failed_slowly:  # another kind of failure, whose delays begin anew
                child.failed_slowly, child.pauses = slowly, 0
            path = child.ref.path
            number = self.ctx.system.incarnations.get(path, 0)
            event = RestartFailed(path=path, at=self.ctx.now(), incarnation=number, error=error, pauses=child.pauses)
            self.ctx.emit(event)
            self._schedule_restart(child, 0.0)
            return False
        return True

    # -- starting and stopping one child

    def _new_child(self, spec: ChildSpec | SupervisorSpec) -> _Child:
        return _Child(spec, self.ctx.system.ref(f"{self.ctx.path}/{spec.id}"))

    async def _start(self, child: _Child, *, is_restart: bool = False) -> None:
        """Start a child and wait until it is up.

        Raises:
            StartFailed: it did not come up; the reason is the cause.
            ChildStuckError: it did not come up, and did not end when it was cancelled.
            StopRequested: this supervisor was asked to stop meanwhile.
        """
        if self.ctx.stop_requested:
            raise StopRequested
        incarnation = child.incarnation = next_incarnation(
            child.spec, child.ref, self.ctx.system, is_restart=is_restart
        )
        child.state = "starting"
        child.up_since = None
        child.ref.unbind("starting")
        self._tasks.start_soon(incarnation.run, self._post_exit, name=child.ref.path)
        with anyio.move_on_after(child.spec.start_s) as self._pending_start:
            await incarnation.start_finished.wait()
        self._pending_start = None
        if incarnation.is_up:
            child.state, child.failed_slowly = "running", False
            child.restarts += 1
            child.up_since = self.ctx.now()
            return
        if not incarnation.done.is_set():
            await self._stop_all([child])
            if self.ctx.stop_requested:
                raise StopRequested
            raise StartFailed(f"{child.ref.path} did not come up within {child.spec.start_s:g} s")
        child.state, child.incarnation = "stopped", None
        exited = incarnation.exit or Exit("killed")
        raise StartFailed(f"{child.ref.path} did not come up: {exited}") from exited.error

    def _post_exit(self, incarnation: Incarnation) -> None:
        self.ctx.mailbox.put_system(_Exited(incarnation))

    async def _stop_all(self, children: list[_Child]) -> None:
        """Stop children in reverse order.

        Raises:
            ChildStuckError: one still runs, so nothing may take its place.
        """
        for child in reversed(children):
            if not await self._stop(child):
                raise _stuck_error(child)

    async def _stop(self, child: _Child) -> bool:
        """Stop a child. Return false if it still runs after it was cancelled."""
        if child.restart_timer is not None:
            child.restart_timer.cancel()
        if child.state == "stuck" and child.incarnation is not None:
            return child.incarnation.done.is_set()  # it had its time, and a second wait would exceed our own
        if child.incarnation is None:
            child.ref.unbind("stopped")
        else:
            child.state = "stopping"
            started_at = self.ctx.now()
            if not await child.incarnation.stop():
                self._report_stuck(child, self.ctx.now() - started_at)
                return False
        child.state, child.incarnation = "stopped", None
        if child.is_removed:
            self._delete(child)
        return True

    def _report_stuck(self, child: _Child, waited_s: float) -> None:
        child.state = "stuck"
        self.ctx.emit(ChildStuck(path=child.ref.path, at=self.ctx.now(), waited_s=waited_s))
        for ask in child.removal_asks:
            ask.fail(_stuck_error(child))

    def _delete(self, child: _Child) -> None:
        self.children.remove(child)
        for path, _ in walk(child.spec, self.ctx.path):
            self.ctx.system.incarnations.pop(path, None)
        for ask in child.removal_asks:
            ask.reply(None)

    # -- requests

    async def _handle_ask(self, ask: Ask) -> None:
        if ask.abandoned:
            return
        try:
            if isinstance(ask.message, RemoveChild):
                await self._remove(ask, ask.message)
                return
            reply = await self._handle_request(ask.message)
        except (ActorError, SpecError) as error:
            ask.fail(error)  # a wrong request is an error of its sender, not of the tree
        except BaseException:
            ask.fail(ActorError(f"{self.ctx.path} was stopped meanwhile"))
            raise
        else:
            ask.reply(reply)

    async def _handle_request(self, request: object) -> object:
        match request:
            case WhichChildren():
                return self.which_children()
            case StartChild(spec):
                return await self._add(spec)
            case StopChild(id_):
                child = self._child(id_)
                if not await self._stop(child):
                    raise _stuck_error(child)
                if child.spec.restart == "temporary" and not child.is_removed:
                    self._delete(child)
                return None
            case RestartChild(id_):
                child = self._stopped_child(id_)
                await self._start(child)
                return child.ref
            case DeleteChild(id_):
                self._delete(self._stopped_child(id_))
                return None
            case _:
                raise ActorError(f"{self.ctx.path} is a supervisor and does not know {type(request).__name__}")

    async def _add(self, spec: ChildSpec | SupervisorSpec) -> Ref[Any]:
        validate(spec, self.ctx.path)
        if any(child.spec.id == spec.id for child in self.children):
            raise SpecError(f"{self.ctx.path} has a child {spec.id!r} already", code="duplicate")
        child = self._new_child(spec)
        self.children.append(child)
        try:
            await self._start(child)
        except StartFailed:
            self._delete(child)
            raise
        return child.ref

    async def _remove(self, ask: Ask, request: RemoveChild) -> None:
        """Begin to remove a child. `_delete` answers the ask."""
        child = self._child(request.id)
        if request.spec is not None and child.spec is not request.spec:
            raise NoSuchChild(f"{child.ref.path} is another child of that id")
        child.removal_asks.append(ask)
        if child.is_removed and child.state == "stopping":
            return  # an earlier request has begun it
        child.is_removed = True
        if child.incarnation is None:
            await self._stop(child)
        elif child.state == "stuck":
            ask.fail(_stuck_error(child))
        else:
            child.state = "stopping"
            self._tasks.start_soon(self._stop_removed, child, child.incarnation, name=f"{child.ref.path} removed")

    async def _stop_removed(self, child: _Child, incarnation: Incarnation) -> None:
        """Stop a removed child in a task of its own. The supervisor's loop learns of the end as of any exit."""
        started_at = self.ctx.now()
        if not await incarnation.stop():
            self.ctx.mailbox.put_system(_RemovalStuck(child, incarnation, self.ctx.now() - started_at))

    def _child(self, id_: str) -> _Child:
        for child in self.children:
            if child.spec.id == id_:
                return child
        known = ", ".join(child.spec.id for child in self.children) or "none"
        raise NoSuchChild(f"{self.ctx.path} has no child {id_!r}; it has: {known}")

    def _stopped_child(self, id_: str) -> _Child:
        child = self._child(id_)
        if child.state != "stopped":
            raise ActorError(f"{child.ref.path} is {child.state}; stop it first")
        return child

    def which_children(self) -> tuple[ChildInfo, ...]:
        """Return the children in start order."""
        return tuple(
            ChildInfo(each.spec.id, each.spec.kind, each.state, max(each.restarts, 0), each.ref)
            for each in self.children
        )


def next_incarnation(
    spec: ChildSpec | SupervisorSpec, ref: Ref[Any], system: ActorSystem, *, is_restart: bool = False
) -> Incarnation:
    """Make the next incarnation of a place in the tree: a worker's or a supervisor's."""
    number = system.incarnations[ref.path] = system.incarnations.get(ref.path, 0) + 1
    factory = spec.factory if isinstance(spec, ChildSpec) else partial(Supervisor, spec)
    return Incarnation(spec, factory, ref, number, system, is_restart=is_restart)


def _stuck_error(child: _Child) -> ChildStuckError:
    return ChildStuckError(f"{child.ref.path} was cancelled and did not end; end its process")
