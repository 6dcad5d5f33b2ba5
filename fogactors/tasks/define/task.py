"""A task definition, which encodes its arguments and decodes its result, and the calls that are made from it."""

import copy
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Coroutine,
    Generator,
    Iterable,
    Iterator,
    Mapping,
)
from functools import cache, cached_property
from types import UnionType
from typing import (
    TYPE_CHECKING,
    Any,
    Final,
    Literal,
    NoReturn,
    Protocol,
    Self,
    Union,
    Unpack,
    cast,
    get_args,
    get_origin,
)

from msgspec import Raw, Struct

from fogactors.errors import (
    StoreError,
    TaskArgumentError,
    TaskDefinitionError,
    TaskResultError,
    WireError,
)
from fogactors.payloads import values
from fogactors.payloads.references import has_references
from fogactors.tasks.define.context import AttemptContext, AttemptInfo, step_decoder
from fogactors.tasks.define.limit import Limit, LimitKey
from fogactors.tasks.define.options import SubmitOptions, TaskOptions, check_option_names, with_options
from fogactors.tasks.define.resources import Resource, Use, with_resources
from fogactors.tasks.define.unawaited import must_await
from fogactors.util.hints import CeleryMethod, import_advice
from fogactors.wire.binary import binary_paths
from fogactors.wire.calls import BAD_VALUE, from_json, is_json, reason
from fogactors.wire.secrets import Secrets
from fogactors.wire.signatures import Arguments, Decoder, Function, Parameter
lazy from fogactors.tasks.define.handle import Handle, TaskClient
lazy from fogactors.wire.messages import TaskMessage

Decoded = tuple[tuple[Any, ...], dict[str, Any]]
"""The positional and keyword arguments of a call."""
Mode = Literal["async", "thread", "process"]
"""The execution mode of a task: the event loop, a thread or a child process."""
MAX_ITEM_BYTES: Final = 1 << 18
_GENERATOR_TYPES: Final = (AsyncGenerator, AsyncIterator, AsyncIterable, Generator, Iterator, Iterable)


class RelayTarget(Protocol):
    """The interface through which a service performs the operations of a task in a child process."""

    name: str

    async def perform(self, operation: Any) -> object: ...


class SubmitsTasks(RelayTarget, Protocol):
    """The interface that a service must provide so that tasks and flows can be submitted to it."""

    async def submit(self, task: Any, /, *args: Any, **kwargs: Any) -> Handle[Any]: ...

    def outline(self, task: TaskDef[..., Any], returned: Work[Any]) -> object: ...

    def restore_flow[R](self, task: TaskDef[..., R], flow_id: str) -> Handle[R]: ...

    async def submit_each(self, task: Any, /, *args: Any, **kwargs: Any) -> dict[str, Handle[Any]]: ...


_ON_ERROR: Final = CeleryMethod("`chain(step).on_error(handler)`")


def _reject_pipe(left: object, right: object) -> NoReturn:
    raise TypeError("steps cannot be combined with `|`; use chain(a, b) to run them in sequence")


class TaskDef[**P, R]:
    """A function that can be submitted as a task. The `@task` and `@service.task` decorators create it.

    Use `submit` to run the task on a worker, or call the object directly to run the function in the current process::

        @shop.task(retry=3)
        async def charge(order: str) -> int:
            return 1250

        handle = await charge.submit("order-7")
        cents = await handle.result(timeout=30)

    A task is immutable, so `options` returns a copy. The type parameter `R` is the type of the result. For an `async`
    function, that is the type of the awaited value.

    Attributes:
        fn: The undecorated function.
        name: The name that identifies the task in messages.
        module: The module from which a child process imports the task.
        qualname: The qualified name of the function within its module.
        mode: Where the task runs: `async` (in the event loop), `thread` or `process`.
        settings: The validated options of the task.
    """

    find_service: Callable[[], SubmitsTasks] | None = None
    aliases: tuple[str, ...] = ()
    """The task's former names, oldest first."""
    limit: Limit | None = None
    """The limit defined by options such as `at_once`, `rate` and `per`, if any."""
    batching: tuple[int, float] | None = None
    """The options `batch` and `within_s`, if the task runs in batches."""
    soft_time_limit: float | None = None
    """The number of seconds after which `SoftTimeLimitExceeded` is raised in the task, if any."""
    cancel_grace_s = 3.0
    """The number of seconds that a cancelled task has to clean up before its child process is killed."""
    at_most_once = False
    """If true, an interrupted attempt fails permanently. This applies only to messages that have a `submission`."""
    contexts: Mapping[str, type[AttemptContext]] = {}
    """The class of each parameter that receives the attempt's context, by parameter name."""
    is_generator = False
    """Whether the function yields a stream of items. Its result is then `None`."""
    _args_shape: Any = dict
    """The type used to check that the JSON arguments are well-formed."""
    _returns_flow: Callable[[], bool] = staticmethod(lambda: False)
    """The function that computes `returns_flow`. The default is for subclasses that skip `__init__`."""
    _key_suffix = ""
    """The text that `for_node` appends to a key that is derived from the arguments."""

    if not TYPE_CHECKING:  # Type checkers must still report these names as unknown.
        delay = CeleryMethod("`service.blocking.submit({task}, ...)`, or `await {task}.submit(...)` in async code")
        apply_async = CeleryMethod("`service.blocking.submit({task}.options(...), ...)`")
        delay_on_commit = CeleryMethod("`outbox.submit({task}.call(...))`, with a `fogactors.contrib.django.Outbox`")
        s = CeleryMethod("`{task}.call(...)`, or `{task}.partial(...)` to receive the previous step's result")
        si = CeleryMethod("`{task}.call(...)`")
        on_error = _ON_ERROR
        __or__ = _reject_pipe

    def __init__(self, function: Function, name: str, module: str, mode: Mode, settings: TaskOptions) -> None:
        self.fn: Callable[P, Any] = function.fn
        self.name = name
        self.module = module
        self.qualname = function.name
        self.mode: Mode = mode
        self.settings = settings
        self.contexts = {name: type(default) for name, default in function.pop_injected(AttemptContext).items()}
        self._uses = function.pop_injected(Use)
        self._arguments = Arguments(function)
        self._result = Decoder(function, lambda: _result_type(function))
        self.is_generator = function.is_generator
        self._item = Decoder(function, lambda: _item_type(function))
        self._check_offload()
        self._returns_flow = cache(lambda: _may_return_work(function))
        # Like functools.update_wrapper, this lets help() and inspect.signature() describe the wrapped function.
        self.__name__: str = getattr(self.fn, "__name__", function.name)
        self.__doc__ = self.fn.__doc__
        self.__wrapped__ = self.fn

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R | Coroutine[Any, Any, R]:
        """Call the function directly, without a broker."""
        return self.fn(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<task {self.name} ({self.mode})>"

    @cached_property
    def service(self) -> SubmitsTasks:
        """The service to which `submit` publishes the task."""
        if self.find_service is None:
            raise TaskDefinitionError(f"task {self.name} does not belong to a service; define it with `@service.task`")
        return self.find_service()

    def key_for(self, raw: Raw) -> str | None:
        """Return the idempotency key for a call, or `None` if the call has no key.

        The key is either set explicitly or derived from the arguments. Raises `TaskArgumentError` if it cannot be
        derived.
        """
        if self.settings.unique is None or self.settings.idempotency_key is not None:
            return self.settings.idempotency_key
        try:
            return f"args:{self._arguments.fingerprint(values.inflate(raw))}{self._key_suffix}"
        except BAD_VALUE as error:
            raise TaskArgumentError(f"task {self.name}: unique='args': {reason(error)}") from error

    def time_limit_of(self, task: TaskMessage) -> float | None:
        """Return the time limit for a message in seconds, or `None` for the worker's default.

        :meta private:
        """
        return task.time_limit or self.settings.time_limit

    def for_node(self, node: str) -> Self:
        """Return a copy that runs on one node, and has separate keys. `submit_each` uses this method internally."""
        key = self.settings.idempotency_key
        if key:
            key = f"{key}@{node}"
        task_id = self.settings.id
        if task_id:
            task_id = f"{task_id}:{node}"
        derived = self.options(on=node, id=task_id, idempotency_key=key)
        derived._key_suffix = f"@{node}"
        return derived

    def call(self, *args: P.args, **kwargs: P.kwargs) -> TaskCall[R]:
        """Bind the task to a complete set of arguments, without submitting it.

        Pass the call to `Service.submit_many`, or use it as a member of a flow::

            handles = await shop.submit_many(charge.call(order) for order in orders)

        Args:
            *args: Positional arguments for the task function.
            **kwargs: Keyword arguments for the task function.

        Returns:
            The call, which holds the task, its options and the encoded arguments.

        Raises:
            TaskArgumentError: The arguments do not match the function's signature or cannot be encoded.
        """
        raw = self.encode_args(*args, **kwargs)
        if self.limit is not None:
            self.limit_key(raw)  # Report a missing field to the caller now, rather than in a dead letter later.
        return TaskCall(self, raw)

    def partial(self, /, **kwargs: Any) -> PartialCall[R]:
        """Bind some of the task's arguments to create a member of a flow.

        When the step runs, its first unbound parameter receives the result of the previous step. Here, `resize`
        receives the image that `fetch` returns::

            chain(fetch.call(url), resize.partial(width=64))

        Args:
            **kwargs: The arguments to bind, by parameter name.

        Returns:
            A step to pass to `chain` or `gather`.

        Raises:
            TaskArgumentError: The arguments do not match the function's signature or cannot be encoded.
        """
        try:
            args = values.shrink_and_pin(self._arguments.encode_partial(kwargs))
        except ValueError as error:
            raise TaskArgumentError(f"task {self.name}: {error}") from error
        unbound = tuple(name for name in self.parameters if name not in kwargs)
        return PartialCall(self, args, unbound)

    @must_await("service.blocking.submit(task, ...)")
    @step_decoder(lambda self, stored, _: self.restore_handle(from_json(stored, str), self.service))
    async def submit(self, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Submit the task to run on a worker of its service.

        This method waits for the broker to confirm the message, but not for the task to run. Use the handle to wait
        for the result::

            handle = await charge.submit("order-7")
            cents = await handle.result(timeout=30)

        To set a priority, a delay or an idempotency key for one submission, call `options` first.

        Args:
            *args: Positional arguments for the task function.
            **kwargs: Keyword arguments for the task function.

        Returns:
            A handle for getting the task's result, checking its status or cancelling it.

        Raises:
            TaskArgumentError: The arguments do not match the function's signature or cannot be encoded.
            TaskDefinitionError: The task's time limit or delay is too long.
            NoTierFits: The requested tier does not exist or is too small for the task.
            BusUnavailable: The broker is unreachable or did not confirm in time. The task may still have been queued.
                If it has an idempotency key, it is safe to submit it again.
            QueueFull: The broker rejected the task because its queue is full or unavailable.
            MessageTooLarge: The encoded task exceeds the message size limit.
            StoreUnavailable: The task has an idempotency key and the store is unavailable. Nothing was published.
            UsageError: The service is not connected.
        """
        return await self.service.submit(self, *args, **kwargs)

    @must_await("service.blocking.submit_each(task, ...)")
    @step_decoder(lambda self, stored, _: self.restore_handles(stored, self.service))
    async def submit_each(self, *args: P.args, **kwargs: P.kwargs) -> dict[str, Handle[R]]:
        """Submit the task once for each node that is running a worker of its service, and each site that may run it.

        If the task has a label or `needs`, only the nodes with that label and those devices receive it. The devices of
        an offline site are unknown, so it receives no task with `needs`::

            handles = await digest.submit_each("ada")
            for node, handle in handles.items():
                print(node, await handle.result(timeout=30))

        Each task waits for its node, even if the node stops. Set `deadline_s` to limit that wait. An idempotency key
        applies to each node separately.

        Args:
            *args: Positional arguments for the task function.
            **kwargs: Keyword arguments for the task function.

        Returns:
            One handle for each node, by node name. The dictionary is empty if there are no such nodes.

        Raises:
            TaskArgumentError: The arguments do not match the function's signature or cannot be encoded.
            TaskDefinitionError: The task belongs to the default service.
            StoreUnavailable: The nodes could not be listed. Nothing was published.
            PartiallySubmitted: Some tasks were not submitted. The error's `handles` attribute lists those that were.
            UsageError: The service is not connected.
        """
        return await self.service.submit_each(self, *args, **kwargs)

    def restore_handles(self, stored: bytes, submitter: TaskClient) -> dict[str, Handle[R]]:
        """Rebuild the stored result of `submit_each`. `Context.step` uses this method internally."""
        task_ids = from_json(stored, dict[str, str])
        return {node: self.restore_handle(task_id, submitter) for node, task_id in task_ids.items()}

    def restore_handle(self, task_id: str, submitter: TaskClient) -> Handle[R]:
        """Rebuild the handle of an earlier submission from its ID. `Context.step` uses this method internally."""
        if self.returns_flow:
            return self.service.restore_flow(self, task_id)
        return Handle(task_id, self, submitter, name=self.name)

    def options(self, **options: Unpack[SubmitOptions]) -> Self:
        """Return a copy of the task with different options.

        The original task is not changed. Use the copy for one submission, or keep it for several::

            await shrink.options(priority="high", delay_s=60).submit(path)

        Options that you omit keep their current values. Pass `None` to clear an option other than `priority`. Any
        number of seconds can also be given as a `timedelta`.

        Args:
            priority: `high`, `normal` or `low`.
            tier: The name of the resource tier that runs the task.
            on: The label that a worker must have to run the task, or the name of a node.
            cpu: The number of CPU cores to reserve for each attempt.
            memory_mb: The memory to reserve for each attempt, in MiB. In a child process, this is also a hard limit.
            time_limit: The maximum duration of each attempt, in seconds.
            retry: A `RetryPolicy`, or the maximum number of retries after the first attempt. Only the number of
                attempts applies, because the worker takes the delays and errors from the task's definition.
            deadline_s: The number of seconds after submission within which the first attempt must start. Otherwise,
                the task expires without running. The deadline includes the delay, so it must be longer than the delay.
            discard_expired: Whether a task that misses its deadline is discarded instead of becoming a dead letter.
            delay_s: The number of seconds between submission and the start of the task, up to one year. The task
                never starts earlier.
            not_before: The start time, as a timezone-aware `datetime`. It cannot be combined with `delay_s`.
            id: The task's ID, instead of a generated one. It has up to 200 letters, digits and `_ . : -`. Tasks with
                the same ID share one outcome for as long as its result is kept. Anyone who can guess the ID can read
                the result, so prefer a random UUID.
            idempotency_key: A string of up to 200 characters that prevents duplicates. Submitting the same task with
                the same key again returns the handle of the first submission instead of creating a new task.
                With different arguments, it raises `IdempotencyConflict`.
            unique: Set to `"args"` to prevent duplicates with equal arguments. An explicit `idempotency_key` takes
                precedence.
            unique_s: How long an idempotency key, or a unique task that has succeeded, prevents duplicates, in seconds
                since the first submission. Defaults to `[store] idempotency_ttl_s`.
            unique_until: Set to `"finished"` or `"started"` to allow a duplicate as soon as the unique task has
                finished or started.
            result_ttl: How long the result is kept after the task finishes, in seconds. Defaults to
                `[store] result_ttl_s`. The result may be evicted earlier if the store is low on memory.
            offload: Whether a busy edge site may send the task to the center, if it would finish sooner there. This has
                no effect elsewhere, on a member of a flow, or together with `on`.
            repeatable: Whether an edge site may run an offloaded task again if the central run is late or fails.

        Returns:
            A new task object with the same function and name.

        Raises:
            TaskDefinitionError: An option has an invalid value.
            TypeError: An option is unknown.
        """
        check_option_names("options()", options, SubmitOptions.__optional_keys__)
        derived = copy.copy(self)
        derived.settings = with_options(self.name, self.settings, **options)
        derived._check_offload()
        return derived

    def _check_offload(self) -> None:
        if self.is_generator and self.settings.offload:
            raise TaskDefinitionError(
                f"task {self.name}: a generator cannot have offload=True, because a site cannot read a central stream"
            )

    def validate(self) -> None:
        """Resolve the function's type annotations. Raises `TaskDefinitionError` if they are invalid.

        Resolution is deferred until the module has been imported or the task is first used, because an annotation may
        refer to a type that is defined later in the module.
        """
        self._arguments.validate()
        self._result.validate()
        if self.is_generator:
            self._item.validate()

    @property
    def parameters(self) -> Mapping[str, Parameter]:
        """The parameters that callers supply, by name. Injected contexts and resources are excluded."""
        self._arguments.validate()
        return self._arguments.parameters

    @property
    def resources(self) -> dict[str, Resource[Any]]:
        """The resources that the task uses, by parameter name."""
        return {name: use.resource for name, use in self._uses.items()}

    @property
    def returns(self) -> Any:
        """The type of the task's result. If the function returns a `Flow[R]` or a `TaskCall[R]`, this is `R`."""
        return self._result.validate()

    @cached_property
    def binary(self) -> tuple[str, ...]:
        """The paths of the `bytes` values in the task's arguments and result, which the console shows as sizes."""
        return binary_paths(self._arguments, self._result)

    @property
    def returns_flow(self) -> bool:
        """Whether the return annotation allows a flow or a call."""
        self._result.validate()
        return self._returns_flow()

    def encode_args(self, *args: P.args, **kwargs: P.kwargs) -> Raw:
        """Encode a call's arguments as a JSON object keyed by parameter name.

        Raises `TaskArgumentError` if the arguments are invalid.
        """
        try:
            has_key = self.settings.idempotency_key is not None
            return values.encode_arguments(self._arguments, args, kwargs, sorts_sets=has_key)
        except ValueError as error:
            raise TaskArgumentError(f"task {self.name}: {error}") from error

    def decode_args(self, raw: Raw | bytes) -> Decoded:
        """Decode JSON arguments into `(args, kwargs)`, using the task function's type annotations.

        Raises `TaskArgumentError` if the arguments do not match the annotations.
        """
        try:
            return values.decode_arguments(self._arguments, raw)
        except ValueError as error:
            text = Secrets(self.name, raw).hide_values(str(error))  # A user's validator may quote a value.
            raise TaskArgumentError(f"task {self.name}: {text}") from error

    def mismatch(self, raw: Raw | bytes, *, is_fetched: bool = False) -> str | None:
        """Return why the arguments do not match this version of the task's signature, or `None` if they match.

        A different version of the task may accept mismatched arguments. This method also returns `None` for malformed
        arguments, because those are reported when the task runs.
        """
        if not is_fetched and has_references(raw):  # The attempt checks these arguments after their download.
            return None
        try:
            self.decode_args(raw)
        except TaskArgumentError as error:
            return str(error) if is_json(raw, self._args_shape) else None
        except BaseException:  # A user-defined validator failed or exited. The error is reported when the task runs.
            return None
        return None

    def limit_key(self, raw: Raw) -> LimitKey:
        """Return the key under which a call counts toward its limit. Raises `TaskArgumentError`."""
        if self.limit is None or not self.limit.per:
            return LimitKey()
        try:
            return self.limit.key(self._arguments.by_name(values.inflate(raw)))
        except Exception as error:  # Reading a property of an argument may raise any exception.
            option = f"{self.limit.key_option}={self.limit.per!r}"
            raise TaskArgumentError(f"task {self.name}: {option}: {reason(error)}") from error

    def bind(self, task: TaskMessage) -> Decoded:
        """Return the `(args, kwargs)` for one attempt, including the injected context and resources.

        Raises `TaskArgumentError` if the arguments cannot be decoded.
        """
        args, kwargs = self.decode_args(task.args)
        if self.contexts:
            kwargs.update(self._context_arguments(AttemptInfo.of(task), None))
        if self._uses:
            kwargs.update(with_resources(self._uses))
        return args, kwargs

    def fill(
        self, raw: Raw | bytes, about: AttemptInfo, on_progress: Callable[[float, str], None] | None = None
    ) -> Decoded:
        """Return `(args, kwargs)` like `bind`, but omit resources, because a child process opens its own."""
        args, kwargs = self.decode_args(raw)
        if self.contexts:
            kwargs.update(self._context_arguments(about, on_progress))
        return args, kwargs

    def _context_arguments(
        self, about: AttemptInfo, on_progress: Callable[[float, str], None] | None
    ) -> dict[str, Any]:
        context_class = next(iter(self.contexts.values()))
        context = context_class.of(about, self.name)
        context.on_progress = on_progress
        return dict.fromkeys(self.contexts, context)

    def outline(self, returned: object) -> object:
        """Convert a returned flow or call to an `Outline` or, if it is empty, its result. Keep any other value."""
        if not isinstance(returned, Work):
            return returned
        return self.service.outline(self, cast("Work[Any]", returned))

    def encode_result(self, value: object, *, inline: bool = False) -> Raw:
        """Encode a result as JSON. Raises `TaskResultError` if the result cannot be encoded and then decoded again.

        A large value is moved to the payload cache, unless `inline` is true.
        """
        try:
            if inline:
                return Raw(self._result.encode_result(value))
            return Raw(values.encode_result(self._result, value))
        except StoreError:
            raise
        except Exception as error:  # Encoding may call the value's methods, which can raise any exception.
            raise TaskResultError(reason(error)) from error

    def decode_result(self, raw: Raw | bytes) -> R:
        """Decode a result according to the return annotation. Raises `WireError` if the result does not match it."""
        try:
            return cast("R", values.decode_with(self._result, raw))
        except BAD_VALUE as error:
            raise WireError(f"task {self.name}: the result does not match the return annotation: {error}") from error

    def encode_item(self, value: object) -> bytes:
        """Encode an item of a generator as JSON. Raises `TaskResultError`.

        :meta private:
        """
        try:
            item = self._item.encode_result(value)
        except Exception as error:  # Encoding may call the value's methods, which can raise any exception.
            raise TaskResultError(f"a yielded item cannot be stored: {reason(error)}") from error
        if len(item) > MAX_ITEM_BYTES or has_references(item):
            raise TaskResultError(
                f"an item must not contain files or exceed {MAX_ITEM_BYTES >> 10} KiB; yield its location instead"
            )
        return item

    @property
    def yields(self) -> Any:
        """The type of the items of a generator.

        :meta private:
        """
        return self._item.validate() if self.is_generator else Any


class Work[R]:
    """A task call or a flow. If a step returns `Work`, that work replaces the step and provides the step's result."""

    __slots__ = ()

    if not TYPE_CHECKING:
        on_error = _ON_ERROR
        __or__ = _reject_pipe


class Outline(Struct, frozen=True):
    """The `Work` that a task has returned, as the JSON of each `FlowNode`. See `fogactors.features.flows.returned`."""

    nodes: list[bytes]


def contains_handle(hint: Any) -> bool:
    """Return whether an annotation contains `Handle`. A handle is encoded as its ID, and cannot be decoded."""
    kind = get_origin(hint) or hint
    if isinstance(kind, type) and kind is not str and issubclass(kind, str):
        return issubclass(kind, Handle)
    return any(map(contains_handle, get_args(hint)))


def _item_type(function: Function) -> Any:
    if not function.is_generator:
        return Any
    hint = function.hint(function.returns)
    if hint is not Any and (get_origin(hint) or hint) not in _GENERATOR_TYPES:
        kind = "AsyncIterator" if function.is_async else "Iterator"
        raise function.definition_error(f"the function is a generator, so annotate it as {kind}[<the type of an item>]")
    return function.typed("an item", next(iter(get_args(hint)), Any))


def _result_type(function: Function) -> Any:
    if function.is_generator:
        return type(None)
    hint = _unwrap_work(function.hint(function.returns))
    if contains_handle(hint):
        return Any
    return function.typed("the result", hint)


def _may_return_work(function: Function) -> bool:
    hint = function.hint(function.returns)
    return _unwrap_work(hint) is not hint


def _unwrap_work(hint: Any) -> Any:
    """Replace each `Work[R]` in a return annotation with `R`. Return the same object if there is none."""
    origin = get_origin(hint) or hint
    args = get_args(hint)
    if isinstance(origin, type) and issubclass(origin, Work):
        return _unwrap_work(args[0]) if args else Any
    if origin not in (Union, UnionType):
        return hint
    choices = tuple(map(_unwrap_work, args))
    if choices == args:
        return hint
    if Any in choices:
        return Any
    return Union[choices]  # noqa: UP007


class TaskCall[R](Work[R]):
    """A task call that has not been submitted yet. It holds the task, its options and the JSON-encoded arguments."""

    __slots__ = ("args", "task")

    def __init__(self, task: TaskDef[..., R], args: Raw) -> None:
        self.task = task
        self.args = args

    def __repr__(self) -> str:
        return f"<call of {self.task.name}>"

    def restore_handle(self, task_id: str, submitter: TaskClient) -> Handle[R]:
        """Rebuild the handle of an earlier submission from its ID. `Context.step` uses this method internally."""
        return self.task.restore_handle(task_id, submitter)


def call_of(task: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> TaskCall[Any]:
    """Convert the arguments of `submit` to a call. Raises `TaskDefinitionError` and `TaskArgumentError`."""
    if isinstance(task, TaskDef):
        return cast("TaskDef[..., Any]", task).call(*args, **kwargs)
    if not isinstance(task, TaskCall):
        if callable(task):
            fix = "decorate the function with @task"
        elif isinstance(task, str):
            fix = import_advice(task, "submit({}, ...)")
            fix += "; if this is the task's return value, use submit(task, *args), without calling it"
        else:
            fix = "use submit(task, *args), without calling it"
        raise TaskDefinitionError(f"submit takes a task as its first argument, not {task!r:.80}; {fix}")
    if args or kwargs:
        raise TaskDefinitionError(f"{task!r} already has its arguments; pass only the call to submit")
    return cast("TaskCall[Any]", task)


def call_advice(value: object) -> str:
    """Return what to write instead of a value that was passed where a `task.call(...)` is required."""
    if isinstance(value, str):
        return import_advice(value, "{}.call(...)")
    name = value.__name__ if isinstance(value, TaskDef) else "task"
    return f"write `{name}.call(...)`"


class PartialCall[R](Struct, frozen=True):
    """A task with some of its arguments bound and encoded as JSON. `open` lists the unbound parameters."""

    task: TaskDef[..., R]
    args: Raw
    open: tuple[str, ...]

    if not TYPE_CHECKING:
        on_error = _ON_ERROR
        __or__ = _reject_pipe

    def __repr__(self) -> str:
        return f"<partial call of {self.task.name}>"


class AsyncTaskDef[**P, R](TaskDef[P, R]):
    """A task whose function is `async`."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:
        return self.fn(*args, **kwargs)


class SyncTaskDef[**P, R](TaskDef[P, R]):
    """A task whose function is synchronous, so it runs in a thread or in a child process."""

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        return self.fn(*args, **kwargs)
