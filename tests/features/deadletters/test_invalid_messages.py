"""Test that an invalid message is dead-lettered on first delivery, and that the consumer continues."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import msgspec
import pytest
from msgspec import Raw

from fogactors.bus import Message
from tests.support.errors import Mentions
from tests.support.fog import Fog, connected, open_store, parked, submitting
from tests.support.polling import eventually

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

MIB = 1024 * 1024


def task(fog: Fog, id_: str, name: str = "add", **fields: object) -> bytes:
    body = {"schema": "task/1", "id": id_, "name": f"{fog.module}.{name}", "args": {"a": 1}, "created": now()}
    return json.dumps({**body, **fields}).encode()


def now() -> str:
    return datetime.now(UTC).isoformat()


def event(fog: Fog, id_: str) -> bytes:
    body = {"schema": "event/1", "event_id": id_, "event_type": "a.b.c", "timestamp": now(), "source": "test"}
    return json.dumps(body).encode()


@dataclass(frozen=True)
class Poison:
    """An unrunnable message and its expected dead letter.

    `says` must appear in the error text. `kept` is whether the dead letter contains the body. `is_task` is whether the
    message has an ID under which a result can be recorded.
    """

    make: object
    reason: str
    error: str
    says: object
    content_type: str = "application/json"
    is_task: bool = False
    kept: bool = True


POISONS = {
    "garbage": Poison(lambda fog, id_: b"\x00\xff garbage", "malformed", "WireError", "Task: "),
    "nothing": Poison(lambda fog, id_: b"", "malformed", "WireError", "Task: "),
    "another schema": Poison(event, "malformed", "WireError", ("'event'", "'task/1'")),
    "unknown task": Poison(
        lambda fog, id_: task(fog, id_, "nope"), "unknown_task", "UnknownTask", "nope", is_task=True
    ),
    "wrong arguments": Poison(
        lambda fog, id_: task(fog, id_, args={"a": "x"}), "bad_arguments", "TaskArgumentError", "'a'", is_task=True
    ),
    "2 MiB of a task": Poison(
        lambda fog, id_: task(fog, id_, args={"a": 1, "b": "x" * 2 * MIB}),
        "rejected",
        "MessageTooLarge",
        1048576,
        is_task=True,
        kept=False,
    ),
    "2 MiB of garbage": Poison(lambda fog, id_: b"\x00" * 2 * MIB, "malformed", "WireError", 2097152, kept=False),
    "unknown content type": Poison(task, "malformed", "WireError", "text/xml", content_type="text/xml"),
    "messagepack garbage": Poison(
        lambda fog, id_: b"\xc1\xc1", "malformed", "WireError", "Task: ", content_type="application/msgpack"
    ),
}


@pytest.mark.also_up
async def test_invalid_messages_are_dead_lettered_and_consumer_continues(fog):
    await fog.role("dlq-reaper")
    executor = await fog.executor()
    async with (
        open_store(fog.services) as store,
        submitting(fog.services) as submitter,
        connected(fog.services, max_body=4 * MIB) as raw,
        parked(fog.services) as letter,
    ):
        for name, poison in POISONS.items():
            id_ = f"poison-{uuid4().hex}"
            body = poison.make(fog, id_)
            message = Message(body, message_id=id_, content_type=poison.content_type, correlation_id="order-7")
            began = datetime.now(UTC)
            await raw.publish("tasks.direct", "normal", message)
            good = await submitter.submit_raw(f"{fog.module}.add", Raw(b'{"a": 41}'))
            assert await good.result(10) == 42, name

            found = await letter(id_)
            assert (found.reason, found.error.type, found.origin) == (poison.reason, poison.error, "tasks.normal"), name
            assert found.error.message == Mentions(poison.says), name
            assert (found.body, found.content_type) == (body if poison.kept else b"", poison.content_type), name
            assert found.worker.endswith("/light")
            slack = timedelta(seconds=1)  # timestamps use the store's clock, estimated over the network
            assert began - slack < found.last < datetime.now(UTC) + slack
            if poison.is_task:
                result = await submitter.results.handle(id_).outcome(10)  # recorded after the dead letter is published
                assert (result.state, result.error.type, result.attempts) == ("failed", poison.error, found.attempts)
                assert (found.task_id, found.attempts) == (id_, 0), name
            else:
                assert await store.result(id_) is None
                assert (found.task_id, found.correlation_id) == (None, "order-7"), name
        for queue in ("tasks.normal", "dlq", "retry.1"):
            assert (await raw.inspect(queue)).ready == 0
    assert (await executor.stop()).code == 0
    assert len(executor.logged("MessageDeadLettered")) == len(POISONS)  # one ERROR each
    assert not executor.logged("ActorExited")


async def test_malformed_dead_letter_is_also_stored(fog):
    reaper = await fog.role("dlq-reaper")
    async with connected(fog.services) as raw, parked(fog.services) as letter:
        for type_, content_type in (("dead_letter", "application/json"), ("", "application/msgpack")):
            id_ = f"poison-{uuid4().hex}"
            await raw.publish("dlx", "task.failed", Message(b"\xc1", type_, id_, content_type))
            found = await letter(id_)
            assert (found.reason, found.body) == ("malformed", b"\xc1")
            assert found.worker.endswith("/dlq-reaper")
        await raw.publish("results.topic", "results.pending", Message(b"no result", "result", "poison-last"))
        found = await letter("poison-last")
        assert (found.reason, found.body, found.origin) == ("malformed", b"no result", "results.pending")
        assert (await raw.inspect("dlq")).ready == 0
    assert not reaper.logged("ActorExited")


@pytest.mark.parametrize("content_type", ["application/json", "application/msgpack"])
async def test_fields_from_newer_version_survive_retry(fog, content_type):
    """A version 2 message passes through a version 1 executor to a version 2 reader."""
    mark = fog.folder / f"mark-{uuid4().hex}"
    id_ = f"newer-{uuid4().hex}"
    fields = {
        "schema": "task/2",
        "id": id_,
        "name": f"{fog.module}.twice",
        "args": {"mark": str(mark)},
        "created": datetime.now(UTC),
        "max_attempts": 2,
        "tenant": {"name": "küche", "weights": [1, 2.5, None]},
    }
    codec = msgspec.json if content_type == "application/json" else msgspec.msgpack
    seen: list[dict] = []
    await fog.executor()
    async with connected(fog.services) as bus, submitting(fog.services) as submitter:
        # A retry is routed only to its original queue, so intercept it at the retry exchange.
        spy = await bus.open_exclusive(f"spy-{id_}", (("retry.1", ""),))
        await bus.consume(spy, lambda each: seen.append(codec.decode(each.body)), prefetch=10)
        await bus.publish("tasks.direct", "normal", Message(codec.encode(fields), "task", "", content_type))
        assert await submitter.results.handle(id_).result(20) == "at last"
        await eventually(lambda: bool(seen), "the retry")
    (again,) = seen
    assert (again["schema"], again["tenant"], again["attempt"]) == ("task/2", fields["tenant"], 2)
    assert mark.read_text() == "xx"
