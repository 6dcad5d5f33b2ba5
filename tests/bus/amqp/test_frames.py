"""Compare frame encoding and decoding with pamqp."""

from __future__ import annotations

import random
import string
import struct

import pytest
from pamqp import body, commands, frame, header, heartbeat

from fogactors.bus import Message
from fogactors.bus.amqp.frames import (
    BODY,
    HEADER,
    METHOD,
    FrameError,
    FrameReader,
    ack_frame,
    body_frames,
    publish_frames,
    read_body_size,
    read_method,
    read_properties,
)

Basic = commands.Basic
FRAME_MAX = 8192


@pytest.fixture
def rng() -> random.Random:
    seed = random.SystemRandom().getrandbits(32)
    print(f"random.Random({seed})")  # noqa: T201 - pytest shows it when the test fails
    return random.Random(seed)


def text(rng: random.Random, longest: int = 255) -> str:
    """Return random text that fits in `longest` bytes."""
    return "".join(rng.choices(string.printable + "üß€😀", k=rng.choice([0, 1, 9, longest // 4])))


def properties(rng: random.Random) -> Basic.Properties:
    """Return a random subset of the message properties."""
    every = {
        "content_type": text(rng),
        "headers": {text(rng, 40): rng.choice([text(rng), rng.getrandbits(40), True, None, [1, {"a": "b"}]])},
        "delivery_mode": rng.choice([1, 2]),
        "priority": rng.randrange(256),
        "correlation_id": text(rng),
        "reply_to": text(rng),
        "message_id": text(rng),
        "message_type": text(rng),
        "user_id": text(rng),
    }
    return Basic.Properties(**{name: value for name, value in every.items() if rng.random() < 0.6})


def some_frame(rng: random.Random):
    name = "".join(rng.choices(string.ascii_letters, k=rng.randrange(40)))
    return rng.choice(
        [
            lambda: heartbeat.Heartbeat(),
            lambda: Basic.Ack(rng.getrandbits(60), rng.random() < 0.5),
            lambda: Basic.Deliver(name, rng.getrandbits(60), rng.random() < 0.5, name, text(rng)),
            lambda: commands.Channel.Close(404, text(rng), 60, 40),
            lambda: header.ContentHeader(0, rng.getrandbits(40), properties(rng)),
            lambda: body.ContentBody(rng.randbytes(rng.choice([1, 100, 5000]))),
        ]
    )()


def pieces(rng: random.Random, data: bytes) -> list[bytes]:
    """Split the data at random offsets, regardless of frame boundaries."""
    longest = rng.choice([1, 7, 8, 100, 10_000])
    found = []
    while data:
        size = rng.randint(1, longest)
        found.append(data[:size])
        data = data[size:]
    return found


@pytest.mark.expensive
def test_frame_parsing_matches_pamqp_for_any_chunking(rng: random.Random):
    for _ in range(300):
        frames = [(rng.randrange(2048), some_frame(rng)) for _ in range(rng.randrange(12))]
        wire = [frame.marshal(each, 0 if isinstance(each, heartbeat.Heartbeat) else number) for number, each in frames]
        reader = FrameReader()
        found = [each for piece in pieces(rng, b"".join(wire)) for each in reader.feed(piece)]
        assert len(found) == len(wire)
        for data, (kind, number, payload) in zip(wire, found, strict=True):
            size, expected_number, expected = frame.unmarshal(data)
            assert (size, number) == (len(data), expected_number)
            if kind == METHOD:
                assert dict(read_method(payload)) == dict(expected)
            elif kind == HEADER:
                assert read_body_size(payload) == expected.body_size
                known = {name: value for name, value in expected.properties if value not in (None, "")}
                assert read_properties(payload) == known
            elif kind == BODY:
                assert payload == expected.value
            else:
                assert isinstance(expected, heartbeat.Heartbeat)


def test_pamqp_decodes_published_message(rng: random.Random):
    for _ in range(300):
        message = Message(
            rng.randbytes(rng.choice([0, 1, 8184, 8185, 30_000])),
            text(rng),
            content_type=text(rng) or "x",
            correlation_id=rng.choice([None, text(rng) or "x"]),
            reply_to=rng.choice([None, text(rng) or "x"]),
            priority=rng.choice([None, rng.randrange(256)]),
            expiration=rng.choice([None, 0.0, 1.5]),
            persistent=rng.random() < 0.5,
        )
        number, key, mandatory = rng.randrange(2048), text(rng), rng.random() < 0.5
        wire = publish_frames(number, "exchange", key, message, "id-1", mandatory)
        wire += body_frames(number, message.body, FRAME_MAX)
        found = []
        while wire:
            size, channel, each = frame.unmarshal(wire)
            assert channel == number
            assert size <= FRAME_MAX
            found.append(each)
            wire = wire[size:]
        publish, content, *bodies = found
        assert (publish.exchange, publish.routing_key, publish.mandatory) == ("exchange", key, mandatory)
        assert content.body_size == len(message.body)
        assert b"".join(each.value for each in bodies) == message.body
        assert {name: value for name, value in content.properties if value not in (None, "")} == {
            name: value
            for name, value in {
                "content_type": message.content_type,
                "delivery_mode": 2 if message.persistent else 1,
                "priority": message.priority,
                "correlation_id": message.correlation_id,
                "reply_to": message.reply_to,
                "expiration": None if message.expiration is None else str(int(message.expiration * 1000)),
                "message_id": "id-1",
                "message_type": message.type or None,
            }.items()
            if value is not None
        }


@pytest.mark.parametrize("multiple", [False, True])
def test_pamqp_decodes_ack(multiple: bool):
    _, channel, ack = frame.unmarshal(ack_frame(7, 1 << 40, multiple=multiple))
    assert (channel, ack.delivery_tag, ack.multiple) == (7, 1 << 40, multiple)


@pytest.mark.parametrize(
    "data",
    [b"HTTP/1.1 400 Bad Request", b"AMQP\x00\x01\x00\x00", b"\x15\x03\x03\x00\x02\x02\x46", b"\x08\0\0\0\0\0\0x"],
    ids=["http", "other AMQP", "a TLS alert", "a frame without an end"],
)
def test_non_amqp_data_is_rejected(data: bytes):
    with pytest.raises(FrameError):
        list(FrameReader().feed(data))


TIMESTAMP, TYPE, CORRELATION_ID, HEADERS = (
    Basic.Properties.flags[name] for name in ("timestamp", "message_type", "correlation_id", "headers")
)
TASK = b"\x04task"


@pytest.mark.parametrize(
    ("flags", "written", "kept"),
    [
        (TIMESTAMP | TYPE, struct.pack(">Q", 1_700_000_000_000_000) + TASK, {"message_type": "task"}),
        (CORRELATION_ID | TYPE, b"\x02\xff\xfe" + TASK, {"message_type": "task"}),
        (HEADERS | TYPE, b"\x00\x00\x00\x03\x01a?" + TASK, {"message_type": "task"}),
        (CORRELATION_ID | TYPE, b"\x02\xc3\xbc" + TASK, {"correlation_id": "ü", "message_type": "task"}),
    ],
    ids=["a timestamp in microseconds", "text that is no UTF-8", "a header of no known type", "all can be decoded"],
)
def test_undecodable_property_is_omitted(flags: int, written: bytes, kept: dict[str, str]):
    assert read_properties(struct.pack(">HHQH", 60, 0, 7, flags) + written) == kept
