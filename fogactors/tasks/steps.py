"""The implementation of `Context.step`, which stores intermediate results so that later attempts can reuse them.

As in Inngest, a step is identified only by its name. No history is replayed, so the code between steps does not have to
be deterministic.
"""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, get_args, get_origin

import anyio
import anyio.to_thread

from fogactors.errors import (
    StepStoreUnavailable,
    StoreError,
    StoreFull,
    StoreUnavailable,
    TaskDefinitionError,
    TaskResultError,
)
from fogactors.store.timeouts import RequestTimeout
from fogactors.tasks import slot
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.process import is_worker_process
from fogactors.tasks.process.channel import channel
from fogactors.tasks.process.frames import MAX_FRAME, GetStep, PutStep
from fogactors.tasks.threads import ThreadCall, ThreadScope
from fogactors.timings import Timings
from fogactors.util.bridge import LoopCall, in_event_loop
from fogactors.wire.calls import BAD_VALUE, Decoder, Function, from_json, reason, to_json
from fogactors.wire.ids import GENERATED

if TYPE_CHECKING:  # Importing the store would slow down the first step in each worker process.
    from fogactors.store import Store

T = TypeVar("T")

NAME_LIMIT: Final = 200
"""The maximum length of a step name, in characters."""
RETRY_S: Final = 0.5

_TASK_ID: Final = re.compile(rf'"({GENERATED}(?:(?:_[0-9a-f]+)?\.flow)?)"')
"""The JSON of the ID that `Submitter` gives to a task or a flow."""

current_store: Final[ContextVar[StepClient | None]] = ContextVar("fogactors steps", default=None)
"""The current executor's `StepClient`.

The variable is set once per executor rather than once per task, so tasks that have no steps incur no overhead.
"""


class StepClient:
    """The store client shared by all steps in one executor.

    Args:
        store: The store that holds the step results.
        ttl_s: How long a task's step results are kept after its most recent step, in seconds.
        max_bytes: The maximum size of a step's result, in bytes.
        timings: Internal timeouts and intervals.

    Attributes:
        users: The IDs of tasks that have run steps and are not yet settled.
    """

    def __init__(self, store: Store, ttl_s: float, max_bytes: int, timings: Timings) -> None:
        self._timings = timings
        self._store = store
        self._ttl_s = ttl_s
        self._loop = asyncio.get_running_loop()
        self.max_bytes = max_bytes
        self.users: set[str] = set()
        self._is_writable = True
        self._writes: set[asyncio.Task[str]] = set()

    async def get(self, task_id: str, name: str) -> str | None:
        self.users.add(task_id)
        return await _with_retry(name, self._timings, partial(self._get, task_id, name))

    async def put(self, task_id: str, name: str, value: str) -> str:
        """Store a step's result. The step has had its effects, so the write continues if the caller is cancelled."""
        write = asyncio.create_task(_with_retry(name, self._timings, partial(self._put, task_id, name, value)))
        self._writes.add(write)
        write.add_done_callback(self._finish_write)
        return await asyncio.shield(write)

    def _finish_write(self, write: asyncio.Task[str]) -> None:
        self._writes.remove(write)
        if not write.cancelled():
            write.exception()  # If the caller has been cancelled, the next attempt repeats the step.

    async def close(self) -> None:
        """Wait briefly for the remaining writes, and then cancel them."""
        if self._writes:
            for write in (await asyncio.wait(self._writes, timeout=self._timings.store_timeout_s))[1]:
                write.cancel()

    async def _get(self, task_id: str, name: str) -> str | None:
        try:
            value = await self._store.steps.get(task_id, name)
        except StoreFull as error:
            # The task has no steps yet, so it can wait in the broker, where the wait does not use up its time limit.
            raise StepStoreUnavailable(f"step {name!r} cannot start: {error}") from error
        # A store that is full still allows reads. Without this check, a step would run again after every requeue, but
        # its result would never be stored.
        if value is None and not self._is_writable:
            await self._store.check_writable()
            self._is_writable = True
        return value

    async def _put(self, task_id: str, name: str, value: str) -> str:
        try:
            # A later attempt gets these IDs from the step, and may read their results.
            with suppress(StoreFull):  # `fogactors status` reports this. The results keep their normal retention.
                await self._store.holds.hold(task_id, _TASK_ID.findall(value), self._ttl_s)
            return await self._store.steps.put(task_id, name, value, self._ttl_s)
        except StoreUnavailable:
            self._is_writable = False
            raise

    async def expire(self, task_id: str, ttl_s: float) -> None:
        """Make a finished task's steps, and the results that they refer to, expire in `ttl_s` seconds."""
        with suppress(StoreError):  # If this fails, the steps expire at their original time.
            await self._store.steps.expire(task_id, ttl_s)

    def from_thread(self, method: Callable[..., Awaitable[T]], *args: str) -> T:
        """Run an async method of this client in the executor's event loop, and wait for its result."""
        # Avoid `anyio.from_thread`, which rejects calls from a thread that has exceeded its time limit. The result of
        # that thread's step must still be stored. The call waits at most `step_wait_s` for the store. It then waits for
        # a slot, but not beyond the task's time limit.
        return LoopCall(self._loop, method, *args).result()


async def _with_retry(name: str, timings: Timings, call: Callable[[], Awaitable[T]]) -> T:
    """Call the store. If it is unavailable or slow, release the task's slot and retry."""
    with anyio.move_on_after(timings.store_timeout_s):
        try:
            return await call()
        except StepStoreUnavailable:
            raise
        except StoreUnavailable:
            pass
    return await slot.waiting(partial(_retry, name, timings.step_wait_s, call))


async def _retry(name: str, wait_s: float, call: Callable[[], Awaitable[T]]) -> T:
    reason = "no reply"
    with RequestTimeout(wait_s):
        while True:
            try:
                return await call()
            except StepStoreUnavailable:
                raise
            except StoreUnavailable as error:
                reason = str(error)
            await anyio.sleep(RETRY_S)
    raise StepStoreUnavailable(f"step {name!r}: the store was unavailable for {wait_s:g} s: {reason}")


class _RelayedSteps:
    """The stand-in for `StepClient` in a worker process. It accesses the store through the worker."""

    def __init__(self) -> None:
        self.max_bytes = channel.job.step_bytes if channel.job else MAX_FRAME

    async def get(self, task_id: str, name: str) -> str | None:
        return from_json(await asyncio.to_thread(channel.request, GetStep(task_id, name)))

    async def put(self, task_id: str, name: str, value: str) -> str:
        return from_json(await asyncio.to_thread(channel.request, PutStep(task_id, name, value)))

    def from_thread(self, method: Callable[..., Coroutine[Any, Any, T]], *args: str) -> T:
        return asyncio.run(method(*args))


class Step:
    """A single call to `Context.step`. See that method for the exceptions that can be raised.

    Args:
        task_id: The ID of the task. It is empty when the function is called directly, and then nothing is stored.
        fingerprint: The value of `TaskMessage.fingerprint`. Tasks share a step only if their fingerprints are equal.
        taken: The step names that this attempt has already used.
        name: The name of the step.
        call: The step's function, bound to its arguments.
    """

    def __init__(self, task_id: str, fingerprint: str | None, taken: set[str], name: str, call: partial[Any]) -> None:
        if not isinstance(name, str) or not 0 < len(name) <= NAME_LIMIT or not name.isprintable():  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TaskDefinitionError(f"a step name must be a string of 1 to {NAME_LIMIT} characters, not {name!r:.60}")
        self._task_id = task_id
        self._taken = taken if task_id else set[str]()  # All direct calls share the default context.
        self._name = name
        self._stored_name = f"{name} #{fingerprint}" if fingerprint else name
        self._call = call
        self._store = (_RelayedSteps() if is_worker_process() else current_store.get()) if task_id else None
        # A built-in function may have no signature.
        function = Function(
            (lambda: None) if inspect.isbuiltin(call.func) else call.func, f"step {name!r}", TaskDefinitionError
        )
        self._function = function
        self._encode_result, self._decode_result = _codec_for(function, call)

    async def run(self) -> Any:
        """Return the stored result, or call the function and store its result."""
        with self._named():
            value = self._store and await self._store.get(self._task_id, self._stored_name)
            if value is None:
                value = self._call() if self._function.is_async else await self._call_in_thread()
            if not isinstance(value, str):
                value = self._encode(await value)
                if self._store is not None:
                    value = await self._store.put(self._task_id, self._stored_name, value)
            return self._decode(value)

    async def _call_in_thread(self) -> str | Awaitable[Any]:
        """Call the function, and return either its stored result or the awaitable that it returned."""

        def call() -> str | Awaitable[Any]:
            # The thread stores the result itself, because it may outlive the attempt.
            return returned if inspect.isawaitable(returned := self._call()) else self._save_blocking(returned)

        scope, thread = ThreadScope(), ThreadCall(call)
        try:
            await scope.run_sync(thread.run, anyio.to_thread.current_default_thread_limiter())
        except asyncio.CancelledError:
            scope.cancel()
            if (task_slot := slot.current.get()) is not None:
                thread.abandon(task_slot.abandon_thread)
            raise
        return thread.result()

    def run_blocking(self) -> Any:
        """Run the step like `run`, but synchronously in the task's thread."""
        store = self._store
        if self._function.is_async or (store is not None and in_event_loop()):
            raise self._function.definition_error("blocking_step is for synchronous code; use `await ctx.step(...)`")
        with self._named():
            value = store and store.from_thread(store.get, self._task_id, self._stored_name)
            return self._decode(self._save_blocking(self._call()) if value is None else value)

    def _save_blocking(self, returned: object) -> str:
        store, value = self._store, self._encode(returned)
        return value if store is None else store.from_thread(store.put, self._task_id, self._stored_name, value)

    @contextmanager
    def _named(self) -> Generator[None]:
        """Reserve the step's name for this attempt. If the step fails, release the name so the step can be retried."""
        if self._name in self._taken:
            raise self._function.definition_error(
                "this task already has a step with this name; "
                "in a loop, make each name unique, for example by including the item's ID"
            )
        self._taken.add(self._name)
        try:
            yield
        except BaseException:
            self._taken.remove(self._name)
            raise

    def _encode(self, returned: object) -> str:
        try:
            value = self._encode_result(returned)
            if self._store is not None and len(value) > self._store.max_bytes:
                limit = f"more than {self._store.max_bytes} ([store] result_inline_bytes)"
                raise ValueError(f"the result is {len(value)} bytes, {limit}; return a reference to the data instead")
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


def _codec_for(function: Function, call: partial[Any]) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return the encoder and decoder for a step's result. Raises `TaskDefinitionError` for an unsupported type."""
    if inspect.ismethod(method := call.func) and (decode := getattr(method, "step_decoder", None)):
        return to_json, lambda stored: decode(method.__self__, stored, call)
    decoder = Decoder(function, lambda: function.typed("the result", function.hint(function.returns)))
    if _contains_handle(decoder.ready()):
        raise function.definition_error(
            "the return annotation cannot contain Handle, because only the task ID is stored; "
            "replace Handle with str, or pass the submit method directly: ctx.step(name, task.submit)"
        )
    return decoder.encode_result, decoder.decode


def _contains_handle(hint: Any) -> bool:
    kind = get_origin(hint) or hint
    return (isinstance(kind, type) and issubclass(kind, Handle)) or any(map(_contains_handle, get_args(hint)))
