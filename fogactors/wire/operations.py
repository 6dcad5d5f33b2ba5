"""The operations that a client without connections delegates to another process. Their replies are JSON.

A child process sends them to its worker, and an edge site sends them to its gateway. A site and its gateway may run
different versions, so the tags and the order of the fields must not change.
"""

# This module does not postpone annotations, because msgspec would recompile them on the first use of each type.
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fogactors.wire.messages import Count, Seconds

MAX_ID_LENGTH: Final = 900
Id = Annotated[str, Meta(min_length=1, max_length=MAX_ID_LENGTH)]


class Blob(Struct, frozen=True, array_like=True):
    """A large message or a payload, which is transferred in parts. Its ID is a `content_id`."""

    id: Annotated[str, Meta(pattern=r"^[0-9a-f]{32}\Z")]
    size: Count


Parcel = bytes | Blob
"""The body of a message. A large body, and any payloads that a body refers to, are transferred separately."""


class CancelRequest(Struct, frozen=True, array_like=True, tag="Cancel"):
    """A request to cancel a task or a flow, and to wait up to `wait_s` for its worker. Returns a `Cancellation`."""

    task_id: Id
    name: Annotated[str, Meta(max_length=1000)] = ""
    wait_s: Annotated[float, Meta(ge=0, le=10)] = 0.0
    result_ttl: Annotated[float, Meta(gt=0, le=1e9)] | None = None


class Where(Struct, frozen=True, array_like=True, tag=True):
    """A request for a `TaskStatus`."""

    task_id: Id


class FlowRequest(Struct, frozen=True, array_like=True, tag=True):
    """A request to read or resume a flow. For `steps`, `args` holds the number of the first step."""

    service: str
    method: Literal["state", "steps", "resume"]
    flow_id: Id
    args: tuple[Count, ...] = ()


class CallRequest(Struct, frozen=True, array_like=True, tag="Call"):
    """An `RpcRequest`, or an `ActorMessage` that expects a reply. Returns an `RpcReply` or an `ActorReply`."""

    kind: Literal["rpc", "ask"]
    message: Parcel
    timeout_s: Seconds


Operation = CancelRequest | Where | FlowRequest | CallRequest
