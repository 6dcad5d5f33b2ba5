"""Find dead-letter cycles in a topology. In a cycle, a dead letter is routed back to the queue that it came from.

RabbitMQ silently drops a message that reaches the same queue twice, unless a consumer rejected it in between. A cycle
that consists only of rejections is allowed if one of its queues delays the message. Without a delay, the message would
loop forever at full speed.
"""

from __future__ import annotations

from collections import defaultdict

from fogactors.wire.topology import Binding, Queue, Topology


def dead_letter_cycles(topology: Topology) -> list[tuple[str, ...]]:
    """Return each cycle as a tuple of queue names, with the first name repeated at the end."""
    targets = _targets(topology)
    automatic = {queue.name for queue in topology.queues if _dead_letters_automatically(queue)}
    return [cycle for queue in topology.queues if (cycle := _cycle(queue.name, targets, automatic))]


def _cycle(first: str, targets: dict[str, list[str]], automatic: set[str]) -> tuple[str, ...]:
    pending: list[tuple[str, ...]] = [(first,)]
    seen: set[str] = set()
    while pending:
        path = pending.pop()
        for name in targets.get(path[-1], ()):
            if name == first and (first in automatic or len(path) == 1):
                return (*path, name)
            if name not in seen and name in automatic:
                seen.add(name)
                pending.append((*path, name))
    return ()


def _dead_letters_automatically(queue: Queue) -> bool:
    """Return whether the queue dead-letters messages by itself, because of a TTL, delivery limit or length limit."""
    policy = queue.policy
    drops = policy.max_length is not None and policy.overflow != "reject-publish"
    return policy.message_ttl_ms is not None or policy.delivery_limit >= 0 or drops


def _targets(topology: Topology) -> dict[str, list[str]]:
    """Map each queue to the queues that its dead letters may be routed to.

    A queue is omitted if it dead-letters to the default exchange with the original routing key. The target then depends
    on the key that the publisher chose, so it cannot be determined from the topology.
    """
    kinds = {each.name: each.type for each in topology.exchanges}
    keys = _keys(topology)
    bindings = defaultdict[str, list[Binding]](list)
    for binding in topology.bindings:
        bindings[binding.exchange].append(binding)
    found: dict[str, list[str]] = {}
    for queue in topology.queues:
        exchange = queue.policy.dead_letter_exchange
        key = queue.policy.dead_letter_routing_key
        if exchange:
            own = keys[queue.name] if key is None else [key]
            kind = kinds[exchange]
            found[queue.name] = [
                each.queue
                for each in bindings[exchange]
                if kind == "fanout" or any(_overlap(each.key, each_key, kind) for each_key in own)
            ]
        elif exchange is not None and key is not None:
            found[queue.name] = [key]
    return found


def _keys(topology: Topology) -> dict[str, list[str]]:
    """Map each queue to the routing key patterns that can route messages to it."""
    keys = defaultdict[str, list[str]](list)
    for binding in topology.bindings:
        keys[binding.queue].append(binding.key)
    for queue in topology.queues:
        if (name := queue.policy.dead_letter_routing_key) is not None:
            keys[name].append(name)
    return keys


def _overlap(pattern: str, key: str, kind: str) -> bool:
    """Return whether any routing key matches both `pattern` and `key`. `key` may itself be a pattern."""
    return _words_overlap(pattern.split("."), key.split(".")) if kind == "topic" else pattern == key


def _words_overlap(left: list[str], right: list[str]) -> bool:
    # Use dynamic programming, because recursion would take exponential time for patterns with several `#`.
    row = [False] * len(right) + [True]
    for at in range(len(right) - 1, -1, -1):
        row[at] = right[at] == "#" and row[at + 1]
    for word in reversed(left):
        below = row
        row = [False] * len(row)
        row[-1] = word == "#" and below[-1]
        for at in range(len(right) - 1, -1, -1):
            other = right[at]
            if "#" in (word, other):
                row[at] = below[at] or row[at + 1]
            else:
                row[at] = (word == other or "*" in (word, other)) and below[at + 1]
    return row[0]
