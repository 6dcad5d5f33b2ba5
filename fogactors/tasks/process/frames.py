"""The protocol between a worker process and its parent. Each frame is a 4-byte big-endian length and MessagePack data.

The protocol needs a separate module because the child runs as `__main__`. Any struct in the child's module would be
defined twice: once in `__main__` and once on import.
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
"""The maximum frame size in bytes.

This is far above the message size limit. Its only purpose is to keep the parent from running out of memory.
"""


class Initialize(Struct, frozen=True, array_like=True, tag="setup"):
    """The first command that a child receives.

    Attributes:
        path: The parent's `sys.path`, so that the child can import the same modules.
        pythonpath: The original `PYTHONPATH`, for subprocesses that tasks start.
        log: The parent's log style, or `None` if the application configures logging itself.
    """

    path: list[str]
    pythonpath: str | None
    log: LogStyle | None = None


class ImportModule(Struct, frozen=True, array_like=True, tag="load"):
    """The command to import a module.

    It is separate from `RunTask`, so that a slow import does not count toward the task's time limit.
    """

    module: str


class RunTask(Struct, frozen=True, array_like=True, tag="run"):
    """The command to run a task.

    Attributes:
        args: The arguments as JSON, in the format of `TaskMessage.args`.
        traceparent: The trace context of the attempt.
    """

    module: str
    name: str
    args: bytes
    about: AttemptInfo = AttemptInfo()
    traceparent: str | None = None


class ChildReady(Struct, frozen=True, array_like=True, tag="ready"):
    """The reply to a successful `Initialize` or `ImportModule`."""


class Done(Struct, frozen=True, array_like=True, tag="done"):
    """The reply when a task returns or raises `Skip`. `value` is JSON, and `note` becomes `TaskResult.note`."""

    value: bytes = b"null"
    note: str | None = None


class Mismatched(Struct, frozen=True, array_like=True, tag="mismatched"):
    """The reply when the arguments do not match the task's signature. The child may run newer code than its parent."""

    reason: str


class Failed(Struct, frozen=True, array_like=True, tag="failed"):
    """The reply when a task fails.

    Attributes:
        error: A serializable description of the exception.
        retryable: Whether the retry policy allows a retry for this exception. The child process decides, because the
            parent does not have access to the exception class.
        retry_after_s: The delay that the task requested by raising `Retry`.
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
    """Encode a frame with its length prefix. Raises `ValueError` if the frame is larger than `MAX_FRAME`."""
    buffer = bytearray(HEADER.size)
    _encoder.encode_into(frame, buffer, HEADER.size)
    size = len(buffer) - HEADER.size
    if size > MAX_FRAME:
        raise ValueError(f"the data is {size} bytes, over the limit of {MAX_FRAME} for inter-process transfers")
    HEADER.pack_into(buffer, 0, size)
    return bytes(buffer)
