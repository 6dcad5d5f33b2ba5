"""The page of limits. Each value is read from a default setting, a default argument or a constant."""

import inspect
import pkgutil
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, get_args

from docs.reference_pages import table
from fogactors import Service
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.config.topology import topology_of
from fogactors.wire.topology import RPC_PREFIX

INTRODUCTION = """\
# Limits

This page lists the limits on sizes, counts, durations and names. For the `at_once` and `rate` options of a task, see
[Rate limits](../write/rate-limits.md).

If a row names a [setting](settings.md) or an option, its value is the default. Sizes are measured after JSON encoding.
A *payload* is a large value or a file that is [stored outside the message](../write/arguments.md). *Live data* is data
that the store never evicts, such as running flows and the states of durable actors."""

MIB = 1 << 20
DEFAULTS = dict(Settings().items())
FAMILIES = {family.prefix: family.policy for family in topology_of(Settings()).families}


class Limit(NamedTuple):
    name: str
    value: str
    when_exceeded: str
    setting: str = "Fixed"


# -- reading values


def source(name: str) -> Any:
    """Return the object with this name in the fogactors package, such as `features.flows.define:MAX_DEPTH`."""
    return pkgutil.resolve_name(f"fogactors.{name}")


def default(function: Callable[..., object], parameter: str) -> float:
    return inspect.signature(function).parameters[parameter].default


def longest(pattern: re.Pattern[str] | str) -> int:
    """Return the length of the longest name that matches a pattern."""
    return max(length for length in range(1000) if re.fullmatch(pattern, "a" * length))


def setting(name: str, key: str, when_exceeded: str) -> Limit:
    """Return the limit that a setting controls. The suffix of the key determines its unit."""
    value = DEFAULTS[key]
    if key.endswith("_s"):
        text = duration(value)
    elif key.endswith("_mb"):
        text = size(value * MIB)
    elif key.endswith("_bytes"):
        text = size(value)
    else:
        text = count(value)
    return Limit(name, text, when_exceeded, "`[{}] {}`".format(*key.split(".")))


# -- formatting values


def count(number: float) -> str:
    return f"{number:,.10g}"


def characters(number: int) -> str:
    return f"{count(number)} characters"


def percent(fraction: float) -> str:
    return f"{fraction:.0%}"


def size(size_bytes: float) -> str:
    """Format a size in the largest unit that represents it exactly."""
    for unit, factor in (("GiB", 1 << 30), ("MiB", MIB), ("KiB", 1 << 10)):
        if size_bytes % factor == 0:
            return f"{count(size_bytes / factor)} {unit}"
    return f"{count(size_bytes)} bytes"


def duration(seconds: float) -> str:
    """Format a duration in the largest unit that represents it exactly."""
    for unit, factor in (("day", 86_400), ("hour", 3600), ("minute", 60)):
        if seconds == factor:
            return f"1 {unit}"
        if seconds % factor == 0:
            return f"{count(seconds / factor)} {unit}s"
    return f"{count(seconds)} seconds"


# -- the page

LIMITS = {
    "Tasks": [
        setting(
            "Run time of an attempt",
            "tasks.time_limit_s",
            "The attempt fails with `TimeLimitExceeded`. A task can set `time_limit`.",
        ),
        setting(
            "Time that a worker may hold a task",
            "bus.consumer_timeout_s",
            "The broker redelivers the task. A time limit must be at least 60 seconds shorter, or it is rejected.",
        ),
        Limit(
            "Delay, deadline, `result_ttl` or `unique_s`",
            duration(source("tasks.define.retry:MAX_DELAY_S")),
            "`TaskDefinitionError` is raised.",
        ),
        setting("Wait for a worker that knows the task", "tasks.unknown_for_s", "The task becomes a dead letter."),
        Limit(
            "Crashes that a task survives",
            count(source("tasks.executor.crashes:CRASHES_ALLOWED")),
            "The task fails as `worker_lost`.",
        ),
        Limit(
            "`max_retries` of a `TaskQueue` task",
            count(source("contrib.compat.taskqueue:MAX_RETRIES")),
            "`ConfigError` is raised.",
        ),
        Limit(
            "Saved steps of one task, as a share of the store's memory",
            percent(source("features.steps.store:TASK_SHARE")),
            "The step raises `TaskResultError`.",
        ),
        Limit(
            "Duration or timeout of a wait",
            duration(source("tasks.define.retry:MAX_DELAY_S")),
            "`TaskDefinitionError` is raised.",
        ),
        Limit("Signal", size(source("features.steps.signals:MAX_SIGNAL_BYTES")), "`SignalRejected` is raised."),
        Limit("Items in a batch", count(source("tasks.define.batch:MAX_BATCH")), "`TaskDefinitionError` is raised."),
        Limit(
            "`within_s` of a batch",
            duration(source("tasks.define.batch:MAX_WITHIN_S")),
            "`TaskDefinitionError` is raised.",
        ),
        Limit(
            "Kinds of devices that a task needs",
            count(source("tasks.define.devices:MAX_KINDS")),
            "`TaskDefinitionError` is raised.",
        ),
        Limit("Item of a stream", size(source("tasks.define.task:MAX_ITEM_BYTES")), "The task fails."),
        Limit(
            "Stream of one task, including the overhead of each item",
            size(source("features.streams.writer:MAX_STREAM_BYTES")),
            "The task fails.",
        ),
        Limit(
            "Stream of one task, as a share of the store's memory",
            percent(source("features.streams.store:STREAM_SHARE")),
            "The task fails.",
        ),
        Limit("Progress note", characters(source("tasks.define.context:NOTE_LIMIT")), "The note is truncated."),
        Limit(
            "Recorded error message", characters(source("wire.exceptions:MESSAGE_LIMIT")), "The message is truncated."
        ),
        Limit("Recorded traceback", characters(source("wire.exceptions:TRACEBACK_LIMIT")), "Only the end is kept."),
        Limit("Recorded output of an attempt", characters(source("logs.output:KEPT_CHARS")), "Only the end is kept."),
    ],
    "Messages": [
        setting(
            "Message body",
            "bus.max_body_bytes",
            "Large values become payloads. Without a payload store, `MessageTooLarge` is raised.",
        ),
        setting(
            "Result that is kept inline",
            "store.result_inline_bytes",
            "The result becomes a payload, up to the payload store's limit.",
        ),
        Limit(
            "Any message on `fogactors up`",
            size(source("embedded.broker.server.channel:BODY_MAX")),
            "The broker rejects the message.",
        ),
        Limit(
            "Header names and values, in total",
            characters(source("tasks.run.interception:MAX_HEADERS")),
            "`WireError` is raised.",
        ),
        Limit(
            "One transfer to or from a child process",
            size(source("tasks.run.process.frames:MAX_FRAME")),
            "The transfer fails. This limits the flow that a `process=True` task can return.",
        ),
        setting(
            "Wait for the broker's confirm",
            "bus.publish_timeout_s",
            "`BusUnavailable` is raised. The timeout restarts while an upload makes progress.",
        ),
    ],
    "Queues": [
        setting("Tasks in a service's queue", "tasks.max_queued", "`submit` raises `QueueFull`."),
        setting("Size of a service's queue", "tasks.max_queued_mb", "`submit` raises `QueueFull`."),
        Limit(
            "Tasks in a tier's queue on RabbitMQ",
            count(source("wire.topology:TIER_MAX_LENGTH")),
            "`submit` raises `QueueFull`.",
        ),
        Limit(
            "Levels of nested `[policies]` prefixes",
            count(source("runtime.config.topology:MAX_NESTED")),
            "`ConfigError` is raised.",
        ),
    ],
    "Rate limits": [
        Limit("Overrides in the store", count(source("features.limits.store:MAX_OVERRIDES")), "`StoreFull` is raised."),
        Limit("Weight of a key", count(source("features.limits.overrides:MAX_WEIGHT")), "`LimitError` is raised."),
        Limit(
            "Cancelled keys that are remembered",
            count(source("features.limits.store:MAX_CANCELLED_KEYS")),
            "The oldest keys are forgotten, so their delayed tasks and retries run.",
        ),
    ],
    "Events": [
        setting(
            "Events in a group's queue",
            "events.max_length",
            "The oldest events become dead letters. Once they have used their share of the dead-letter budget, "
            "`publish` raises `QueueFull`.",
        ),
        Limit(
            "Run time of an event handler",
            duration(default(Service.on, "time_limit")),
            "The attempt fails.",
            "`time_limit=`",
        ),
        Limit(
            "Time that a worker may hold an event",
            duration(source("features.messaging.events:MAX_HOLD_S")),
            "A longer `time_limit` raises `ConfigError`. A handler with a long time limit prefetches fewer events.",
        ),
        Limit(
            "Crashes at which an event fails",
            count(source("features.messaging.subscriber:CRASH_LIMIT")),
            "The event becomes a dead letter.",
        ),
    ],
    "Calls": [
        Limit(
            "Wait for the reply to a remote call",
            duration(source("service.rpc:CALL_S")),
            "`CallTimeout` is raised.",
            "`timeout=`",
        ),
        Limit(
            "Requests in a call queue",
            count(FAMILIES[RPC_PREFIX].max_length),
            "`QueueFull` is raised.",
            "`max_length` in a policy",
        ),
    ],
    "Flows": [
        Limit(
            "Message of a flow's member",
            size(source("features.flows.submit:MAX_STEP_BYTES")),
            "Large arguments become payloads.",
        ),
        Limit(
            "Nesting depth of a flow",
            count(source("features.flows.define:MAX_DEPTH")),
            "`FlowDefinitionError` is raised.",
        ),
        Limit(
            "One flow, as a share of the store's available memory",
            percent(source("store.budget:LIVE_SHARE") / 2),
            "`submit` raises `StoreFull`, or the flow fails.",
        ),
    ],
    "Schedules": [
        Limit("Arguments of a schedule", size(source("service.schedules:ARGS_LIMIT")), "`ScheduleError` is raised."),
        Limit(
            "Interval of a schedule",
            duration(source("features.schedules.store:LONGEST_S")),
            "`ScheduleError` is raised. The minimum is one second.",
        ),
        Limit("`missed_max`", count(source("features.schedules.timing:MISSED_LIMIT")), "`ScheduleError` is raised."),
    ],
    "Durable actors": [
        Limit(
            "State, including timers and delayed messages",
            size(source("features.actors.turn:MAX_STATE_BYTES")),
            "The turn fails with `MessageTooLarge`.",
        ),
        Limit(
            "Message or reply",
            size(source("features.actors.turn:MAX_MESSAGE_BYTES")),
            "The sender raises `MessageTooLarge`. For a reply, the turn fails.",
        ),
        Limit(
            "Arguments of a delayed message",
            size(source("features.actors.turn:MAX_STATE_BYTES") / 2),
            "`tell` raises `MessageTooLarge`.",
        ),
        Limit(
            "Messages, tasks and events of one turn",
            size(source("features.actors.turn:MAX_TURN_BYTES")),
            "The turn fails with `MessageTooLarge`.",
        ),
        Limit(
            "Messages in a durable mailbox, approximately",
            count(source("features.actors.store:MAILBOX_LIMIT")),
            "`tell` and `ask` raise `MailboxFull`, except in a turn. The limit is lower if memory is short.",
        ),
        Limit(
            "Delay or period of a timer",
            duration(source("tasks.define.retry:MAX_DELAY_S")),
            "The turn fails with `ConfigError`. The shortest period is 0.01 seconds.",
        ),
        Limit(
            "Running actors per class and process",
            count(default(Service.actor, "concurrency")),
            "The other actors wait.",
            "`concurrency=`",
        ),
        Limit(
            "Crashes at which a message fails",
            count(source("features.actors.store:MAX_CRASHES")),
            "The message fails permanently.",
        ),
    ],
    "Local actors": [
        Limit(
            "Messages in a local mailbox",
            count(default(source("core.spec:ChildSpec"), "mailbox")),
            "The `overflow` policy applies. By default, the sender waits.",
            "`mailbox=`",
        ),
        Limit(
            "Restarts within five seconds",
            count(default(source("core.spec:Intensity"), "max_restarts")),
            "By default, the supervisor fails with `RestartIntensityExceeded`.",
            "`max_restarts=`",
        ),
    ],
    "Workers": [
        Limit(
            "Concurrency of a worker, or slots of a tier",
            count(source("tasks.define.tiers:MAX_SLOTS")),
            "The configuration is rejected.",
        ),
        Limit(
            "Processes of a worker", count(source("tasks.define.tiers:MAX_PROCESSES")), "The configuration is rejected."
        ),
        Limit(
            "Devices of one kind per worker",
            count(source("tasks.define.devices:MAX_UNITS")),
            "The configuration is rejected.",
        ),
        setting("Tasks per child process", "tasks.recycle_after", "The process is replaced."),
        setting("Startup of a child process", "tasks.process_start_timeout_s", "The task is requeued."),
        setting("Wait for the broker at startup", "bus.boot_wait_s", "The process exits with code 3."),
        setting("Wait for running tasks at shutdown", "executor.drain_s", "Unfinished tasks are requeued."),
        setting("Entire shutdown", "shutdown.timeout_s", "The process exits with code 5."),
        setting("Blocked event loop", "heartbeat.loop_dead_s", "Heartbeats stop, and the node is considered dead."),
        setting("Time without a heartbeat", "heartbeat.ttl_s", "The node is reported as lost."),
        setting(
            "Time without renewing a limited task's permit",
            "tasks.limit_lease_s",
            "The permit expires, and the task is stopped if possible.",
        ),
    ],
    "Storage": [
        setting(
            "Memory of the embedded store",
            "store.memory_mb",
            "Old history and results are evicted. Redis uses `maxmemory` instead.",
        ),
        Limit(
            "All live data, as a share of the store's available memory",
            percent(source("store.budget:LIVE_SHARE")),
            "New data is rejected or waits. One kind of data can use 40%.",
        ),
        Limit(
            "Cancellations, as a share of the store's memory",
            percent(source("store.budget:CANCELLATION_SHARE")),
            "Cancelling a task raises `StoreFull`.",
        ),
        setting("Size of the history", "history.max_mb", "The oldest records are deleted."),
        Limit(
            "Arguments or result in a history record",
            size(source("tasks.history:JSON_BYTES")),
            "The record is truncated.",
        ),
        setting(
            "Payload cache of a machine",
            "payloads.cache_mb",
            "The least recently used payloads are removed, sooner if the disk is small. A gateway rejects a larger "
            "payload from a site.",
        ),
    ],
    "Retention": [
        setting("Results", "store.result_ttl_s", "`result()` raises `ResultExpired`. A task can set `result_ttl`."),
        setting("Idempotency keys", "store.idempotency_ttl_s", "The same key creates a new task."),
        Limit(
            "Dead letters that have been replayed",
            duration(source("wire.topology:DLQ_RETENTION_S")),
            "The dead letter is deleted. Other dead letters do not expire by default.",
        ),
        setting("Total size of unhandled dead letters", "dlq.max_mb", "New dead letters wait in the broker."),
        setting("History", "history.retention_s", "The records are deleted."),
        Limit(
            "IDs of handled events",
            duration(default(source("features.messaging.events:EventBusOptions"), "dedup_window_s")),
            "A duplicate reaches the handler.",
            "`dedup_window_s=` of an `EventBus`",
        ),
    ],
    "Edge sites": [
        setting(
            "Backlog of a site, including files",
            "uplink.budget_mb",
            "`QueueFull` is raised, or old messages are dropped. The default is at most half of the disk.",
        ),
        Limit(
            "Values in one message from a site, excluding files",
            size(source("edge.gateway.peer:MAX_BODY_BYTES")),
            "The message becomes a dead letter at the site.",
        ),
        setting(
            "Offloading traffic per day",
            "uplink.offload_mb",
            "Tasks stay at the site. On a metered link, the default is 10 MiB.",
        ),
        Limit(
            "Unfinished offloaded tasks of a site",
            count(source("edge.offload.offloader:MAX_TASKS")),
            "Further tasks stay at the site.",
        ),
        Limit(
            "Labels that a site's tasks use",
            count(source("edge.gateway.submissions:MAX_LABELS")),
            "The center rejects a task with another label.",
        ),
        Limit(
            "Recent results that are held for an offline site",
            count(source("edge.gateway.peer:MAX_RECENT")),
            "Older results expire as usual, unless the site is waiting for them.",
        ),
        Limit(
            "Time that results are held for an offline site",
            duration(source("edge.gateway.session:HOLD_S")),
            "The results expire as usual.",
        ),
    ],
    "Monitoring": [
        Limit("Console session", duration(source("console.access:SESSION_S")), "You must sign in again."),
        Limit(
            "Failed console logins per address and minute",
            count(source("console.access:MAX_FAILURES_PER_MINUTE")),
            "The console responds with status 429.",
        ),
        Limit(
            "Console pages with live updates", count(source("console.site:MAX_STREAMS")), "Further pages do not update."
        ),
        Limit(
            "Processes that report metrics",
            count(source("roles.metrics.reports:MAX_PROCESSES")),
            "Reports from further processes are rejected.",
        ),
        Limit(
            "Lost nodes that are listed",
            count(source("store.nodes:MAX_LOST")),
            "The reaper forgets the excess and logs `LostNodesForgotten`.",
        ),
    ],
    "Names": [
        Limit(
            "Service name",
            characters(longest(source("service.service:Service._name_pattern"))),
            "`ConfigError` is raised.",
        ),
        Limit("Task name", size(source("tasks.define.decorator:_NAME_LIMIT")), "`TaskDefinitionError` is raised."),
        Limit("Task ID", characters(longest(source("wire.ids:_CUSTOM"))), "`TaskDefinitionError` is raised."),
        Limit(
            "Idempotency key of a task",
            characters(source("tasks.client.idempotency:KEY_LIMIT")),
            "`TaskDefinitionError` is raised.",
        ),
        Limit(
            "Name of a saved step",
            characters(source("features.steps.store:NAME_LIMIT")),
            "`TaskDefinitionError` is raised.",
        ),
        Limit(
            "Label, node name or site name",
            characters(longest(source("tasks.define.placement:LABEL"))),
            "`ConfigError` is raised.",
        ),
        Limit("Event type or pattern", size(source("features.messaging.event:NAME_LIMIT")), "`ConfigError` is raised."),
        Limit("`#` wildcards in a pattern", str(source("wire.patterns:MAX_HASHES")), "`ConfigError` is raised."),
        Limit(
            "Name of a group's queue, `events.<group>.<pattern>`",
            size(source("bus.base:MAX_NAME_BYTES")),
            "`ConfigError` is raised.",
        ),
        Limit("Event group", characters(source("features.messaging.event:GROUP_LIMIT")), "`ConfigError` is raised."),
        Limit("Schedule name", characters(longest(source("service.schedules:_NAME"))), "`ScheduleError` is raised."),
        Limit(
            "Name of a durable actor class",
            characters(longest(source("features.actors.define:_NAME"))),
            "`ConfigError` is raised.",
        ),
        Limit(
            "An actor's key, timer name or idempotency key",
            characters(source("features.actors.turn:MAX_KEY_LENGTH")),
            "`ConfigError` is raised.",
        ),
        Limit(
            "`TaskQueue` name",
            characters(longest(source("contrib.compat.taskqueue:_NAME"))),
            "`ConfigError` is raised.",
        ),
        Limit("`TaskQueue` task type", size(source("contrib.compat.taskqueue:TYPE_LIMIT")), "`ConfigError` is raised."),
        Limit(
            "`RPCServer` service name",
            characters(longest(source("features.messaging.rpc_server:_SERVICE"))),
            "`ConfigError` is raised.",
        ),
        Limit(
            "Name of a custom queue, exchange or policy",
            characters(longest(get_args(source("runtime.config.tables:Entity"))[1].pattern)),
            "`ConfigError` is raised.",
        ),
        Limit(
            "A `File` in a message",
            size(source("payloads.references:MAX_INLINE_BYTES")),
            "It becomes a payload.",
        ),
        Limit(
            "Name of a `File`", size(source("payloads.references:MAX_NAME_BYTES")), "Only the end of the name is kept."
        ),
    ],
    "Settings": [
        Limit("Most duration settings", duration(source("util.ranges:YEAR_S")), "`ConfigError` is raised."),
    ],
}


def blocks() -> Iterator[str]:
    yield INTRODUCTION
    for area, limits in LIMITS.items():
        yield f"## {area}"
        rows = [(limit.name, limit.value, limit.setting, limit.when_exceeded) for limit in limits]
        yield table(("Limit", "Value", "Setting", "When exceeded"), rows)
