"""The health of a process as probes see it: whether it lives, and whether it is ready for work.

Checks are small functions that answer at once from what is known already. They are called on the event loop, and a
thread reads the results and answers probes (`fogactors.observe.probe`), so that it can also report a loop that hangs.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Literal

import anyio

from fogactors.core import Actor, ChildSpec, StopRequested, SupervisorSpec
from fogactors.errors import FogError
from fogactors.role_config import HeartbeatConfig
from fogactors.store import Store

Check = Callable[[], str | None]
"""Returns the problem in a few words; `None`: there is none."""

ProbeKind = Literal["livez", "readyz"]

OK: Final = "ok"
LOOP: Final = "loop"
PROGRAM: Final = "program"
STORE: Final = "redis"

STORE_TIMEOUT_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class Report:
    """The answer to a probe. `checks` maps the name of each check to `ok` or its problem."""

    checks: dict[str, str]

    @property
    def ok(self) -> bool:
        return all(text == OK for text in self.checks.values())


class Health:
    """The checks of one process. It lives while its event loop turns, and is ready when every check passes as well.

    An unavailable broker therefore does not have a process restarted that only waits for it. `dead_s`: seconds after
    which a silent loop counts as dead, as for the heartbeat. With a small value a handler that blocks for a moment
    would have a healthy container killed.
    """

    def __init__(self, *, dead_s: float = HeartbeatConfig().loop_dead_s) -> None:
        self.dead_s = dead_s
        self.program = "starting"
        """The state of the program as a whole; `ok`: everything is up."""
        self._checks: dict[str, Check] = {}
        self._results: dict[str, str] = {}

    def ready(self, name: str, check: Check) -> None:
        """Add a check, or replace the one of this name."""
        self._checks[name] = check

    def run_checks(self) -> None:
        """Run all checks, on the event loop."""
        self._results = {name: _run_check(check) for name, check in self._checks.items()}

    def report(self, question: ProbeKind, silent_s: float) -> Report:
        """Return the last results, from any thread. `silent_s`: seconds since the loop has turned."""
        checks = {LOOP: OK if silent_s < self.dead_s else f"it has not turned for {silent_s:.0f} s"}
        if question == "readyz":
            # A check that has not run yet must not count as passed.
            checks |= {PROGRAM: self.program} | dict.fromkeys(tuple(self._checks), "not asked yet") | self._results
        return Report(checks)


def _run_check(check: Check) -> str:
    try:
        return check() or OK
    except Exception as error:  # a check that fails itself must not hide the others
        return f"{type(error).__name__}: {error}"


class StoreWatch(Actor[Any]):
    """Asks the store every two seconds whether it takes writes. Its clients have no lasting connection whose loss would
    show, and a full store still answers. It runs only if probes are configured."""

    def __init__(self, store: Store, health: Health, interval_s: float) -> None:
        self._interval_s = interval_s
        self._store = store
        self._health = health
        self._error: str | None = "not asked yet"

    async def on_start(self) -> None:
        self._health.ready(STORE, lambda: self._error)

    async def run(self) -> None:
        while not self.ctx.stop_requested:
            try:
                await self._store.open(timeout=STORE_TIMEOUT_S)
                await self._store.check_writable()
                self._error = None
            except FogError as error:
                self._error = str(error)
            with anyio.move_on_after(self._interval_s):
                await self.ctx.wait_stop()
        raise StopRequested


def store_watch(store: Store, health: Health, interval_s: float = 2.0) -> SupervisorSpec:
    """Return a tree beside those of the roles, so that its failure does not affect them."""
    child = ChildSpec(id="store", factory=lambda: StoreWatch(store, health, interval_s))
    return SupervisorSpec(id="probe", exceeded="pause", children=(child,))
