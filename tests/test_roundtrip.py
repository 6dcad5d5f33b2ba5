"""Senders reject values that would change when decoded by their annotation."""

import re
from collections import OrderedDict, defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from http import HTTPStatus
from pathlib import Path, PurePosixPath
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from msgspec import Meta, Raw, Struct
from pydantic import BaseModel, Field, SecretStr

from fogactors import Context, Service
from fogactors.errors import RemoteError, ScheduleError, TaskArgumentError, TaskFailed, TaskResultError, WireError

ID = UUID(int=7)
NOW = datetime(2030, 1, 1, tzinfo=UTC)


class Color(Enum):
    RED = "red"


@dataclass(eq=False)
class Order:
    status: int
    extra: dict = field(default_factory=dict)


@dataclass(eq=False)
class GiftOrder(Order):
    message: str = "hello"


class Point(NamedTuple):
    x: int
    y: int


class Row(TypedDict):
    id: int


class Renamed(Struct, rename="camel", tag=True):
    user_id: int


class Login(BaseModel):
    password: SecretStr | None = None
    extra: Any = None


class Markup(str):
    __slots__ = ()


def task_taking(hint):
    def take(value): ...

    take.__annotations__ = {"value": hint}
    return Service("shop").task(take)


class Customer(BaseModel):
    first_name: str = Field(alias="firstName")


def test_model_with_aliases_is_accepted():
    task_taking(Customer).call(Customer(firstName="Ann"))


@pytest.mark.parametrize(
    "value",
    [
        b"x",
        NOW,
        date.min,
        timedelta(1),
        ID,
        Decimal(1),
        {1},
        Color.RED,
        HTTPStatus.OK,
        Order(1),
        Point(1, 2),
        Path("a"),
    ],
    ids=lambda value: type(value).__name__,
)
@pytest.mark.parametrize("hint", [Any, dict, dict[str, list] | None], ids=str)
def test_untyped_value_is_rejected_with_path_and_fix(hint, value):
    name = type(value).__name__
    with pytest.raises(
        TaskArgumentError, match=rf"value\['a'\]\[1\]: {name} would arrive as \w+; annotate it as {name}"
    ):
        task_taking(hint).call({"a": [0, value]})


@pytest.mark.parametrize(
    ("hint", "value", "message"),
    [
        (dict, {1: "a"}, "value: int keys would arrive as str; annotate it as dict[int, ...]"),
        (dict, {1: "a", "1": "b"}, "value[1]: this field would be lost"),
        (dict[str, int], {ID: 1}, "UUID keys would arrive as str"),
        (dict, {"a": [float("nan")]}, "argument 'value' at a[0]: NaN"),
        (Order, GiftOrder(1), "value['message']: this field would be lost"),
        (set[Order], {GiftOrder(1)}, "GiftOrder would arrive as Order"),
        (Order, Order(1, {"status": HTTPStatus.OK}), "value['extra']['status']: HTTPStatus would arrive as int"),
        (Order, {"status": 1, "typo": 2}, "value['typo']: this field would be lost"),
        (Row, {"id": 1, "name": "a"}, "value['name']: this field would be lost"),
        (set, {ID}, "UUID would arrive as str"),
        (set, {HTTPStatus.OK}, "HTTPStatus would arrive as int"),
        (set[tuple], {(b"x",)}, "tuple would arrive with a different value"),
        (str, b"x", "bytes would arrive as str"),
        (bytes, "abcd", "str would arrive as bytes"),
        (float, 2**53 + 1, "int would arrive as float"),
        (Login, Login(password="secret"), "value['password']: SecretStr would arrive with a different value"),
        (Login, Login(extra=NOW), "value['extra']: datetime would arrive as str"),
    ],
)
def test_lossy_argument_is_rejected(hint, value, message):
    with pytest.raises(TaskArgumentError, match=re.escape(message)):
        task_taking(hint).call(value)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Any, {"a": (1, (2.5, None, True)), "b": 2**70}),
        (dict, OrderedDict(a=defaultdict(list, b=[Markup("c")]))),
        (Any, Raw(b"[1]")),
        (dict[int, bytes], {1: bytearray(b"x")}),
        (dict[UUID, Decimal], {ID: Decimal("NaN")}),
        (dict[UUID, Path], {str(ID): "a/"}),
        (Path, PurePosixPath("a")),
        (datetime, datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
        (float, 1),
        (Color, "red"),
        (Annotated[int, Meta(ge=0), []], HTTPStatus.OK),
        (list[Order], [Order(HTTPStatus.OK), {"status": 1}]),
        (set[Order], {Order(1), Order(2)}),
        (frozenset[Color], [Color.RED, "red"]),
        (Collection[int], {3, 1, 2}),
        (Sequence[int], Point(1, 2)),
        (Point, (1, 2)),
        (Renamed, {"type": "Renamed", "userId": 1}),
        (Login, Login(extra={"a": (1,)})),
    ],
)
def test_lossless_argument_is_accepted(hint, value):
    assert task_taking(hint).call(value).args


def test_flow_step_arguments_are_checked():
    with pytest.raises(TaskArgumentError, match="bytes would arrive as str"):
        task_taking(dict).partial(value={"scan": b"x"})


def test_schedule_arguments_are_checked():
    take = task_taking(dict)
    take.service.every(minutes=1, args={"value": {"scan": b"x"}})(take)
    with pytest.raises(ScheduleError, match="bytes would arrive as str"):
        take.service.schedules.declared()


async def count(filters: dict) -> dict:
    return {2030: 1}


@pytest.mark.asyncio
async def test_call_arguments_are_checked():
    with pytest.raises(WireError, match="bytes would arrive as str"):
        await Service("shop").rpc(count).call({"scan": b"x"})


@pytest.mark.asyncio
async def test_call_reply_is_checked():
    shop = Service("shop")
    remote = shop.rpc(count)
    async with shop.testing():
        with pytest.raises(RemoteError, match="result: int keys would arrive as str"):
            await remote.call({})


@pytest.mark.asyncio
async def test_task_result_is_checked():
    shop = Service("shop")
    task = shop.task(count)
    async with shop.testing():
        with pytest.raises(TaskResultError, match="result: int keys would arrive as str"):
            await (await task.submit({})).result(30)


@pytest.mark.asyncio
async def test_step_result_is_checked():
    shop = Service("shop")

    @shop.task
    async def report(ctx: Context = Context()) -> None:
        await ctx.step("count", count, {})

    async with shop.testing():
        with pytest.raises(TaskFailed, match="result: int keys would arrive as str"):
            await (await report.submit()).result(30)


@pytest.mark.asyncio
async def test_reader_chooses_the_type_of_an_unannotated_result():
    shop = Service("shop")
    scan = shop.task(name="scan")(lambda: b"x")
    async with shop.testing():
        assert await (await scan.submit()).result(30, returns=bytes) == b"x"
