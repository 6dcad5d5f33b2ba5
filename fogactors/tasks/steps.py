"""Steps of a task whose results outlast the attempt: what `Context.step` does.

A step is found by its name alone, as in Inngest. Nothing is replayed, so the code around steps need not be
deterministic.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, TypeVar, get_args, get_origin

import anyio
import anyio.to_thread

from fogactors.bridge import LoopCall, in_event_loop
from fogactors.calls import BAD_VALUE, Decoder, Function, reason, to_json
from fogactors.errors import StoreError, StoreUnavailable, TaskDefinitionError, TaskResultError
from fogactors.store import Store
from fogactors.tasks.client.handle import Handle
from fogactors.tasks.process import is_worker_process
from fogactors.tasks.threads import ThreadScope
from fogactors.timings import Timings

T = TypeVar("T")

NAME_LIMIT: Final = 200
"""Characters of a step's name."""
RETRY_S: Final = 0.5

current_store: Final[ContextVar[StepClient | None]] = ContextVar("fogactors steps", default=None)
"""Set once by an executor for all its tasks, so that tasks without steps pay nothing."""


class StepClient:
    """The store, as the steps in one executor use it.

    Args:
        store: the store.
        ttl_s: how long the steps of a task are kept after its last one.
        max_bytes: the largest value of a step.
        timings: internal timeouts and intervals.

    Attributes:
        users: the ids of unsettled tasks that have steps.
    """

    def __init__(self, store: Store, ttl_s: float, max_bytes: int, timings: Timings) -> None:
        self._wait_s = timings.step_wait_s
        self._store = store
        self._ttl_s = ttl_s
        self._loop = asyncio.get_running_loop()
        self.max_bytes = max_bytes
        self.users: set[str] = set()

    async def get(self, task_id: str, name: str) -> str | None:
        self.users.add(task_id)
        return await _with_retry(name, self._wait_s, partial(self._store.steps.get, task_id, name))

    async def put(self, task_id: str, name: str, value: str) -> str:
        return await _with_retry(name, self._wait_s, partial(self._store.steps.put, task_id, name, value, self._ttl_s))

    async def expire(self, task_id: str, ttl_s: float) -> None:
        """Keep the steps of a task that has succeeded only for `ttl_s`."""
        with suppress(StoreError):  # then they expire later
            await self._store.steps.expire(task_id, ttl_s)

    def from_thread(self, method: Callable[..., Awaitable[T]], *args: str) -> T:
        """Run one of the methods above in the executor's event loop, and wait for it."""
        # Not `anyio.from_thread`, which refuses a thread after its time limit: its step must still be stored.
        return LoopCall(self._loop, method, *args).result(2 * self._wait_s)


async def _with_retry(name: str, wait_s: float, call: Callable[[], Awaitable[T]]) -> T:
    reason = "it is silent"
    with anyio.move_on_after(wait_s):
        while True:
            try:
                return await call()
            except StoreUnavailable as error:
                reason = str(error)
            await anyio.sleep(RETRY_S)
    raise StoreUnavailable(f"step {name!r}: the store was unavailable for {wait_s:g} s: {reason}")


class Step:
    """One call of `Context.step`, which describes the errors.

    Args:
        task_id: the task; empty in a direct call of its function, where nothing is stored.
        taken: the names of the attempt's other steps.
        name: the step's name.
        call: its function, with the arguments.
    """

    def __init__(self, task_id: str, taken: set[str], name: str, call: partial[Any]) -> None:
        if not isinstance(name, str) or not 0 < len(name) <= NAME_LIMIT or not name.isprintable():  # pyright: ignore[reportUnnecessaryIsInstance]
            raise TaskDefinitionError(f"a step's name must be text of 1 to {NAME_LIMIT} characters, not {name!r:.60}")
        self._task_id = task_id
        self._taken = taken if task_id else set[str]()  # all direct calls share the default context
        self._name = name
        self._call = call
        self._store = current_store.get() if task_id else None
        # A built-in function may have no signature.
        function = Function(
            (lambda: None) if inspect.isbuiltin(call.func) else call.func, f"step {name!r}", TaskDefinitionError
        )
        if task_id and is_worker_process():
            raise function.definition_error(
                "a worker process cannot reach the store; define the task without process=True"
            )
        self._function = function
        self._encode_result, self._decode_result = _codec_for(function, call)

    async def run(self) -> Any:
        """Return the stored result, or call the function and store its result."""
        with self._named():
            value = self._store and await self._store.get(self._task_id, self._name)
            if value is None:
                returned = self._call() if self._function.is_async else await self._call_in_thread()
                value = self._encode(await returned if inspect.isawaitable(returned) else returned)
                if self._store is not None:
                    value = await self._store.put(self._task_id, self._name, value)
            return self._decode(value)

    async def _call_in_thread(self) -> Any:
        scope = ThreadScope()
        try:
            return await scope.run_sync(self._call, anyio.to_thread.current_default_thread_limiter())
        except asyncio.CancelledError:
            scope.cancel()
            raise

    def run_blocking(self) -> Any:
        """Do the same in the thread of a task."""
        store = self._store
        if self._function.is_async or (store is not None and in_event_loop()):
            raise self._function.definition_error("blocking_step is for plain functions; use `await ctx.step(...)`")
        with self._named():
            value = store and store.from_thread(store.get, self._task_id, self._name)
            if value is None:
                value = self._encode(self._call())
                if store is not None:
                    value = store.from_thread(store.put, self._task_id, self._name, value)
            return self._decode(value)

    @contextmanager
    def _named(self) -> Generator[None]:
        """Take the step's name for this attempt. A step that fails frees it, so that the task may try it again."""
        if self._name in self._taken:
            raise self._function.definition_error(
                "this task has a step of that name already; in a loop, add the item to it"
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
                raise ValueError(f"it has {len(value)} bytes, more than {self._store.max_bytes}; return a reference")
        except BAD_VALUE as error:
            raise TaskResultError(
                f"step {self._name!r} ran, but its result cannot be stored: {reason(error)}"
            ) from error
        return value.decode()

    def _decode(self, value: str) -> Any:
        """Decode also a fresh result, so that the first attempt sees the same value as a later one."""
        try:
            return self._decode_result(value.encode())
        except BAD_VALUE as error:
            text = f"step {self._name!r}: its result is not what its annotation says: {reason(error)}"
            raise TaskResultError(text) from error


def _codec_for(function: Function, call: partial[Any]) -> tuple[Callable[[Any], bytes], Callable[[bytes], Any]]:
    """Return the encoder and decoder of a step's result. Raises `TaskDefinitionError` if no result could be decoded."""
    if inspect.ismethod(method := call.func) and (decode := getattr(method, "step_decoder", None)):
        return to_json, lambda stored: decode(method.__self__, stored, call)
    decoder = Decoder(function, lambda: function.typed("the result", function.hint(function.returns)))
    if _contains_handle(decoder.ready()):
        raise function.definition_error(
            "a Handle is stored as its ID; annotate it as str, or pass the submit method: ctx.step(name, task.submit)"
        )
    return decoder.encode_result, decoder.decode


def _contains_handle(hint: Any) -> bool:
    kind = get_origin(hint) or hint
    return (isinstance(kind, type) and issubclass(kind, Handle)) or any(map(_contains_handle, get_args(hint)))
