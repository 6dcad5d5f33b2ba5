"""`@task`, the registry, and the encoding of arguments and results."""

from __future__ import annotations

import dataclasses
import datetime as dt
import functools
import inspect
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import msgspec
import pydantic
import pytest
from msgspec.structs import replace

import fogactors
from fogactors import chain
from fogactors.errors import (
    ConfigError,
    FlowDefinitionError,
    TaskArgumentError,
    TaskDefinitionError,
    TaskResultError,
    UnknownTask,
    WireError,
)
from fogactors.tasks.define.options import TaskOptions
from fogactors.tasks.define.registry import Registry, default_registry
from fogactors.tasks.define.retry import RetryPolicy
from fogactors.tasks.define.task import TaskDef, call_of
from fogactors.wire.messages import UNSET_LABEL
from tests.support.errors import Mentions, raises

task = functools.partial(fogactors.task, registry=Registry())


def define(fn: Callable[..., Any], **settings: Any) -> TaskDef[..., Any]:
    return fogactors.task(registry=Registry(), **settings)(fn)


@dataclasses.dataclass
class Box:
    width: int
    inner: Box | None = None


@task(name="resize", priority="high", cpu=2.0, memory_mb=256, time_limit=30, retry=3, deadline_s=60)
async def resize(source: Path, width: int = 640, *, keep: bool = False) -> Path:
    """Make it smaller."""
    return source.with_suffix(f".{width}{keep}")


@task()
def add(a: int, b: int = 2) -> int:
    return a + b


@task()
def total(later: Later) -> int:
    return later.n


@task()
def first(a: int, b: int = 5, /, c: int = 6) -> list[int]:
    return [a, b, c]


class Later(msgspec.Struct):
    n: int


def call(definition: TaskDef[..., Any], *args: Any, **kwargs: Any) -> Any:
    """Encode and decode the arguments, then call the function, as an executor does."""
    given, named = definition.decode_args(definition.encode_args(*args, **kwargs))
    return definition.decode_result(definition.encode_result(definition.fn(*given, **named)))


# -- definition


def test_task_can_be_called_like_its_function() -> None:
    assert add(1) == 3
    assert resize.__doc__ == "Make it smaller."
    assert str(inspect.signature(add)) == "(a: 'int', b: 'int' = 2) -> 'int'"


@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_async_task_can_be_awaited() -> None:
    assert await resize(Path("a.png"), keep=True) == Path("a.640True")


def test_decorator_stores_settings() -> None:
    assert (resize.name, resize.mode, resize.module) == ("resize", "async", __name__)
    declared = TaskOptions(
        priority="high", cpu=2.0, memory_mb=256, time_limit=30, deadline_s=60, retry=RetryPolicy(attempts=4)
    )
    assert resize.settings == replace(declared, unset=UNSET_LABEL)


def test_settings_have_defaults() -> None:
    @fogactors.task
    def plain() -> None: ...

    assert plain.name == f"{__name__}.test_settings_have_defaults.<locals>.plain"
    assert default_registry.get(plain.name) is plain
    assert (plain.mode, plain.settings.priority, plain.settings.tier) == ("thread", "normal", None)
    assert (plain.settings.time_limit, plain.settings.deadline_s, plain.settings.retry) == (None, None, RetryPolicy())


def module_level(n: int) -> int:
    return n


@pytest.mark.parametrize(
    ("settings", "mode", "cpu"),
    [
        ({"process": True}, "process", None),
        ({"process": True, "cpu": 2}, "process", 2),
        ({"cpu": 1.0}, "thread", 1.0),
        ({"cpu": 1}, "thread", 1),
    ],
    ids=str,
)
def test_cpu_option_does_not_decide_the_mode(settings: dict[str, Any], mode: str, cpu: float | None) -> None:
    definition = define(module_level, **settings)
    assert (definition.mode, definition.settings.cpu) == (mode, cpu)


@pytest.mark.parametrize(
    "wrong",
    [
        {"priority": "urgent"},
        {"cpu": 0},
        {"cpu": "2"},
        {"cpu": True},
        {"memory_mb": -1},
        {"memory_mb": "4G"},
        {"memory_mb": 1.5 * 1024},
        {"time_limit": dt.timedelta(0)},
        {"time_limit": 0},
        {"deadline_s": float("inf")},
        {"delay_s": -1},
        {"delay_s": 1e12},
        {"deadline_s": 1e12},
        {"not_before": dt.datetime(2030, 1, 1)},
        {"retry": -1},
    ],
    ids=str,
)
def test_invalid_setting_error_names_task_and_setting(wrong: dict[str, Any]) -> None:
    setting = "attempts" if "retry" in wrong else next(iter(wrong))
    with raises(TaskDefinitionError, "resize", setting):
        resize.options(**wrong)


@pytest.mark.parametrize("option", ["retries", "idempotency_key"])
def test_decorator_rejects_unknown_and_submit_only_options(option: str) -> None:
    with pytest.raises(TypeError, match=option):
        define(module_level, **{option: "1"})


@pytest.mark.parametrize("options", [{"retries": 1}, {"name": "other"}], ids=str)
def test_options_method_rejects_unknown_and_definition_only_options(options: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match=next(iter(options))):
        resize.options(**options)


def test_unknown_option_error_lists_valid_options() -> None:
    wrong: dict[str, Any] = {"memory": 4096}
    with raises(TypeError, "'memory'", "memory_mb", "at_once"):
        define(module_level, **wrong)
    with raises(TypeError, "'memory'", "memory_mb", "delay_s"):
        resize.options(**wrong)


def test_options_method_returns_a_copy_of_the_task() -> None:
    start = dt.datetime(2030, 1, 1, tzinfo=dt.UTC)
    changed = resize.options(priority="low", tier="heavy", time_limit=None, retry=None, not_before=start)
    assert (changed.settings.priority, changed.settings.tier, changed.settings.cpu) == ("low", "heavy", 2.0)
    assert (changed.settings.time_limit, changed.settings.retry.attempts, changed.settings.not_before) == (
        None,
        1,
        start,
    )
    assert (changed.settings.deadline_s, changed.name) == (60, "resize")
    assert (resize.settings.priority, resize.settings.time_limit, resize.settings.not_before) == ("high", 30, None)
    with raises(TaskDefinitionError, "not_before", "delay_s"):
        changed.options(delay_s=1)
    assert changed.options(not_before=None, delay_s=1).settings.delay_s == 1
    assert (changed.options(idempotency_key="order-7").settings.idempotency_key, changed.settings.idempotency_key) == (
        "order-7",
        None,
    )


async def coroutine() -> None: ...


def generator() -> int:
    yield 1


async def async_generator() -> int:
    yield 1


def variable(*args: int) -> None: ...


def named(**kwargs: int) -> None: ...


def foreign(where: socket.socket) -> None: ...


def foreign_inside(where: dict[str, list[socket.socket]]) -> None: ...


def foreign_result() -> socket.socket: ...


def two_ways(where: Path | str) -> None: ...


@pytest.mark.parametrize(
    ("fn", "process", "why"),
    [
        (coroutine, True, ("async", "process")),
        (lambda: None, False, "name"),
        (functools.partial(module_level), False, "name"),
        (generator, False, "generator"),
        (async_generator, False, "generator"),
        (variable, False, "*args"),
        (named, False, "**kwargs"),
        (foreign, False, ("where", "socket", "JSON")),
        (foreign_inside, False, ("where", "socket", "JSON")),
        (foreign_result, False, ("result", "socket", "JSON")),
        (two_ways, False, "parameter 'where': Type unions"),
    ],
)
def test_unsupported_function_is_rejected(fn: Callable[..., Any], process: bool, why: str) -> None:
    with raises(TaskDefinitionError, why):
        define(fn, process=process)


@pytest.mark.parametrize("name", ["two words", "x" * 201, "é" * 101])
def test_name_unsuitable_for_routing_key_is_rejected(name: str) -> None:
    with raises(TaskDefinitionError, 200):
        define(module_level, name=name)


SCRIPT = """
from fogactors import task
@task
def greet() -> None: ...
print(greet.name)
"""


@pytest.mark.system
@pytest.mark.parametrize(
    ("command", "name"),
    [
        (["shop/jobs.py"], "jobs.greet"),
        (["-P", "shop/jobs.py"], "shop.jobs.greet"),
        (["-m", "shop.jobs"], "shop.jobs.greet"),
        (["-c", SCRIPT], "__main__.greet"),
    ],
    ids=["file", "folder on the path", "module", "typed in"],
)
def test_script_and_its_importers_use_same_task_names(command: list[str], name: str, tmp_path: Path) -> None:
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/jobs.py").write_text(SCRIPT)
    env = os.environ | {"PYTHONPATH": str(tmp_path)}
    printed = subprocess.run([sys.executable, *command], cwd=tmp_path, env=env, capture_output=True, text=True)
    assert printed.stdout.strip() == name, printed.stderr


# -- arguments


def test_arguments_are_encoded_by_name_without_defaults() -> None:
    assert json.loads(bytes(resize.encode_args(Path("a/b"), keep=True))) == {"source": "a/b", "keep": True}
    assert json.loads(bytes(add.encode_args(1, b=3))) == {"a": 1, "b": 3}


def test_arguments_are_decoded_by_their_annotations() -> None:
    args, kwargs = resize.decode_args(b'{"source": "a/b", "width": 3}')
    assert (args, kwargs) == ((), {"source": Path("a/b"), "width": 3})


@pytest.mark.parametrize(
    ("args", "kwargs", "result"),
    [((1,), {}, [1, 5, 6]), ((1, 2), {"c": 3}, [1, 2, 3]), ((1,), {"c": 3}, [1, 5, 3])],
)
def test_positional_only_parameters_are_supported(
    args: tuple[int, ...], kwargs: dict[str, int], result: list[int]
) -> None:
    assert call(first, *args, **kwargs) == result


def test_annotations_may_use_forward_references() -> None:
    assert call(total, Later(4)) == 4
    with raises(TaskArgumentError, "later", "n", "Expected `int`, got `str`"):
        total.decode_args(b'{"later": {"n": "x"}}')


def test_undefined_annotation_is_reported_at_first_use() -> None:
    def broken(x: Nowhere) -> None: ...  # noqa: F821

    with raises(TaskDefinitionError, "Nowhere"):
        define(broken).encode_args(1)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Any, {"a": [1, None]}),
        (object, "x"),
        (Box, Box(1, Box(2))),
        (Path | None, Path("x")),
        (list[Path], [Path("x"), Path("y")]),
        (dict[str, tuple[int, str]], {"a": (1, "b")}),
        (bytes, b"\x00\xff"),
        (dt.datetime, dt.datetime(2030, 1, 1, tzinfo=dt.UTC)),
        (Literal["a", "b"], "a"),
    ],
    ids=str,
)
def test_supported_types_survive_encoding_and_decoding(hint: Any, value: object) -> None:
    def same(value: Any) -> Any:
        return value

    same.__annotations__ = {"value": hint, "return": hint}
    assert call(define(same), value) == value


def test_arguments_without_annotations_are_not_checked() -> None:
    def same(value, other=None):  # type: ignore[no-untyped-def]
        return [value, other]

    assert call(define(same), {"a": 1}, other="x") == [{"a": 1}, "x"]


@pytest.mark.parametrize(
    ("args", "kwargs", "why"),
    [
        (("one",), {}, "argument 'a': Expected `int`, got `str`"),
        ((None,), {}, "argument 'a': Expected `int`, got `null`"),
        ((), {}, "'a'"),
        ((1,), {"z": 1}, "'z'"),
        ((1, 2, 3), {}, "Extra positional"),
        ((object(),), {}, ("object", "JSON")),
    ],
)
def test_invalid_arguments_are_rejected_on_submit(args: Any, kwargs: Any, why: str) -> None:
    with raises(TaskArgumentError, why) as caught:
        add.encode_args(*args, **kwargs)
    assert str(caught.value).startswith(f"task {add.name}: ")


@pytest.mark.parametrize(
    ("raw", "why"),
    [
        (b'{"a": "one"}', "argument 'a': Expected `int`, got `str`"),
        (b"{}", ("missing", "`a`")),
        (b'{"a": 1, "z": 2}', ("unknown", "`z`")),
        (b"[1]", "Expected `object`, got `array`"),
        (b'{"a": ', "not JSON"),
        (b"\xff", "not JSON"),
        (b"", "not JSON"),
    ],
)
def test_invalid_arguments_are_rejected_by_executor(raw: bytes, why: str) -> None:
    with raises(TaskArgumentError, why) as caught:
        add.decode_args(raw)
    assert str(caught.value).startswith(f"task {add.name}: ")


@pytest.mark.parametrize("raw", [b'{"source": 5}', b'{"source": null}'])
def test_non_string_value_for_path_argument_is_rejected(raw: bytes) -> None:
    with raises(TaskArgumentError, "source", "Expected"):
        resize.decode_args(raw)


def test_recursive_arguments_are_rejected() -> None:
    def take(value: Any) -> None: ...

    endless: list[Any] = []
    endless.append(endless)
    with raises(TaskArgumentError, "nested"):
        define(take).encode_args(endless)
    with raises(TaskArgumentError, "nested"):
        define(take).decode_args(b'{"value": %b%b}' % (b"[" * 1_000_000, b"]" * 1_000_000))


def test_result_of_wrong_type_is_rejected() -> None:
    with raises(TaskResultError, "socket", "JSON"):
        add.encode_result(socket.socket.__new__(socket.socket))
    with pytest.raises(WireError, match="Expected `int`, got `str`"):
        add.decode_result(b'"three"')


def test_long_error_message_is_truncated() -> None:
    class Model(pydantic.BaseModel):
        @pydantic.model_serializer
        def fail(self) -> None:
            raise ValueError("long" * 1_000_000)

    with pytest.raises(TaskResultError, match="longlong") as refused:
        add.encode_result(Model())
    assert len(str(refused.value)) < 10_000


# -- the registry


def test_duplicate_task_name_is_rejected() -> None:
    registry = Registry()
    one = fogactors.task(name="n", registry=registry)(module_level)
    again = fogactors.task(name="n", registry=registry)(module_level)
    assert registry.get("n") is again is not one
    with raises(TaskDefinitionError, "module_level", "generator_free"):

        @fogactors.task(name="n", registry=registry)
        def generator_free() -> None: ...

    assert registry.names() == ("n",)


@pytest.mark.parametrize(
    ("asked", "hint"),
    [("app.shrnik", "app.shrink"), ("shrink", "app.shrink"), ("zzz", "app.shrink")],
)
def test_unknown_task_error_suggests_similar_names(asked: str, hint: str) -> None:
    registry = Registry()
    fogactors.task(name="app.shrink", registry=registry)(module_level)
    with pytest.raises(UnknownTask) as caught:
        registry.get(asked)
    assert str(caught.value) == Mentions(asked, hint)


def test_unknown_task_error_suggests_an_import_if_there_are_no_tasks() -> None:
    with pytest.raises(UnknownTask, match="--import"):
        Registry().get("app.shrink")


@pytest.mark.parametrize(
    ("source", "why"),
    [
        ("import nothing_of_this_name", "ModuleNotFoundError"),
        ("1 / 0", "ZeroDivisionError: division by zero"),
        ("raise SystemExit(1)", "SystemExit: 1"),
        ("def", "SyntaxError"),
    ],
)
def test_broken_task_module_reports_its_error(
    source: str, why: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "broken_module.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    with raises(ConfigError, "broken_module", why):
        Registry().import_modules(["broken_module"])


@pytest.mark.parametrize(
    ("method", "equivalent"),
    [
        ("delay", "blocking.submit(add, ...)"),
        ("apply_async", "add.options("),
        ("delay_on_commit", "outbox.submit(add.call("),
        ("s", "add.partial("),
        ("si", "add.call("),
    ],
)
def test_celery_method_error_names_the_equivalent(method, equivalent):
    def add(left: int, right: int) -> int:
        return left + right

    with raises(AttributeError, repr(method), equivalent):
        getattr(define(add), method)


def test_partial_call_repr_names_its_task():
    assert repr(define(lambda left, right: 0, name="add").partial(right=1)) == "<partial call of add>"


@pytest.mark.parametrize("container", [list, iter])
def test_chain_of_a_list_suggests_unpacking_or_gather(container):
    with raises(FlowDefinitionError, "chain(*steps)", "gather(steps)"):
        chain(container([define(lambda: 0, name="zero").call()]))


def test_celery_get_error_names_the_equivalent():
    with raises(AttributeError, "handle.result("):
        fogactors.Handle("a-1", None, None).get()  # pyright: ignore[reportAttributeAccessIssue, reportArgumentType]


def test_submitting_a_return_value_is_not_blamed_on_the_decorator():
    with raises(TaskDefinitionError, "'paid'", "submit(task, *args)"):
        call_of("paid", (), {})
