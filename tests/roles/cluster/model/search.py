"""Visit every state that is reachable with a given number of faults, and record the shortest trace to each."""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from itertools import permutations
from typing import Any, Final

from tests.roles.cluster.model.cluster import (
    NODES,
    Metadata,
    Node,
    Queue,
    State,
    Volume,
    faults,
    is_complete,
    problems,
    steps,
    violation,
)

__all__ = ["Found", "explore"]


@dataclass
class Found:
    """The findings of a search, each with its shortest trace.

    Attributes:
        violations: The violated invariants.
        stuck: States from which the cluster never recovers and no sentinel ever asks for an operator.
        people: The reasons that sentinels report when only an operator can fix the cluster.
    """

    states: int = 0
    violations: dict[str, list[str]] = field(default_factory=dict)
    stuck: list[list[str]] = field(default_factory=list)
    people: dict[str, list[str]] = field(default_factory=dict)


def explore(start: State, kinds: tuple[str, ...], count: int, *, pauses: bool = False) -> Found:
    """Visit all states with at most `count` faults of `kinds`, fewest faults first. `pauses` models RabbitMQ 4.0."""
    ids = {_canonical(start): 0}
    states, parents, labels = [start], [-1], [""]  # Not canonicalized, so node names stay stable in a trace.
    back: dict[int, list[int]] = defaultdict(list)
    found = Found()

    def trace(at: int) -> list[str]:
        told: list[str] = []
        while at > 0:
            told.append(labels[at])
            at = parents[at]
        return told[::-1]

    def visit(state: State, parent: int, label: str) -> tuple[int, bool]:
        key = _canonical(state)
        known = ids.get(key)
        if known is not None:
            return known, False
        ids[key] = len(states)
        states.append(state)
        parents.append(parent)
        labels.append(label)
        return ids[key], True

    level = [0]
    for used in range(count + 1):
        queue = deque(level)
        level = []
        while queue:
            at = queue.popleft()
            wrong = violation(states[at], pauses=pauses)
            if wrong and wrong not in found.violations:
                found.violations[wrong] = trace(at)
            for label, after in steps(states[at], pauses=pauses):
                to, new = visit(after.state(), at, label)
                if new:
                    queue.append(to)
                if to != at:
                    back[to].append(at)
                if after.harm and after.harm not in found.violations:
                    found.violations[after.harm] = [*trace(at), label]
            if used < count:
                for label, after in faults(states[at], frozenset(kinds), pauses=pauses):
                    to, new = visit(after.state(), at, label)
                    if new:
                        level.append(to)
    found.states = len(states)
    whole = _can_reach([at for at, state in enumerate(states) if is_complete(state)], back, len(states))
    told: list[int] = []
    for at, good in enumerate(whole):
        if not good:
            reasons = list(problems(states[at], pauses=pauses))
            told += [at] if reasons else []
            for why in reasons:
                found.people.setdefault(why, trace(at))
    helped = _can_reach(told, back, len(states))
    found.stuck = [trace(at) for at in range(len(states)) if not whole[at] and not helped[at]][:3]
    return found


def _can_reach(goals: list[int], back: dict[int, list[int]], count: int) -> bytearray:
    """Return for each state whether one of `goals` can be reached from it without a fault."""
    reached = bytearray(count)
    for goal in goals:
        reached[goal] = 1
    while goals:
        for before in back[goals.pop()]:
            if not reached[before]:
                reached[before] = 1
                goals.append(before)
    return reached


# -- symmetry reduction: keep only one of the states that differ by a permutation of the nodes

_MASKS: Final = {
    order: tuple(sum(1 << new for new, old in enumerate(order) if mask >> old & 1) for mask in range(8))
    for order in permutations(NODES)
}
"""`order[new]` is the old number of a node; `_MASKS[order]` translates sets of nodes."""


def _canonical(state: State) -> State:
    keys = [_signature(state, i) for i in NODES]
    a, b, c = sorted(NODES, key=keys.__getitem__)
    return state if (a, b, c) == (0, 1, 2) else _reordered(state, (a, b, c))


def _signature(state: State, i: int) -> int:
    """Return a hash of node `i` that does not depend on the order of the nodes."""

    def volume(it: Volume | None) -> Any:
        if it is None:
            return None
        found, queue = it.metadata, it.queue
        return (
            it.joining >= 0,
            it.growing,
            it.damaged,
            it.incarnation,
            found and (found.cluster, found.version, found.members >> i & 1, found.members.bit_count()),
            queue and (queue.version, queue.holds, queue.replicas >> i & 1, queue.replicas.bit_count()),
        )

    n = state.nodes[i]
    return hash(
        (
            n[:2],
            n.joins >= 0,
            n[3:5],
            n.planned and n.planned[0],
            volume(n.volume),
            volume(n.left),
            state.cut % 3 == i if state.cut >= 0 else None,
            state.master == i,
            (state.says[i] >= 0) + (state.says[i] == i),
            state.incarnations[i],
            state.confirmed and (state.confirmed[0] >> i & 1, state.confirmed[1] >> i & 1),
        )
    )


def _reordered(state: State, order: tuple[int, int, int]) -> State:
    masks = _MASKS[order]
    new = {old: at for at, old in enumerate(order)} | {-1: -1}

    def volume(it: Volume | None) -> Any:
        if it is None:
            return None
        found, queue = it.metadata, it.queue
        if found is not None:
            numbers: Any = tuple(found.incarnations[old] for old in order)
            found = Metadata(found.cluster, masks[found.members], found.version, found.users, numbers)
        if queue is not None:
            queue = Queue(masks[queue.replicas], queue.version, queue.holds)
        return Volume(new[it.joining], it.growing, it.incarnation, found, queue, it.damaged)

    def node(it: Node) -> Node:
        planned = it.planned and (it.planned[0], new[it.planned[1]])
        return it._replace(joins=new[it.joins], planned=planned, volume=volume(it.volume), left=volume(it.left))

    nodes: Any = tuple(node(state.nodes[old]) for old in order)
    numbers: Any = tuple(state.incarnations[old] for old in order)
    says: Any = tuple(new[state.says[old]] for old in order)
    return State(
        nodes,
        state.cut if state.cut < 0 else new[state.cut % 3] + state.cut // 3 * 3,
        state.redis,
        new[state.master],
        says,
        numbers,
        state.confirmed and (masks[state.confirmed[0]], masks[state.confirmed[1]]),
        state.declared,
    )
