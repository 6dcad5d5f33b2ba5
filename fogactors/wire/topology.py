"""The exchanges, queues and bindings of the system as data. Everything else is derived from them.

Nothing is published to the default exchange, because permission to write there is permission to write to every queue.
Therefore:

* `results.pending` is bound to `results.topic` with the key `results.pending`, so that publishers of results can use
  it.
* `dlq.parked` and each `retry.<step>` have a fanout exchange of the same name. A key on `dlx` would not work for
  `dlq.parked`: `dlq` is bound there with `#` and would receive every stored copy again.

A message that has waited in `retry.<step>` for a task queue then passes through that queue's own delay queue,
`due.<queue>`. RabbitMQ forwards the dead letters of one queue with a limited number in flight, and a full target blocks
its share. Without the second step, a thousand messages for one full queue would stop the retries of all others. A
higher limit would only postpone that, and costs the broker 10 KiB of memory per message.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, Literal

from fogactors.errors import SpecError
from fogactors.messages import PRIORITIES, Command, Priority

TASKS: Final = "tasks.direct"
RESULTS: Final = "results.topic"
METRICS: Final = "metrics.topic"
CONTROL: Final = "system.fanout"
"""Commands to roles, from operators: pause, resume, drain, tree, refresh, inspect, describe."""
TASK_CONTROL: Final = "tasks.fanout"
"""Commands about one task, from submitters: cancel, where."""
CLUSTER: Final = "cluster.fanout"
"""Changes of the RabbitMQ cluster, from its sentinels."""
REPLIES: Final = "replies.topic"
"""Results and answers for one client. The key is `reply.<user>.<id>`, and a user may bind only its own. It carries
nothing else, so permission to answer is no permission to write anywhere else."""
TASK_QUEUES: Final = "taskqueues.topic"
"""Tasks of the applications' task queues. A topic exchange, because RabbitMQ checks the keys of bindings only there: a
user who may bind a queue to a direct exchange can copy all its messages."""
EVENTS: Final = "events.topic"
RPC: Final = "calls.topic"
"""Calls, by the name of the service."""
DLX: Final = "dlx"
DLQ_STREAM: Final = "dlq.parked"
"""The stream of stored dead letters, and its fanout exchange."""
DLQ: Final = "dlq"
RESULTS_PENDING: Final = "results.pending"
"""A queue, and its routing key on `results.topic`."""

RETRY_STEPS_S: Final = (1, 4, 16, 64, 256, 1024, 4096, 16384, 65536)
"""Seconds that a message waits in each `retry.<step>`. Longer delays combine several steps."""

TASK_DELIVERY_LIMIT: Final = 20
"""Redeliveries of an unsettled task before the broker dead-letters it. The broker also counts lost connections, which
may be many when it has a problem itself. So this is only a fallback: the executors count crashes exactly."""

CONSUMER_TIMEOUT_S: Final = 1800.0
"""Seconds that an executor may hold a task before the broker redelivers it. This is RabbitMQ's own default; it is also
a policy of the task queues, so that the broker and the executors agree."""

EVENTS_PREFIX: Final = "events."
"""The prefix of event queues: `events.<group>.<pattern>`."""
LIVE_PREFIX: Final = "live.events."
"""The prefix of the event queue of a subscriber without a group, which ends with its connection."""
DLQ_RETENTION_S: Final = 7 * 24 * 3600
EVENTS_MAX_LENGTH: Final = 100_000
"""Events per group queue by default. A full one drops its oldest: a slow group must not block the publishers."""

RPC_PREFIX: Final = "rpc."
"""The prefix of call queues: `rpc.<service>`."""

WORK_PREFIX: Final = "work."
"""The prefix of the queues of applications' task queues: `work.<name>`; see `fogactors.wire.work`."""
WORK_MAX_LENGTH: Final = 10_000
"""Tasks per such queue by default. Further ones are refused."""
WORK_MAX_ON_DISK: Final = 1_000_000
"""The same for the embedded broker with a journal."""

ExchangeType = Literal["direct", "topic", "fanout"]
QueueType = Literal["quorum", "stream"]

_TASK_PREFIX: Final = "tasks."
_DUE_PREFIX: Final = "due."

_TASK_KEYS: Final[dict[Priority, str]] = {"high": "high_priority", "normal": "normal", "low": "low_priority"}


@dataclass(frozen=True, slots=True)
class Exchange:
    """A durable exchange. Only other clients of the embedded broker declare one of type `headers`."""

    name: str
    type: ExchangeType | Literal["headers"]


@dataclass(frozen=True, slots=True)
class Policy:
    """The limits of a queue, applied as one policy `fog.<queue>`.

    `None` leaves a setting at RabbitMQ's default. Only `delivery_limit` has a default of ours, -1 (no limit): with
    RabbitMQ's 20, a queue without a dead-letter exchange would discard messages silently.

    Args:
        max_length: messages.
        overflow: what a full queue does.
        delivery_limit: redeliveries before a message becomes a dead letter.
        message_ttl_ms: time until a message becomes a dead letter.
        dead_letter_exchange: an empty string is the default exchange, whose routing key is the name of a queue.
        dead_letter_routing_key: by default the key with which the message was published.
        dead_letter_strategy: whether dead letters may be lost on the way.
        expires_ms: time after which a queue without consumers is deleted with its messages.
        max_age_s: seconds that a stream keeps its messages.
        consumer_timeout_ms: time that a consumer may hold an unsettled message before it is redelivered.
    """

    max_length: int | None = None
    overflow: Literal["reject-publish", "drop-head"] | None = None
    delivery_limit: int = -1
    message_ttl_ms: int | None = None
    dead_letter_exchange: str | None = None
    dead_letter_routing_key: str | None = None
    dead_letter_strategy: Literal["at-most-once", "at-least-once"] | None = None
    expires_ms: int | None = None
    max_age_s: int | None = None
    consumer_timeout_ms: int | None = None


@dataclass(frozen=True, slots=True)
class Queue:
    """A durable queue or stream."""

    name: str
    type: QueueType = "quorum"
    policy: Policy = Policy()


@dataclass(frozen=True, slots=True)
class QueueFamily:
    """The policy for all queues whose names begin with `prefix`, which applications create at run time.

    A queue's own policy has precedence, and so has the family with a longer prefix.
    """

    prefix: str
    policy: Policy

    @property
    def queue(self) -> Queue:
        """A queue that represents the family."""
        return Queue(f"{self.prefix}*", policy=self.policy)


@dataclass(frozen=True, slots=True)
class Binding:
    """A rule that copies messages of `exchange` to `queue` if their routing key matches `key`.

    A fanout exchange ignores the key. With `to_exchange`, `queue` names another exchange: only other clients of the
    embedded broker use that.
    """

    exchange: str
    key: str
    queue: str
    to_exchange: bool = False


@dataclass(frozen=True, slots=True)
class Topology:
    """A set of exchanges, queues, bindings and families. `a + b` combines two; equal parts appear once."""

    exchanges: tuple[Exchange, ...] = ()
    queues: tuple[Queue, ...] = ()
    bindings: tuple[Binding, ...] = ()
    families: tuple[QueueFamily, ...] = ()

    def __add__(self, other: Topology) -> Topology:
        return Topology(
            exchanges=tuple(dict.fromkeys(self.exchanges + other.exchanges)),
            queues=tuple(dict.fromkeys(self.queues + other.queues)),
            bindings=tuple(dict.fromkeys(self.bindings + other.bindings)),
            families=tuple(dict.fromkeys(self.families + other.families)),
        )

    def amqp_bindings(self) -> Iterator[tuple[Binding, str, dict[str, Any]]]:
        """Yield each binding with its routing key and arguments. A headers exchange uses only the arguments."""
        by_headers = {"amq.headers"} | {each.name for each in self.exchanges if each.type == "headers"}
        for each in self.bindings:
            yield (each, "", json.loads(each.key)) if each.exchange in by_headers else (each, each.key, {})


def command_exchange(command: Command) -> str:
    """Return the only exchange from which a role accepts this command. The broker checks who may write to it."""
    return TASK_CONTROL if command in ("cancel", "where") else CONTROL


def task_key(priority: Priority, tier: str, light: str = "light") -> str:
    """Return the routing key on `tasks.direct`, such as `normal` or `high_priority.heavy`.

    `light` is the name of the lightest tier, whose keys have no suffix.
    """
    key = _TASK_KEYS[priority]
    return key if tier == light else f"{key}.{tier}"


def task_queue(priority: Priority, tier: str, light: str = "light") -> str:
    """Return the queue for this priority and tier, such as `tasks.normal` or `tasks.high_priority.heavy`."""
    return f"tasks.{task_key(priority, tier, light)}"


def due_queue(queue: str) -> str:
    """Return the routing key on a retry exchange for messages that shall return to `queue`.

    For a task queue this is its delay queue, for any other queue its own name.
    """
    return f"{_DUE_PREFIX}{queue}" if queue.startswith((_TASK_PREFIX, WORK_PREFIX)) else queue


def is_delay_queue(queue: str) -> bool:
    """Return whether this is the delay queue `due.<queue>` of a task queue."""
    return queue.startswith(_DUE_PREFIX)


def retry_exchange(step: int) -> str:
    """Return the exchange whose queue, of the same name, delays a message for `step` seconds.

    Publish with `due_queue(destination)` as the routing key. Raises `SpecError` if `step` is not in `RETRY_STEPS_S`.
    """
    if step not in RETRY_STEPS_S:
        raise SpecError(f"there is no retry step of {step} s; there are {', '.join(map(str, RETRY_STEPS_S))}")
    return f"retry.{step}"


_STEPS: Final = {retry_exchange(step): step for step in RETRY_STEPS_S}


def delayed_s(queue: str) -> int:
    """Return the seconds that a message waited in this `retry.<step>` queue; 0 for any other queue."""
    return _STEPS.get(queue, 0)


def fog_topology(
    tiers: tuple[str, ...] = ("light", "medium", "heavy"),
    *,
    retention_s: int = DLQ_RETENTION_S,
    events_max_length: int = EVENTS_MAX_LENGTH,
    tasks_max_length: int = WORK_MAX_LENGTH,
    consumer_timeout_s: float = CONSUMER_TIMEOUT_S,
) -> Topology:
    """Return the topology of the whole system.

    Args:
        tiers: from the lightest to the heaviest.
        retention_s: seconds that `dlq.parked` keeps dead letters and their history.
        events_max_length: events per group queue.
        tasks_max_length: tasks per queue.
        consumer_timeout_s: seconds that an executor may hold a task.

    Raises:
        SpecError: there is no tier, or one is named twice.
    """
    if not tiers or len(set(tiers)) < len(tiers):
        raise SpecError(f"tiers must be named once each, and at least one: {list(tiers)}")
    exchanges = (
        Exchange(TASKS, "direct"),
        Exchange(RESULTS, "topic"),
        Exchange(METRICS, "topic"),
        Exchange(CONTROL, "fanout"),
        Exchange(TASK_CONTROL, "fanout"),
        Exchange(CLUSTER, "fanout"),
        Exchange(REPLIES, "topic"),
        Exchange(TASK_QUEUES, "topic"),
        Exchange(EVENTS, "topic"),
        Exchange(RPC, "topic"),
        Exchange(DLX, "topic"),
        Exchange(DLQ_STREAM, "fanout"),
    )
    feed = Policy(max_length=50_000, overflow="drop-head")
    queues = (
        Queue("results.success", policy=feed),
        Queue("results.failed", policy=feed),
        Queue(RESULTS_PENDING),
        Queue("metrics.node", policy=Policy(max_length=100_000, overflow="drop-head")),
        Queue(DLQ),
        Queue(DLQ_STREAM, "stream", Policy(max_age_s=retention_s)),
    )
    bindings = (
        Binding(RESULTS, "results.success.#", "results.success"),
        Binding(RESULTS, "results.failed.#", "results.failed"),
        Binding(RESULTS, RESULTS_PENDING, RESULTS_PENDING),
        Binding(METRICS, "metrics.node.#", "metrics.node"),
        Binding(DLX, "#", DLQ),
        Binding(DLQ_STREAM, "", DLQ_STREAM),
    )
    work = work_policy(tasks_max_length, consumer_timeout_s)
    families = (
        QueueFamily(EVENTS_PREFIX, Policy(max_length=events_max_length, overflow="drop-head")),
        QueueFamily(WORK_PREFIX, work),
        QueueFamily(due_queue(WORK_PREFIX), delay_policy(0, exchange=TASK_QUEUES)),
        # Deleted a minute after the last server has left, so that calls to an abandoned service fail at once.
        QueueFamily(RPC_PREFIX, Policy(max_length=10_000, overflow="reject-publish", expires_ms=60_000)),
    )
    keys = {task_queue(p, tier, tiers[0]): task_key(p, tier, tiers[0]) for tier in tiers for p in PRIORITIES}
    return task_topology(TASKS, keys, work) + Topology(exchanges, queues, bindings, families) + _retry_part()


def task_topology(exchange: str, keys: Mapping[str, str], policy: Policy) -> Topology:
    """Return task queues with their delay queues and bindings. `keys` maps each queue to its routing key."""
    delays = (Queue(f"{_DUE_PREFIX}{name}", policy=delay_policy(0, name)) for name in keys)
    return Topology(
        queues=(*(Queue(name, policy=policy) for name in keys), *delays),
        bindings=tuple(Binding(exchange, key, name) for name, key in keys.items()),
    )


def _retry_part() -> Topology:
    names = [(retry_exchange(step), step) for step in RETRY_STEPS_S]
    return Topology(
        exchanges=tuple(Exchange(name, "fanout") for name, _ in names),
        queues=tuple(Queue(name, policy=delay_policy(step * 1000)) for name, step in names),
        bindings=tuple(Binding(name, "", name) for name, _ in names),
    )


def work_policy(max_length: int | None = WORK_MAX_LENGTH, consumer_timeout_s: float = CONSUMER_TIMEOUT_S) -> Policy:
    """Return the policy of a task queue. A full one refuses tasks; those that crash workers become dead letters."""
    return Policy(
        max_length=max_length,
        overflow="reject-publish",
        delivery_limit=TASK_DELIVERY_LIMIT,
        dead_letter_exchange=DLX,
        dead_letter_routing_key="task.failed",
        dead_letter_strategy="at-least-once",
        consumer_timeout_ms=int(consumer_timeout_s * 1000),
    )


def delay_policy(ttl_ms: int | None, dead_letter_routing_key: str | None = None, *, exchange: str = "") -> Policy:
    """Return the policy of a queue that delays each message for `ttl_ms`, and then publishes it to `exchange`."""
    return Policy(
        overflow="reject-publish",
        message_ttl_ms=ttl_ms,
        dead_letter_exchange=exchange,
        dead_letter_routing_key=dead_letter_routing_key,
        dead_letter_strategy="at-least-once",
    )
