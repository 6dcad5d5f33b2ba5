"""The results of steps and gathers, as the next step or the flow's handle reads them: a page at a time."""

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
"""`FlowStore.results` of one flow."""

current_results: Final[ContextVar[Callable[[], AsyncIterator[Any]]]] = ContextVar("fogactors results")
"""Reads the `Results` of the current step. They cannot be in its arguments, which are JSON."""


class Outcome(Struct, Generic[T], frozen=True):
    """The end of one member of a `gather(..., errors="return")`.

    Attributes:
        value: its result; `None` if it failed.
        error: the `type`, `message` and `traceback` of its failure; `None` if it succeeded.
    """

    value: T | None = None
    error: ErrorInfo | None = None


class Results(Struct, Generic[T], frozen=True):
    """The results of a gather, for a task that does not want all of them in memory: `async for size in sizes`.

    They come in the order of the members. While the store is unavailable the loop waits, up to the task's time limit.

    Args:
        given: the results, for a unit test that calls the function: `await total(Results([1, 2]))`.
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
    """Return `T` of the type `Results[T]`, and `None` for other types."""
    return Any if kind is Results else get_args(kind)[0] if get_origin(kind) is Results else None


async def read_value(read: ReadPage, node: int) -> bytes:
    """Return the result of a node as JSON; that of a gather is an array. Raises what `read_items` raises."""
    items = bytearray()
    async for item in read_items(read, node):
        items += b"," + item if items else item
    return b"[%b]" % items if node < START else bytes(items)


async def read_items(read: ReadPage, node: int) -> AsyncGenerator[bytes]:
    """Yield the JSON of each result of a node.

    Raises:
        TaskResultError: a value could not be stored, or the flow has expired.
        StoreError: the store is unavailable.
    """
    position, total = 0, 1
    while position < total:
        page = await read(node, position)
        if page is None:
            raise TaskResultError("the results of the flow have expired; submit it again")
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
    """Return why a step has no value; `None` if it has one."""
    if result.state == "succeeded" and result.note is None:
        return None
    step = " ".join(filter(None, ("step", result.name, result.task_id)))
    if result.state == "succeeded":
        return ErrorInfo(type="TaskResultError", message=f"the value of {step} could not be stored: {result.note}")
    kind = "TaskCancelled" if result.state == "cancelled" else "TaskFailed"
    return result.error or ErrorInfo(type=kind, message=f"{step} ended as {result.state}")
