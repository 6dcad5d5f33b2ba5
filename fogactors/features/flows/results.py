"""Read step and `gather` results one page at a time, for use by the next step or the flow's handle."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Literal, TypedDict, get_args, get_origin

from msgspec import Raw, Struct, convert

from fogactors.errors import TaskResultError
from fogactors.features.flows.model import ResultPage
from fogactors.payloads.references import has_references
from fogactors.payloads.values import inflate
from fogactors.wire.calls import from_json, to_json
from fogactors.wire.messages import ErrorInfo, TaskResult, TaskState
from fogactors.wire.secrets import current_secrets
lazy from fogactors.payloads.client import Payloads

ReadPage = Callable[[int, int], Awaitable[ResultPage | None]]
"""A function that reads one page of a flow's results. It is `FlowStore.results` with the flow ID already bound."""

current_results: Final[ContextVar[Callable[[], AsyncIterator[Any]]]] = ContextVar("fogactors results")
"""A function that reads the `Results` argument of the current step.

The function is passed in a context variable, because task arguments must be JSON-serializable.
"""


class _Fields[T](TypedDict, total=False):
    """The fields of an `Outcome`, in a form that pydantic supports."""

    value: T | None
    error: Any
    skipped: bool


class Outcome[T](Struct, frozen=True):
    """The outcome of one task in a `gather` flow that uses `errors="return"`.

    Check `error` to find out whether the member failed, because a successful member may also return `None`.

    Attributes:
        value: The member's return value, or `None` if the member failed.
        error: The `type`, `message` and `traceback` of the failure, or `None` if the member succeeded.
        skipped: Whether a step of the member raised `Skip`. `value` and `error` are then both `None`.
    """

    value: T | None = None
    error: ErrorInfo | None = None
    skipped: bool = False

    @classmethod
    def __get_pydantic_core_schema__(cls, source: Any, handler: Any) -> dict[str, Any]:
        """Let pydantic decode an outcome, because msgspec does not support some values, such as a union of models."""
        [value_type] = get_args(source) or [Any]

        def create(given: dict[str, Any]) -> Outcome[Any]:
            return cls(**given | {"error": convert(given.get("error"), ErrorInfo | None)})

        function = {"type": "no-info", "function": create}
        return {"type": "function-after", "function": function, "schema": handler.generate_schema(_Fields[value_type])}


class FlowFailure(Struct, frozen=True, kw_only=True):
    """The description of a failure that an error handler receives. See `Flow.on_error`.

    Attributes:
        flow_id: The ID of the flow.
        step_id: The task ID of the step that failed, which is also the ID of its dead letter. It is `None` if the flow
            itself failed, for example because it exceeded its memory limit.
        name: The name of the step's task, or an empty string if it is not known.
        state: The step's final state: `failed`, `expired`, `worker_lost` or `cancelled`.
        error: The `type`, `message` and `traceback` of the failure.
    """

    flow_id: str
    step_id: str | None = None
    name: str = ""
    state: TaskState = "failed"
    error: ErrorInfo


class FlowOutcome(Struct, frozen=True, kw_only=True):
    """The description of a finished flow that a finish handler receives. See `Flow.on_finish`.

    Attributes:
        flow_id: The ID of the flow. To read its value, pass the ID to `Service.flow`.
        state: `succeeded`, `failed` or `cancelled`.
        error: The `type`, `message` and `traceback` of the failure, or `None` unless the flow has failed.
    """

    flow_id: str
    state: Literal["succeeded", "failed", "cancelled"]
    error: ErrorInfo | None = None


class Results[T](Struct, frozen=True):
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
            read_results = current_results.get()
            async for result in read_results():
                yield result
        else:
            for result in self.given:
                yield result


def paged_type(kind: Any) -> Any:
    """Return `T` if the type is `Results[T]`, or `None` for any other type."""
    if kind is Results:
        return Any
    if get_origin(kind) is Results:
        return get_args(kind)[0]
    return None


async def read_value(read: ReadPage, node: int) -> bytes:
    """Return a flow node's result as JSON. The result of a `gather` node is an array.

    Raises the same errors as `read_items`.
    """
    page = await _read(read, node, 0)
    items = b",".join([item async for item in _read_from(read, node, page)])
    return b"[%b]" % items if page.is_gather else items


async def read_items(read: ReadPage, node: int, payloads: Payloads) -> AsyncGenerator[bytes]:
    """Yield each item of a node's result as JSON.

    Raises:
        TaskResultError: A value could not be stored, or the flow has expired.
        StoreError: The store is unavailable.
    """
    page = await _read(read, node, 0)
    async for item in _read_from(read, node, page):
        if page.is_gather:
            yield item
        else:  # The step returned a plain list instead of a gather.
            _pins = await fetch_payloads(item, payloads)  # The payloads stay in the cache while this reference exists.
            for element in from_json(inflate(item), list[Raw]):
                yield bytes(element)


async def fetch_payloads(item: bytes, payloads: Payloads) -> object:
    """Download the payloads of a result, if it has any. They stay cached while the returned pins are referenced."""
    if not has_references(item):
        return None
    return await payloads.retry_transfer(partial(payloads.fetch, item))


async def _read(read: ReadPage, node: int, position: int) -> ResultPage:
    page = await read(node, position)
    if page is None:
        raise TaskResultError("the flow's results have expired; submit the flow again")
    return page


async def _read_from(read: ReadPage, node: int, page: ResultPage) -> AsyncGenerator[bytes]:
    """Yield the values in the first page of a node's results, and then those in the following pages."""
    position = 0
    while True:
        for item in page.items:
            if isinstance(item, int):
                value = await read_value(read, item)
                error = None
                skipped = False
            else:
                value = bytes(item.value or b"null")
                error = error_of(item)
                skipped = item.skipped
            if page.returns_errors:
                yield to_json(Outcome(Raw(value), error, skipped))
            elif error is not None:
                current_secrets().add(error.secrets)
                raise TaskResultError(error.message)
            elif not (skipped and page.is_gather):
                yield value
        position += len(page.items)
        if position >= page.total:
            return
        page = await _read(read, node, position)


def error_of(result: TaskResult) -> ErrorInfo | None:
    """Return the error that explains why a step produced no value, or `None` if the step produced a value."""
    if result.state == "succeeded" and result.note is None:
        return None
    step = " ".join(filter(None, ("step", result.name, result.task_id)))
    if result.state == "succeeded":
        return ErrorInfo(type="TaskResultError", message=f"the value of {step} could not be stored: {result.note}")
    if result.code == "replaced":
        return ErrorInfo(
            type="TaskReplaced", message=f"{step} was replaced by a newer task (keep_latest or debounce_s)"
        )
    kind = "TaskCancelled" if result.state == "cancelled" else "TaskFailed"
    return result.error or ErrorInfo(type=kind, message=f"{step} finished with the state {result.state}")
