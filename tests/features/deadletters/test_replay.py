"""The replay of dead letters: exchange, routing key and body."""

from datetime import UTC, datetime, timedelta
from typing import get_args

import msgspec
import pytest

from fogactors.errors import FogError
from fogactors.features.deadletters.policy import DlqConfig, DlqPolicy
from fogactors.features.deadletters.replay import replay_of
from fogactors.features.deadletters.stream import ERROR_LIMIT, entry_of
from fogactors.wire import JSON, MSGPACK, decode, encode
from fogactors.wire.messages import DeadLetter, ErrorInfo, Reason, TaskMessage
from tests.support.errors import Mentions

NOW = datetime(2030, 1, 1, tzinfo=UTC)
TASK = TaskMessage(
    id="a-1",
    name="t",
    created=NOW,
    priority="high",
    attempt=3,
    max_attempts=3,
    hops=5,
    generation=1,
    crashes=2,
    unknown_s=3600,
    deadline=NOW,
    not_before=NOW,
)


def letter(body=None, **fields):
    known = {"id": "a-1", "reason": "failed", "generation": 1, "origin": "tasks.high_priority", "correlation_id": "c"}
    return DeadLetter(body=encode(TASK) if body is None else body, **(known | {"first": NOW, "last": NOW} | fields))


@pytest.mark.parametrize("content_type", [JSON, MSGPACK])
def test_replay_publishes_new_generation_to_original_exchange(content_type):
    replay = replay_of(letter(encode(TASK, content_type), content_type=content_type))
    assert (replay.exchange, replay.key, replay.is_task) == ("tasks.direct", "high_priority", True)
    message = replay.message
    assert (message.type, message.content_type, message.correlation_id) == ("task", content_type, "c")
    assert message.message_id == ""
    again = decode(message.body, TaskMessage, content_type)
    assert (again.generation, again.attempt, again.crashes, again.unknown_s, again.hops) == (2, 1, 0, 0, 6)
    assert (again.deadline, again.not_before) == (None, None)
    assert (again.id, again.name, again.max_attempts, again.created) == ("a-1", "t", 3, NOW)


@pytest.mark.parametrize("codec", [msgspec.json, msgspec.msgpack])
def test_replay_preserves_fields_from_newer_version(codec):
    fields = {"schema": "task/2", "id": "a", "name": "t", "created": NOW, "tenant": {"weights": [1, 2.5, None]}}
    content_type = JSON if codec is msgspec.json else MSGPACK
    again = codec.decode(replay_of(letter(codec.encode(fields), content_type=content_type)).message.body)
    assert (again["schema"], again["tenant"]) == ("task/2", fields["tenant"])


@pytest.mark.parametrize(
    ("origin", "key"),
    [("tasks.normal.heavy", "normal.heavy"), ("tasks.low_priority", "low_priority")],
)
def test_replay_uses_routing_key_of_original_queue(origin, key):
    assert replay_of(letter(origin=origin)).key == key


def test_task_from_unrecognized_queue_is_replayed_through_delay_queue():
    replay = replay_of(letter(origin="elsewhere"))
    assert (replay.exchange, replay.key) == ("retry.1", "elsewhere")
    assert decode(replay.message.body, TaskMessage).generation == 2


@pytest.mark.parametrize("origin", ["work.research.tasks.high", "research.tasks"])
def test_task_queue_replay_uses_the_delay_queue_of_the_original_queue(origin):
    body = encode(msgspec.structs.replace(TASK, level=9))
    replay = replay_of(letter(body, origin=origin))
    assert (replay.exchange, replay.key, replay.is_task) == ("retry.1", f"due.{origin}", True)
    assert decode(replay.message.body, TaskMessage).level == 9


@pytest.mark.parametrize(("delay_s", "step"), [(0.5, 1), (5, 4), (300, 256), (1e6, 65536)])
def test_delayed_replay_waits_in_delay_queues(delay_s, step):
    due = NOW + timedelta(seconds=delay_s)
    replay = replay_of(letter(), not_before=due, now=NOW)
    assert (replay.exchange, replay.key) == (f"retry.{step}", "due.tasks.high_priority")
    assert decode(replay.message.body, TaskMessage).not_before == due
    assert replay_of(letter(), not_before=due).exchange == "retry.1"


@pytest.mark.parametrize(
    ("origin", "key"), [("tasks.normal", "due.tasks.normal"), ("results.pending", "results.pending")]
)
def test_non_task_message_is_replayed_unchanged(origin, key):
    replay = replay_of(letter(b"\x00\xff", origin=origin, content_type="text/xml", reason="malformed"))
    assert (replay.exchange, replay.key, replay.is_task) == ("retry.1", key, False)
    assert (replay.message.body, replay.message.content_type) == (b"\x00\xff", "text/xml")


def test_replay_uses_origin_field_of_task_as_fallback():
    body = encode(msgspec.structs.replace(TASK, origin="tasks.low_priority"))
    assert replay_of(letter(body, origin=None)).key == "low_priority"


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"origin": None}, ("a-1", "queue")),
        ({"body": b""}, ("a-1", "body")),
    ],
)
def test_replay_without_body_or_origin_is_rejected(fields, why):
    with pytest.raises(FogError) as raised:
        replay_of(letter(**fields))
    assert str(raised.value) == Mentions(why)


# -- policies


def test_policy_limits_replay_count():
    policy = DlqPolicy(replay_after_s=1, max_replays=2)
    assert [policy.replays(letter(generation=n)) for n in range(4)] == [True, True, False, False]
    assert not DlqPolicy(replay_after_s=0, max_replays=2).replays(letter(generation=0))


def test_reason_without_policy_is_neither_replayed_nor_purged():
    config = DlqConfig(failed=DlqPolicy(replay_after_s=1))
    assert [reason for reason in get_args(Reason) if config.policy(reason).replays(letter(generation=0))] == ["failed"]


# -- the index


def test_index_entry_copies_dead_letter_fields():
    error = ErrorInfo(type="ValueError", message="first\nsecond " + "x" * 1000)
    entry = entry_of(letter(b"abc", error=error, task_id="a-1", name="t", revision=3, attempts=4, worker="w"), 7)
    assert (entry.id, entry.offset, entry.state, entry.reason, entry.queue) == (
        "a-1",
        7,
        "parked",
        "failed",
        "tasks.high_priority",
    )
    assert (entry.generation, entry.revision, entry.attempts, entry.worker, entry.size) == (1, 3, 4, "w", 3)
    assert entry.error.startswith("ValueError: first second x")
    assert len(entry.error) == ERROR_LIMIT
    assert (entry.first, entry.last, entry.correlation_id) == (NOW, NOW, "c")
