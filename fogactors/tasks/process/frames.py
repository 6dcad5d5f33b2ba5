"""The protocol between a worker process and its parent: a length (4 bytes, big endian), then MessagePack.

This is a separate module because the child runs as `__main__`, where a struct would be defined twice.
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec
from msgspec import Struct

from fogactors.messages import ErrorInfo
from fogactors.tasks.context import AttemptInfo
from fogactors.tasks.logs import LogStyle

HEADER: Final = struct.Struct("!I")
MAX_FRAME: Final = 64 * 1024 * 1024
"""Bytes. Far above the size of a message: the limit only keeps a huge result from filling the parent's memory."""


class Initialize(Struct, frozen=True, array_like=True, tag="setup"):
    """The first command to a child.

    Attributes:
        path: the parent's `sys.path`, so that the child can import the same modules.
        pythonpath: the original `PYTHONPATH`, for programs that tasks start.
        log: the style of the parent's log; `None`: the program has configured logging itself.
    """

    path: list[str]
    pythonpath: str | None
    log: LogStyle | None = None


class ImportModule(Struct, frozen=True, array_like=True, tag="load"):
    """The command to import a module.

    It is separate from `RunTask`, so that a slow import does not use up a time limit.
    """

    module: str


class RunTask(Struct, frozen=True, array_like=True, tag="run"):
    """The command to run a task. `args`: JSON, as in `TaskMessage.args`. `traceparent`: that of the attempt."""

    module: str
    name: str
    args: bytes
    about: AttemptInfo = AttemptInfo()
    traceparent: str | None = None


class ChildReady(Struct, frozen=True, array_like=True, tag="ready"):
    """The answer to a successful `Initialize` or `ImportModule`."""


class Done(Struct, frozen=True, array_like=True, tag="done"):
    """The answer of a task that returned or raised `Skip`. `value` is JSON; `note` is as in `TaskResult`."""

    value: bytes = b"null"
    note: str | None = None


class Mismatched(Struct, frozen=True, array_like=True, tag="mismatched"):
    """The reply when the arguments do not match the child's code, which may be newer than its parent's."""

    reason: str


class Failed(Struct, frozen=True, array_like=True, tag="failed"):
    """The answer of a task that failed.

    Attributes:
        error: the exception, as data.
        retryable: whether the retry policy covers it. Only the child has the class of the exception.
        retry_after_s: the delay that a `Retry` asked for.
    """

    error: ErrorInfo
    retryable: bool
    retry_after_s: float | None = None


Command = Initialize | ImportModule | RunTask
Outcome = Done | Mismatched | Failed
Reply = ChildReady | Outcome

_encoder: Final = msgspec.msgpack.Encoder()
decode_command: Final = msgspec.msgpack.Decoder(Command).decode
decode_reply: Final = msgspec.msgpack.Decoder(Reply).decode


def encode(frame: Command | Reply) -> bytes:
    """Return a frame with its length. Raises `ValueError` if it is larger than `MAX_FRAME`."""
    buffer = bytearray(HEADER.size)
    _encoder.encode_into(frame, buffer, HEADER.size)
    size = len(buffer) - HEADER.size
    if size > MAX_FRAME:
        raise ValueError(f"{size} bytes are more than the {MAX_FRAME} that fit between two processes")
    HEADER.pack_into(buffer, 0, size)
    return bytes(buffer)
