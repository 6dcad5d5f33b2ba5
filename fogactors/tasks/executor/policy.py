"""The decision which task an executor starts next, as pure functions, so that a simulation can run the same code.

The own tier comes before the smaller tiers that the executor helps; within those high comes before normal and low. Two
rules change that order:

* **No queue starves.** A queue that waits and had no start among the last `guarantee_every - 1` gets the next one. Of
  several such queues the one that was skipped most often comes first.
* **Large tasks are not blocked for ever.** A task that does not fit now may be passed by others, but only `PASSES`
  times. Then nothing else starts until it fits. That always happens, because a task that is larger than the executor is
  refused at its delivery.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, NamedTuple

from fogactors.messages import PRIORITIES, Priority
from fogactors.tasks.tiers import Amount, Tiers

PASSES: Final = 10
"""How often other tasks may pass one that does not fit."""


RESERVE_S: Final = 0.05
MAX_RESERVE: Final = 300
"""See `reserve`."""


class Source(NamedTuple):
    """The queue of one tier and priority, as a source of tasks for an executor."""

    tier: str
    priority: Priority


def sources(tiers: Tiers, own: str) -> tuple[Source, ...]:
    """Return the sources of an executor of tier `own`, the preferred ones first."""
    mine = tuple(Source(own, priority) for priority in PRIORITIES)
    helped = tuple(Source(tier.name, priority) for priority in PRIORITIES for tier in tiers.smaller_than(own))
    return mine + helped


def _nothing() -> Mapping[Source, int]:
    return MappingProxyType({})


@dataclass(frozen=True, slots=True)
class FairnessState:
    """The state that `choose` carries from one start to the next.

    Attributes:
        skipped: for how many starts in a row each source has waited.
        passed: how often others have passed the first task of each source because it did not fit.
    """

    skipped: Mapping[Source, int] = field(default_factory=_nothing)
    passed: Mapping[Source, int] = field(default_factory=_nothing)


_ALONE: Final = FairnessState()


def choose(
    free: Amount, heads: Mapping[Source, Amount], order: tuple[Source, ...], turn: FairnessState, guarantee_every: int
) -> tuple[Source | None, FairnessState]:
    """Return the source whose first task starts now, if any, and the state for the next choice.

    Args:
        free: what no task uses.
        heads: what the first task of each source needs; only sources where a task waits.
        order: the result of `sources`.
        turn: the state from the last choice.
        guarantee_every: a waiting source gets at least one start in this many, among the own or the helped sources.
    """
    if len(heads) == 1:  # the usual case: the rules below would come to the same
        [(only, need)] = heads.items()
        return (only, _ALONE) if free.fits(need) else (None, turn)
    own = order[0].tier
    waiting = [source for source in order if source in heads]
    due = {source: times for source, times in turn.skipped.items() if times >= guarantee_every - 1}

    def rank(source: Source) -> tuple[bool, bool, int]:
        return source.tier != own, turn.passed.get(source, 0) < PASSES, -due.get(source, 0)

    for source in sorted(waiting, key=rank):  # a stable sort: among equals the preferred source comes first
        if free.fits(heads[source]):
            blocked = {each for each in waiting if not free.fits(heads[each])}
            return source, _after(source, blocked, waiting, turn, own)
        if turn.passed.get(source, 0) >= PASSES:
            break
    return None, turn


def _after(
    started: Source, blocked: set[Source], waiting: list[Source], turn: FairnessState, own: str
) -> FairnessState:
    skipped: dict[Source, int] = {}
    passed: dict[Source, int] = {}
    for source in waiting:
        if source == started:
            continue
        same_kind = (source.tier == own) == (started.tier == own)
        skipped[source] = turn.skipped.get(source, 0) + same_kind
        # The own tier always comes before helped ones, so a start there does not count as passing a helped task.
        passed[source] = turn.passed.get(source, 0) + (source in blocked and (same_kind or source.tier == own))
    return FairnessState(skipped, passed)


def should_help(
    now: float, helping: bool, free_since: float | None, held_since: float | None, after_s: float, grace_s: float
) -> bool:
    """Return whether an executor should take tasks of smaller tiers.

    It starts to help after a time without own tasks, and stops when a task that it took cannot start. The conditions
    differ on purpose: opening and closing consumers costs the broker more than a short wait costs a task, and a busy
    helper may go on while its tasks keep starting.

    Args:
        now: the event loop's clock.
        helping: whether it helps already.
        free_since: since when it has had room and no own task that waits.
        held_since: when the oldest waiting task of a smaller tier arrived.
        after_s: how long it must have had room before it helps.
        grace_s: how long a task of a smaller tier may wait before it stops.
    """
    if helping:
        return held_since is None or now - held_since < grace_s
    return free_since is not None and now - free_since >= after_s


def reserve(per_s: float, least: int) -> int:
    """Return how many tasks an executor should hold of each queue beyond those that run.

    With few, an executor of short tasks waits for the next deliveries, and each of them costs more, because deliveries,
    results and acks travel together. With many, tasks wait here although another executor may be free. So it is as many
    as end in `RESERVE_S`.

    Args:
        per_s: tasks that the executor ends in a second.
        least: the configured number.
    """
    return max(least, min(int(per_s * RESERVE_S), MAX_RESERVE))
