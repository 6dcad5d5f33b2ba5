"""Tests for codec errors and for the conversions that the codec adds to msgspec."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta, timezone

import msgspec
import pytest
from msgspec import Raw

from fogactors.errors import WireError
from fogactors.wire import JSON, MSGPACK, decode, encode
from fogactors.wire.messages import EventMessage, TaskMessage, TaskResult
from tests.support.errors import Mentions, raises

AT = datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)
TASK = b'{"schema":"task/1","id":"a-1","name":"n","created":"2026-01-02T03:04:05Z"}'


def task(**more) -> TaskMessage:
    return TaskMessage(id="a-1", name="n", created=AT, **more)


@pytest.mark.parametrize(
    ("body", "says"),
    [
        (b"", "Task: Input data was truncated"),
        (b"nonsense", "JSON is malformed"),
        (b"[]", "Expected `object`, got `array`"),
        (b'{"id":"a"}', "missing required field `name`"),
        (TASK.replace(b'"n"', b"5"), "Expected `str`, got `int` - at `$.name`"),
        (TASK.replace(b"Z", b""), "timezone component - at `$.created`"),
        (TASK.replace(b"task/1", b"event/1"), ("event", "task/1")),
        (b'{"schema":"event/1","event_id":"e"}', ("event", "task/1")),
        (TASK.replace(b"task/1", b"task/0"), ("'task/0'", "$.schema")),
        (TASK.replace(b"task/1", b"task"), ("'task'", "$.schema")),
        (TASK.replace(b"task/1", b"task/" + b"9" * 5000 + b"x"), ("version", "$.schema")),
        (TASK.replace(b"a-1", b"\xff"), "UTF-8"),
        # The stack size determines whether this is a recursion error or a syntax error.
        (TASK.replace(b'"n"', b'"n","args":' + b"[" * 100_000), "Task: "),
        (TASK.replace(b"2026-01-02T03:04:05Z", b"0001-01-01T00:00:00+23:59"), "UTC"),
        (TASK.replace(b'"n"', b'"n","attempt":-1'), "Expected `int` >= 1 - at `$.attempt`"),
        (TASK.replace(b'"n"', b'"n","priority":"' + b"x" * 20_000 + b'"'), "Invalid enum value"),
    ],
)
def test_invalid_body_raises_short_wire_error(body, says):
    with pytest.raises(WireError) as caught:
        decode(body, TaskMessage)
    assert str(caught.value) == Mentions(says)
    assert "\n" not in str(caught.value)
    assert len(str(caught.value)) < 500


@pytest.mark.parametrize("body", [b"", b"\xc1", msgspec.msgpack.encode({"schema": "event/1"})])
def test_invalid_messagepack_raises_wire_error(body):
    with pytest.raises(WireError, match="Task: "):
        decode(body, TaskMessage, MSGPACK)


def test_error_identifies_messagepack_field_without_json_equivalent():
    body = msgspec.msgpack.encode({"id": "a", "name": "n", "created": AT, "args": msgspec.msgpack.Ext(5, b"x")})
    with raises(WireError, "$.args"):
        decode(body, TaskMessage, MSGPACK)


@pytest.mark.parametrize("version", ["task/2", "task/17"])
def test_later_schema_versions_are_accepted(version):
    assert decode(TASK.replace(b"task/1", version.encode()), TaskMessage).schema == version


def test_body_without_schema_is_accepted():
    assert decode(TASK.replace(b'"schema":"task/1",', b""), TaskMessage).id == "a-1"


@pytest.mark.parametrize("content_type", [JSON, "", "Application/JSON; charset=utf-8"])
def test_json_content_types_are_recognized(content_type):
    assert decode(TASK, TaskMessage, content_type).id == "a-1"


@pytest.mark.parametrize("content_type", ["text/plain", "application/x-python-serialize"])
def test_unknown_content_types_are_rejected(content_type):
    with raises(WireError, repr(content_type)):
        decode(TASK, TaskMessage, content_type)
    with raises(WireError, repr(content_type)):
        encode(task(), content_type)


def test_raw_fields_decode_to_json_for_every_wire_format():
    args = Raw(b'{"path":"/x","n":[1,2.5,null,true]}')
    sent = task(args=args)
    body = encode(sent, MSGPACK)
    assert msgspec.msgpack.decode(body)["args"] == {"path": "/x", "n": [1, 2.5, None, True]}
    assert bytes(decode(body, TaskMessage, MSGPACK).args) == bytes(args)
    assert sent.args is args


def test_raw_fields_with_default_values_are_omitted_from_messagepack():
    body = encode(task(), MSGPACK)
    assert "args" not in msgspec.msgpack.decode(body)
    assert bytes(decode(body, TaskMessage, MSGPACK).args) == b"{}"


def test_result_without_value_round_trips_without_value():
    result = TaskResult(task_id="a-1", name="n", state="failed", finished=AT)
    for content_type in (JSON, MSGPACK):
        assert decode(encode(result, content_type), TaskResult, content_type).value is None


def test_times_are_written_in_utc():
    east = timezone(timedelta(hours=2))
    sent = task(not_before=datetime(2026, 1, 2, 5, 4, 5, tzinfo=east))
    assert b'"not_before":"2026-01-02T03:04:05Z"' in encode(sent)
    assert sent.not_before.tzinfo is east


@pytest.mark.parametrize("content_type", [JSON, MSGPACK])
def test_encoding_naive_datetime_fails(content_type):
    bad = EventMessage(event_id="e", event_type="a.b.c", timestamp=datetime(2026, 1, 2), source="s")
    with raises(WireError, "$.timestamp"):
        encode(bad, content_type)


@pytest.mark.parametrize("args", [b"{", b"123456789012345678901234567890"])
def test_encoding_json_without_messagepack_equivalent_fails(args):
    with raises(WireError, "application/msgpack"):
        encode(task(args=Raw(args)), MSGPACK)


def test_encoding_invalid_unicode_fails():
    with pytest.raises(WireError, match="surrogates"):
        encode(task(correlation_id="\ud800"))


@pytest.mark.parametrize("content_type", [JSON, MSGPACK])
def test_null_differs_from_absent_value(content_type):
    result = TaskResult(task_id="a-1", name="n", state="succeeded", value=Raw(b"null"), finished=AT)
    assert bytes(decode(encode(result, content_type), TaskResult, content_type).value) == b"null"
