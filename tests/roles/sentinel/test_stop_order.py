"""Nodes that shut down at the same time take turns. These tests run in virtual time."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any

import anyio

from fogactors.core import ActorSystem, ChildSpec, SupervisorSpec
from fogactors.embedded.store.keyspace import Keyspace
from fogactors.embedded.store.registry import local_store
from fogactors.roles.cluster.config import ClusterConfig
from fogactors.roles.cluster.ctl import CtlFailed
from fogactors.roles.sentinel.state import ShutdownStep
from fogactors.roles.sentinel.stopping import Stopper
from fogactors.testing import EventRecorder, run_virtual
from fogactors.util.timings import DEFAULT_TIMINGS

NODES = ("rabbit@a", "rabbit@b", "rabbit@c")
WAIT_S = ClusterConfig().stop_wait_s
DRAIN_S = 20.0


@dataclass
class Cluster:
    """A fake `Ctl` whose quorum check passes once every stopped node has restarted."""

    restart_s: float
    healthy_at: float = 0.0

    async def await_quorum_plus_one(self, timeout: float) -> None:
        with anyio.move_on_after(timeout):
            return await anyio.sleep_until(self.healthy_at)
        raise CtlFailed("timed out", "timeout")

    async def drain(self, timeout: float) -> None:
        await anyio.sleep(DRAIN_S)
        self.healthy_at = anyio.current_time() + self.restart_s


async def stop_all(restart_s: float) -> tuple[list[str], float]:
    """Stop all nodes at once. Return the outcomes of their quorum checks and the total duration in seconds."""
    store, cluster, outcomes = local_store(Keyspace()), Cluster(restart_s), list[str]()

    async def stop(node: str) -> None:
        state: Any = SimpleNamespace(
            config=ClusterConfig(nodes=NODES, node=node),
            node=node,
            timings=DEFAULT_TIMINGS,
            store=store,
            ctl=cluster,
            server=SimpleNamespace(running=True),
            has_started=True,
            stop_lease=None,
            now=lambda: datetime.now(UTC),
        )
        stopper = ChildSpec(id="stopper", factory=lambda: Stopper(state), shutdown_s=state.config.stop_budget_s)
        async with ActorSystem() as system:
            recorder = EventRecorder(system)
            await system.start(SupervisorSpec(id="sentinel", children=(stopper,)))
        outcomes.extend(each.outcome for each in recorder.of(ShutdownStep) if each.step == "check quorum")
        if state.stop_lease is not None:
            await store.release(state.stop_lease)

    started_at = anyio.current_time()
    async with anyio.create_task_group() as group:
        for node in NODES:
            group.start_soon(stop, node)
    return outcomes, anyio.current_time() - started_at


def test_last_node_keeps_waiting_while_others_restart_slowly():
    outcomes, _ = run_virtual(stop_all, 0.95 * WAIT_S)
    assert outcomes == ["done"] * 3


def test_all_nodes_stop_within_grace_period_if_none_restarts():
    outcomes, duration_s = run_virtual(stop_all, float("inf"))
    assert outcomes.count("done") == 1
    assert duration_s < ClusterConfig().stop_budget_s
