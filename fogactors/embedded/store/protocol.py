"""The protocol between `fogactors up` and its store clients.

A client sends `HEADER`, whose first byte distinguishes it from an AMQP client on the same port. All further data is in
frames, each with a four-byte length prefix. The client's first frame contains the password, and the server replies
with ID 0. All other frames are MessagePack. Requests are pipelined, and replies can arrive out of order.

Requests contain Redis commands. The protocol does not use RESP or redis-py, because importing that library would add
about 0.1 s to every CLI command.
"""

from typing import Any, Final

from msgspec import Struct, msgpack

HEADER: Final = b"FOGSTOR2"
MAX_REQUEST_BYTES: Final = 64 * 1024 * 1024
UPLINK: Final = b"UPLINK"
"""The command that carries the requests in `fogactors.edge.client`. Only an edge site's store accepts it."""


class StoreRequest(Struct, array_like=True):
    """A request to run commands atomically.

    If `channels` is set, it replaces the connection's subscriptions before the commands run.
    """

    id: int
    commands: list[list[bytes]]
    durable: bool = True
    channels: list[str] | None = None


class StoreReply(Struct, array_like=True, tag=0):
    """The replies to a request's commands, or an error. The flags indicate `StoreRejected` and `StoreFull`."""

    id: int
    values: list[Any] = []
    error: str = ""
    is_rejected: bool = False
    is_full: bool = False


class StoreNotification(Struct, array_like=True, tag=1):
    """A message on a subscribed channel."""

    channel: str
    payload: str


decode_request: Final = msgpack.Decoder(StoreRequest).decode
decode_reply: Final = msgpack.Decoder[StoreReply | StoreNotification](StoreReply | StoreNotification).decode


def frame(content: Struct | bytes) -> bytes:
    """Encode a frame."""
    body = content if isinstance(content, bytes) else msgpack.encode(content)
    return len(body).to_bytes(4) + body


def pop_frame(buffer: bytearray) -> bytearray | None:
    """Remove the first frame from a buffer and return its body. Return `None` if the frame is incomplete."""
    end = 4 + int.from_bytes(buffer[:4])
    if len(buffer) < end:
        return None
    body = buffer[4:end]
    del buffer[:end]
    return body
