"""The messages that carry work and commands between processes. `monitoring.py` has the reports.

The golden tests enforce these rules:

* The body contains the whole envelope. AMQP properties only duplicate fields that the broker or a tool needs.
* Every message has a `schema` field of the form `name/version`, which is always encoded.
* Fields with default values are omitted, so bodies are short and readable in the broker's management UI.
* Unknown fields are ignored and new fields have defaults, so versions are forward and backward compatible.
* Times are RFC 3339 in UTC, and durations are in seconds. `args`, `value` and `data` are raw JSON, which is decoded
  only once, by the code that uses it.
* Any message that decodes can safely be re-encoded, stored and used in arithmetic. A message is malformed if a field is
  outside the range of its type (`Text`, `Count`, `AttemptCount`, `Number`, `Seconds` or `UTC`).
"""

# This module does not postpone annotations, because msgspec would recompile them on the first use of each type.
from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Raw, Struct, field

UTC = Annotated[datetime, Meta(tz=True)]
"""A timezone-aware datetime, encoded in UTC. Values whose UTC year is outside the range 1 to 9999 are rejected."""

Text = Annotated[str, Meta(max_length=1000)]
"""A name or ID of at most 1000 characters.

The length is limited because these values appear in keys, log lines and dead letters. For example, a 1 MB name would
create a dead letter that is too large to publish.
"""

DeadLetterId = Annotated[str, Meta(max_length=1300)]
"""The ID of a dead letter, which is the message ID. For an event, the consumer group's queue name is appended."""

Count = Annotated[int, Meta(ge=0, le=2**53)]
"""A non-negative integer that a double can represent exactly.

Redis scripts and some programming languages store all numbers as doubles.
"""

AttemptCount = Annotated[int, Meta(ge=0, le=1_000_000_000)]
"""The number of attempts, publishes or replays. It is capped so that a sum of several such numbers fits in `Count`."""

Attempt = Annotated[int, Meta(ge=1, le=1_000_000_000)]
"""An attempt number, starting at 1."""

Number = Annotated[float, Meta(ge=-1e12, le=1e12)]
"""A finite number. The bounds exclude NaN, which MessagePack can encode and which would break comparisons."""

Seconds = Annotated[float, Meta(ge=0, le=1e9)]
"""A duration in seconds, limited to about 31 years so that it can safely be added to a timestamp."""

Headers = dict[str, str]
"""The application's headers, which middleware adds to a message. They are unrelated to AMQP headers."""

Priority = Literal["high", "normal", "low"]
PRIORITIES: Final[tuple[Priority, ...]] = ("high", "normal", "low")
"""The priorities, from highest to lowest."""
GUARANTEE_EVERY: Final = 10
"""Each priority that has waiting tasks is guaranteed roughly one start in every `GUARANTEE_EVERY`."""

TaskState = Literal["succeeded", "failed", "cancelled", "expired", "worker_lost"]
"""The five terminal task states. Every task reaches exactly one of them, and the outcome is recorded only once."""

Reason = Literal[
    "failed",  # The task raised an exception and has no attempts left.
    "time_limit",  # The task exceeded its time limit.
    "memory_limit",  # The task exceeded its memory limit.
    "expired",  # The deadline passed before the task started.
    "worker_lost",  # The task's worker crashed too many times.
    "unknown_task",  # No worker has registered a task with this name.
    "bad_arguments",  # The arguments do not match the signature.
    "malformed",  # The message could not be decoded.
    "rejected",  # A consumer rejected the message without requeuing it.
    "unrecorded",  # The result could not be recorded anywhere.
]


if TYPE_CHECKING:
    ResultCode = Literal[
        "duplicate",  # Another task has the same idempotency key. `see` is the ID of that task.
        "returned_flow",  # The task returned a flow, which has its result. `see` is the ID of that flow.
        "gathered",  # The flow ends with a gather, whose results are stored with the flow.
        "flow_cancelled",  # The step was cancelled along with its flow.
        "flow_failed",  # The step did not start, because its flow had failed.
        "replaced",  # The task did not start, because its `keep_latest` option replaced it with a newer task.
        "discarded",  # The task expired, and has no dead letter.
    ]
    """The kind of a result that needs special handling. Programs match this code, and never the note."""
else:
    ResultCode = Text  # A later version may add codes.


def schema_field(name: str) -> Any:
    # Use a factory because msgspec omits fields that equal a plain default, and `schema` must always be encoded.
    return field(default_factory=lambda: name)


if TYPE_CHECKING:
    MaybeRaw = Raw | None
else:
    # The runtime type is plain `Raw`, because msgspec accepts only null for a `Raw | None` field (msgspec issue 659).
    # The default can still be None, so a missing value can be distinguished from an explicit null (a task that returned
    # None).
    MaybeRaw = Raw


class ErrorInfo(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """A serialized exception.

    Attributes:
        traceback: The formatted traceback, which is included only when requested.
        code: `mismatch` if a server rejected a call's arguments without running its handler.
        secrets: The parts of `message` and `traceback` that repeat a secret argument. They are never displayed.
    """

    type: Text
    message: Annotated[str, Meta(max_length=20_000)] = ""
    traceback: Annotated[str, Meta(max_length=80_000)] | None = None
    code: Text | None = None
    secrets: tuple[str, ...] = ()


UNSET_RETRY: Final = 1
UNSET_LABEL: Final = 2
UNSET_SIZE: Final = 4
"""The flags of `TaskMessage.unset`, which stand for `retry`, for `on`, and for all of `tier`, `cpu` and `memory_mb`."""


class TaskMessage(Struct, kw_only=True, omit_defaults=True):
    """A request to run a task.

    Attributes:
        id: The task ID. See `fogactors.wire.ids`.
        fingerprint: A hash of the name and the original arguments, if the application chose the ID. It prevents a task
            from using the saved steps of an earlier task with the same ID.
        submission: A random value that distinguishes the task from unrelated tasks with the same ID. See
            `fogactors.tasks.executor.submissions`.
        revocations: The IDs whose cancellation prevents the task from starting, if it has a `submission`.
        level: The numeric priority, from 0 to 10, in a user-defined queue.
        tier: The tier or size class, followed by `@<label>` if the task has a label.
        cpu: The number of CPU cores to reserve for each attempt. Defaults to the tier's per-task share.
        memory_mb: The memory to reserve for each attempt, in MiB. Defaults to the tier's per-task share.
        attempt: The attempt number, starting at 1. It equals the number of failed runs plus one.
        hops: The number of times the task was republished. It also encodes `may_be_duplicate`.
        generation: The number of times the task was replayed from a dead letter.
        crashes: The number of worker crashes during this attempt, as of the last time the task was republished. Later
            crashes are counted in the store.
        unknown_s: The time in seconds that the task has spent in delay queues, waiting for an executor that can run it.
        not_before: The earliest start time, according to the store's clock.
        wait_s: The delay in seconds from publishing to the earliest start time. Consumers use it if they cannot read
            the store's clock.
        deadline: The latest start time, according to the store's clock.
        discard_expired: Whether the task is discarded instead of dead-lettered if it misses its deadline.
        clock_offset: The offset that the clock of `fogactors up` had when `not_before` and `deadline` were set. It lets
            a delay or a deadline keep its length if that clock is stepped. See `fogactors.util.timeline`.
        due: The due time, if a schedule submitted the task.
        time_limit: The time limit for one attempt, in seconds.
        long_time_limit: A time limit that overrides `time_limit`. Only some Celery tasks have it.
        unique_s: How long the task's idempotency key stays reserved, in seconds. Defaults to the submitter's setting.
        unique_until: When a unique task releases its key: `window`, `finished` or `started`. It is `None` for any other
            task, including a task with an explicit idempotency key.
        result_ttl: How long the task's result is kept, in seconds. Defaults to the worker's setting.
        after: The preceding node, if the task is a step in a flow.
        parameter: The parameter that receives the preceding node's result.
        sequence: The position of a flow step among the steps that were published to its queue.
        binary: The paths of the `bytes` values in the arguments and the result (see `fogactors.wire.binary`).
        flow_generation: The generation in which the flow last started this step. If `generation` is higher, the
            message is the replay of a dead letter.
        is_optional: Whether the step's flow continues if the step fails.
        site: The edge site that submitted the task, as verified by its gateway.
        must_register: Whether the task waits until the store can record its start, because it may restart the machine.
        offload: Whether an edge site may send the task to the center. It is cleared once the task has started.
        repeatable: Whether the site may also run the task itself after it has offloaded it.
        offload_ticket: The gateway's proof that `site` has offloaded the task. See `fogactors.edge.offload.messages`.
        first_step: The name of a stored step, if the task has been suspended. If it is missing, the steps are lost.
        result_channel: A secret notification channel of the submitter. A worker may publish the result there, which
            saves the submitter a request.
        unset: The sum of the `UNSET_` flags of the options that the submitter has not specified. The worker takes
            those options from the task's definition. The messages of older versions specify every option.
    """

    schema: str = schema_field("task/1")
    id: Text
    name: Text
    args: Raw = Raw(b"{}")
    fingerprint: Text | None = None
    submission: Text | None = None
    revocations: tuple[Text, ...] = ()
    priority: Priority = "normal"
    level: Count | None = None
    tier: Text = "light"
    cpu: Number | None = None
    memory_mb: Count | None = None
    attempt: Attempt = 1
    max_attempts: AttemptCount = 1
    hops: AttemptCount = 0
    generation: AttemptCount = 0
    crashes: AttemptCount = 0
    unknown_s: Seconds = 0.0
    created: UTC
    not_before: UTC | None = None
    wait_s: Seconds | None = None
    deadline: UTC | None = None
    clock_offset: Annotated[float, Meta(ge=-1e10, le=1e10)] | None = None
    due: UTC | None = None
    time_limit: Seconds | None = None
    idempotency_key: Text | None = None
    unique_s: Seconds | None = None
    unique_until: Text | None = None
    correlation_id: Text | None = None
    causation_id: Text | None = None
    traceparent: Text | None = None
    origin: Text | None = None
    reply_to: Text | None = None
    after: Annotated[int, Meta(ge=-(2**31), le=2**31)] | None = None
    parameter: Text | None = None
    sequence: Annotated[int, Meta(ge=0, le=2**53)] | None = None
    binary: tuple[str, ...] = ()
    flow_generation: AttemptCount = 0
    is_optional: bool = False
    result_ttl: Seconds | None = None
    headers: Headers | None = None
    site: Text | None = None
    must_register: bool = False
    offload: bool = False
    result_channel: Text | None = None
    long_time_limit: Seconds | None = None
    offload_ticket: Text | None = None
    discard_expired: bool = False
    repeatable: bool = False
    first_step: Text | None = None
    unset: Count = 0

    @property
    def may_be_duplicate(self) -> bool:
        """Whether another message for the same task may exist, so that the executor must first check for a result.

        The wire format has no field for this flag, which is encoded as a nonzero `hops`. Every republished message
        therefore has it, because a worker may crash after it publishes a copy but before it acknowledges the original.
        """
        return self.hops > 0

    def mark_possible_duplicate(self) -> None:
        """Set `may_be_duplicate`. This counts as a hop, so the message also supersedes its earlier copies."""
        self.hops += 1


def initial_hops(*, may_be_duplicate: bool) -> int:
    """Return the `hops` of a task that no worker has republished yet. See `TaskMessage.may_be_duplicate`."""
    return 1 if may_be_duplicate else 0


class TaskResult(Struct, kw_only=True, omit_defaults=True):
    """The outcome of a task.

    Attributes:
        skipped: Whether the task raised `Skip`.
        value: The task's return value, if it succeeded.
        note: An explanation of why a successful task has no stored return value, or of why a task was cancelled.
        code: The kind of result, if it needs special handling.
        see: The ID of the task or flow that `code` refers to.
        error: The error, if the task did not succeed.
        attempts: The number of times the task ran.
        submission: The task's `submission`, if it has one.
        result_ttl: How long the result is kept, in seconds, if the task specified it.
    """

    schema: str = schema_field("result/1")
    task_id: Text
    name: Text
    state: TaskState
    generation: Count = 0
    skipped: bool = False  # `flows.store` expects `state`, `generation` and `skipped` in this order.
    value: MaybeRaw = None
    note: str | None = None
    code: ResultCode | None = None
    see: Text | None = None
    error: ErrorInfo | None = None
    attempts: Count = 0
    worker: Text | None = None
    created: UTC | None = None
    started: UTC | None = None
    finished: UTC
    correlation_id: Text | None = None
    traceparent: Text | None = None
    submission: Text | None = None
    result_ttl: Seconds | None = None  # This field must be last, because `store.holds` reads it from the end.


class EventDelay(Struct, kw_only=True, omit_defaults=True):
    """The time at which the retry of an event is due.

    Attributes:
        not_before: The due time, according to the store's clock if the subscriber has a store.
        wait_s: The part of the delay that remains after the current delay queue, in seconds.
        clock_offset: See `TaskMessage`.
    """

    not_before: UTC
    wait_s: Seconds
    clock_offset: Annotated[float, Meta(ge=-1e10, le=1e10)] | None = None


class EventMessage(Struct, kw_only=True, omit_defaults=True):
    """A domain event.

    Attributes:
        event_type: A name of the form `service.entity.action`, which is also the routing key.
        attempt: The number of the handler's next attempt, starting at 1.
        unknown_s: The time in seconds that the event has spent in delay queues, waiting for a handler that accepts its
            data.
        site: The edge site that published the event, as verified by its gateway.
        generation: The number of times the event was replayed from a dead letter.
        delay: The rest of a retry's delay, if it exceeds that of the current delay queue.
    """

    schema: str = schema_field("event/1")
    event_id: Text
    event_type: Text
    timestamp: UTC
    source: Text
    data: Raw = Raw(b"{}")
    correlation_id: Text | None = None
    causation_id: Text | None = None
    traceparent: Text | None = None
    attempt: Attempt = 1
    unknown_s: Seconds = 0.0
    headers: Headers | None = None
    site: Text | None = None
    generation: AttemptCount = 0
    delay: EventDelay | None = None


class DeadLetter(Struct, kw_only=True, omit_defaults=True):
    """A record of a message that failed permanently, with the reason for the failure.

    If a task is replayed and fails again, it gets a new dead letter with the next generation number.

    Attributes:
        body: The original message body (base64 in JSON), even if it cannot be decoded.
        revision: The number of times an operator has edited the dead letter. Among records with the same `id` and
            generation, the highest revision is current.
    """

    schema: str = schema_field("dead_letter/1")
    id: DeadLetterId
    reason: Reason
    body: bytes
    content_type: Text = "application/json"
    error: ErrorInfo | None = None
    task_id: Text | None = None
    name: Text | None = None
    generation: Count = 0
    revision: Count = 0
    attempts: Count = 0
    worker: Text | None = None
    origin: Text | None = None
    first: UTC
    last: UTC
    correlation_id: Text | None = None
    traceparent: Text | None = None


DeadLetterState = Literal["parked", "replayed", "purged"]
"""The state of a dead letter: stored (`parked`), republished (`replayed`) or removed from the list (`purged`)."""


class DeadLetterUpdate(Struct, kw_only=True, omit_defaults=True):
    """A stream entry that changes the state of a dead letter.

    Attributes:
        id: The ID of the dead letter.
        generation: The generation of the dead letter.
        by: The role that made the change, or `fogactors dlq`.
        replayed_as: The generation of the replayed task, if it is not `generation + 1`.
    """

    schema: str = schema_field("dead_letter_fate/1")
    id: DeadLetterId
    generation: Count = 0
    state: DeadLetterState
    at: UTC
    by: Text = ""
    replayed_as: Count | None = None


Command = Literal[
    "ping",
    "drain",
    "pause",
    "resume",
    "cancel",
    "where",
    "tree",
    "refresh",
    "inspect",
    "describe",
    "summarize",
    "place",
    "logs",
    "stack",
    "inquire",
    "validate",
]


class Control(Struct, kw_only=True, omit_defaults=True):
    """A control command. It is sent to all processes unless `node`, `role` or `process` restricts the recipients.

    Attributes:
        generation: The generation of the task that `cancel` applies to. A replay has a newer one and still runs.
        site, arguments: The edge site and the command line that `inquire` applies to.
        data: The request of `validate`.
    """

    schema: str = schema_field("control/1")
    id: Text
    command: Command
    at: UTC
    node: Text | None = None
    role: Text | None = None
    task_id: Text | None = None
    generation: AttemptCount = 0
    queue: Text | None = None
    reply_to: Text | None = None
    site: Text | None = None
    arguments: tuple[Text, ...] = ()
    process: Text | None = None
    data: MaybeRaw = None


class CommandOutput(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A part of the output of a command that runs at an edge site. Only the last part has an `exit_code`."""

    stdout: Annotated[str, Meta(max_length=65_536)] = ""
    stderr: Annotated[str, Meta(max_length=65_536)] = ""
    exit_code: Annotated[int, Meta(ge=0, le=255)] | None = None


class ControlReply(Struct, kw_only=True, omit_defaults=True):
    """A process's reply to a control command.

    Attributes:
        id: The ID of the command.
        role: The name of the role's supervision tree, such as `tier-executor-light`.
        data: The command-specific reply.
        error: The reason why the command was not executed.
    """

    schema: str = schema_field("control_reply/1")
    id: Text
    command: Command
    node: Text
    role: Text
    at: UTC
    data: MaybeRaw = None
    error: str | None = None


class RpcRequest(Struct, kw_only=True, omit_defaults=True):
    """An RPC request to a service.

    Attributes:
        args: The request payload, which can be any JSON value.
        timeout_s: The caller's timeout, in seconds from `created`. An expired request is not executed.
        reply_to: The routing key for the reply on `replies.topic`, of the form `reply.<user>.<id>`.
    """

    schema: str = schema_field("rpc_request/1")
    id: Text
    service: Text
    args: Raw = Raw(b"{}")
    created: UTC
    timeout_s: Seconds
    reply_to: Text
    correlation_id: Text | None = None
    causation_id: Text | None = None
    traceparent: Text | None = None
    headers: Headers | None = None


class RpcReply(Struct, kw_only=True, omit_defaults=True):
    """An RPC reply, containing either a `value` or an `error`. `id` is the ID of the request."""

    schema: str = schema_field("rpc_reply/1")
    id: Text
    value: MaybeRaw = None
    error: ErrorInfo | None = None
    server: Text | None = None
    correlation_id: Text | None = None
    traceparent: Text | None = None


class ActorMessage(Struct, kw_only=True, omit_defaults=True):
    """A message in a durable actor's mailbox.

    Attributes:
        sent_ms: The send time in milliseconds on the store's steady clock, or `None` if the sender had not read that
            clock yet.
        address: The actor, as `<service>/<class>/<key>`. It is empty if the message comes from a timer or is in an
            outbox.
        method: The method to run. In an outbox, it is the kind of the message in `args`, a space and a service name.
        timeout_s: How long the caller waits for the reply, or 0 if the message is a tell.
        reply_to: The ID of the sender that is waiting for the reply.
        delay_ms: The time from `sent_ms` until the method runs. The actor converts such a message to a timer.
        due_ms: The due time on the store's steady clock, if the message comes from a timer. `id` is then the timer's
            ID.
        holder: In an outbox, the name under which an actor holds the result of the task or flow.
        depth: The length of the chain of turns that led to this message, or 0 if it was not sent by a turn.
        site: The edge site that sent the message, as verified by its gateway.
        is_conflict: Whether the store has found that the idempotency key belongs to a different request.
    """

    schema: str = schema_field("actor/1")
    id: Text
    sent_ms: Count | None = None  # `slowest.lua` expects this field near the start.
    address: Text = ""
    method: Text
    args: Raw = Raw(b"{}")
    timeout_s: Seconds = 0.0
    reply_to: Text | None = None
    idempotency_key: Text | None = None
    delay_ms: Annotated[int, Meta(ge=0, le=10**12)] = 0
    due_ms: Count | None = None
    holder: Text | None = None
    depth: Count = 0
    correlation_id: Text | None = None
    traceparent: Text | None = None
    headers: Headers | None = None
    site: Text | None = None
    is_conflict: bool = False


class ActorReply(Struct, kw_only=True, omit_defaults=True):
    """The result of a durable actor's turn, containing either a `value` or an `error`."""

    schema: str = schema_field("actor_reply/1")
    id: Text
    value: Raw = Raw(b"null")
    error: ErrorInfo | None = None


class ActorBatch(Struct, kw_only=True, omit_defaults=True):
    """Messages for durable actors that the broker holds until the store can accept them.

    Attributes:
        sender: The ID of the sender, which numbers its batches in ascending order.
        after: The number of the batch that must be delivered first, or 0.
        messages: An array of `ActorMessage` objects.
    """

    schema: str = schema_field("actor_batch/1")
    sender: Text
    number: Count
    after: Count = 0
    messages: Raw = Raw(b"[]")


def schema_of(message_type: type[Struct]) -> str:
    """Return the `name/version` schema of a message type, such as `task/1`."""
    for info in msgspec.structs.fields(message_type):
        if info.name == "schema" and info.default_factory is not msgspec.NODEFAULT:
            return info.default_factory()
    raise TypeError(f"{message_type.__name__} does not define a schema")
