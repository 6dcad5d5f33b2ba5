"""Supervision policy as data: which children a supervisor runs, and what it does when one fails.

The whole tree is validated before anything starts. Decisions are pure functions of `now` and `rng`.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal, cast, get_args

from fogactors.core.actor import Actor
from fogactors.core.mailbox import Overflow
from fogactors.errors import SpecError

Restart = Literal["permanent", "transient", "temporary"]
"""When a child is restarted. `permanent`: always. `transient`: only after a failure. `temporary`: never; its spec is
deleted when it ends."""

Strategy = Literal["one_for_one", "one_for_all", "rest_for_one"]
"""Which children are restarted when one fails: only that child; all; that child and those started after it."""

Exceeded = Literal["escalate", "pause"]
"""What a supervisor does after too many restarts. `escalate`: stop the children and fail. `pause`: wait, longer each
time, and try again; for links to external services, whose outage is no bug of ours."""

CANCEL_GRACE_S = 2.0
"""Seconds after a cancellation until the child is reported as stuck."""


@dataclass(frozen=True, slots=True)
class Intensity:
    """The limit of restarts: at most `max_restarts` within any `period_s` seconds (OTP's `intensity` and `period`)."""

    max_restarts: int = 3
    period_s: float = 5.0

    def __post_init__(self) -> None:
        if self.max_restarts < 0:
            raise SpecError(f"restart intensity must not be negative, got {self.max_restarts}")
        if not self.period_s > 0:
            raise SpecError(f"restart period must be more than 0 s, got {self.period_s}")

    def record(self, restarts: tuple[float, ...], now: float) -> tuple[tuple[float, ...], bool]:
        """Add a restart at `now` to the times of earlier ones.

        Returns:
            The restarts within the period, and whether they are too many. As in OTP, one that is exactly `period_s`
            old still counts.
        """
        window = (*(at for at in restarts if now - at <= self.period_s), now)
        return window, len(window) > self.max_restarts


@dataclass(frozen=True, slots=True)
class Backoff:
    """A delay that grows with each try.

    Args:
        first_s: the first delay in seconds.
        max_s: the longest delay in seconds.
        factor: the ratio of one delay to the one before it.
        jitter: the random share of each delay (0 to 1), so that many clients of a broker do not reconnect together.
    """

    first_s: float = 0.2
    max_s: float = 30.0
    factor: float = 2.0
    jitter: float = 0.5

    def __post_init__(self) -> None:
        if not 0 < self.first_s <= self.max_s:
            raise SpecError(f"backoff needs 0 < first_s <= max_s, got {self.first_s} and {self.max_s}")
        if self.factor < 1:
            raise SpecError(f"backoff factor must be at least 1, got {self.factor}")
        if not 0 <= self.jitter <= 1:
            raise SpecError(f"backoff jitter must be within 0 and 1, got {self.jitter}")

    def delay(self, tries: int, rng: random.Random) -> float:
        """Return the seconds to wait after `tries` earlier waits."""
        # The exponent has a limit because 2.0 ** 1100 overflows, and an outage may last for days.
        full = min(self.max_s, self.first_s * self.factor ** min(tries, 64))
        return full * (1 - self.jitter * rng.random())


@dataclass(frozen=True, slots=True, kw_only=True)
class ChildSpec:
    """The policy of one worker.

    Args:
        id: unique among the children of its supervisor.
        factory: makes a new actor for each incarnation.
        restart: when to restart it.
        start_s: seconds for `on_start`.
        shutdown_s: seconds between a stop request and cancellation; 0 cancels at once.
        mailbox: capacity in messages.
        overflow: what a full mailbox does.
        backoff: delays of its own under a supervisor with `exceeded="pause"`; by default the supervisor's.
        slow_after: errors of `on_start` that an immediate retry cannot fix, such as a wrong password. After one of
            these the supervisor's `backoff` applies instead of the child's.
    """

    id: str
    factory: Callable[[], Actor[Any]]
    restart: Restart = "permanent"
    start_s: float = 10.0
    shutdown_s: float = 5.0
    mailbox: int = 1000
    overflow: Overflow = "block"
    backoff: Backoff | None = None
    slow_after: tuple[type[Exception], ...] = ()

    @property
    def kind(self) -> Literal["worker", "supervisor"]:
        return "worker"


@dataclass(frozen=True, slots=True, kw_only=True)
class SupervisorSpec:
    """The policy of a supervisor, and its children. Its time limits are the sums of its children's.

    Args:
        id: unique among the children of its own supervisor.
        children: in start order; they stop in reverse.
        strategy: which children are restarted when one fails.
        intensity: how many restarts are allowed.
        exceeded: what to do after more restarts than that.
        backoff: the delays of `exceeded="pause"`.
        restart: when its own supervisor restarts it.
        background_restart: By default a restart of this supervisor succeeds only if all its children start, and the
            siblings after it wait for that. If true, it succeeds at once; the children start in the background, and
            those that fail are retried. The first start always waits for all children.
    """

    id: str
    children: tuple[ChildSpec | SupervisorSpec, ...] = ()
    strategy: Strategy = "one_for_one"
    intensity: Intensity = field(default_factory=Intensity)
    exceeded: Exceeded = "escalate"
    backoff: Backoff = field(default_factory=Backoff)
    restart: Restart = "permanent"
    background_restart: bool = False

    # A supervisor's own mailbox, which is not configurable.
    overflow: Overflow = field(default="block", init=False)
    mailbox: int = field(default=1000, init=False)

    @property
    def start_s(self) -> float:
        return 1.0 + sum(child.start_s + CANCEL_GRACE_S for child in self.children)

    @property
    def shutdown_s(self) -> float:
        return 1.0 + sum(child.shutdown_s + CANCEL_GRACE_S for child in self.children)

    @property
    def kind(self) -> Literal["worker", "supervisor"]:
        return "supervisor"


def walk(spec: ChildSpec | SupervisorSpec, path: str = "") -> Iterator[tuple[str, ChildSpec | SupervisorSpec]]:
    """Yield every spec of a tree with its path, parents before children, in start order."""
    path = f"{path}/{spec.id}" if path else spec.id
    yield path, spec
    if isinstance(spec, SupervisorSpec):
        for child in spec.children:
            yield from walk(child, path)


def validate(spec: ChildSpec | SupervisorSpec, path: str = "") -> None:
    """Check a whole tree.

    Raises:
        SpecError: names the path of the first invalid spec.
    """
    if not isinstance(spec, (ChildSpec, SupervisorSpec)):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise SpecError(
            f"start a ChildSpec or a SupervisorSpec, not {spec!r}; ChildSpec(id=..., factory=...) makes one"
        )
    for where, each in walk(spec, path):
        problem = _problem(each)
        if problem:
            raise SpecError(f"{where}: {problem}")


def _problem(spec: ChildSpec | SupervisorSpec) -> str | None:
    if not spec.id or "/" in spec.id:
        return f"a child's id must be a word without '/', got {spec.id!r}"
    choices: dict[str, Any] = {"restart": Restart, "overflow": Overflow}
    if isinstance(spec, SupervisorSpec):
        choices |= {"strategy": Strategy, "exceeded": Exceeded}
    for name, allowed in choices.items():
        if getattr(spec, name) not in get_args(allowed):
            return f"{name} must be one of {', '.join(get_args(allowed))}, got {getattr(spec, name)!r}"
    if isinstance(spec, SupervisorSpec):
        children = cast("Any", spec.children)  # callers without a type checker may pass anything
        kinds = (ChildSpec, SupervisorSpec)
        if not isinstance(children, tuple) or not all(isinstance(each, kinds) for each in cast("Any", children)):
            return f"children must be a tuple of ChildSpec and SupervisorSpec, got {children!r}"
        ids = [child.id for child in spec.children]
        duplicates = next((id_ for id_ in ids if ids.count(id_) > 1), None)
        return f"two children have the id {duplicates!r}" if duplicates else None
    if not callable(spec.factory):
        return "factory must be a function that returns an actor"
    if not spec.start_s > 0:
        return f"start_s must be more than 0, got {spec.start_s}"
    if not 0 <= spec.shutdown_s < float("inf"):
        return f"shutdown_s must be at least 0 and finite, got {spec.shutdown_s}"
    if spec.mailbox < 1:
        return f"mailbox must hold at least 1 message, got {spec.mailbox}"
    return None
