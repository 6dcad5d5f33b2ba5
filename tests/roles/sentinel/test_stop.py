"""A graceful stop waits for its turn, drains the node, and finishes within a time limit."""

from __future__ import annotations

from typing import Any

import pytest

from fogactors.core import ActorExited
from fogactors.roles.sentinel.state import (
    ClusterSettled,
    SetupDone,
    ShutdownStep,
)
from fogactors.store import CLUSTER_STOPPING
from fogactors.util.timings import Timings
from tests.roles.sentinel.stage import A, B, running, stage
from tests.support.errors import Mentions

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


async def test_shutdown_waits_for_stop_lease_then_drains_and_stops_server(tmp_path):
    async with stage(tmp_path, A) as here:
        here.says(A, A, A)
        other = await here.sentinel.store.acquire("fog:cluster:stopping", B, 60)
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            await recorder.wait_for(SetupDone, count=2)
        turns = [(each.step, each.outcome) for each in here.recorder.of(ShutdownStep)]
        assert turns == [
            ("acquire stop lease", Mentions("timed out", B)),
            ("check quorum", Mentions("time")),
            ("drain", "done"),
            ("stop server", "done"),
        ]
        await here.sentinel.store.release(other)
        assert not here.sentinel.server.running


async def test_stop_lease_is_held_until_the_server_has_stopped(tmp_path):
    async with stage(tmp_path, A) as here:
        here.says(A, A, A)
        stop, holders = here.sentinel.server.stop, []

        async def note_holder_and_stop(timeout_s: float) -> bool:
            holders.append(await here.sentinel.store.holder(CLUSTER_STOPPING))
            return await stop(timeout_s)

        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            here.sentinel.server.stop = note_holder_and_stop
        assert (holders, await here.sentinel.store.holder(CLUSTER_STOPPING)) == ([A], None)


async def test_stop_waits_while_redis_restarts(tmp_path):
    """Deploying the whole stack also restarts Redis, and the three brokers must not stop simultaneously."""
    async with stage(tmp_path, A, stop_wait_s=20.0) as here:
        here.says(A, A, A)
        acquire = here.sentinel.store.acquire

        async def back_after_it_was_asked(name: str, *more: Any) -> Any:
            try:
                return await acquire(name, *more)
            finally:
                here.store.unavailable = here.store.unavailable and name != CLUSTER_STOPPING

        here.sentinel.store.acquire = back_after_it_was_asked
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            await recorder.wait_for(SetupDone, count=2)
            here.store.unavailable = True
        assert not here.store.unavailable
        assert here.recorder.of(ShutdownStep)[0].outcome == "done"


async def test_stop_continues_without_redis_after_deadline(tmp_path):
    async with stage(tmp_path, A, stop_wait_s=20.0, timings=Timings(stop_lease_wait_s=0.5)) as here:
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            await recorder.wait_for(SetupDone, count=2)
            here.store.unavailable = True
        turns = [(each.step, each.outcome) for each in here.recorder.of(ShutdownStep)]
        assert turns[0][1] == Mentions("Redis", 0.5)
        assert turns[1:] == [("check quorum", "done"), ("drain", "done"), ("stop server", "done")]


async def test_stop_retries_quorum_check_while_queue_is_unresponsive(tmp_path):
    async with stage(tmp_path, A, stop_wait_s=20.0) as here:
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            await recorder.wait_for(SetupDone, count=2)
            (tmp_path / "elects").touch()
        assert ("check quorum", "done") in [(each.step, each.outcome) for each in here.recorder.of(ShutdownStep)]
        assert sum("await_online_quorum_plus_one" in call for call in here.calls) == 2


async def test_broker_is_drained_even_if_its_status_is_unknown(tmp_path):
    async with stage(tmp_path, A, stop_wait_s=20.0) as here:
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            await recorder.wait_for(SetupDone, count=2)
            here.sentinel.unsettle("no answer")
        steps = [(each.step, each.outcome) for each in here.recorder.of(ShutdownStep)]
        assert ("drain", "done") in steps


async def test_setup_and_watcher_stop_before_node_is_drained(tmp_path):
    async with stage(tmp_path, A) as here:
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(SetupDone, count=2)
        events = here.recorder.of(ShutdownStep | ActorExited)
        first_step = next(at for at, each in enumerate(events) if isinstance(each, ShutdownStep))
        assert {"setup", "watcher"} <= {each.path.rpartition("/")[2] for each in events[:first_step]}
