"""A sentinel whose server fails to boot, or boots slowly. Real nodes are tested in test_repair.py."""

from __future__ import annotations

import socket

import pytest

from fogactors.roles.cluster.plan import Replicas
from fogactors.roles.sentinel import actor, monitor
from fogactors.roles.sentinel.state import BootFailed, BrokerStarted, ClusterBlocked, ClusterPlanned, ClusterSettled
from fogactors.util.timings import Timings
from tests.roles.cluster.test_boot import BAD_CONFIGURATION, DAMAGED_LOG
from tests.roles.sentinel.stage import A, B, C, Stage, running, stage
from tests.support.errors import Mentions
from tests.support.polling import eventually

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    monkeypatch.setattr(monitor, "RETRY_S", 0.02)
    for name in ("POLL_S", "BOOT_POLL_S"):
        monkeypatch.setattr(actor, name, 0.02)


def with_data_and_healthy_peers(here: Stage) -> None:
    here.data.mkdir(parents=True)
    (here.data / "kept").touch()
    here.registered = {"other", "third"}
    for peer in (B, C):
        here.says(peer, f"{A} {B} {C}", f"{B} {C}")
    here.has_replicas(Replicas(nodes=frozenset((A, B, C)), serving=frozenset((B, C)), sets=()))


async def reported(here: Stage) -> dict[str, str]:
    """Return the problems in the sentinel's heartbeat."""
    beats = await here.sentinel.store.heartbeats()
    return {kind: text for beat in beats for kind, text in beat.broker_problems.items()}


async def test_damaged_data_stays_in_place_until_the_node_is_removed(tmp_path):
    async with stage(tmp_path, A, B, C) as here:
        with_data_and_healthy_peers(here)
        (tmp_path / "breaks").write_text(DAMAGED_LOG)
        async with running(here) as recorder:
            await eventually(lambda: sum("forget_cluster_node" in call for call in here.calls) > 1, "two attempts")
            assert (here.data / "kept").exists()

            for peer in (B, C):
                here.says(peer, f"{B} {C}", f"{B} {C}")
            await recorder.wait_for(ClusterPlanned, action="Join", timeout=30)
            assert (tmp_path / "data/fog-aside" / A / "kept").exists()


async def test_other_boot_failure_is_reported_and_retried(tmp_path):
    async with stage(tmp_path, A, B, C) as here:
        with_data_and_healthy_peers(here)
        (tmp_path / "breaks").write_text(BAD_CONFIGURATION)

        async def reports(problems: dict[str, object]) -> bool:
            return await reported(here) == problems

        async with running(here) as recorder:
            await recorder.wait_for(BootFailed, cause="other", where=lambda event: event.count == 4, timeout=30)
            problem = {"boot_failed": Mentions(A, "failed_to_prepare_configuration")}
            await eventually(lambda: reports(problem), "the heartbeat has the problem")

            for node in (A, B, C):
                here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
            (tmp_path / "breaks").unlink()
            await recorder.wait_for(ClusterSettled, timeout=30)
            await eventually(lambda: reports({}), "the problem clears")
        assert not any("forget_cluster_node" in call for call in here.calls)


async def test_server_with_open_port_outlives_the_boot_timeout(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as port:
        async with stage(tmp_path, A, boot_timeout_s=0.1, timings=Timings(cluster_status_s=0.2)) as here:
            here.sentinel.broker_addresses = (port.getsockname(),)
            (tmp_path / "hangs").touch()
            async with running(here):
                await eventually(lambda: sum("cluster_status" in call for call in here.calls) > 3, "four checks")
                assert here.sentinel.server.starts == 1


async def test_server_with_closed_port_is_restarted_after_the_boot_timeout(tmp_path):
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        async with stage(tmp_path, A, boot_timeout_s=0.1, timings=Timings(cluster_status_s=0.2)) as here:
            here.sentinel.broker_addresses = (port.getsockname(),)
            (tmp_path / "hangs").touch()
            async with running(here) as recorder:
                await recorder.wait_for(BootFailed, error=Mentions("boot_timeout_s"), timeout=30)
                await recorder.wait_for(BrokerStarted, start=2, timeout=30)


async def test_node_that_boots_without_its_metadata_is_blocked(tmp_path):
    async with stage(tmp_path, A, B, C) as here:
        with_data_and_healthy_peers(here)
        here.says(A, A, A)

        async def is_reported() -> bool:
            return await reported(here) == {"blocked": Mentions(A, "single-node cluster", "docker volume rm")}

        async with running(here) as recorder:
            await eventually(is_reported, "the heartbeat has the problem")
            assert not recorder.of(ClusterSettled)


async def test_former_member_does_not_settle_alone_while_its_peers_are_down(tmp_path):
    async with stage(tmp_path, A, B, C) as here:
        with_data_and_healthy_peers(here)
        for node in (A, B, C):
            here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled, timeout=30)
            here.registered = set()
            here.says(A, A, A)
            await here.sentinel.server.kill()

            await recorder.wait_for(ClusterBlocked, reason=Mentions("lost its metadata"), timeout=30)
            assert all(len(event.members) == 3 for event in recorder.of(ClusterSettled))
