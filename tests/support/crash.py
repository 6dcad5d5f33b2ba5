"""Crash a process at a chosen call of its broker or its store.

A process has no external effects between two such calls, so a crash between them is equivalent to a crash right after
the first. Crashing before and after each call, and in the middle of a task, therefore covers all cases without hooks in
the production code. The design is based on the fail points of FreeBSD and TiKV.

    plan = crash_at(1, "before", name="delivery.ack")
    process = Mortal(plan, kill=lambda: system.kill("tier-executor-light"))
    async with fog(roles=("tier-executor",), wrap_bus=process.bus, wrap_store=process.store) as system:
        handle = await system.submit(charge, "order-1")
        assert await handle.result(timeout=5) == "charged"  # before or after the crash

`kill` has the effect of a crash: the broker redelivers the process's messages. With `os.kill(os.getpid(), SIGKILL)` the
same wrappers crash a real process.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal, cast

from fogactors.bus import Bus, Delivery
from fogactors.errors import BusUnavailable, StoreUnavailable
from fogactors.store import Store
from fogactors.store.scripts import LuaScript
from fogactors.store.transport import Transport

When = Literal["before", "after"]
"""`before` means that the call did not happen. `after` means that it took effect, but the caller got no response."""


@dataclass(frozen=True, slots=True)
class Call:
    """A call to the broker or the store.

    `number` counts the calls of the process from 1, across crashes. `name` is `bus.publish`, `delivery.ack`,
    `store.record`, `script.flows/take`, or the name given to `point`.
    """

    number: int
    name: str


Plan = Callable[[Call], Awaitable[When | None]]
"""Decides at every call whether the process crashes. It may wait, to let other tasks run first."""

_PASSIVE: Final = frozenset({"wait_lost", "wait_open"})
"""Methods that only wait. They are not crash points, and keep running in a crashed process until it is stopped."""


def crash_at(number: int, when: When, *, name: str = "") -> Plan:
    """Return a plan for one crash, at the `number`-th call, counted from 1. `name` counts only calls of that name."""
    calls = 0

    async def plan(call: Call) -> When | None:
        nonlocal calls
        if name not in ("", call.name):
            return None
        calls += 1
        return when if calls == number else None

    return plan


class _Life:
    """The time from the opening of the bus to the next crash.

    After the crash, its deliveries and consumers do nothing, as on a closed channel.
    """

    __slots__ = ("dead",)

    def __init__(self) -> None:
        self.dead = False


class Mortal:
    """A simulated process that crashes according to a plan. `bus` and `store` wrap its clients.

    After a crash, no call reaches the broker or the store. Calls raise `BusUnavailable` or `StoreUnavailable`, and
    settling a delivery does nothing. The process recovers when it reopens its bus, as its link does after a restart.

    Args:
        plan: Decides at which call the process crashes.
        kill: Called once per crash.
        once: If true, the process never recovers from a crash.
    """

    def __init__(self, plan: Plan, kill: Callable[[], object], *, once: bool = False) -> None:
        self.calls = 0
        self._plan = plan
        self._kill = kill
        self._once = once
        self._life = _Life()

    @property
    def dead(self) -> bool:
        return self._life.dead

    def bus(self, name: str, bus: Bus) -> Bus:
        """Wrap a bus. The name is ignored; `fog(wrap_bus=...)` passes it."""
        del name
        return cast("Bus", _MortalBus("bus", bus, self))

    def store(self, store: Store) -> Store:
        return cast("Store", _MortalStore("store", store, self))

    async def point(self, name: str) -> None:
        """Add a crash point, such as the middle of a task. Raises `BusUnavailable` in a dead process."""

        async def nothing() -> None: ...

        await self.call(self._life, name, nothing)
        if self.dead:
            raise BusUnavailable(f"{name}: the process is dead")

    def begin(self) -> None:
        """Recover from a crash when the bus is reopened."""
        if self._life.dead and not self._once:
            self._life = _Life()

    @property
    def life(self) -> _Life:
        return self._life

    async def call(self, life: _Life, name: str, method: Callable[[], Awaitable[Any]]) -> Any:
        """Make one call. In a dead process it does nothing, or raises the error of a lost connection."""
        if life.dead:
            return _gone(name)
        self.calls += 1
        when = await self._plan(Call(self.calls, name))
        if not life.dead and when == "before":
            self._die(life)
        if life.dead:
            return _gone(name)
        try:
            answer = await method()
        finally:
            if when == "after" and not life.dead:
                self._die(life)
        return _gone(name) if life.dead else answer

    def _die(self, life: _Life) -> None:
        life.dead = True
        self._kill()


def _gone(name: str) -> None:
    kind, _, method = name.partition(".")
    if kind in ("store", "script", "loss"):
        raise StoreUnavailable(f"{name}: the process is dead")
    if kind == "bus" and method != "close":
        raise BusUnavailable(f"{name}: the process is dead")


class _Hooked:
    """A wrapper that makes every coroutine method of its target a crash point."""

    def __init__(self, kind: str, target: object, mortal: Mortal, life: _Life | None = None) -> None:
        self._kind = kind
        self._target = target
        self._mortal = mortal
        self._own_life = life

    @property
    def _life(self) -> _Life:
        return self._own_life or self._mortal.life

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._target, name)
        if name in _PASSIVE or not inspect.iscoroutinefunction(value):
            return value

        async def call(*args: Any, **kwargs: Any) -> Any:
            return await self._mortal.call(self._life, f"{self._kind}.{name}", lambda: value(*args, **kwargs))

        return call


class _MortalBus(_Hooked):
    async def open(self, timeout: float = 10.0) -> None:
        self._mortal.begin()
        bus = cast("Bus", self._target)
        await self._mortal.call(self._life, "bus.open", lambda: bus.open(timeout=timeout))

    async def consume(self, queue: str, on_delivery: Callable[[Delivery], None], **options: Any) -> Any:
        life = self._life
        on_lost = options.pop("on_lost", None)

        def deliver(delivery: Delivery) -> None:
            if not life.dead:
                on_delivery(cast("Delivery", _Hooked("delivery", delivery, self._mortal, life)))

        def lost(reason: str) -> None:
            if on_lost is not None and not life.dead:
                on_lost(reason)

        bus = cast("Bus", self._target)
        consumer = await self._mortal.call(
            life, "bus.consume", lambda: bus.consume(queue, deliver, on_lost=lost, **options)
        )
        return _Hooked("consumer", consumer, self._mortal, life)


class _MortalStore(_Hooked):
    @property
    def loss(self) -> Any:
        return _Hooked("loss", cast("Store", self._target).loss, self._mortal)

    @property
    def transport(self) -> Any:
        """The transport that the features' store operations use."""
        return _MortalTransport("store", cast("Store", self._target).transport, self._mortal)


class _MortalTransport(_Hooked):
    async def run(self, operation: str, script: LuaScript, *args: Any, **kwargs: Any) -> Any:
        run = partial(cast("Transport", self._target).run, operation, script, *args, **kwargs)
        return await self._mortal.call(self._life, f"script.{script.name}", run)
