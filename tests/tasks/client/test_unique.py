"""`unique="args"`: the arguments of a task as its idempotency key."""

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


async def test_equal_arguments_make_one_task_within_the_window():
    async with shop.testing() as fog:
        first = await index.submit(7)
        await first.result(timeout=10)
        fog.advance(500)
        assert await index.submit(7) == first
        assert await index.submit(8) != first
        fog.advance(101)
        assert await index.submit(7) != first


async def test_the_spelling_of_a_call_makes_no_difference():
    async with shop.testing():
        assert await index.submit(7) == await index.submit(weight=1.5, product=7)
        assert await index.submit(7, 2, {1: "a", 2: "b"}) == await index.submit(7, 2.0, {2: "b", 1: "a"})


@pytest.mark.parametrize("kind", [dict, Data, Record, Model])
async def test_the_order_of_a_set_makes_no_difference(kind):
    one, same, other = (kind(sizes=set(sizes)) for sizes in ([0, 8], [8, 0], [0, 9]))  # 0 and 8 collide
    assert fingerprint([one]) == fingerprint([same]) != fingerprint([other])


async def test_one_submit_can_have_its_own_key_or_none():
    async with shop.testing():
        tasks = index, index.options(unique=None), index.options(idempotency_key="again")
        assert len({await task.submit(7) for task in tasks}) == 3


@pytest.mark.parametrize("option", [{"unique": True}, {"unique": "product"}, {"unique_s": 0}, {"unique_s": "1h"}])
async def test_a_bad_option_is_refused_in_one_line(option):
    with raises(TaskDefinitionError, "index", next(iter(option))):
        index.options(**option)
