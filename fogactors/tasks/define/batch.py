"""Tasks that run in batches. Callers submit single items, and the function receives a list of them."""

from collections.abc import Callable, Sequence
from functools import cached_property
from inspect import Parameter
from types import UnionType
from typing import Any, Final, NamedTuple, Union, cast, get_args, get_origin

from msgspec import Raw, Struct, json

from fogactors.errors import TaskDefinitionError, TaskResultError
from fogactors.payloads.references import has_references
from fogactors.payloads.values import pinned
from fogactors.tasks.define.options import TaskOptions, is_number
from fogactors.tasks.define.retry import Classified, Retry, Skip, classify
from fogactors.tasks.define.task import Decoded, Mode, SubmitsTasks, TaskDef
from fogactors.util.durations import Duration, to_seconds
from fogactors.wire.signatures import Function

MAX_BATCH: Final = 10_000
DEFAULT_WITHIN_S: Final = 0.02
MAX_WITHIN_S: Final = 60.0
WHOLE_SUFFIX: Final = " (batch)"


class Batching(NamedTuple):
    """The maximum number of items in a batch, and the seconds for which its first item waits for the others."""

    size: int
    within_s: float

    @classmethod
    def parse(cls, size: object, within: Duration | None) -> Batching:
        """Validate the options `batch` and `within_s`. Raises `TaskDefinitionError`."""
        within_s = DEFAULT_WITHIN_S if within is None else to_seconds(within)
        if type(size) is not int or not 1 <= size <= MAX_BATCH:
            raise TaskDefinitionError(f"batch must be a whole number from 1 to {MAX_BATCH}, not {size!r}")
        if not (is_number(within_s) and 0 <= within_s <= MAX_WITHIN_S):
            raise TaskDefinitionError(f"within_s must be from 0 to {MAX_WITHIN_S:g} seconds, not {within!r}")
        return cls(size, within_s)


class ItemFunction(Function):
    """A batch function as its callers see it: each `list[T]` in its signature is a `T`."""

    __slots__ = ()

    def hint(self, annotation: Any) -> Any:
        hint = super().hint(annotation)
        if hint in (Any, list):
            return Any
        if hint is type(None):
            return hint
        if get_origin(hint) not in (list, Sequence):
            raise self.definition_error(
                f"with batch=, the function takes a list and returns a list or None, but an annotation is "
                f"{getattr(hint, '__name__', hint)}; to pass several values per item, use a tuple or a dataclass"
            )
        item = get_args(hint)[0]
        choices = get_args(item) if get_origin(item) in (Union, UnionType) else (item,)
        values = tuple(choice for choice in choices if not _is_exception(choice))
        return Union[values] if values else type(None)  # noqa: UP007


def _is_exception(hint: Any) -> bool:
    return isinstance(hint, type) and issubclass(hint, Exception)


class ItemResult(Struct, frozen=True, array_like=True):
    """The outcome of one item of a batch.

    Attributes:
        is_raised: Whether the failure is that of the whole call, so that another item may have caused it.
    """

    value: Raw = Raw(b"null")
    failure: Classified | None = None
    is_skipped: bool = False
    is_raised: bool = False


class _Items(Struct, frozen=True):
    items: list[Raw]


class _Raised(NamedTuple):
    error: Exception


def encode_items(arguments: list[Raw]) -> Raw:
    """Return the arguments of a `WholeBatch`, given those of its items."""
    return Raw(json.encode(_Items(arguments)))


decode_results: Final = json.Decoder(list[ItemResult]).decode
_decode_items: Final = json.Decoder(_Items).decode


class BatchTaskDef[T, R](TaskDef[[T], R]):
    """A task with the `batch` option. Submit one item at a time, or call the object directly with a list of items."""

    def __init__(
        self, function: Function, name: str, module: str, mode: Mode, settings: TaskOptions, batching: Batching
    ) -> None:
        super().__init__(function, name, module, mode, settings)
        defaults = [parameter.default for parameter in function.parameters.values()]
        if self.contexts or len(defaults) != 1 or defaults[0] is not Parameter.empty:
            raise function.definition_error(
                "with batch=, the function takes one list without a default, and any resources, but no Context; "
                "combine an item's values in a tuple or a dataclass"
            )
        self.batching = batching

    @cached_property
    def whole(self) -> WholeBatch:
        """The task that calls the function once for several items.

        :meta private:
        """
        return WholeBatch(self)

    def __call__(self, items: list[T], /, *args: Any, **kwargs: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Call the function directly, without a broker."""
        return cast("Callable[..., Any]", self.fn)(items, *args, **kwargs)


class WholeBatch(TaskDef[..., Any]):
    """One call of a batch function, as a task. Its result is a list of `ItemResult`."""

    def __init__(self, item: TaskDef[..., Any]) -> None:
        vars(self).update(vars(item))
        self.name = item.name + WHOLE_SUFFIX
        self.fn = self._call_async if item.mode == "async" else self._call
        self._item = item

    @cached_property
    def service(self) -> SubmitsTasks:
        return self._item.service

    @property
    def returns_flow(self) -> bool:
        return False

    def decode_args(self, raw: Raw | bytes) -> Decoded:
        values: list[Any] = []
        for arguments in _decode_items(raw).items:
            args, kwargs = self._item.decode_args(arguments)
            values.extend((*args, *kwargs.values()))
        return (values,), {}

    def mismatch(self, raw: Raw | bytes, *, is_fetched: bool = False) -> str | None:
        reasons = (self._item.mismatch(arguments, is_fetched=is_fetched) for arguments in _decode_items(raw).items)
        return next(filter(None, reasons), None)

    def _call(self, items: list[Any], /, **resources: Any) -> list[Any]:
        count = len(items)  # The function may change its list.
        try:
            return self._per_item(self._item.fn(items, **resources), count)
        except Exception as error:
            return _for_all(error, count)

    async def _call_async(self, items: list[Any], /, **resources: Any) -> list[Any]:
        count = len(items)
        try:
            return self._per_item(await self._item.fn(items, **resources), count)
        except Exception as error:
            return _for_all(error, count)

    def _per_item(self, returned: Any, count: int) -> list[Any]:
        if returned is None and self._item.returns in (Any, None, type(None)):
            return [None] * count
        if isinstance(returned, str | bytes | dict | set) or not hasattr(returned, "__len__"):
            raise TaskResultError(f"a batch function must return a list, not {type(cast('Any', returned)).__name__}")
        results = list(cast("Sequence[Any]", returned))
        if len(results) != count:
            raise TaskResultError(f"a batch function must return one result per item: {count}, not {len(results)}")
        return results

    def encode_result(self, value: object, *, inline: bool = False) -> Raw:
        results = [self._result_of(each, inline=inline) for each in cast("list[object]", value)]
        encoded = json.encode(results)
        return pinned(encoded) if has_references(encoded) else Raw(encoded)

    def _result_of(self, value: object, *, inline: bool) -> ItemResult:
        policy = self.settings.retry
        if isinstance(value, _Raised):
            return ItemResult(failure=classify(value.error, policy), is_raised=True)
        if isinstance(value, Skip):
            return ItemResult(is_skipped=True)
        if isinstance(value, Exception):
            return ItemResult(failure=classify(value, policy))
        try:
            return ItemResult(self._item.encode_result(value, inline=inline))
        except TaskResultError as error:
            text = f"the task ran, but its result cannot be stored: {error}"
            return ItemResult(failure=classify(TaskResultError(text), policy))


def _for_all(error: Exception, count: int) -> list[Any]:
    """Return the results of a call that has raised. A deliberate exception applies to every item."""
    return [error if isinstance(error, Retry | Skip) else _Raised(error)] * count
