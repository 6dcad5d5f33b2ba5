"""Inspect the signatures of user functions, and encode and decode their arguments and results.

Tasks, events, RPC and task queues all use this module, so they treat a `partial` or a bound method the same way.
"""

import inspect
import re
import sys
import typing
from annotationlib import Format
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import PurePath
from types import SimpleNamespace, UnionType
from typing import Any, Final, NamedTuple, TypeVar, Union, cast

import msgspec
from msgspec import UNSET, Raw, Struct, defstruct

from fogactors.errors import ConfigError, StoreError, TaskDefinitionError
from fogactors.wire.advice import orm_advice, parameter_advice
from fogactors.wire.aliases import expand_aliases
from fogactors.wire.arrays import is_array
from fogactors.wire.calls import BAD_VALUE, JSON_TYPES, fingerprint, is_file, reason, with_sorted_sets
from fogactors.wire.models import is_pydantic
from fogactors.wire.notes import UNSET_KEY
from fogactors.wire.roundtrip import ValueChanged, is_equal
from fogactors.wire.values import Codec, codec_for, encode_untyped

_UNION_ADVICE: Final = (
    "the members of the union cannot be distinguished in JSON; make each member a tagged struct, as in "
    "`class Card(msgspec.Struct, tag=True)`, or a pydantic model with a field such as `kind: Literal['card'] = 'card'`"
)


def read_signature(fn: Callable[..., Any], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return `inspect.signature(fn)`, even if an annotation uses a name that is not defined yet (PEP 649)."""
    return inspect.signature(fn, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


class Function:
    """A callable together with its parameter and return types.

    Functions, bound methods, `functools.partial` objects and objects with `__call__` are supported, with or without
    decorators. Parameters that a `partial` has already bound are excluded.

    Args:
        fn: The callable.
        subject: The prefix for error messages, such as `task app.shrink`. Defaults to the function's name.
        error: The exception class to raise for an invalid definition.
        may_yield: Whether the callable may be a generator function.

    Attributes:
        name: The function's qualified name, for error messages.
        is_async: Whether the function runs in the event loop instead of a thread. A synchronous function may return a
            coroutine, for example if it is a lambda that wraps an async function. That coroutine is awaited in the
            event loop.
        is_generator: Whether the function is a generator, synchronous or not.
        parameters: The parameters by name.
        allows_files: Whether `typed` accepts `File`. Set it to `False` if values are sent without their payloads.

    Raises:
        ConfigError: `fn` is not callable or must not be a generator. The `error` argument sets the exception class.
    """

    __slots__ = (
        "_error",
        "_globals",
        "_type_params",
        "allows_files",
        "fn",
        "is_async",
        "is_generator",
        "name",
        "parameters",
        "returns",
        "subject",
    )

    def __init__(
        self,
        fn: Callable[..., Any],
        subject: str = "",
        error: type[ConfigError] = ConfigError,
        *,
        may_yield: bool = False,
    ) -> None:
        filled: set[str] = set()
        called: Any = fn
        while isinstance(called, partial):
            filled |= cast("partial[Any]", called).keywords.keys()
            called = cast("partial[Any]", called).func
        if not inspect.isroutine(called) and not isinstance(called, type):
            called = getattr(called, "__call__", called)  # noqa: B004 - an object that is callable

        self.fn = fn
        self.name: str = getattr(called, "__qualname__", repr(called))
        self.subject = subject or self.name
        self.is_async = inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called)
        self.is_generator = inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called)
        self.allows_files = True
        self._error = error

        if self.is_generator and not may_yield:
            raise self.definition_error("generator functions are not supported; return the values as a list")
        try:
            signature = read_signature(fn)
        except (TypeError, ValueError) as problem:
            raise self.definition_error(str(problem)) from problem
        self.parameters: Mapping[str, inspect.Parameter] = {
            name: parameter for name, parameter in signature.parameters.items() if name not in filled
        }
        self.returns = signature.return_annotation

        inner = inspect.unwrap(called)
        module = sys.modules.get(getattr(inner, "__module__", None) or "")
        self._globals: dict[str, Any] = getattr(inner, "__globals__", None) or vars(module or object)
        self._type_params: tuple[Any, ...] = getattr(inner, "__type_params__", ())

    def pop_injected[T](self, kind: type[T]) -> dict[str, T]:
        """Remove each parameter whose default is an instance of `kind`, and return the defaults by parameter name."""
        taken = {
            name: parameter.default
            for name, parameter in self.parameters.items()
            if isinstance(parameter.default, kind)
        }
        self.parameters = {name: parameter for name, parameter in self.parameters.items() if name not in taken}
        return taken

    def check_injection(self) -> None:
        """Raise `ConfigError` if a parameter that `pop_injected` has not removed expects an injected value."""
        for name, parameter in self.parameters.items():
            hint = Any
            with suppress(NameError, AttributeError, SyntaxError, TypeError):  # `Deferred.get` reports these.
                hint = self.hint(parameter.annotation)
            advice = parameter_advice(name, hint, parameter.default, is_task=self._error is TaskDefinitionError)
            if advice is not None:
                raise self.definition_error(f"parameter {name!r}: {advice}")

    def definition_error(self, detail: str) -> ConfigError:
        """Create an exception that reports a problem with the function's definition."""
        return self._error(f"{self.subject}: {detail}")

    def hint(self, annotation: Any) -> Any:
        """Resolve one of this function's annotations to a type. A missing annotation resolves to `Any`.

        Raises:
            NameError: The annotation uses a name that the function's module has not defined yet.
        """
        if annotation is inspect.Parameter.empty:
            return Any
        holder = SimpleNamespace(__annotations__={"it": annotation}, __type_params__=self._type_params)
        return expand_aliases(typing.get_type_hints(holder, self._globals, include_extras=True)["it"])

    def typed(self, what: str, hint: Any) -> Any:
        """Validate a type hint and return the target type for decoding.

        Args:
            what: A description of the annotated value, for error messages.
            hint: The type hint.

        Raises:
            ConfigError: The type is not JSON serializable.
            NameError: The type refers to an undefined name.
        """
        if hint in (object, typing.NoReturn, typing.Never) or isinstance(hint, TypeVar):
            return Any
        try:
            foreign = _unsupported_type(codec_for(hint), self.allows_files)
        except (TypeError, ValueError) as error:
            is_ambiguous = re.search("more than one (dataclass|TypedDict|dict-like)|must be tagged", str(error))
            raise self.definition_error(f"{what}: {_UNION_ADVICE if is_ambiguous else reason(error)}") from error
        except RecursionError as error:
            raise self.definition_error(
                f"{what}: recursive type aliases are not supported; use a recursive dataclass, or Any"
            ) from error
        if foreign is not None and is_file(foreign):
            raise self.definition_error(
                f"{what}: an actor's state cannot hold a File; save the file elsewhere, and store its location"
            )
        if foreign is not None:
            advice = orm_advice(foreign) or JSON_TYPES
            raise self.definition_error(f"{what}: {foreign.__qualname__} is not JSON serializable; {advice}")
        return hint

    def data_decoder(self, envelope: type[Any], data_type: Any = None) -> Decoder:
        """Return a decoder for the data in the `Event` or `QueueTask` that the function receives.

        Args:
            envelope: `Event` or `QueueTask`.
            data_type: The payload type. Defaults to `X` if the parameter is annotated as `envelope[X]`.

        Raises:
            ConfigError: The function does not take exactly one `envelope` argument, or the payload type is not JSON
                serializable.
        """
        self.check_injection()
        kind = envelope.__name__
        try:
            inspect.Signature(list(self.parameters.values())).bind(None)
        except TypeError as error:
            raise self.definition_error(f"the function must take one argument of type {kind}: {error}") from error

        def data_type_of() -> Any:
            if data_type is not None:
                return self.typed(f"the data of its {kind}", data_type)
            parameter = next(iter(self.parameters.values()))
            hint = self.hint(parameter.annotation)
            is_union = typing.get_origin(hint) in (Union, UnionType)
            variants = typing.get_args(hint) if is_union else (hint,)
            for variant in variants:
                if typing.get_origin(variant) is envelope:
                    return self.typed(f"the data of its {kind}", typing.get_args(variant)[0])
            if hint is not Any and isinstance(hint, type) and hint not in envelope.__mro__:
                name = cast("type[Any]", hint).__name__
                raise self.definition_error(
                    f"parameter {parameter.name!r} receives {kind}, not {name}; annotate it as {kind}[{name}]"
                )
            return Any

        return Decoder(self, data_type_of)


class Deferred[T]:
    """A value that is built from a function's annotations, on first use if they contain a forward reference."""

    __slots__ = ("_build", "_function", "_value")

    def __init__(self, function: Function, build: Callable[[], T]) -> None:
        self._function = function
        self._build = build
        self._value: T | None = None
        with suppress(NameError):
            self._value = build()

    def get(self) -> T:
        """Return the value. Raises `ConfigError` if an annotation is undefined or not JSON serializable."""
        if self._value is None:
            try:
                self._value = self._build()
            except NameError as error:
                raise self._function.definition_error(
                    f"an annotation refers to {error.name!r}, which is not defined in the module at runtime; "
                    "import it outside of `if TYPE_CHECKING`"
                ) from error
            except (AttributeError, SyntaxError, TypeError) as error:
                raise self._function.definition_error(
                    f"the function's annotations cannot be evaluated: {reason(error)}"
                ) from error
        return self._value


class Decoder(Deferred[Codec]):
    """The codec for one of a function's annotations, such as that of its result."""

    __slots__ = ()

    def __init__(self, function: Function, type_of: Callable[[], Any]) -> None:
        super().__init__(function, lambda: codec_for(type_of()))

    def validate(self) -> Any:
        """Check the annotation, and return it. Raises `ConfigError` in the same cases as `get`."""
        return self.get().annotation

    def encode_result(self, value: Any) -> bytes:
        """Encode a function's return value. If the function has no return annotation, the reader chooses its type.

        Raises:
            BAD_VALUE: The value is not JSON serializable, does not match the annotation, or would change when decoded.
            StoreFull: The value has a file, and the cache has no space for it.
        """
        codec = self.get()
        if codec.annotation is Any:
            return encode_untyped(value)
        try:
            return codec.encode("result", value)
        except ValueChanged, TypeError, RecursionError, StoreError:
            raise
        except Exception as error:  # A user's validator may raise any error.
            raise ValueError(f"the result does not match the return annotation: {reason(error)}") from error


class Parameter(NamedTuple):
    """A caller-supplied parameter and the type used to decode its value."""

    type: Any
    is_required: bool


Encode = Callable[[Codec, str, Any], bytes]
"""A function that encodes one argument, given its codec, its name and its value."""
Decode = Callable[[Codec, Raw], Any]
"""A function that decodes one argument."""


class Arguments:
    """A codec that type-checks a function's arguments and converts them to and from a JSON object keyed by name.

    Omitted arguments are not encoded, so the process that runs the function applies its own defaults.

    Attributes:
        parameters: The parameters by name. Available after `validate` is called.

    Raises:
        ConfigError: The function takes `*args` or `**kwargs`, or a parameter's type is not JSON serializable.
    """

    __slots__ = ("_binder", "_codecs", "_defaults", "_function", "_positional", "_required", "parameters")

    def __init__(self, function: Function) -> None:
        parameters = function.parameters.values()
        for param in parameters:
            if param.kind in (param.VAR_POSITIONAL, param.VAR_KEYWORD):
                raise function.definition_error(
                    f"variadic parameter {param} is not supported; declare each parameter explicitly, or use "
                    "functools.wraps if this function is a decorator's wrapper"
                )
        self._function = function
        self._positional = tuple(param.name for param in parameters if param.kind is param.POSITIONAL_ONLY)
        self._defaults = {param.name: param.default for param in parameters if param.default is not param.empty}
        self._required = {param.name for param in parameters} - self._defaults.keys()
        self._codecs: dict[str, Codec] = {}
        self.parameters: Mapping[str, Parameter] = {}
        self._binder = Deferred(function, self._build)

    def validate(self) -> None:
        """Resolve the parameter types immediately. Raises `ConfigError` in the same cases as `Deferred.get`."""
        self._binder.get()

    def encode(
        self, args: tuple[Any, ...], kwargs: dict[str, Any], *, sorts_sets: bool = False, encode: Encode = Codec.encode
    ) -> Raw:
        """Encode the arguments of one call. Raises `ValueError` with a one-line message if they are invalid.

        Set `sorts_sets` for a call with an idempotency key, because the order of a set differs between processes.
        """
        binder = self._binder.get()
        try:
            bound = msgspec.structs.asdict(binder(*args, **kwargs))
            return self.encode_partial(with_sorted_sets(bound) if sorts_sets else bound, encode)
        except (TypeError, RecursionError) as error:
            raise ValueError(reason(error)) from error

    def encode_partial(self, kwargs: dict[str, Any], encode: Encode = Codec.encode) -> Raw:
        """Encode a subset of a call's arguments. Raises `ValueError` if they are invalid."""
        self.validate()
        members: dict[str, Raw] = {}
        for name, value in kwargs.items():
            codec = self._codec_of(name)
            if value is UNSET and name not in self._required:
                continue
            try:
                members[name] = Raw(encode(codec, name, value))
            except BAD_VALUE as error:
                raise ValueError(_explain(name, error)) from error
        return Raw(msgspec.json.encode(members))

    def decode(self, raw: Raw | bytes, decode: Decode = Codec.decode) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Decode the positional and keyword arguments of a call.

        Raises:
            ValueError: The arguments are invalid, or have a field that their types lack, at any depth.
        """
        self.validate()
        try:
            members = _decode_members(raw)
        except msgspec.ValidationError:
            raise
        except BAD_VALUE as error:
            raise ValueError(f"the arguments are not JSON: {reason(error)}") from error
        members.pop(UNSET_KEY, None)  # An `RPCClient` may send a model in place of the arguments.

        values: dict[str, Any] = {}
        for name, member in members.items():
            codec = self._codec_of(name)
            try:
                values[name] = decode(codec, member)
            except BAD_VALUE as error:
                raise ValueError(_explain(name, error)) from error
        if not self._required <= values.keys():
            missing = next(name for name in self.parameters if name in self._required and name not in values)
            raise ValueError(f"missing argument `{missing}`")
        if not self._positional:
            return (), values
        args = tuple(values.pop(name, self._defaults.get(name)) for name in self._positional)
        return args, values

    def by_name(self, raw: Raw | bytes) -> dict[str, Any]:
        """Return the value of every parameter, including defaults. Raises `ValueError` for invalid arguments."""
        args, kwargs = self.decode(raw)
        return self._defaults | dict(zip(self._positional, args, strict=True)) | kwargs

    def fingerprint(self, raw: Raw | bytes) -> str:
        """Return a hash of a call's arguments. Calls with equal arguments have the same hash.

        Raises:
            BAD_VALUE: The arguments are invalid.
        """
        # Defaults are excluded because they may not be JSON serializable.
        values = self.by_name(raw).items()
        defaults = self._defaults
        return fingerprint({name: value for name, value in values if not is_equal(value, defaults.get(name, UNSET))})

    def _codec_of(self, name: str) -> Codec:
        if name not in self._codecs:
            raise ValueError(f"unknown argument `{name:.100}`")
        return self._codecs[name]

    def _build(self) -> type[Struct]:
        """Choose the codecs, and return a struct whose constructor binds arguments faster than `Signature.bind`."""
        function = self._function
        function.check_injection()
        parameters = function.parameters.values()
        types: dict[str, Any] = {}
        for param in parameters:
            types[param.name] = function.typed(f"parameter {param.name!r}", function.hint(param.annotation))
        self._codecs = {name: codec_for(kind) for name, kind in types.items()}
        self.parameters = {name: Parameter(kind, name in self._required) for name, kind in types.items()}

        fields = {name: (name, Any) if name in self._required else (name, Any, UNSET) for name in types}
        named_only = [fields.pop(param.name) for param in parameters if param.kind is param.KEYWORD_ONLY]
        base = defstruct("NamedOnly", named_only, kw_only=True)
        return defstruct("Arguments", list(fields.values()), bases=(base,))


_decode_members: Final = msgspec.json.Decoder(dict[str, Raw]).decode
_AT_PATH: Final = re.compile(r"(?P<reason>.*) - at (?:`?key`? in )?`\$\.?(?P<path>[^`]*)`", re.DOTALL)


def _explain(name: str, error: Exception) -> str:
    """Describe the error of one argument."""
    text = reason(error)
    if isinstance(error, ValueChanged) and text.startswith((f"{name}:", f"{name}[")):
        return text
    if isinstance(error, UnicodeDecodeError):
        return f"the arguments are not JSON: {text}"
    match = _AT_PATH.fullmatch(text)
    if match is None:
        return f"argument {name!r}: {text}"
    where = f" at {match['path']}" if match["path"] else ""
    return f"argument {name!r}{where}: {match['reason']}"


def _unsupported_type(codec: Codec, allows_files: bool) -> type[Any] | None:
    """Return the first type in an annotation that is not JSON serializable."""
    if not allows_files:
        for part in codec.parts:
            if isinstance(part, type) and is_file(cast("type[Any]", part)):
                return cast("type[Any]", part)
    if codec.uses_pydantic:
        return None
    for kind in _custom_types(msgspec.inspect.type_info(codec.annotation), set()):
        if not (is_array(kind) or issubclass(kind, (str, PurePath)) or is_pydantic(kind) or is_file(kind)):
            return kind
    return None


def _custom_types(node: object, seen: set[int]) -> Iterator[type[Any]]:
    """Yield the classes in a msgspec type description that msgspec does not support natively."""
    if isinstance(node, msgspec.inspect.CustomType):
        yield cast("type[Any]", node.cls)
    elif isinstance(node, tuple):
        for part in cast("tuple[object, ...]", node):
            yield from _custom_types(part, seen)
    elif isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field) and id(node) not in seen:
        seen.add(id(node))  # Struct types can be recursive.
        yield from _custom_types(msgspec.structs.astuple(node), seen)
