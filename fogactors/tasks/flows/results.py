"""Read step and `gather` results one page at a time, for use by the next step or the flow's handle."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from typing import Any, Final, Generic, TypeVar, get_args, get_origin

from msgspec import Raw, Struct

from fogactors.calls import to_json
from fogactors.errors import TaskResultError
from fogactors.messages import ErrorInfo, TaskResult
from fogactors.store.flows import START, ResultPage

T = TypeVar("T")

ReadPage = Callable[[int, int], Awaitable[ResultPage | None]]
"""A function that reads one page of a flow's results. It is `FlowStore.results` with the flow ID already bound."""

current_results: Final[ContextVar[Callable[[], AsyncIterator[Any]]]] = ContextVar("fogactors results")
"""A function that reads the `Results` argument of the current step.

The function is passed in a context variable, because task arguments must be JSON-serializable.
"""


class Outcome(Struct, Generic[T], frozen=True):
    """The outcome of one task in a `gather` flow that uses `errors="return"`.

    Check `error` to find out whether the member failed, because a successful member may also return `None`.

    Attributes:
        value: The member's return value, or `None` if the member failed.
        error: The `type`, `message` and `traceback` of the failure, or `None` if the member succeeded.
    """

    value: T | None = None
    error: ErrorInfo | None = None


class Results(Struct, Generic[T], frozen=True):
    """An asynchronous iterable that loads the results of a `gather` one page at a time.

    Annotate a parameter of an `async` task with `Results` instead of `list` to avoid loading all results into memory::

        @shop.task
        async def total(sizes: Results[int]) -> int:
            return sum([size async for size in sizes])

    The results are in member order. If the store is unavailable, the iteration waits for it, up to the task's time
    limit.

    Attributes:
        given: A list to iterate over instead of the stored results. Use it in a unit test that calls the function
            directly, as in `await total(Results([1, 2]))`.
    """

    given: list[T] | None = None

    async def __aiter__(self) -> AsyncIterator[T]:
        if self.given is None:
            async for each in current_results.get()():
                yield each
        else:
            for each in self.given:
                yield each


def paged_type(kind: Any) -> Any:
    """Return `T` if the type is `Results[T]`, or `None` for any other type."""
    return Any if kind is Results else get_args(kind)[0] if get_origin(kind) is Results else None


async def read_value(read: ReadPage, node: int) -> bytes:
    """Return a flow node's result as JSON. The result of a `gather` node is an array.

    Raises the same errors as `read_items`.
    """
    items = bytearray()
    async for item in read_items(read, node):
        items += b"," + item if items else item
    return b"[%b]" % items if node < START else bytes(items)


async def read_items(read: ReadPage, node: int) -> AsyncGenerator[bytes]:
    """Yield each of a node's results as JSON.

    Raises:
        TaskResultError: A value could not be stored, or the flow has expired.
        StoreError: The store is unavailable.
    """
    position, total = 0, 1
    while position < total:
        page = await read(node, position)
        if page is None:
            raise TaskResultError("the flow's results have expired; submit the flow again")
        for item in page.items:
            if isinstance(item, int):
                value, error = await read_value(read, item), None
            else:
                value, error = bytes(item.value or b"null"), error_of(item)
            if page.returns_errors:
                yield to_json(Outcome(Raw(value), error))
            elif error is None:
                yield value
            else:
                raise TaskResultError(error.message)
        position, total = position + len(page.items), page.total


def error_of(result: TaskResult) -> ErrorInfo | None:
    """Return the error that explains why a step produced no value, or `None` if the step produced a value."""
    if result.state == "succeeded" and result.note is None:
        return None
    step = " ".join(filter(None, ("step", result.name, result.task_id)))
    if result.state == "succeeded":
        return ErrorInfo(type="TaskResultError", message=f"the value of {step} could not be stored: {result.note}")
    kind = "TaskCancelled" if result.state == "cancelled" else "TaskFailed"
    return result.error or ErrorInfo(type=kind, message=f"{step} finished with the state {result.state}")
