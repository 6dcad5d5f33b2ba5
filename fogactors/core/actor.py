"""The base class of actors, and the context that each incarnation gets."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Generic, TypeVar

import anyio

from fogactors.core.events import Exit, MessagesDiscarded
from fogactors.core.failure import failure_of
from fogactors.core.ref import Ask, Ref
from fogactors.core.timers import Timer
from fogactors.errors import ActorDead, MailboxFull, RemoteError

if TYPE_CHECKING:
    from collections.abc import Callable

    from fogactors.core.mailbox import Mailbox
    from fogactors.core.system import ActorSystem


M = TypeVar("M")

STOP: Final = object()
"""The supervision message that asks an actor to end."""

MIN_PERIOD_S: Final = 0.001
"""The shortest period of `send_every`. A tick costs some microseconds; shorter periods would leave time for nothing
else."""


class Stop(Exception):
    """Raised by `handle` when the actor has finished its work. It exits as `returned`."""


class StopRequested(Exception):
    """Raised inside an actor's `run` after a stop request. Do not catch it; the actor exits as `stopped`."""


class ActorContext(Generic[M]):
    """An incarnation's access to its own ref, its siblings, the clock, timers and events.

    `is_restart` is true when a supervisor restarted the actor, or a supervisor above it: nobody waits for this start.
    """

    __slots__ = ("_stop", "_timers", "incarnation", "is_restart", "mailbox", "ref", "system")

    def __init__(
        self, ref: Ref[M], mailbox: Mailbox, incarnation: int, system: ActorSystem, *, is_restart: bool = False
    ) -> None:
        self.ref = ref
        self.mailbox = mailbox
        self.incarnation = incarnation
        self.system = system
        self.is_restart = is_restart
        self._stop = anyio.Event()
        self._timers: list[Timer] = []

    @property
    def path(self) -> str:
        return self.ref.path

    def now(self) -> float:
        """Return the event loop's time in seconds."""
        return self.system.clock()

    def emit(self, event: object) -> None:
        """Hand an event to the subscribers of the actor system."""
        self.system.events.emit(event)

    def sibling(self, id: str) -> Ref[Any]:  # noqa: A002
        """Return the ref of the child `id` of the same supervisor. It may not be up yet."""
        parent = self.path.rpartition("/")[0]
        return self.system.ref(f"{parent}/{id}" if parent else id)

    def send_after(self, delay_s: float, message: M) -> Timer:
        """Send a message to this actor after `delay_s`. The timer ends with this incarnation."""
        timer = self.system.timers.call_at(self.now() + delay_s, lambda: self._put(message))
        self._timers = [*(each for each in self._timers if each.pending), timer]
        return timer

    def send_every(self, period_s: float, message: M) -> Timer:
        """Send a message to this actor every `period_s`, first after one period.

        A tick is skipped while the previous one is unread, so that ticks cannot fill the mailbox of a slow actor.
        """
        if not period_s > 0:
            raise ValueError(f"send_every needs a period of more than 0 s, got {period_s}")
        period_s = max(period_s, MIN_PERIOD_S)
        mailbox = self.mailbox
        due = self.now() + period_s

        def tick() -> None:
            nonlocal due
            # Compare by identity: another sender's equal message is not our tick, and a user's `__eq__` may raise.
            if not any(item is message for item in mailbox.items):
                self._put(message)
            due = max(due + period_s, self.now())
            self.system.timers.reschedule(due, timer)

        timer = self.system.timers.call_at(due, tick)
        self._timers.append(timer)
        return timer

    @property
    def stop_requested(self) -> bool:
        return self._stop.is_set()

    async def wait_stop(self) -> None:
        """Wait until the actor is asked to end. For an actor whose own `run` does not read the mailbox."""
        await self._stop.wait()

    # -- for the incarnation

    def request_stop(self) -> None:
        if not self._stop.is_set():
            self._stop.set()
            self.mailbox.put_system(STOP)

    def close_mailbox(self, state: str) -> None:
        """Refuse further messages with `state` as the reason, and answer each unread ask with `ActorDead`.

        A second call only updates the state.
        """
        self.ref.unbind(state)
        unread = self.mailbox.close()
        asks = [item for item in unread if type(item) is Ask]
        for ask in asks:
            ask.fail(ActorDead(f"{self.path} ended before it read the question"))
        if unread:
            self.emit(MessagesDiscarded(path=self.path, at=self.now(), tells=len(unread) - len(asks), asks=len(asks)))

    def cancel_timers(self) -> None:
        for timer in self._timers:
            timer.cancel()

    def _put(self, message: M) -> None:
        if not self.mailbox.closed:
            with suppress(MailboxFull):  # the mailbox has counted and reported it; a timer has no caller to tell
                self.mailbox.put_nowait(message)


class Actor(Generic[M]):
    """A loop that handles the messages of one mailbox, one at a time.

    Override `handle`, and where needed `on_start` and `on_stop` (`handle_call`, `init` and `terminate` of a
    gen_server). Each incarnation is a new object: state does not survive a crash.

    An actor with a loop of its own overrides `run`. It ends when `run` returns, which it should do after
    `ctx.wait_stop()`; it is cancelled when its `shutdown_s` are over.
    """

    ctx: ActorContext[M]

    async def on_start(self) -> None:
        """Prepare the actor before its first message, within `start_s`. The next sibling starts after it returns."""

    async def handle(self, message: M) -> Any:
        """Handle one message. The return value answers an ask.

        An exception ends the incarnation, and the asking task gets `RemoteError`. `raise Stop` ends it without a
        failure.
        """
        raise NotImplementedError(f"{type(self).__name__} has no handle() for {type(message).__name__}")

    async def on_stop(self, exit: Exit) -> None:  # noqa: A002
        """Clean up after the last message, however the actor ended, within `shutdown_s` (1 s if it was killed).

        Not called for an incarnation that never came up.
        """

    async def run(self) -> None:
        """Read the mailbox until asked to end."""
        mailbox = self.ctx.mailbox
        handle = self.handle
        while True:
            item = await mailbox.get()
            if type(item) is Ask:
                await self._handle_ask(item)
            elif item is STOP:
                raise StopRequested
            else:
                await handle(item)

    async def _handle_ask(self, ask: Ask) -> None:
        if ask.abandoned:
            return  # nobody waits for the answer, and work for nothing would make an overload worse
        try:
            reply = await self.handle(ask.message)
        except Stop:
            ask.reply(None)
            raise
        except BaseException as error:
            failure = failure_of(error)
            if failure is None:
                ask.fail(ActorDead(f"{self.ctx.path} was killed before it answered"))
            else:
                ask.fail(RemoteError(type(failure).__name__, str(failure)))
            raise
        ask.reply(reply)

    # -- for the incarnation and for supervisors; not to be overridden outside of `core`

    async def run_lifecycle(self, started: Callable[[], None]) -> None:
        """Start and run until the end. Calls `started` once the actor is up."""
        await self.on_start()
        started()
        await self.run()

    def on_stop_request(self) -> None:
        """React to a stop request at once, outside of the actor's own task. A supervisor cancels a pending start."""
