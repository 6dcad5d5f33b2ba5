"""Every message that crosses a process, and nothing else.

The rules, which the golden tests freeze:

* The body carries the whole envelope; AMQP properties only repeat what the broker or a tool needs.
* Each message names its schema as `name/version` in `schema`, always written, even when nothing else is.
* Fields with their default value are left out, so a body is short and readable in the broker's own UI.
* Unknown fields are ignored and new fields have defaults: a reader of version 1 reads version 2, and the reverse.
* Times are RFC 3339 in UTC; durations are seconds. `args`, `value` and `data` are raw JSON, decoded once, by their
  user.
* What can be read can be written again, stored and counted with: a field whose value is out of its range (`Text`,
  `Count`, `AttemptCount`, `Number`, `Seconds`, `UTC`) makes the message malformed.
"""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Raw, Struct, field

UTC = Annotated[datetime, Meta(tz=True)]
"""A time with its offset; written in UTC. One that lies outside of the years 1 to 9999 in UTC is refused."""

Text = Annotated[str, Meta(max_length=1000)]
"""A name or an id. Its length is bounded (in characters), because it goes into keys, log lines and dead letters: one of
a megabyte would make a dead letter that no queue takes."""

DeadLetterId = Annotated[str, Meta(max_length=1300)]
"""The id of a message, or for an event its id with the queue of its group behind."""

Count = Annotated[int, Meta(ge=0, le=2**53)]
"""A whole number that a double holds exactly: Redis and other languages count with those."""

AttemptCount = Annotated[int, Meta(ge=0, le=1_000_000_000)]
"""How often something was tried, published or replayed. Sums of them are still a `Count`."""

Attempt = Annotated[int, Meta(ge=1, le=1_000_000_000)]
"""The number of a run. The first is 1, so one less is how many there were before."""

Number = Annotated[float, Meta(ge=-1e12, le=1e12)]
"""A finite number. MessagePack can carry NaN, with which every comparison is false."""

Seconds = Annotated[float, Meta(ge=0, le=1e9)]
"""A duration that a clock can add: up to 31 years."""

Priority = Literal["high", "normal", "low"]
PRIORITIES: Final[tuple[Priority, ...]] = ("high", "normal", "low")
"""In the order in which work is taken."""

TaskState = Literal["succeeded", "failed", "cancelled", "expired", "worker_lost"]
"""The five ends. Every task reaches exactly one of them, and it is recorded once."""

Reason = Literal[
    "failed",  # raised, and its attempts are used up
    "time_limit",  # ran too long
    "memory_limit",  # took too much memory
    "expired",  # its deadline passed before it started
    "worker_lost",  # its worker died too often
    "unknown_task",  # no worker knows the name
    "bad_arguments",  # the arguments do not fit the signature
    "malformed",  # the bytes are not the message that they should be
    "rejected",  # a consumer gave it back for good
    "unrecorded",  # its result could not be recorded anywhere
]


def _schema(name: str) -> Any:
    # A factory, because msgspec leaves out a field that holds its plain default, and `schema` must always be written.
    return field(default_factory=lambda: name)


if TYPE_CHECKING:
    MaybeRaw = Raw | None
else:
    # msgspec decodes nothing but null into `Raw | None` (its issue 659). Plain `Raw` keeps a default of None, and
    # a null that was written (a task that returned None) stays apart from a value that was not.
    MaybeRaw = Raw


class ErrorInfo(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """A failure as data. `traceback` only where it was asked for."""

    type: Text
    message: Annotated[str, Meta(max_length=20_000)] = ""
    traceback: Annotated[str, Meta(max_length=80_000)] | None = None


class TaskMessage(Struct, kw_only=True, omit_defaults=True):
    """Work to do. `id` is `<submitter>-<n>` (see `fogactors.Submitter`) or whatever a foreign client chose.

    `attempt` counts the runs that ended in a failure or are running (first run: 1); `hops` counts republishes;
    `generation` counts replays from the dead letters; `crashes` counts the workers that died of this attempt, up to its
    last republish: from there on the store counts anew. `not_before`, `deadline`: points in time by the
    store's clock. `wait_s`: seconds until it may start, from this publish on, for a reader that does not know the
    store's time. `unknown_s`: seconds that it has waited in delay queues for an executor that can accept it. `level`:
    0 to 10, in a queue of a user's own. `time_limit`: seconds of one attempt. `cpu`: cores, `memory_mb`: MiB, both of
    one attempt; absent means the tier's share. `due`: the due time of a schedule's run.
    `unique_s`: seconds for which its idempotency key belongs to it; absent means the submitter's setting.

    Only in a step of a flow: `after` is the node before it, and `parameter` the argument that gets that node's result.
    """

    schema: str = _schema("task/1")
    id: Text
    name: Text
    args: Raw = Raw(b"{}")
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
    due: UTC | None = None
    time_limit: Seconds | None = None
    idempotency_key: Text | None = None
    unique_s: Seconds | None = None
    correlation_id: Text | None = None
    causation_id: Text | None = None
    traceparent: Text | None = None
    origin: Text | None = None
    reply_to: Text | None = None
    after: Annotated[int, Meta(ge=-(2**31), le=2**31)] | None = None
    parameter: Text | None = None


class TaskResult(Struct, kw_only=True, omit_defaults=True):
    """The end of a task.

    Attributes:
        value: the task's return value, if it succeeded.
        note: why a task that succeeded has no value.
        error: the failure of any other task.
        attempts: how often it ran.
    """

    schema: str = _schema("result/1")
    task_id: Text
    name: Text
    state: TaskState
    generation: Count = 0
    value: MaybeRaw = None
    note: str | None = None
    error: ErrorInfo | None = None
    attempts: Count = 0
    worker: Text | None = None
    created: UTC | None = None
    started: UTC | None = None
    finished: UTC
    correlation_id: Text | None = None
    traceparent: Text | None = None


class EventMessage(Struct, kw_only=True, omit_defaults=True):
    """A domain event.

    Attributes:
        event_type: `service.entity.action`; also the routing key.
        attempt: the number of the next run of the handler, from 1.
        unknown_s: seconds that it has waited in delay queues for a handler that accepts its data.
    """

    schema: str = _schema("event/1")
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


class DeadLetter(Struct, kw_only=True, omit_defaults=True):
    """A message that was given up on, with the reason. A task has one dead letter for each generation.

    Attributes:
        body: the original bytes (base64 in JSON), readable or not.
        revision: how often an operator has edited it. Of several with one `id` and generation the highest counts.
    """

    schema: str = _schema("dead_letter/1")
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
"""The state of a dead letter: stored, published again, or removed from the list."""


class DeadLetterUpdate(Struct, kw_only=True, omit_defaults=True):
    """A change of a dead letter's state, as an entry in the stream.

    Attributes:
        id, generation: those of the dead letter.
        by: a role, or `fogactors dlq`.
        replayed_as: the generation that its task runs as, if that is not the next one.
    """

    schema: str = _schema("dead_letter_fate/1")
    id: DeadLetterId
    generation: Count = 0
    state: DeadLetterState
    at: UTC
    by: Text = ""
    replayed_as: Count | None = None


class Heartbeat(Struct, kw_only=True, omit_defaults=True):
    """The heartbeat of a process.

    Attributes:
        at: the time of day by the store's clock.
        lag_s: the delay of the event loop.
        clock_skew_s: seconds by which the machine's clock is ahead of the store's; negative: behind.
        tier: the tiers that it serves, separated by commas. This and the rest: only for processes that run tasks.
        cpu, memory_mb: what its tasks may use.
        cpu_used, memory_used_mb: what the `running` tasks have reserved.
        unknown: names of tasks that wait for another worker, because this one does not know their name or signature.
    """

    schema: str = _schema("beat/1")
    node: Text
    role: Text
    at: UTC
    lag_s: Number = 0.0
    clock_skew_s: Number = 0.0
    tier: Text | None = None
    cpu: Number | None = None
    memory_mb: Count | None = None
    cpu_used: Number | None = None
    memory_used_mb: Count | None = None
    running: Count | None = None
    unknown: tuple[Text, ...] = ()


ClusterCondition = Literal[
    "node_down",  # a node of the cluster does not run
    "alarm",  # a node is short of memory or disk, and takes no messages
    "partition",  # a node does not see another
    "quorum_critical",  # with this node some queue would lose its majority
    "quorum_lost",  # most nodes do not run: nothing can be confirmed
]


class TierLoad(Struct, kw_only=True, omit_defaults=True):
    """The present load of an executor. Totals are in `QueueTotals`."""

    tier: Text
    cpu: Number
    memory_mb: Count
    cpu_used: Number = 0.0
    memory_used_mb: Count = 0
    running: Count = 0
    waiting: Count = 0


class Histogram(Struct, kw_only=True, omit_defaults=True):
    """A histogram of durations.

    Attributes:
        counts: one for each bound of the report, and a last one for everything above.
        sum_s: seconds of all durations.
    """

    counts: list[Count]
    sum_s: Number = 0.0


class QueueTotals(Struct, kw_only=True, omit_defaults=True):
    """The tasks of one tier and priority, counted since the process started.

    Attributes:
        requeued: tasks that went back to their queue, without an attempt being counted.
        crashed: worker processes that crashed while they ran a task.
        wait: from ready to started.
        run: of the last attempt.
    """

    tier: Text
    priority: Priority
    started: Count = 0
    finished: dict[TaskState, Count] = field(default={}, name="ended")
    retried: Count = 0
    requeued: Count = field(default=0, name="handed_back")
    crashed: Count = 0
    wait: Histogram
    run: Histogram


class ProcessTotals(Struct, kw_only=True, omit_defaults=True):
    """The counts of a process. All grow from its start on, so a lost report does no harm.

    Attributes:
        id: the process id.
        incarnation: distinguishes it from a later process with the same id.
        seq: the number of the report.
        store_unavailable: whether the store is unavailable, so that results go to `results.pending`.
        stopped: whether this is its last report, because it was stopped in order.
        loop_blocks: how often its event loop was blocked for longer than `[heartbeat] loop_blocked_s`.
        runs_missed: due times of schedules that had no run because no worker could submit one in time.
        runs_skipped: those that had none because an earlier run was unfinished.
        cluster: how many facts of each kind a sentinel sees now.
        broker_exits: how often the sentinel's broker has ended by itself.
        queues: the messages that wait in some queues.
        bounds_s: the bounds of all histograms.
    """

    id: Count
    incarnation: Text
    seq: Count
    resident_mb: Count = 0
    store_unavailable: bool = field(default=False, name="store_away")
    stopped: bool = False
    restarts: Count = 0
    loop_blocks: Count = 0
    runs_missed: Count = 0
    runs_skipped: Count = 0
    duplicates: Count = 0
    dead_letters: dict[Reason, Count] = {}
    cluster: dict[ClusterCondition, Count] = {}
    broker_exits: Count = 0
    queues: dict[Text, Count] = {}
    bounds_s: list[Number] = []
    queue_totals: list[QueueTotals] = field(default=[], name="lanes")


class NodeMetrics(Struct, kw_only=True, omit_defaults=True):
    """The report of a process: the load of its node over the last `window_s` seconds, of its tiers, and its counts."""

    schema: str = _schema("metrics/1")
    node: Text
    role: Text
    at: UTC
    window_s: Number
    cpu_percent: Number = 0.0
    memory_used_mb: Count = 0
    memory_total_mb: Count = 0
    load1: Number = 0.0
    clock_skew_s: Number = 0.0
    tiers: list[TierLoad] = []
    process: ProcessTotals | None = None


Command = Literal["ping", "drain", "pause", "resume", "cancel", "where", "tree", "refresh", "inspect", "describe"]


class Control(Struct, kw_only=True, omit_defaults=True):
    """A command to every role, or to those that `node` and `role` name."""

    schema: str = _schema("control/1")
    id: Text
    command: Command
    at: UTC
    node: Text | None = None
    role: Text | None = None
    task_id: Text | None = None
    reply_to: Text | None = None


class ControlReply(Struct, kw_only=True, omit_defaults=True):
    """The reply of a role to a command.

    Attributes:
        id: that of the command.
        role: the name of the role's tree, such as `tier-executor-light`.
        data: depends on the command.
        error: why the command was not carried out.
    """

    schema: str = _schema("control_reply/1")
    id: Text
    command: Command
    node: Text
    role: Text
    at: UTC
    data: MaybeRaw = None
    error: str | None = None


class ClusterChange(Struct, kw_only=True, omit_defaults=True, frozen=True):
    """A fact about the broker cluster that has become true (`on`) or false. Several sentinels may report the same one.

    Attributes:
        node: the node that it concerns.
        detail: the resource, the other node, or the queues.
        seen_by: the node whose sentinel reports it.
    """

    schema: str = _schema("cluster_change/1")
    what: ClusterCondition
    on: bool
    node: Text
    seen_by: Text
    at: UTC
    detail: str = ""


class RpcRequest(Struct, kw_only=True, omit_defaults=True):
    """A call of a service.

    Attributes:
        args: the request, any JSON.
        timeout_s: seconds from `created` that the caller waits. After that the request is not run.
        reply_to: the routing key of the answer on `replies.topic`, `reply.<user>.<id>`.
    """

    schema: str = _schema("rpc_request/1")
    id: Text
    service: Text
    args: Raw = Raw(b"{}")
    created: UTC
    timeout_s: Seconds
    reply_to: Text
    correlation_id: Text | None = None
    causation_id: Text | None = None
    traceparent: Text | None = None


class RpcReply(Struct, kw_only=True, omit_defaults=True):
    """The answer to a call: a `value` or an `error`. `id` is that of the request."""

    schema: str = _schema("rpc_reply/1")
    id: Text
    value: MaybeRaw = None
    error: ErrorInfo | None = None
    server: Text | None = None
    correlation_id: Text | None = None
    traceparent: Text | None = None


def schema_of(message_type: type[Struct]) -> str:
    """Return the `name/version` that a message type writes, e.g. `task/1`."""
    for each in msgspec.structs.fields(message_type):
        if each.name == "schema" and each.default_factory is not msgspec.NODEFAULT:
            return each.default_factory()
    raise TypeError(f"{message_type.__name__} names no schema")
