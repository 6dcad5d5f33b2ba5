"""Tests for generator tasks and `Handle.stream`, using the test kit."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import anyio
import pytest

from fogactors import (
    Context,
    File,
    InvalidCursor,
    ResultExpired,
    ResultTimeout,
    Service,
    Skip,
    StreamLost,
    StreamRestart,
    TaskCancelled,
    TaskFailed,
    UsageError,
    chain,
)
from fogactors.errors import TaskDefinitionError, WireError
from fogactors.features.deadletters.replay import replay_of
from tests.features.steps.test_waits import waits_for
from tests.support.errors import raises
from tests.support.polling import eventually

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

RESTART = "restart"


@dataclass
class Token:
    text: str


def value_of(item):
    return RESTART if isinstance(item, StreamRestart) else item.value


async def values(stream):
    return [value_of(item) async for item in stream]


async def take(stream, count):
    return [value_of(await anext(stream)) for _ in range(count)]


class Shop:
    """A service with a task that yields 1 and 2, waits for `go`, raises the next of `errors` if any, and yields 3."""

    def __init__(self, *errors, **options):
        self.service = Service("shop")
        self.go = anyio.Event()
        self.runs = 0

        @self.service.task(**options)
        async def count() -> AsyncIterator[int]:
            self.runs += 1
            yield 1
            yield 2
            await self.go.wait()
            if self.runs <= len(errors):
                raise errors[self.runs - 1]
            yield 3

        self.count = count

    def testing(self):
        return self.service.testing(skip_delays=False, drain_s=0.1)

    async def after_two_items(self):
        handle = await self.count.submit()
        stream = handle.stream()
        assert await take(stream, 2) == [1, 2]
        return handle, stream


def define(function, **options):
    service = Service("shop")
    return service, service.task(name="task", **options)(function)


@pytest.mark.parametrize("options", [{}, {"id": "custom"}, {"at_once": 1}])
async def test_items_arrive_while_the_task_runs_without_polling(options):
    async def tokens() -> AsyncIterator[Token]:
        for text in "abc":
            await anyio.sleep(0.3)
            yielded_at.append(anyio.current_time())
            yield Token(text)
        await anyio.sleep(0.3)
        yielded_at.append(anyio.current_time())

    yielded_at, received_at, received = [], [], []
    task_id = options.get("id")
    service, task = define(tokens, at_once=options.get("at_once"))
    async with service.testing():
        handle = await task.options(id=task_id).submit()
        async for item in handle.stream():
            received.append(item.value)
            received_at.append(anyio.current_time())
        assert [*received_at, anyio.current_time()] == pytest.approx(yielded_at, abs=0.1)
        assert await handle.result(timeout=1) is None
    assert received == [Token("a"), Token("b"), Token("c")]


async def test_task_finishes_without_a_reader_and_any_cursor_resumes():
    async def numbers() -> AsyncIterator[int]:
        for number in range(1200):
            yield number

    service, task = define(numbers)
    async with service.testing():
        handle = await task.submit()
        await handle.result(timeout=10)
        items = [item async for item in handle.stream()]
        assert [item.value for item in items] == list(range(1200))
        for at in (0, 499, 1199):
            assert await values(service.handle(handle.id).stream(after=items[at].cursor)) == list(range(at + 1, 1200))


@pytest.mark.expensive
async def test_reader_follows_a_long_stream_item_by_item():
    async def numbers() -> AsyncIterator[int]:
        for number in range(1500):
            await anyio.sleep(0.01)
            yield number

    service, task = define(numbers)
    async with service.testing():
        assert await values((await task.submit()).stream()) == list(range(1500))


async def test_handle_from_an_id_decodes_the_requested_type():
    async def tokens() -> AsyncIterator[Token]:
        yield Token("a")

    service, task = define(tokens)
    async with service.testing():
        handle = service.handle(await task.submit())
        assert await values(handle.stream(yields=Token)) == [Token("a")]
        with raises(WireError, handle):
            await values(handle.stream(yields=int))


@pytest.mark.parametrize("cursor", ["7", "x-1", "0123456789ab--1", "0123456789ab-1\n", "0123456789ab-" + "9" * 99, 7])
async def test_malformed_cursor_is_rejected_before_iteration(cursor):
    with raises(InvalidCursor, "cursor"):
        Service("shop").handle("a").stream(after=cursor)


async def test_cursor_beyond_the_end_is_rejected():
    shop = Shop()
    shop.go.set()
    async with shop.testing():
        handle = await shop.count.submit()
        first = await anext(handle.stream())
        with raises(InvalidCursor, 3):
            await values(handle.stream(after=f"{first.cursor}0"))


async def test_error_follows_the_items_of_a_failed_task():
    shop = Shop(ValueError("broken"))
    shop.go.set()
    async with shop.testing():
        _, stream = await shop.after_two_items()
        with raises(TaskFailed, "broken"):
            await anext(stream)


async def test_cancellation_ends_the_stream():
    shop = Shop()
    async with shop.testing():
        handle, stream = await shop.after_two_items()
        await handle.cancel()
        with raises(TaskCancelled):
            await anext(stream)


async def test_skip_ends_the_stream():
    shop = Shop(Skip())
    shop.go.set()
    async with shop.testing():
        assert await values((await shop.count.submit()).stream()) == [1, 2]


@pytest.mark.parametrize("cause", ["retry", "crash"])
async def test_second_run_starts_with_a_restart(cause):
    shop = Shop(ValueError(), retry=1)
    async with shop.testing() as fog:
        handle, stream = await shop.after_two_items()
        if cause == "crash":
            fog.kill("tier-executor-light")
            await eventually(lambda: shop.runs == 2, "the redelivery", 60)
        shop.go.set()
        assert await values(stream) == [RESTART, 1, 2, 3]
        assert await values(handle.stream()) == [1, 2, 3]


async def test_reader_follows_a_replay_instead_of_the_earlier_failure():
    shop = Shop(ValueError())
    shop.go.set()
    async with shop.testing() as fog:
        handle, stream = await shop.after_two_items()
        await handle.outcome(10)
        shop.go = anyio.Event()
        replay = replay_of(fog.dead_letters[0])
        await fog.bus.publish(replay.exchange, replay.key, replay.message)
        await eventually(lambda: shop.runs == 2, "the replay")
        assert await take(stream, 3) == [RESTART, 1, 2]
        with raises(ResultTimeout):
            await values(handle.stream(timeout=3))
        shop.go.set()
        assert await values(stream) == [3]


async def test_items_before_a_wait_are_stored_and_restart_after_it():
    async def review(ctx: Context = Context()) -> AsyncIterator[str]:
        yield "draft"
        yield await ctx.wait_for("verdict", str, timeout=600)

    service, task = define(review)
    async with service.testing(skip_delays=False):
        handle = await task.submit()
        await waits_for(handle, "verdict")
        stream = handle.stream()
        assert await take(stream, 1) == ["draft"]
        await handle.signal("verdict", "approved")
        assert await values(stream) == [RESTART, "draft", "approved"]


async def test_member_of_a_flow_streams_but_the_flow_does_not():
    shop = Shop()
    shop.go.set()
    async with shop.testing():
        flow = await chain(shop.count.call()).submit()
        (member,) = [step async for step in flow.steps()]
        assert await values(shop.service.handle(member.task_id).stream()) == [1, 2, 3]
        with raises(UsageError, "steps()"):
            await values(flow.stream())


async def test_ordinary_task_has_no_stream():
    async def plain() -> None: ...

    service, task = define(plain)
    async with service.testing():
        handle = await task.submit()
        with raises(UsageError, "generator"):
            handle.stream()
        with raises(StreamLost, "generator"):
            await values(service.handle(handle.id).stream())


@pytest.mark.parametrize(
    ("kind", "item", "text"),
    [
        (str, lambda: 7, "str"),
        (str, lambda: "x" * 300_000, "256 KiB"),
        (File, lambda: File.from_bytes(b"a", "a"), "files"),
    ],
)
async def test_invalid_item_fails_the_task(kind, item, text):
    async def produce() -> AsyncIterator[kind]:
        yield item()

    service, task = define(produce, retry=3)
    async with service.testing():
        with raises(TaskFailed, "TaskResultError", text):
            await values((await task.submit()).stream())


@pytest.mark.parametrize(("limit_mb", "text"), [(160, "8 MiB"), (20, "10%")])
async def test_stream_over_its_budget_fails_the_task(limit_mb, text):
    async def endless() -> AsyncIterator[str]:
        while True:
            yield "x" * 200_000
            await anyio.sleep(0.01)

    service, task = define(endless)
    async with service.testing() as fog:
        fog.store.max_memory = limit_mb << 20
        received = []
        with raises(TaskFailed, text):
            async for item in (await task.submit()).stream():
                received.append(item)
        assert 0 < len(received) * 200_000 < min(8, limit_mb / 10) * 2**20


@pytest.mark.parametrize("errors", [(), (ValueError(),)], ids=["succeeded", "failed"])
async def test_stream_is_counted_and_expires_with_the_result(errors):
    shop = Shop(*errors, result_ttl=60)
    async with shop.testing() as fog:
        budget = fog.submitter.components.store.budget
        handle, _ = await shop.after_two_items()
        assert (await budget.usage()).kinds["steps"] > 0
        shop.go.set()
        await handle.outcome(10)
        await anyio.sleep(59)
        assert fog.store.keys("fog:stream:*")
        assert (await budget.usage()).kinds["steps"] == 0
        await anyio.sleep(2)
        assert not fog.store.keys("fog:stream:*")
        with raises(ResultExpired):
            await values(handle.stream())


@pytest.mark.parametrize(("outage_s", "rest"), [(30, [3]), (100, [RESTART, 1, 2, 3])])
async def test_result_waits_for_the_items_during_an_outage(outage_s, rest):
    shop = Shop()
    async with shop.testing() as fog:
        handle, stream = await shop.after_two_items()
        fog.store.unavailable = True
        shop.go.set()
        with raises(ResultTimeout, "unavailable"):
            await values(handle.stream(timeout=outage_s))
        fog.store.unavailable = False
        assert await values(stream) == rest


async def test_task_does_not_start_during_an_outage():
    shop = Shop()
    shop.go.set()
    async with shop.testing() as fog:
        fog.store.unavailable = True
        handle = await shop.count.submit()
        await anyio.sleep(100)
        assert shop.runs == 0
        fog.store.unavailable = False
        assert await values(handle.stream()) == [1, 2, 3]


async def test_running_task_restores_a_lost_stream():
    shop = Shop()
    async with shop.testing() as fog:
        handle, stream = await shop.after_two_items()
        fog.store.delete("fog:stream:*")
        shop.go.set()
        assert await values(stream) == [3]
        assert await values(handle.stream()) == [1, 2, 3]


@pytest.mark.parametrize("damage", [("DEL",), ("HDEL", "3")])
async def test_lost_items_of_a_finished_task_are_an_error(damage):
    shop = Shop()
    async with shop.testing() as fog:
        handle, stream = await shop.after_two_items()
        shop.go.set()
        await handle.result(timeout=10)
        fog.store.execute(damage[0], f"fog:stream:{handle}", *damage[1:])
        with raises(StreamLost, handle):
            await values(stream)


async def test_invalid_definitions_are_rejected():
    async def unwrapped() -> str:
        yield "a"

    with raises(TaskDefinitionError, "AsyncIterator"):
        define(unwrapped)
    with raises(TaskDefinitionError, "offload=True"):
        Shop(offload=True)
    with raises(TaskDefinitionError, "offload=True"):
        Shop().count.options(offload=True)
