"""Tests for `unique="args"`, which derives the idempotency key from a task's arguments."""

from dataclasses import dataclass

import pytest
from msgspec import Struct
from pydantic import BaseModel

from fogactors import Service
from fogactors.calls import fingerprint
from fogactors.errors import TaskDefinitionError
from tests.support.errors import raises

pytestmark = pytest.mark.asyncio

shop = Service("shop")


@shop.task(unique="args", unique_s=600)
async def index(product: int, weight: float = 1.5, tags: dict[int, str] | None = None) -> None: ...


@dataclass
class Data:
    sizes: set[int]


class Record(Struct):
    sizes: set[int]


class Model(BaseModel):
    sizes: set[int]


async def test_equal_arguments_create_one_task_within_window():
    async with shop.testing() as fog:
        first = await index.submit(7)
        await first.result(timeout=10)
        fog.advance(500)
        assert await index.submit(7) == first
        assert await index.submit(8) != first
        fog.advance(101)
        assert await index.submit(7) != first


async def test_call_syntax_does_not_affect_key():
    async with shop.testing():
        assert await index.submit(7) == await index.submit(weight=1.5, product=7)
        assert await index.submit(7, 2, {1: "a", 2: "b"}) == await index.submit(7, 2.0, {2: "b", 1: "a"})


@pytest.mark.parametrize("kind", [dict, Data, Record, Model])
async def test_set_order_does_not_affect_key(kind):
    one, same, other = (kind(sizes=set(sizes)) for sizes in ([0, 8], [8, 0], [0, 9]))  # 0 and 8 collide
    assert fingerprint([one]) == fingerprint([same]) != fingerprint([other])


async def test_submit_can_override_or_disable_key():
    async with shop.testing():
        tasks = index, index.options(unique=None), index.options(idempotency_key="again")
        assert len({await task.submit(7) for task in tasks}) == 3


@pytest.mark.parametrize("option", [{"unique": True}, {"unique": "product"}, {"unique_s": 0}, {"unique_s": "1h"}])
async def test_invalid_option_raises_one_line_error(option):
    with raises(TaskDefinitionError, "index", next(iter(option))):
        index.options(**option)
