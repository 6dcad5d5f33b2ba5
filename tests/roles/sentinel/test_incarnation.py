"""A node recognizes whether a volume holds its latest data."""

from __future__ import annotations

import json

import anyio
import pytest

from fogactors.errors import StoreRejected, StoreUnavailable
from fogactors.roles.sentinel.incarnation import incarnation_key
from fogactors.roles.sentinel.state import (
    BrokerStarted,
    ClusterBlocked,
    ClusterSettled,
    StaleData,
)
from fogactors.testing.kit import eventually
from tests.roles.sentinel.stage import A, B, C, Stage, running, stage
from tests.support.errors import Mentions

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


async def known(here: Stage) -> frozenset[str]:
    return await here.sentinel.store.members(incarnation_key(A))


async def until_known(here: Stage, *numbers: int) -> None:
    with anyio.fail_after(10):
        while await known(here) != {str(number) for number in numbers}:  # noqa: ASYNC110 - no event to wait for
            await anyio.sleep(0.02)


async def test_creating_cluster_assigns_new_incarnation(tmp_path):
    async with stage(tmp_path, A, watch_interval_s=0.1) as here:
        here.says(A, A, A)
        late = 4_102_444_800_000  # This came from a host with a wrong clock. The new value must still be greater.
        await here.sentinel.store.join(incarnation_key(A), str(late))
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            await until_known(here, late + 1)
        assert here.sentinel.data.incarnation() == late + 1
        assert not here.recorder.of(StaleData)


async def test_incarnation_is_published_only_after_node_joins(tmp_path):
    async with stage(tmp_path, A, B, C, watch_interval_s=0.1) as here:
        here.registered = {"other", "third"}
        for peer in (B, C):
            here.says(peer, f"{B} {C}", f"{B} {C}")
        await here.sentinel.store.join(incarnation_key(A), "5")
        async with running(here) as recorder:
            await recorder.wait_for(BrokerStarted)
            mine = here.sentinel.data.incarnation()
            assert mine > 5
            assert await known(here) == {"5"}  # The older volume is valid until the join completes.
            for node in (A, B, C):
                here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
            await recorder.wait_for(ClusterSettled)
            await until_known(here, mine)


async def test_volume_from_earlier_incarnation_is_rejected_and_preserved(tmp_path):
    async with stage(tmp_path, A, B, C) as here:
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.sentinel.data.set_incarnation(4)
        here.registered = {"other", "third"}
        for peer in (B, C):
            here.says(peer, f"{A} {B} {C}", f"{B} {C}")
        await here.sentinel.store.join(incarnation_key(A), "5")
        async with running(here) as recorder:
            refused = await recorder.wait_for(ClusterBlocked)
            assert refused.reason == Mentions(A)
            assert here.sentinel.reason == refused.reason  # Probes report this reason.
            assert not any("rabbitmq-server" in call for call in here.calls)
            assert (here.data / "kept").exists()
            await here.sentinel.store.leave(incarnation_key(A), "5")  # An operator overrides the check.
            await recorder.wait_for(BrokerStarted)


@pytest.mark.parametrize(("in_cluster", "writes"), [(4, 0), (3, 1)])
async def test_restarted_node_saves_incarnation_only_if_cluster_lacks_it(tmp_path, in_cluster, writes):
    async with stage(tmp_path, A, B, C, watch_interval_s=0.1) as here:
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.sentinel.data.set_incarnation(4)
        here.registered = {"other", "third"}
        (tmp_path / "parameters").write_text(json.dumps([{"name": f"fog.incarnation.{A}", "value": str(in_cluster)}]))
        for node in (A, B, C):
            here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            calls = len(here.calls)
            await eventually(lambda: any("cluster_status" in call for call in here.calls[calls:]), "the next poll")
        assert sum("set_global_parameter fog.incarnation" in call for call in here.calls) == writes


async def test_node_is_assigned_an_incarnation_after_joining_the_cluster(tmp_path):
    async with stage(tmp_path, A, watch_interval_s=0.1) as here:
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            await eventually(lambda: here.sentinel.data.incarnation() > 0, "it has an incarnation")
            await until_known(here, here.sentinel.data.incarnation())
            await here.sentinel.store.leave(incarnation_key(A), str(here.sentinel.data.incarnation()))
            await until_known(here, here.sentinel.data.incarnation())  # The value is rewritten if Redis loses it.


@pytest.mark.parametrize("fault", [StoreUnavailable("away"), StoreRejected("another password")])
async def test_node_with_data_starts_while_redis_is_unavailable(tmp_path, fault):
    async with stage(tmp_path, A, watch_interval_s=0.1) as here:
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.sentinel.data.set_incarnation(4)
        here.says(A, A, A)
        await here.sentinel.store.join(incarnation_key(A), "5")
        silent = here.sentinel.store.members

        async def members(group: str) -> frozenset[str]:
            if fault is not None and group == incarnation_key(A):
                raise fault
            return await silent(group)

        here.sentinel.store.members = members
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            assert here.sentinel.data.incarnation() == 4
            fault = None
            # The node has settled in its cluster, so its data now supersedes any other incarnation.
            stale = await recorder.wait_for(StaleData, own=4, known=5)
            assert stale.broker == A
            await until_known(here, here.sentinel.data.incarnation())
            assert here.sentinel.data.incarnation() > 5
