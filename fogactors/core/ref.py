"""Addresses of actors. A ref belongs to a place in the tree, not to an incarnation, so it survives restarts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Generic, TypeVar

import anyio

from fogactors.core.timers import TIMED_OUT, Timers, Waiter
from fogactors.errors import ActorDead, AskTimeout

if TYPE_CHECKING:
    from fogactors.core.incarnation import Incarnation
    from fogactors.core.mailbox import Mailbox


M = TypeVar("M")


class _Failure:
    __slots__ = ("error",)

    def __init__(self, error: Exception) -> None:
        self.error = error


class Ask:
    """A message whose sender waits for an answer. Only the first answer counts, and only if it is in time."""

    __slots__ = ("_waiter", "message")

    def __init__(self, message: Any, waiter: Waiter) -> None:
        self.message = message
        self._waiter = waiter

    @property
    def abandoned(self) -> bool:
        """Return whether the sender waits no more: it timed out, was cancelled, or has its answer."""
        return self._waiter.done()

    def reply(self, value: Any) -> None:
        if not self._waiter.done():
            self._waiter.set_result(value)

    def fail(self, error: Exception) -> None:
        """Raise `error` in the task that asked."""
        self.reply(_Failure(error))


class Ref(Generic[M]):
    """The address of an actor that takes messages of type `M`.

    Get one from `ActorSystem.start`, `Context.sibling` or `ActorSystem.ref`.
    """

    __slots__ = ("__weakref__", "_incarnation", "_mailbox", "_new_waiter", "_state", "_timers", "path")

    def __init__(self, path: str, timers: Timers, new_waiter: Any) -> None:
        self.path = path
        self._timers = timers
        self._new_waiter = new_waiter
        self._incarnation: Incarnation | None = None
        self._mailbox: Mailbox | None = None
        self._state = "not started"

    def __repr__(self) -> str:
        return f"<Ref {self.path} {self._state}>"

    @property
    def is_alive(self) -> bool:
        """Return whether an incarnation is up at this moment."""
        return self._mailbox is not None

    @property
    def queued(self) -> int:
        """The number of unread messages in the mailbox."""
        return 0 if self._mailbox is None else len(self._mailbox)

    def tell_nowait(self, message: M) -> None:
        """Send a message without waiting for anything.

        Raises:
            ActorDead: no incarnation is up.
            MailboxFull: the mailbox is full, and its policy is not `drop_oldest`.
        """
        mailbox = self._mailbox
        if mailbox is None:
            raise self._dead()
        # The common case of `Mailbox.put_nowait`, inlined: the extra call is a quarter of the cost of a tell.
        items = mailbox.items
        if len(items) < mailbox.capacity:
            items.append(message)
            reader = mailbox.reader
            if reader is not None and not reader.done():
                reader.set_result(None)
        else:
            mailbox.put_nowait(message)

    async def tell(self, message: M) -> None:
        """Send a message. Wait for space if the mailbox is full and its policy is `block`; the caller limits the wait.

        Raises:
            ActorDead: no incarnation is up, or it ended during the wait.
            MailboxFull: the mailbox is full and its policy is `reject`.
        """
        mailbox = self._mailbox
        if mailbox is None:
            raise self._dead()
        await mailbox.put(message)

    async def ask(self, message: M, timeout: float = 5.0) -> Any:
        """Send a message and return what the actor's `handle` returns.

        Args:
            message: the question.
            timeout: seconds in all, including the wait for space in the mailbox.

        Raises:
            AskTimeout: no answer came in time.
            ActorDead: no incarnation is up, or it ended before it answered. Raised at once.
            RemoteError: the actor's `handle` raised.
            MailboxFull: the mailbox is full, and its policy is not `block`.
        """
        mailbox = self._mailbox
        if mailbox is None:
            raise self._dead()
        waiter = self._new_waiter()
        timers = self._timers
        bucket = timers.expire_at(timers.clock() + timeout, waiter)
        try:
            if len(mailbox.items) < mailbox.capacity and not mailbox.senders:
                mailbox.put_nowait(Ask(message, waiter))
            else:
                with anyio.move_on_after(timeout):
                    await mailbox.put(Ask(message, waiter))
            reply = await waiter
        finally:
            timers.forget(bucket, waiter)
        if reply is TIMED_OUT:
            raise AskTimeout(f"{self.path} did not answer {type(message).__name__} within {timeout:g} s")
        if type(reply) is _Failure:
            raise reply.error
        return reply

    def stop(self) -> None:
        """Ask the actor to end. Its supervisor restarts a `permanent` child; to stop it for good, send `StopChild`."""
        if self._incarnation is not None:
            self._incarnation.request_stop()

    def kill(self) -> None:
        """Cancel the actor. Its exit is a failure."""
        if self._incarnation is not None:
            self._incarnation.kill()

    # -- for incarnations and supervisors

    def bind(self, incarnation: Incarnation, mailbox: Mailbox) -> None:
        """Deliver messages to this incarnation from now on."""
        self._incarnation, self._mailbox, self._state = incarnation, mailbox, "running"

    def unbind(self, state: str) -> None:
        """Raise `ActorDead` for messages from now on, with `state` as the reason."""
        self._incarnation, self._mailbox, self._state = None, None, state

    def _dead(self) -> ActorDead:
        return ActorDead(f"{self.path} is {self._state}")
