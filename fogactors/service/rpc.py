"""A function of a service that other processes can call, made by `@service.rpc`."""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable
from typing import Any, Generic, ParamSpec, Protocol, Self, TypeVar

import anyio
from msgspec import Raw

from fogactors.calls import Arguments, Decoder, Function
from fogactors.errors import RemoteError, WireError
from fogactors.messaging.rpc_server import BAD_REQUEST, MISMATCH
from fogactors.tasks.context import step_decoder
from fogactors.tasks.resources import Use

CALL_S = 30.0
RETRY_S = 0.02
"""The minimum delay before retrying a call that a worker rejected because of a signature mismatch."""

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C")


class Calls(Protocol):
    """How a function reaches the workers that serve it: as `RPCClient.call`."""

    def __call__(self, service: str, request: Raw, *, timeout: float, returns: Any) -> Awaitable[Any]: ...


class RemoteFunction(Generic[P, R, C]):
    """A function that workers of a service serve, and that any program may call.

    `await estimate.call(125.5)` has a worker run it and returns its answer. `estimate(125.5)` calls the function here
    and now, as in a unit test.

    Attributes:
        name: what callers in other languages name: `<service>.<function>`.
        fn: the function itself.
        uses: the parameters that a worker fills with resources.
        concurrency: how many calls one worker carries out at the same time.
    """

    def __init__(self, fn: Callable[P, C], service: str, name: str | None, calls: Calls, concurrency: int) -> None:
        function = Function(fn)
        self.name = f"{service}.{name or getattr(fn, '__name__', function.name)}"
        function.subject = f"call {self.name}"
        self.fn = fn
        self.uses = function.pop_injected(Use)
        self.concurrency = concurrency
        self._calls = calls
        self._timeout = CALL_S
        self._arguments = Arguments(function)
        self._result = Decoder(function, lambda: function.typed("the answer", function.hint(function.returns)))
        self.__name__: str = getattr(fn, "__name__", function.name)
        self.__doc__ = fn.__doc__
        self.__wrapped__ = fn

    def __repr__(self) -> str:
        return f"<call {self.name}>"

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> C:
        """Call the function here and now."""
        return self.fn(*args, **kwargs)

    def options(self, *, timeout: float) -> Self:
        """Return a copy with another timeout: `await estimate.options(timeout=2).call(125.5)`.

        Args:
            timeout: seconds for the whole call; 30 by default.
        """
        derived = copy.copy(self)
        derived._timeout = timeout
        return derived

    @step_decoder(lambda self, stored, _: self.decode_result(stored))
    async def call(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Have a worker run the function, and return its answer.

        During a rolling deploy, a worker with a different signature rejects the call without running it. The call is
        then retried for up to half of the timeout.

        Raises:
            WireError: the arguments do not fit, or the answer is of another type.
            RemoteError: the function raised, or no worker accepted the arguments (type `BadRequest`).
            NoSuchService: no worker serves it.
            CallTimeout, CallLost: there was no answer; the function may have run.
            BusUnavailable, QueueFull, MessageTooLarge: the call was not sent.
        """
        try:
            request = self._arguments.encode(args, kwargs)
        except ValueError as error:
            raise WireError(f"call of {self.name}: {error}") from error
        returns, started, waited_s = self._result.ready(), anyio.current_time(), 0.0
        while True:
            try:
                return await self._calls(self.name, request, timeout=self._timeout - waited_s, returns=returns)
            except RemoteError as error:
                # Any other error may come from the function, which must not run twice.
                if error.type != BAD_REQUEST or not error.detail.startswith(MISMATCH):
                    raise
                await anyio.sleep(max(RETRY_S, waited_s / 4))
                waited_s = anyio.current_time() - started
                if waited_s > self._timeout / 2:
                    raise

    def decode_result(self, raw: bytes) -> R:
        """Decode JSON by the function's return annotation. Raises `ValueError` if it does not match."""
        return self._result.decode(raw)

    def ready(self) -> None:
        """Look up the types that the annotations name. Raises `ConfigError`."""
        self._arguments.ready()
        self._result.ready()
