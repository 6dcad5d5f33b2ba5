"""The implementation of `Context.step`, which stores intermediate results so that later attempts can reuse them.

As in Inngest, a step is identified only by its name. No history is replayed, so the code between steps does not have to
be deterministic.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

import anyio
import anyio.to_thread

from fogactors.errors import TaskDefinitionError, TaskResultError
from fogactors.features.steps.store import check_name
from fogactors.payloads.values import LARGE_BYTES, decode_with, encode_result, inflate, shrink
from fogactors.tasks import slot
from fogactors.tasks.define.task import contains_handle
from fogactors.tasks.run.process.channel import channel
from fogactors.tasks.run.process.frames import GetStep, PutStep, StartWait
from fogactors.tasks.run.process.relay import StepClient, current_steps
from fogactors.tasks.run.threads import ThreadCall, ThreadScope
from fogactors.tasks.slot import is_child_process
from fogactors.util.bridge import in_event_loop
from fogactors.wire.calls import BAD_VALUE, from_json, reason
from fogactors.wire.signatures import Decoder, Function
from fogactors.wire.values import encode_untyped

is_in_step: Final = ContextVar("fogactors step", default=False)


class _RelayedSteps:
    """The stand-in for `StepHooks` in a child process. It accesses the store through the worker."""

    async def get(self, task_id: str, name: str) -> str | None:
        return from_json(await asyncio.to_thread(channel.request, GetStep(task_id, name)))

    async def put(self, task_id: str, name: str, value: str) -> str:
        return from_json(await asyncio.to_thread(channel.request, PutStep(task_id, name, value)))

    async def start_wait(self, task_id: str, name: str, value: str) -> tuple[str, float]:
        return from_json(await asyncio.to_thread(channel.request, StartWait(task_id, name, value)), tuple[str, float])

    def from_thread[T](self, method: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T:
        return asyncio.run(method(*args))


def step_client() -> StepClient | None:
    """Return the client of the running task, if it runs on a worker."""
    if is_child_process():
        return _RelayedSteps()
    return current_steps.get()


def stored_name(name: str, fingerprint: str | None) -> str:
    """Return the name under which a step is stored. Tasks share a step only if their fingerprints are equal."""
    fingerprint = fingerprint and fingerprint.partition("/")[0]  # An edit appends the fingerprint that it replaced.
    return f"{name} #{fingerprint}" if fingerprint else name


@contextmanager
def reserving(taken: set[str], name: str) -> Generator[None]:
    """Reserve a step's name for this attempt. If the step fails, release the name so that the step can be retried."""
    if name in taken:
        raise TaskDefinitionError(
            f"step {name!r}: this task already has a step with this name; "
            "in a loop, make each name unique, for example by including the item's ID"
        )
    taken.add(name)
    try:
        yield
    except BaseException:
        taken.remove(name)
        raise


class Step:
    """A single call to `Context.step`. See that method for the exceptions that can be raised.

    Args:
        task_id: The ID of the task. It is empty when the function is called directly, and then nothing is stored.
        fingerprint: The value of `TaskMessage.fingerprint`.
        taken: The step names that this attempt has already used.
        name: The name of the step.
        call: The step's function, bound to its arguments.
    """

    def __init__(self, task_id: str, fingerprint: str | None, taken: set[str], name: str, call: partial[Any]) -> None:
        check_name(name)
        self._task_id = task_id
        self._name = name
        self._stored_name = stored_name(name, fingerprint)
        self._call = call
        self._taken: set[str] = taken if task_id else set()  # All direct calls share the default context.
        self._store = step_client() if task_id else None

        try:
            self._is_async, self._encode_result, self._decode_result = _codec_for(call)
        except TaskDefinitionError as error:
            raise TaskDefinitionError(f"step {name!r}: {error}") from error

    async def run(self) -> Any:
        """Return the stored result, or call the function and store its result."""
        with reserving(self._taken, self._name), is_in_step.set(True):
            if self._store is not None:
                stored = await self._store.get(self._task_id, self._stored_name)
                if stored is not None:
                    return self._decode(stored)

            if self._is_async:
                outcome = self._call()
            else:
                outcome = await self._call_in_thread()
            if isinstance(outcome, str):  # The thread has already stored the result.
                return self._decode(outcome)

            value = self._encode(await outcome)
            if self._store is not None:
                value = await self._store.put(self._task_id, self._stored_name, value)
            return self._decode(value)

    async def _call_in_thread(self) -> str | Awaitable[Any]:
        """Call the function, and return either its stored result or the awaitable that it returned."""

        def call() -> str | Awaitable[Any]:
            returned = self._call()
            if inspect.isawaitable(returned):
                return returned
            # The thread stores the result itself, because it may outlive the attempt.
            return self._save_blocking(returned)

        scope = ThreadScope()
        thread = ThreadCall(call)
        try:
            async with anyio.to_thread.current_default_thread_limiter():
                await scope.run_sync(thread.run)
        except asyncio.CancelledError:
            scope.cancel()
            task_slot = slot.current.get()
            if task_slot is not None:
                thread.abandon(task_slot.abandon_thread)
            raise
        return thread.result()

    def run_blocking(self) -> Any:
        """Run the step like `run`, but synchronously in the task's thread."""
        store = self._store
        if self._is_async or (store is not None and in_event_loop()):
            text = "blocking_step is for synchronous code; use `await ctx.step(...)`"
            raise TaskDefinitionError(f"step {self._name!r}: {text}")
        with reserving(self._taken, self._name), is_in_step.set(True):
            value = None
            if store is not None:
                value = store.from_thread(store.get, self._task_id, self._stored_name)
            if value is None:
                value = self._save_blocking(self._call())
            return self._decode(value)

    def _save_blocking(self, returned: object) -> str:
        value = self._encode(returned)
        if self._store is None:
            return value
        return self._store.from_thread(self._store.put, self._task_id, self._stored_name, value)

    def _encode(self, returned: object) -> str:
        try:
            value = self._encode_result(returned)
        except BAD_VALUE as error:
            text = f"step {self._name!r} ran, but its result cannot be stored: {reason(error)}"
            raise TaskResultError(text) from error
        return value.decode()

    def _decode(self, value: str) -> Any:
        """Decode a step's result.

        A newly computed result is also encoded and decoded, so that every attempt sees the same value.
        """
        try:
            return self._decode_result(value.encode())
        except BAD_VALUE as error:
            text = f"step {self._name!r}: the result does not match the return annotation: {reason(error)}"
            raise TaskResultError(text) from error


class _StepCodec(NamedTuple):
    """Whether a step's function is async, and the functions that encode and decode its result."""

    is_async: bool
    encode: Callable[[Any], bytes]
    decode: Callable[[bytes], Any]


def _codec_for(call: partial[Any]) -> _StepCodec:
    """Return the codec for a step's result. Raises `TaskDefinitionError` for an unsupported type."""
    method = call.func
    step_decoder = getattr(method, "step_decoder", None)
    if inspect.ismethod(method) and step_decoder is not None:

        def encode(value: Any) -> bytes:
            return shrink(encode_untyped(value), LARGE_BYTES)

        def decode(stored: bytes) -> Any:
            return step_decoder(method.__self__, inflate(stored), call)

        return _StepCodec(Function(method).is_async, encode, decode)

    is_permanent = inspect.isfunction(method) and "<locals>" not in method.__qualname__
    return _cached_codec(method) if is_permanent else _annotated_codec(method)


def _annotated_codec(fn: Callable[..., Any]) -> _StepCodec:
    """Return the codec for a function's return annotation."""
    inspected = (lambda: None) if inspect.isbuiltin(fn) else fn  # A built-in function may have no signature.
    function = Function(inspected, error=TaskDefinitionError)
    decoder = Decoder(function, lambda: function.typed("the result", function.hint(function.returns)))
    if contains_handle(decoder.validate()):
        raise function.definition_error(
            "the return annotation cannot contain Handle, because only the task ID is stored; "
            "replace Handle with str, or pass the submit method directly: ctx.step(name, task.submit)"
        )
    decode = partial(decode_with, decoder, allows_subset=False)
    return _StepCodec(function.is_async, partial(encode_result, decoder), decode)


_cached_codec: Final = lru_cache(maxsize=1024)(_annotated_codec)
