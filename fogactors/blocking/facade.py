"""The base of the blocking classes: each holds an asynchronous object, which lives in the event loop of a thread."""

from __future__ import annotations

import atexit
import contextvars
import logging
import os
import threading
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import fields
from functools import update_wrapper
from queue import Empty, SimpleQueue
from types import TracebackType
from typing import Any, Concatenate, Final, Generic, ParamSpec, Self, TypeVar, cast
from weakref import WeakSet

import anyio

from fogactors.blocking.loop import LoopThread, after_fork, check_thread, current
from fogactors.bridge import LoopCall
from fogactors.core.signals import stopped_by_signals
from fogactors.errors import ActorError, BusUnavailable, ConfigError, FogError, leaves

EXIT_S: Final = 20.0
"""How long disconnecting may take at the end of the program. Running handlers have 10 s of it."""
LOOP_STOP_S: Final = 2.0
POLL_S: Final = 1.0
"""How often a wait in another thread checks whether the main thread has ended."""

A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")

_log: Final = logging.getLogger("fogactors.blocking")
_within: contextvars.ContextVar[object] = contextvars.ContextVar("fogactors blocking facade", default=None)


def options_of(kind: type[T], given: T) -> dict[str, Any]:
    """Return the fields that `given` has from the dataclass `kind`, as keyword arguments."""
    return {each.name: getattr(given, each.name) for each in fields(cast("Any", kind))}


def like(
    method: Callable[Concatenate[Any, P], Any],
) -> Callable[[Callable[..., T]], Callable[Concatenate[Any, P], T]]:
    """Give a blocking method the parameters and the documentation of an asynchronous one."""
    return lambda blocking: update_wrapper(blocking, method)


class _OpenContext(Generic[A]):
    """One `async with`, entered and left by the same task of the loop."""

    def __init__(self, loop: LoopThread, opens: AbstractAsyncContextManager[A], owner: object) -> None:
        self.loop = loop
        self._opens = opens
        self._owner = owner
        self.is_closing = False
        self._opened: Future[A] = Future()
        self._closing: anyio.Event
        # In a new context: the connection does not belong to the conversation of the handler that first uses it.
        self._call = contextvars.Context().run(loop.start, self._hold)
        self._call.future.add_done_callback(self._on_exit)
        try:
            self.inner = self._opened.result()
        except BaseException:
            self._call.cancel()  # Ctrl-C while it connects
            raise

    @property
    def error(self) -> BaseException | None:
        """Why it has ended without being closed."""
        future = self._call.future
        if future.done() and not future.cancelled():
            return _unwrap(future.exception() or BusUnavailable("it was closed"))
        if future.cancelled() or not self.loop.is_alive:  # A stopping loop cancels its calls one at a time.
            return BusUnavailable("the event loop has stopped")
        return None

    def on_closed(self, call: Callable[[], None]) -> None:
        self._call.future.add_done_callback(lambda _: call())

    def close(self) -> LoopCall[None]:
        """Start closing the context, and return the call to wait for. Running handlers can use it until then."""
        self.is_closing = True
        with suppress(BusUnavailable):  # the thread has ended, and the connection with it
            self.loop.start(self._set)
        return self._call

    async def _set(self) -> None:
        self._closing.set()

    async def _hold(self) -> None:
        _within.set(self._owner)  # handlers are called in copies of this context
        self._closing = anyio.Event()
        async with self._opens as inner:
            self._opened.set_result(inner)
            await self._closing.wait()

    def _on_exit(self, _: object) -> None:
        if not self._opened.done():
            self._opened.set_exception(self.error)


class Facade(Generic[A]):
    """A blocking class over an asynchronous one, `A`.

    Methods may be called from any thread and from handlers, unless they say otherwise. The first one that needs the
    connection makes it, also in a forked process. After `disconnect()`, and in a thread with a running event loop,
    methods raise `ConfigError`.

    `start_consuming`, `start_worker` and `start` block until SIGTERM or Ctrl-C. A second signal ends the process at
    once. In another thread than the main one they return when a signal stops such a call in the main thread, or when
    the main thread ends.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._held: _OpenContext[A] | None = None
        # Unlike an event or a condition, a `SimpleQueue` is safe to use in a signal handler.
        self._waits: set[SimpleQueue[str]] = set()
        self._stop_reason: str | None = None
        self._is_disconnected = False
        _facades.add(self)

    def _create(self) -> AbstractAsyncContextManager[A]:
        """Return a new asynchronous object, which is not open yet."""
        raise NotImplementedError

    # -- the connection

    def connect(self) -> None:
        """Connect; does nothing when it is connected. A connection that is lost later recovers by itself.

        Raises:
            BusUnavailable: there is no broker after `connect_timeout_s`.
            AccessRefused: user, password or virtual host are wrong.
            ConfigError: an option is invalid, or this would block an event loop.
        """
        loop = current()
        if _within.get() is self and self._held is None:
            raise ConfigError(f"{self!r} is being connected, and waits for the code that uses it here", code="deadlock")
        with self._lock:
            held = self._held
            if held is not None and held.loop is loop and held.error is None and not held.is_closing:
                return
            if held is not None and held.loop.pid != os.getpid():
                _inherited.append(held)
            self._held = self._stop_reason = None
            self._is_disconnected = False
            self._held = _OpenContext(loop, self._create(), self)

    def disconnect(self) -> None:
        """Let running handlers finish, for up to 10 s, then disconnect. Does nothing without a connection.

        Raises:
            ConfigError: it was called in a handler, and would wait for it. Call `stop()` there.
        """
        if _within.get() is self:
            raise ConfigError(
                f"{self!r}: disconnect() in a handler would wait for that handler; call stop() there", code="deadlock"
            )
        check_thread()
        with self._lock:
            held = self._held
            self._is_disconnected = True
            if held is None or held.loop.pid != os.getpid():
                self._held = None
                return
            closed = held.close()
        self.stop("it was disconnected")
        try:
            closed.result()
        except BusUnavailable:
            if held.loop.is_alive:
                raise  # otherwise the connection has ended with its thread
        finally:
            with self._lock:
                if self._held is held:
                    self._held = None

    def __enter__(self) -> Self:
        self.connect()
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        self.disconnect()

    @property
    def is_connected(self) -> bool:
        """Return whether `connect()` was called; also true while a lost connection recovers."""
        held = self._held
        return held is not None and held.error is None

    # -- what waits

    def stop(self, reason: str = "asked to") -> None:
        """Let `start_consuming`, `start_worker` or `start` return once running handlers have finished; without such a
        call, the next one. May be called by another thread, a handler, or a signal handler."""
        self._stop_reason = reason  # first: a wait that begins now checks it after joining `_waits`
        waits = tuple(self._waits)
        for wait in waits:
            wait.put(reason)
        if waits:
            self._stop_reason = None

    def _serve(self, method: str, start: Callable[[A], Awaitable[Any]], stop: Callable[[A], Awaitable[Any]]) -> None:
        """Call `start`, block until a signal, `stop()` or a disconnect, then call `stop`. `method` names the caller."""
        held = self._connected()
        if _within.get() is self:
            raise ConfigError(
                f"{self!r}: {method} in a handler would never return; call it in the main thread", code="deadlock"
            )
        wait = SimpleQueue[str]()
        with stopped_by_signals(wait.put):
            self._waits.add(wait)
            try:
                if self._stop_reason is not None:
                    self.stop(self._stop_reason)
                held.on_closed(lambda: wait.put("its connection was closed"))
                held.loop.call(start, held.inner)
                try:
                    _log.info("%s of %r stops: %s", method, self, _wait_for_stop(wait))
                finally:
                    if held.error is None:
                        held.loop.call(stop, held.inner)
            except (FogError, RuntimeError):
                if not self._was_disconnected(held):  # A concurrent disconnect is a normal way to stop.
                    raise
            finally:
                self._waits.discard(wait)
        if held.error is not None and not self._was_disconnected(held):
            raise self._connection_lost(held)

    # -- calls

    def _connected(self) -> _OpenContext[A]:
        """Return the connection; make it at the first use. Raises `ConfigError` after `disconnect()`."""
        held = self._held
        if (held is None and not self._is_disconnected) or (held is not None and held.loop.pid != os.getpid()):
            self.connect()
            held = self._held
        if held is None or (held.is_closing and held.error is not None):
            check_thread()
            raise self._not_connected()
        if held.error is not None:
            raise self._connection_lost(held)
        return held

    def _was_disconnected(self, held: _OpenContext[A]) -> bool:
        """Return whether another thread has disconnected it."""
        return held.is_closing or self._held is not held

    def _not_connected(self) -> ConfigError:
        return ConfigError(f"{self!r} is disconnected; call connect() to use it again")

    def _connection_lost(self, held: _OpenContext[A]) -> BusUnavailable:
        return BusUnavailable(f"{self!r} has lost its connection for good: {held.error}; connect() anew")

    def ask(self, function: Callable[[A], Awaitable[T]]) -> T:
        """Call an asynchronous function with the object in its event loop, and return what it returns."""
        held = self._connected()
        try:
            return held.loop.call(function, held.inner)
        except (ActorError, ConfigError, RuntimeError) as error:
            if self._was_disconnected(held):  # at this moment, by another thread
                raise self._not_connected() from error
            raise

    def _forked(self) -> None:
        self._lock = threading.RLock()
        self._waits.clear()


def _wait_for_stop(reasons: SimpleQueue[str]) -> str:
    """Block until there is a reason to stop, and return it."""
    main = threading.main_thread()
    while True:
        try:
            return reasons.get(timeout=None if threading.current_thread() is main else POLL_S)
        except Empty:
            if not main.is_alive():  # Python is waiting for this thread to exit.
                return "the program has ended"


def _unwrap(error: BaseException) -> BaseException:
    """Return the only error in a group, instead of the group."""
    causes = leaves(error)
    return causes[0] if len(causes) == 1 else error


_facades: WeakSet[Facade[Any]] = WeakSet()
_inherited: list[object] = []
"""Connections of the parent process. They are kept, because their finalizers would close what the parent uses."""


def _at_exit() -> None:
    """Disconnect at the end of the program, so that running handlers finish."""
    deadline = time.monotonic() + EXIT_S
    loops: set[LoopThread] = set()
    closing: list[tuple[Facade[Any], LoopCall[None]]] = []
    for facade in tuple(_facades):
        held = facade._held  # pyright: ignore[reportPrivateUsage]
        if held is not None and held.loop.is_alive:
            loops.add(held.loop)
            closing.append((facade, held.close()))
    for facade, closed in closing:
        try:
            closed.result(max(0.0, deadline - time.monotonic()))
        except Exception as error:
            _log.warning("%r did not disconnect at the end of the program: %s", facade, error or "no time was left")
    for loop in loops:
        loop.stop(LOOP_STOP_S)


def _forked() -> None:
    for facade in tuple(_facades):
        facade._forked()  # pyright: ignore[reportPrivateUsage]


atexit.register(_at_exit)
after_fork(_forked)
