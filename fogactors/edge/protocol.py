"""The requests that an edge site sends to its gateway, and their replies. Both are encoded as MessagePack.

The site starts every exchange. Neither the broker nor the gateway keeps any state that the site cannot restore by
repeating a request. A message therefore leaves the site's backlog only after the gateway has confirmed it, and a task
leaves its central queue only after the site has saved it.

The AMQP `correlation_id` of a request is `<instance>:<number>`, where the instance identifies the site's process. If
a request fails, the `type` of its reply names a class in `fogactors.errors`, and the body is the error message.

The operations of a site's clients are in `fogactors.wire.operations`. Their replies are parcels.

IDs are those that the site has chosen. The gateway converts them with `fogactors.wire.ids.scoped`.
"""

# This module does not postpone annotations, because msgspec would recompile them on the first use of each type.
from datetime import timedelta
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from fogactors import errors
from fogactors.util.timeline import Epochs
from fogactors.wire.messages import CommandOutput, Count, Number, Seconds
from fogactors.wire.operations import Blob, CallRequest, Id, Operation, Parcel
from fogactors.wire.releases import ReleaseManifest, ReleaseOrder
from fogactors.wire.topology import WORK_PREFIX

VERSION: Final = "site/2"
"""The AMQP `type` of a request. A gateway rejects any other version."""
EVENT_QUEUE: Final = "uplink.events"
"""The name of the site's queue for the events that it forwards."""
TIMEOUT_S: Final = 25.0
"""The gateway's timeout for a request, in seconds, in addition to any wait that the request specifies."""
POLL_S: Final = 300.0
"""The time in seconds after which a `Poll` returns even if there is nothing to deliver."""
STORE_BYTES_PER_S: Final = 1 << 20
"""The assumed minimum rate at which a gateway moves payloads to the payload store."""
MAX_PART_BYTES: Final = 256 * 1024
MAX_WATCHED: Final = 10_000
MAX_COMMANDS: Final = 1000
"""The number of central tasks that a site holds before it stops receiving more."""
RANKS: Final = range(3)
NORMAL_RANK: Final = 1
"""The rank of traffic with normal priority. See `rank_of`."""
MAX_REMOTE_SPAN: Final = timedelta(days=365)
"""The longest duration that the gateway accepts when it converts a site's times."""
MIN_TIMEOUT_S: Final = 0.001
"""The shortest timeout of a call, in seconds. For an actor message, a timeout of 0 would mean a `tell`."""


class Ticket(Struct, frozen=True, array_like=True):
    """The proof that a central task was sent to a site. Only gateways can compute `signature`."""

    task_id: Id
    name: Id
    generation: Count
    result_ttl: Seconds | None
    signature: bytes


class SiteRequest(Struct, frozen=True, array_like=True, tag=True):
    """The base class of the requests. Tags are part of the protocol, and default to the class name."""


# -- the site's state


class Beat(SiteRequest, frozen=True):
    """A heartbeat, which is also the first request on each connection. The reply is a `Welcome`.

    Attributes:
        heartbeat: The JSON of a `Heartbeat`, whose times are on the site's clock.
        uptime_s: The time since the site started.
        ttl_s: The time without a heartbeat after which the site counts as offline, or 0 if it is stopping.
        statuses: The JSON of the `HeldTaskStatus` of central tasks that are running at the site.
    """

    heartbeat: Annotated[bytes, Meta(max_length=32_000)]
    uptime_s: Seconds
    ttl_s: Annotated[float, Meta(ge=0, le=86_400)]
    statuses: Annotated[list[tuple[Ticket, Annotated[bytes, Meta(max_length=8000)]]], Meta(max_length=100)] = []


class Welcome(Struct, frozen=True, array_like=True):
    """The reply to a heartbeat.

    Attributes:
        unix_time, epochs: The time of the central store. See `Clock.measured`.
        has_poll: Whether the gateway has received the site's `Poll`. If another gateway takes over, the broker
            discards a poll that is older than its queue's TTL instead of redelivering it.
    """

    unix_time: float
    epochs: Epochs | None
    has_poll: bool = True


class HealthRequest(SiteRequest, frozen=True, tag="Health"):
    """A request to store the JSON of a `SiteReport`."""

    report: Annotated[bytes, Meta(max_length=100_000)]


# -- from the site to the center


class Item(Struct, frozen=True, array_like=True):
    """A task, a flow, an event or an `ActorBatch` from the backlog.

    Attributes:
        shift_s: The offset in seconds that converts the message's times to the center's clock.
        age_s: The time that the message has spent in the backlog.
        is_resent: Whether the message may have reached the center before.
    """

    body: Parcel
    content_type: str
    shift_s: Number
    age_s: Number
    is_resent: bool


class Forward(SiteRequest, frozen=True):
    """A batch of messages from one of the backlog's queues. The reply is a `Forwarded`.

    Attributes:
        number: A number that identifies the batch.
        after: The number of an unconfirmed batch that this one must not overtake, or 0.
        payload_bytes: The size of the payloads, which extends the timeout.
    """

    queue: Annotated[str, Meta(max_length=255)]
    items: Annotated[list[Item], Meta(max_length=1000)]
    number: Count
    after: Count
    payload_bytes: Count = 0


class Forwarded(Struct, frozen=True, array_like=True):
    """The outcome of a `Forward`.

    Attributes:
        errors: The class name and the message of the error for each item that was not accepted, by index.
        displaced: The number of events that were added to full queues.
    """

    errors: dict[int, tuple[str, str]]
    displaced: int = 0


class OfferRequest(SiteRequest, frozen=True, tag="Offer"):
    """A request to move a local task to the central queue with the same name. The reply is a `Quote`.

    Attributes:
        item: The task, or `None` to request only the quote. The center must accept a resent task.
        max_queued: The maximum number of tasks that may be ahead of it.
        limit_key: The key of the task's fair queue, if it has a limit. The tasks that wait there are also ahead of it.
    """

    queue: Annotated[str, Meta(max_length=255)]
    item: Item | None = None
    max_queued: Count = 0
    payload_bytes: Count = 0
    limit_key: Annotated[str, Meta(max_length=1000)] = ""


class Quote(Struct, frozen=True, array_like=True):
    """The state of a central queue. Unless `is_accepted` is true, the site still owns the offered task.

    Attributes:
        queued: The number of tasks that are waiting, including those with a higher priority.
        refusal: The reason why the center cannot run the task at all.
        unix_time: The time at which the center accepted the task.
    """

    queued: int = 0
    refusal: str = ""
    is_accepted: bool = False
    unix_time: float = 0.0


class UploadRequest(SiteRequest, frozen=True, tag="Upload"):
    """A part of a blob. The reply is the number of bytes that the gateway has, which is where the upload resumes."""

    blob: Blob
    offset: Count
    data: bytes
    rank: Annotated[int, Meta(ge=0, le=RANKS[-1])] = NORMAL_RANK


class OutcomeRequest(SiteRequest, frozen=True, tag="Outcome"):
    """A request to record the `TaskResult` of a central task that has run at the site."""

    ticket: Ticket
    result: Parcel
    payload_bytes: Count = 0


# -- from the center to the site


class Poll(SiteRequest, frozen=True):
    """A long poll for central tasks and for results. It stops the previous poll. The reply is a `Mail`.

    Attributes:
        number: 0 if `results` and `tickets` are complete. Otherwise, they add to those of the poll with the previous
            number.
        results: The IDs of the site's tasks and flows whose results it is waiting for.
        tickets: The central tasks whose cancellation must be reported to the site.
        services: The services whose tasks the site accepts.
        receiving: The keys of the commands that the site has received but not yet saved.
        saved: The keys of the commands that it has saved, and that the gateway can therefore acknowledge.
        accepts_messages, accepts_inquiries: Always true. They are never read, but keep `order` in its position.
        order: The ID of the latest `ReleaseOrder` that it has received, or `None` if it does not accept releases.
    """

    number: Count
    results: Annotated[list[Id], Meta(max_length=MAX_WATCHED)]
    tickets: Annotated[list[Ticket], Meta(max_length=MAX_WATCHED)]
    services: list[str]
    receiving: list[str]
    saved: list[str]
    accepts_messages: bool = False
    accepts_inquiries: bool = False
    order: str | None = None


class SiteCommand(Struct, frozen=True, array_like=True):
    """A central task for the site. `unix_time` is the current time on the clock that its times refer to."""

    key: str
    service: str
    queue: str
    ticket: Ticket
    task: Parcel
    unix_time: float


class Inquiry(Struct, frozen=True, array_like=True):
    """A command line that an operator wants to run at the site, such as `["dlq", "list"]`. See `InquiryReply`."""

    id: str
    arguments: tuple[str, ...]


OUTPUT_ROLE: Final = "site"
"""The `role` of each `ControlReply` that carries a site's output. A gateway's own reply has a different role."""
InquiryOutcome = Literal["sent", "offline"]
"""A gateway's reply to the command `inquire`. A gateway that is not serving the site replies `offline`."""


class Update(Struct, frozen=True, array_like=True):
    """The site's desired release. `release` is `None` if the order has none, or if the center has lost it."""

    order: ReleaseOrder
    release: ReleaseManifest | None


class Mail(Struct, array_like=True):
    """The reply to a `Poll`.

    Attributes:
        results: The JSON of each `TaskResult` by task ID, or `None` if it has expired.
        cancelled: The IDs of the central tasks that have been cancelled.
    """

    commands: list[SiteCommand] = []
    results: dict[str, Parcel | None] = {}
    cancelled: list[str] = []
    inquiries: list[Inquiry] = []
    update: Update | None = None


class Download(SiteRequest, frozen=True):
    """A request for a part of a blob that an earlier reply has referred to."""

    blob: Blob
    offset: Count
    size: Annotated[int, Meta(ge=0, le=MAX_PART_BYTES)]


class ReleaseFileRequest(SiteRequest, frozen=True, tag="ReleaseFile"):
    """A request to allow the download of a file, which must belong to the site's desired release."""

    blob: Blob


class InquiryReply(SiteRequest, frozen=True):
    """The next part of an inquiry's output. The request fails if the operator is no longer waiting."""

    id: Id
    output: CommandOutput


AnyRequest = (
    Beat
    | HealthRequest
    | Forward
    | OfferRequest
    | UploadRequest
    | OutcomeRequest
    | Poll
    | Download
    | ReleaseFileRequest
    | InquiryReply
    | Operation
)


def service_of(queue: str) -> str:
    """Return the name of the service to which a task queue belongs."""
    return queue.removeprefix(WORK_PREFIX).partition(".")[0]


def rank_of(queue: str) -> int:
    """Return 0, 1 or 2 for a queue of high, normal or low priority. Events have normal priority."""
    return {"high": 0, "low": 2}.get(queue.rpartition(".")[2], NORMAL_RANK)


def priority_queues(queue: str) -> tuple[str, str, str]:
    """Return a queue and its counterparts for the other priorities, in order of rank."""
    normal = queue.removesuffix(".high").removesuffix(".low")
    return f"{normal}.high", normal, f"{normal}.low"


def timeout_of(request: AnyRequest) -> float:
    """Return the gateway's timeout for a request, in seconds."""
    match request:
        case Poll():
            return TIMEOUT_S + POLL_S
        case CallRequest():
            return TIMEOUT_S + request.timeout_s
        case Forward() | OfferRequest() | OutcomeRequest():
            return TIMEOUT_S + request.payload_bytes / STORE_BYTES_PER_S
        case ReleaseFileRequest():
            return TIMEOUT_S + request.blob.size / STORE_BYTES_PER_S
        case _:
            return TIMEOUT_S


def error_of(name: str, text: str) -> errors.FogError:
    """Return the error that has the given class name and message."""
    kind = getattr(errors, name, None)
    if isinstance(kind, type) and issubclass(kind, errors.FogError) and not issubclass(kind, errors.RemoteError):
        return kind(text)
    return errors.FogError(text)


def is_permanent(error: Exception) -> bool:
    """Return whether an error means that the center can never accept a message."""
    return isinstance(error, errors.WireError | errors.MessageTooLarge | errors.TaskError)
