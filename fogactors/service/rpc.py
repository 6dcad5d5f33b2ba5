"""`RemoteFunction`, the wrapper that `@service.rpc` creates to make a function callable from other processes."""

import copy
import math
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, Self

import anyio
from msgspec import Raw

from fogactors.errors import RemoteError, WireError
from fogactors.tasks.define.context import step_decoder
from fogactors.tasks.define.placement import check_label
from fogactors.tasks.define.resources import Use
from fogactors.tasks.define.unawaited import must_await
from fogactors.util.clock import loop_time
from fogactors.util.durations import Duration, to_seconds
from fogactors.wire.signatures import Arguments, Decoder, Function

CALL_S = 30.0
"""The default timeout of a call, in seconds."""
RETRY_S = 0.02
"""The minimum delay, in seconds, before retrying a call that was rejected because of a signature mismatch."""


class Calls(Protocol):
    """A callable that sends a request to a remote function. It has the same signature as `RPCClient.call`."""

    def __call__(self, service: str, request: Raw, *, timeout: float, returns: Any) -> Awaitable[Any]: ...


class RemoteFunction[**P, R, C]:
    """A function that runs on a service's workers and that any program can call. `Service.rpc` creates it.

    `await estimate.call(125.5)` runs the function on a worker and returns the result. `estimate(125.5)` calls it
    directly in this process, which is useful in unit tests.

    Attributes:
        name: The name that clients in other languages use, in the form `<service>.<function>`.
        fn: The undecorated function.
        uses: The parameters into which a worker injects resources.
        concurrency: The number of calls that each worker handles concurrently.
        on: The label or node name that a worker must have, if any.
    """

    def __init__(
        self, fn: Callable[P, C], service: str, name: str | None, calls: Calls, concurrency: int, on: str | None = None
    ) -> None:
        if on is not None:
            check_label(on)
        function = Function(fn)
        self.__name__: str = getattr(fn, "__name__", function.name)
        self.__doc__ = fn.__doc__
        self.__wrapped__ = fn

        self.name = f"{service}.{name or self.__name__}"
        function.subject = f"call {self.name}"
        self.fn = fn
        self.uses = function.pop_injected(Use)
        self.concurrency = concurrency
        self.on = on
        self._calls = calls
        self._timeout = CALL_S
        self._arguments = Arguments(function)
        self._result = Decoder(function, lambda: function.typed("return value", function.hint(function.returns)))

    def __repr__(self) -> str:
        return f"<call {self.name}>"

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> C:
        """Call the function directly in this process."""
        return self.fn(*args, **kwargs)

    def options(self, *, timeout: Duration) -> Self:
        """Return a copy of this function that has a different timeout.

        For example::

            cost = await estimate.options(timeout=2).call(125.5)

        Args:
            timeout: The timeout for the entire call, in seconds. The default for a remote function is 30.

        Returns:
            The copy. The original is unchanged.

        Raises:
            ValueError: The timeout is not positive and finite.
        """
        timeout = to_seconds(timeout)
        if not 0 < timeout < math.inf:
            raise ValueError(f"timeout must be a positive, finite number of seconds, not {timeout!r}")
        derived = copy.copy(self)
        derived._timeout = timeout
        return derived

    @must_await("service.blocking.call(function, ...)")
    @step_decoder(lambda self, stored, _: self.decode_result(stored))
    async def call(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function on a worker, and return its result.

        During a rolling deploy, a worker with a different signature rejects the call without running it. The call is
        then retried for up to half of the timeout.

        Args:
            *args: Positional arguments for the function.
            **kwargs: Keyword arguments for the function.

        Returns:
            The function's return value, decoded according to its return annotation.

        Raises:
            WireError: The arguments do not match the signature, or the reply does not match the return annotation.
            RemoteError: The function raised an exception, or no worker accepted the arguments (type `BadRequest`).
            NoSuchService: No worker is serving the function.
            CallTimeout: No reply arrived before the timeout. The function may have run.
            CallLost: The connection was lost during the call. The function may have run.
            BusUnavailable: The broker is unavailable, so the request was not sent.
            QueueFull: The request queue is full.
            MessageTooLarge: The request exceeds `[bus] max_body_bytes` or the broker's size limit.
        """
        try:
            request = self._arguments.encode(args, kwargs)
        except ValueError as error:
            raise WireError(f"call to {self.name}: {error}") from error
        returns = self._result.validate()

        started = loop_time()
        waited_s = 0.0
        while True:
            try:
                return await self._calls(self.name, request, timeout=self._timeout - waited_s, returns=returns)
            except RemoteError as error:
                # Do not retry other errors, because the function may already have run.
                if error.code != "mismatch":
                    raise
                await anyio.sleep(max(RETRY_S, waited_s / 4))
                waited_s = loop_time() - started
                if waited_s > self._timeout / 2:
                    raise

    def decode_result(self, raw: bytes) -> R:
        """Decode a JSON result according to the function's return annotation. Raises `ValueError` on a mismatch."""
        return self._result.get().decode(raw, allows_subset=True)

    def validate(self) -> None:
        """Resolve the function's type annotations. Raises `ConfigError` if they are invalid."""
        self._arguments.validate()
        self._result.validate()
