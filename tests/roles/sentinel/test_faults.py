"""Errors inside a sentinel do not affect its broker."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import anyio
import pytest

from fogactors.core import (
    Actor,
    ActorExited,
    ActorStarted,
    ActorSystem,
    Backoff,
    ChildSpec,
    Intensity,
    SupervisorSpec,
    walk,
)
from fogactors.roles.sentinel import tree as node_sentinel
from fogactors.roles.sentinel.state import ClusterSettled, ShutdownStep
from fogactors.runtime.config.settings import load
from fogactors.runtime.connect import connect
from fogactors.runtime.program import role_context
from fogactors.testing import EventRecorder
from fogactors.testing.kit import eventually
from tests.roles.sentinel.brokers import Brokers

pytestmark = pytest.mark.services


class Bomb(Exception):
    """A dedicated exception type that distinguishes injected failures from real ones."""


class Bombs:
    """A fault injector that raises an exception alongside a real actor's loop on demand."""

    def __init__(self) -> None:
        self._fuses: dict[str, anyio.Event] = {}

    async def throw(self, path: str) -> None:
        await eventually(lambda: path in self._fuses, f"{path} at work", timeout=30.0)
        self._fuses.pop(path).set()

    def lay(self, spec: ChildSpec | SupervisorSpec) -> Any:
        """Return the same tree with a fault injector in each worker."""
        if isinstance(spec, SupervisorSpec):
            return dataclasses.replace(spec, children=tuple(self.lay(child) for child in spec.children))
        make = spec.factory

        def factory() -> Actor[Any]:
            actor = make()
            if isinstance(actor, node_sentinel.BusBranchStarter):
                actor.branch = self.lay(actor.branch)
            actor.run = self._armed(actor, actor.run)  # type: ignore[method-assign]
            return actor

        return dataclasses.replace(spec, factory=factory)

    def _armed(self, actor: Actor[Any], run: Callable[[], Any]) -> Callable[[], Any]:
        async def armed() -> None:
            fuse = self._fuses[actor.ctx.path] = anyio.Event()
            raised: list[Exception] = []
            async with anyio.create_task_group() as tasks:

                async def explode() -> None:
                    await fuse.wait()
                    raised.append(Bomb(actor.ctx.path))
                    tasks.cancel_scope.cancel()

                async def work() -> None:
                    try:
                        await run()
                    except Exception as error:
                        raised.append(error)
                    finally:
                        self._fuses.pop(actor.ctx.path, None)  # A stopped actor cannot receive the next failure.
                    tasks.cancel_scope.cancel()

                tasks.start_soon(explode)
                tasks.start_soon(work)
            if raised:
                raise raised[0]

        return armed


@pytest.mark.slow
@pytest.mark.parametrize("times", [3, pytest.param(100, marks=pytest.mark.slow)])
def test_repeated_child_crashes_do_not_affect_broker(times):
    with Brokers.open("4.3") as brokers:
        anyio.run(_raise_everywhere, brokers, times)


async def _raise_everywhere(brokers: Brokers, times: int) -> None:
    node = brokers.nodes[0]
    env = node.environment() | {"FOGACTORS_CLUSTER__NODES": node.name}  # a cluster of one
    settings = load(None, env, default_ok=True)
    async with connect(settings, "roles") as clients:
        context = dataclasses.replace(
            role_context(clients), backoff=Backoff(first_s=0.005, max_s=0.01), intensity=Intensity(5, 1.0)
        )
        state = node_sentinel.state_of(context, env)
        bombs = Bombs()
        tree = bombs.lay(node_sentinel.tree(context, state))
        async with ActorSystem() as system:
            recorder = EventRecorder(system)
            await system.start(tree)
            await recorder.wait_for(ClusterSettled, timeout=60)
            paths = [path for path, spec in walk(tree) if isinstance(spec, ChildSpec) and spec.restart == "permanent"]
            paths += [f"node-sentinel/node-sentinel/{child}" for child in ("link", "announcer", "control")]
            for path in paths:
                await recorder.wait_for(ActorStarted, path=path, timeout=60)
            pid, uptime_s = state.server.pid, await node.uptime_s()
            began = anyio.current_time()

            for path in paths:
                for _ in range(times):
                    recorder.clear()
                    await bombs.throw(path)
                    exited = await recorder.wait_for(
                        ActorExited, path=path, where=lambda event: isinstance(event.exit.error, Bomb), timeout=30
                    )
                    await recorder.wait_for(ActorStarted, path=path, incarnation=exited.incarnation + 1, timeout=30)

            assert state.server.running
            assert state.server.pid == pid
            assert state.server.starts == 1
            # The reported uptime can be five seconds stale. A restarted server would report a much lower value.
            assert await node.uptime_s() >= uptime_s + (anyio.current_time() - began) - 6.0
            recorder.clear()
        await recorder.wait_for(ShutdownStep, step="stop server", outcome="done", timeout=1)
        assert not state.server.running
