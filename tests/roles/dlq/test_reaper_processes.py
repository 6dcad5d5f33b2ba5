"""Test that a killed reaper process loses no dead letters and that the index can be rebuilt.

Each test has a dedicated Redis, because an index covers only one stream and the reapers of other test modules keep
their index in the shared Redis.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from urllib.parse import quote
from uuid import uuid4

import anyio
import pytest
import redis.asyncio
from msgspec import Raw

from fogactors.bus import Message
from fogactors.bus.base import Bus
from fogactors.features.deadletters.store import DeadLetterIndex
from fogactors.features.deadletters.stream import UPDATE_TYPE
from fogactors.store import Store
from fogactors.tasks.deadletter import publish_dead_letter
from fogactors.wire.codec import decode
from fogactors.wire.ids import TaskIds
from fogactors.wire.messages import DeadLetter, DeadLetterUpdate
from fogactors.wire.topology import DLQ_STREAM, TASK_DELIVERY_LIMIT
from tests.services import RedisServer, ServiceUnavailable, skip_or_fail
from tests.support.fog import Command, Fog, Services, connected, open_store, submitting
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.versions, pytest.mark.asyncio, pytest.mark.slow]

KILLS = 25
AHEAD = 2
"""Number of reapers to start in advance, because each takes a second to start."""


@asynccontextmanager
async def own_index(fog: Fog) -> AsyncIterator[Store]:
    server = RedisServer()
    try:
        await server.start()
    except ServiceUnavailable as error:
        skip_or_fail(error)
    fog.services = replace(fog.services, redis_url=server.url)
    try:
        async with open_store(fog.services) as store:
            yield store
    finally:
        with anyio.CancelScope(shield=True):
            await server.stop(grace_s=0)


@contextmanager
def unbound(services: Services, exchange: str) -> Iterator[None]:
    """Temporarily unbind the exchange, so that messages published to it are unroutable."""
    vhost = quote(services.vhost, safe="")
    place = f"/bindings/{vhost}/e/{exchange}/q/{exchange}"
    services.api("DELETE", f"{place}/~")
    try:
        yield
    finally:
        services.api("POST", place, {"routing_key": ""})


@contextmanager
def without_repairs(services: Services) -> Iterator[Services]:
    """Provide a broker user that may not declare the shared topology, so that a reaper cannot restore a binding."""
    name, password = f"reaper-{uuid4().hex}", uuid4().hex
    permissions = {"configure": r"^ctl\.", "write": ".*", "read": ".*"}
    services.api("PUT", f"/users/{name}", {"password": password, "tags": "management"})
    try:
        services.api("PUT", f"/permissions/{quote(services.vhost, safe='')}/{name}", permissions)
        yield services.as_user(name, password)
    finally:
        services.api("DELETE", f"/users/{name}")


async def in_index(store: Store, id_: str, **wanted: object) -> None:
    async def there() -> bool:
        entry = await DeadLetterIndex(store).get(id_)
        return entry is not None and all(getattr(entry, key) == value for key, value in wanted.items())

    await eventually(there, f"{id_} in the index with {wanted}")


async def in_stream(bus: Bus) -> list[DeadLetter | DeadLetterUpdate]:
    """Publish a marker and return all stream records before it."""
    found, mark = [], uuid4().hex
    await bus.publish(DLQ_STREAM, "", Message(b"", "mark", mark))
    consumer = await bus.consume(DLQ_STREAM, found.append, prefetch=10_000, offset="first")
    await eventually(lambda: bool(found) and found[-1].message_id == mark, "the stream's end")
    await consumer.close()
    kinds = {UPDATE_TYPE: DeadLetterUpdate, "dead_letter": DeadLetter}
    return [decode(each.body, kinds[each.type]) for each in found if each.type in kinds]


async def lost_task(bus: Bus, id_: str) -> None:
    """Publish a task and make the broker dead-letter it."""
    task = f'{{"schema":"task/1","id":"{id_}","name":"t","created":"2030-01-01T00:00:00Z","crashes":3}}'
    await bus.publish("tasks.direct", "low_priority", Message(task.encode(), "task", correlation_id="order-7"))
    got = []
    consumer = await bus.consume("tasks.low_priority", got.append, prefetch=1)
    for n in range(TASK_DELIVERY_LIMIT + 1):
        await eventually(lambda n=n: len(got) == n + 1, "a delivery")
        await got[-1].requeue()
    await consumer.close()


async def deliveries(bus: Bus) -> int:
    """Return how often the only entry in `dlq` was requeued. Calling this adds one to the count."""
    found = []
    consumer = await bus.consume("dlq", found.append, prefetch=1)
    await eventually(lambda: bool(found), "the entry")
    await consumer.close()
    return found[0].delivery_count or 0


async def killed_holding(fog: Fog, bus: Bus, count: int, services: Services, **env: str) -> None:
    """Kill each reaper as soon as it holds the only entry in `dlq`, until `count` holders have been killed.

    The count comes from the broker, because the broker chooses which reaper receives the entry next.
    """

    async def held() -> bool:
        return (await bus.inspect("dlq")).ready == 0

    before, looks, missing = await deliveries(bus), 1, count
    while missing > 0:
        ready = list[Command]()
        for n in range(missing):
            while len(ready) < min(AHEAD, missing - n):
                ready.append(fog.start("run", "dlq-reaper", services=services, **env))
            await ready[0].line(" is up ")
            await eventually(held, "one of them holds it")
            ready.pop(0).kill9()
        missing = count - (await deliveries(bus) - before - looks)
        looks += 1


async def test_dead_letter_is_not_lost_when_the_reaper_is_killed_25_times(fog):
    """Reapers are killed first before the stream write and then after it, where each one leaves a duplicate."""
    id_ = TaskIds().new()  # With a custom ID, a reaper would read the whole stream before it writes.
    policy = {"DLQ__WORKER_LOST__REPLAY_AFTER_S": "1"}
    async with own_index(fog) as store, connected(fog.services) as bus:
        with unbound(fog.services, "retry.1"), without_repairs(fog.services) as limited:
            with unbound(fog.services, DLQ_STREAM):
                await lost_task(bus, id_)
                await killed_holding(fog, bus, KILLS // 2, limited, **policy)
            await killed_holding(fog, bus, KILLS - KILLS // 2, limited, **policy)
        last = await fog.role("dlq-reaper", **policy)
        await in_index(store, id_, state="replayed", generation=0)

        async def empty() -> bool:
            return (await bus.inspect("dlq")).ready == 0

        await eventually(empty, "dlq is empty")
        records = [record for record in await in_stream(bus) if record.id == id_]
        letters = [record for record in records if isinstance(record, DeadLetter)]
        assert 1 < len(letters) <= KILLS - KILLS // 2 + 1
        assert {(each.reason, each.attempts, each.origin) for each in letters} == {
            ("worker_lost", 4, "tasks.low_priority")
        }
        assert {(each.generation, each.state) for each in records if isinstance(each, DeadLetterUpdate)} == {
            (0, "replayed")
        }
        assert len([entry async for batch in DeadLetterIndex(store).scan() for entry in batch if entry.id == id_]) == 1
        result = await store.result(id_)
        assert (result.state, result.attempts) == ("worker_lost", 4)

        async def back() -> bool:
            return (await bus.inspect("tasks.low_priority")).ready == 1

        await eventually(back, "replayed, once")
        assert (await last.stop()).code == 0
        await bus.purge("tasks.low_priority")
        assert (await bus.inspect("dlq")).ready == 0


async def test_flushed_index_is_rebuilt(fog):
    async with own_index(fog) as store, connected(fog.services) as bus:
        reaper = await fog.role("dlq-reaper")
        now = datetime.now(UTC)
        ids = [f"flushed-{n}-{uuid4().hex}" for n in range(300)]
        for id_ in ids:
            letter = DeadLetter(id=id_, reason="failed", body=b"x" * 1000, origin="q", first=now, last=now)
            await publish_dead_letter(bus, DLQ_STREAM, letter, timeout=10)
        await in_index(store, ids[-1])
        before = {entry.id: entry async for batch in DeadLetterIndex(store).scan() for entry in batch}
        assert before.keys() >= set(ids)

        async with redis.asyncio.from_url(fog.services.redis_url) as client:
            await client.flushall()
        await reaper.line("DeadLetterIndexReset")

        async def whole() -> bool:
            return len([entry async for batch in DeadLetterIndex(store).scan() for entry in batch]) == len(before)

        await eventually(whole, "the index is whole again")
        assert {entry.id: entry async for batch in DeadLetterIndex(store).scan() for entry in batch} == before
        assert (await reaper.stop()).code == 0


async def test_index_built_from_different_stream_is_rebuilt(fog):
    """Simulate a broker that lost its data: the index position is far beyond the end of the stream."""
    async with own_index(fog) as store, connected(fog.services) as bus:
        await DeadLetterIndex(store).apply(None, [], 1_000_000)
        now, id_ = datetime.now(UTC), f"anew-{uuid4().hex}"
        await publish_dead_letter(
            bus, DLQ_STREAM, DeadLetter(id=id_, reason="failed", body=b"", first=now, last=now), timeout=10
        )
        reaper = await fog.role("dlq-reaper")
        await in_index(store, id_)
        assert await DeadLetterIndex(store).position() < 1_000_000
        assert not reaper.logged("ActorExited")


async def test_malformed_message_is_fully_indexed_on_first_delivery(fog):
    """Check that an invalid message is indexed, whether or not an executor received the message."""
    async with own_index(fog) as store, connected(fog.services) as bus:
        await fog.role("dlq-reaper")
        executor = await fog.executor()
        places = {
            f"met-{uuid4().hex}": ("tasks.direct", "normal", "/light", "tasks.normal"),
            f"unmet-{uuid4().hex}": ("results.topic", "results.pending", "/dlq-reaper", "results.pending"),
        }
        for id_, (exchange, key, worker, queue) in places.items():
            began = datetime.now(UTC)
            await bus.publish(exchange, key, Message(b"\xff\x00garbage", "", id_, correlation_id="order-7"))
            await in_index(store, id_)
            entry = await DeadLetterIndex(store).get(id_)
            assert (entry.reason, entry.state, entry.queue, entry.attempts) == ("malformed", "parked", queue, 0)
            assert entry.error.startswith("WireError: ")
            assert entry.worker.endswith(worker)
            error = timedelta(seconds=1)  # executors use the store's clock, estimated over the network
            assert began - error <= entry.first <= entry.last <= datetime.now(UTC) + error
            assert (entry.correlation_id, entry.size) == ("order-7", 9)
        await executor.line("MessageDeadLettered")  # The executor logs this only after the broker confirms the publish.
        assert len(executor.logged("MessageDeadLettered")) == 1
        letters = [each for each in await in_stream(bus) if isinstance(each, DeadLetter) and each.id in places]
        assert [each.body for each in letters] == [b"\xff\x00garbage"] * 2


async def test_unknown_task_is_replayed_automatically_until_a_worker_can_run_it(fog):
    """An unknown task fails permanently, is replayed automatically, and then runs on an updated worker."""
    policy = {"DLQ__UNKNOWN_TASK__REPLAY_AFTER_S": "1", "DLQ__UNKNOWN_TASK__MAX_REPLAYS": "1000"}
    async with own_index(fog) as store, submitting(fog.services) as submitter:
        reaper = await fog.role("dlq-reaper", **policy)
        old = await fog.role("tier-executor", "--tier", "light")
        handle = await submitter.submit_raw(f"{fog.module}.add", Raw(b'{"a": 41}'))
        await reaper.line("DeadLetterReplayed")
        assert (await old.stop()).code == 0
        await fog.executor()

        async def succeeded() -> bool:
            result = await store.result(handle.id)
            return result is not None and result.state == "succeeded"

        await eventually(succeeded, "its success is recorded over its failure")
        generation = (await store.result(handle.id)).generation
        assert generation >= 1
        await in_index(store, handle.id, state="replayed", generation=generation - 1, reason="unknown_task")
        entry = await DeadLetterIndex(store).get(handle.id)
        assert entry.by.endswith("/dlq-reaper")
