"""The protocol between a child process and its parent. Frames are MessagePack with a 4-byte big-endian length prefix.

The parent sends a command, and the child replies. While a task runs, the child may also send progress and requests.

The protocol needs a separate module because the child runs as `__main__`. Any struct in the child's module would be
defined twice: once in `__main__` and once on import.
"""

import struct
from collections.abc import Sequence
from typing import Any, Final, Literal

import msgspec
from msgspec import Struct

from fogactors import errors
from fogactors.logs.records import LogStyle
from fogactors.tasks.define.context import AttemptInfo
from fogactors.tasks.define.devices import Device
from fogactors.tasks.define.retry import Classified
from fogactors.tasks.run.interception import Stamp
from fogactors.wire import operations
from fogactors.wire.exceptions import error_info

HEADER: Final = struct.Struct("!I")
MAX_FRAME: Final = 64 * 1024 * 1024
"""The maximum frame size in bytes.

This is far above the message size limit. Its only purpose is to keep the parent from running out of memory.
"""


class Initialize(Struct, frozen=True, array_like=True, tag="setup"):
    """The only command that a template process receives.

    Attributes:
        path: The parent's `sys.path`, so that the child can import the same modules.
        pythonpath: The original `PYTHONPATH`, for subprocesses that tasks start.
        log: The parent's log style, or `None` if the application configures logging itself.
        modules: The modules to import before forking.
        hidden_keys: The patterns of the parent's redactor.
    """

    path: list[str]
    pythonpath: str | None
    log: LogStyle | None
    modules: Sequence[str]
    hidden_keys: Sequence[str] = ()


class ImportModule(Struct, frozen=True, array_like=True, tag="load"):
    """The command to import a module.

    It is separate from `RunTask`, so that a slow import does not count toward the task's time limit.
    """

    module: str


class LimitThreads(Struct, frozen=True, array_like=True, tag="threads"):
    """The command to set the number of threads that BLAS and OpenMP libraries use."""

    count: int


class UseDevices(Struct, frozen=True, array_like=True, tag="devices"):
    """The command to use only the given devices, for the rest of the child's life."""

    devices: tuple[Device, ...]


class OpenResource(Struct, frozen=True, array_like=True, tag="open"):
    """The command to open a resource for the task named `name`. The resource stays open until the child exits."""

    module: str
    name: str
    resource: str


class DeliveryInfo(Struct, frozen=True, array_like=True):
    """The details of a task's message that only middleware needs."""

    queue: str
    flow_id: str | None
    headers: dict[str, str] | None


class RunTask(Struct, frozen=True, array_like=True, tag="run"):
    """The command to run a task.

    Attributes:
        args: The arguments as JSON, in the format of `TaskMessage.args`.
        traceparent: The trace context of the attempt.
        delivery: The details for middleware, or `None` if the caller is not an executor.
    """

    module: str
    name: str
    args: bytes
    about: AttemptInfo = AttemptInfo()
    traceparent: str | None = None
    delivery: DeliveryInfo | None = None


class ChildReady(Struct, frozen=True, array_like=True, tag="ready"):
    """The reply to a successful `Initialize`, `ImportModule`, `LimitThreads`, `UseDevices` or `OpenResource`."""


class Done(Struct, frozen=True, array_like=True, tag="done"):
    """The reply when a task returns or raises `Skip`. `value` is JSON, unless `error` explains why it is missing.

    If the task returned a flow, `nodes` holds its `Outline`.
    """

    value: bytes = b"null"
    error: RelayedError | None = None
    skipped: bool = False
    nodes: list[bytes] | None = None


class ResourceFailed(Struct, frozen=True, array_like=True, tag="resource_failed"):
    """The reply when a task cannot start because one of its resources failed after being opened."""

    reason: str


class Mismatched(Struct, frozen=True, array_like=True, tag="mismatched"):
    """The reply when the arguments do not match the task's signature.

    This can happen because the child might be running newer code than its parent.
    """

    reason: str


class Failed(Classified, frozen=True, tag="failed"):
    """The reply when a task fails.

    Attributes:
        reported: The value of `Interceptor.reported`, so that the parent does not report the failure again.
        is_import: Whether the error was raised by an import, before the task could start.
    """

    reported: dict[str, bool] = {}  # noqa: RUF012 - this is a Struct
    is_import: bool = False


class Progress(Struct, frozen=True, array_like=True, tag="progress"):
    """A progress report from the running task. The parent sends no response."""

    value: float
    note: str


class Printed(Struct, frozen=True, array_like=True, tag="printed"):
    """Output of the running task. The parent sends no response."""

    text: str


class Recycle(Struct, frozen=True, array_like=True, tag="recycle"):
    """A request to replace the child after the running task has finished. The parent sends no response."""


class GetStep(Struct, frozen=True, array_like=True, tag="get step"):
    """The operation that reads a step's stored result."""

    task_id: str
    name: str


class PutStep(Struct, frozen=True, array_like=True, tag="put step"):
    """The operation that stores a step's result."""

    task_id: str
    name: str
    value: str


class StartWait(Struct, frozen=True, array_like=True, tag="start wait"):
    """The operation that stores the record of a wait. See `StepClient.start_wait`."""

    task_id: str
    name: str
    value: str


class AddItem(Struct, frozen=True, array_like=True, tag="add item"):
    """The operation that adds an item to the stream of the running task. `item` is JSON."""

    item: bytes


class RelayedCall(Struct, frozen=True, array_like=True):
    """A task to submit, represented by the arguments to pass to `Submitter.submit_raw`.

    `stamp` is set if submit middleware has run in the child.
    """

    name: str
    args: bytes
    options: dict[str, Any]
    stamp: Stamp | None = None


class ValidateTasks(Struct, frozen=True, array_like=True, tag="validate"):
    """The operation that returns a `TaskMessage` without arguments for each name and set of options."""

    calls: list[tuple[str, dict[str, Any]]]


class SubmitTasks(Struct, frozen=True, array_like=True, tag="submit"):
    """The operation that submits tasks. It returns a task ID or a `RelayedError` for each call."""

    calls: list[RelayedCall]


class SendMessage(Struct, frozen=True, array_like=True, tag="send"):
    """The operation that sends the JSON of a `FlowOutline`, an `EventMessage` or an `ActorMessage` without a reply."""

    kind: Literal["flow", "event", "tell"]
    message: bytes


class ReadActor(Struct, frozen=True, array_like=True, tag="read actor"):
    """The operation that returns an actor's record once it differs from `known`."""

    address: str
    known: str | None
    timeout_s: float


class WaitForTask(Struct, frozen=True, array_like=True, tag="wait"):
    """The operation that waits for a task's result. The waiting task releases its slot."""

    task_id: str
    timeout_s: float


class PeekResult(Struct, frozen=True, array_like=True, tag="peek"):
    """The operation that returns a task's result, or `None` if the task has not finished."""

    task_id: str


class SendSignal(Struct, frozen=True, array_like=True, tag="signal"):
    """The operation that sends a signal. `value` is JSON."""

    task_id: str
    name: str
    value: bytes


class ReadStream(Struct, frozen=True, array_like=True, tag="read stream"):
    """The operation that returns the next page of a task's stream. See `Client.read_stream`."""

    task_id: str
    run: str
    number: int
    timeout_s: float


class FetchPayloads(Struct, frozen=True, array_like=True, tag="fetch"):
    """The operation that downloads the payloads in `references`, and keeps them cached until the task finishes."""

    references: bytes


class UploadPayloads(Struct, frozen=True, array_like=True, tag="upload"):
    """The operation that stores the payloads in `references` for a task that is saved in a database outbox."""

    task_id: str
    references: bytes


class ReserveRow(Struct, frozen=True, array_like=True, tag="reserve row"):
    """The operation that returns an ID for a row of a database outbox, if the task may save one."""


class ReserveFlow(Struct, frozen=True, array_like=True, tag="reserve flow"):
    """The operation that returns an ID for a flow."""


class ReadFlowResults(Struct, frozen=True, array_like=True, tag="flow results"):
    """The operation that returns a `ResultPage`."""

    flow_id: str
    node: int
    start: int


ServiceOperation = (
    operations.Operation
    | ValidateTasks
    | SubmitTasks
    | SendMessage
    | ReadActor
    | WaitForTask
    | PeekResult
    | SendSignal
    | ReadStream
    | FetchPayloads
    | UploadPayloads
    | ReserveRow
    | ReserveFlow
    | ReadFlowResults
)
"""The operations on a service. Edge sites relay only `operations.Operation`, and perform the others locally."""
StepOperation = GetStep | PutStep | StartWait
Operation = StepOperation | AddItem | ServiceOperation


class Request(Struct, frozen=True, array_like=True, tag="request"):
    """A request from the running task for the parent to perform an operation. The response has the same `number`.

    `service` is the name of the service for a `ServiceOperation`.
    """

    number: int
    operation: Operation
    traceparent: str | None
    service: str


class RelayedError(Struct, frozen=True, array_like=True):
    """An error raised by an operation. `sent` holds the value of `BusUnavailable.sent`."""

    type: str
    message: str
    sent: bool

    @classmethod
    def of(cls, error: Exception) -> RelayedError:
        """Describe an exception."""
        sent = isinstance(error, errors.BusUnavailable) and error.sent
        return cls(type(error).__name__, error_info(error).message, sent)

    def exception(self) -> errors.FogError:
        """Recreate a fogactors error with its original class, and any other exception as a `RemoteError`."""
        kind = vars(errors).get(self.type)
        if not isinstance(kind, type) or not issubclass(kind, errors.FogError) or issubclass(kind, errors.RemoteError):
            return errors.RemoteError(self.type, self.message)
        if issubclass(kind, errors.BusUnavailable):
            return kind(self.message, sent=self.sent)
        return kind(self.message)


class Response(Struct, frozen=True, array_like=True, tag="response"):
    """The response to a request, containing either the JSON-encoded result or an error."""

    number: int
    value: bytes = b"null"
    error: RelayedError | None = None


Command = ImportModule | LimitThreads | UseDevices | OpenResource | RunTask
Outcome = Done | Mismatched | Failed
Reply = ChildReady | ResourceFailed | Outcome

_encoder: Final = msgspec.msgpack.Encoder()
decode_command: Final = msgspec.msgpack.Decoder(Initialize | Command | Response).decode
decode_reply: Final = msgspec.msgpack.Decoder(Reply | Request | Progress | Printed | Recycle).decode


def encode(frame: Struct) -> bytes:
    """Encode a frame with its length prefix. Raises `ValueError` if the frame is larger than `MAX_FRAME`."""
    buffer = bytearray(HEADER.size)
    _encoder.encode_into(frame, buffer, HEADER.size)
    size = len(buffer) - HEADER.size
    if size > MAX_FRAME:
        raise ValueError(f"the data is {size} bytes, over the limit of {MAX_FRAME} for inter-process transfers")
    HEADER.pack_into(buffer, 0, size)
    return bytes(buffer)
