"""A sentinel watches a running cluster and reports its changes."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import anyio
import pytest

from fogactors.roles.cluster.queries import NodeQueries
from fogactors.roles.sentinel import actor, monitor, setup
from fogactors.roles.sentinel.state import ClusterChanged, ClusterPlanned, ClusterSettled, SentinelState, SetupDone
from fogactors.store.outage import StoreOutageEnded, StoreOutageStarted
from fogactors.testing import EventRecorder
from fogactors.testing.kit import eventually
from fogactors.util.timings import Timings
from tests.roles.sentinel.stage import A, B, C, Stage, running, stage
from tests.support.errors import Mentions

pytestmark = [pytest.mark.system, pytest.mark.asyncio]


async def test_booting_node_without_peers_reports_lost_quorum(tmp_path):
    """After a power cut a server waits for the other hosts, which may stay off."""
    async with stage(tmp_path, A, B, C, timings=Timings(slow_boot_s=0.5)) as here:
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        async with running(here) as recorder:
            lost = await recorder.wait_for(ClusterChanged, condition="quorum_lost", active=True, timeout=20)
            assert {B, C} <= set(lost.detail.split(", "))
            for node in (A, B, C):
                here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
            here.registered = {"other", "third"}
            await recorder.wait_for(ClusterChanged, condition="quorum_lost", active=False, timeout=20)


async def test_condition_stays_active_when_its_detail_changes(tmp_path):
    async with stage(tmp_path, A, B, C, watch_interval_s=0.1) as here:
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.registered = {"other", "third"}
        for node in (A, B, C):
            here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled, missing=())
            here.says(A, f"{A} {B} {C}", A)
            await recorder.wait_for(ClusterChanged, condition="quorum_lost", active=True, timeout=20)
            here.says(A, f"{A} {B} {C}", "")
            await recorder.wait_for(ClusterChanged, condition="quorum_lost", active=True, count=2, timeout=20)
            lost = [
                (each.active, each.detail) for each in recorder.of(ClusterChanged) if each.condition == "quorum_lost"
            ]
        assert lost == [(True, f"{B}, {C}"), (False, f"{B}, {C}"), (True, f"{B}, {A}, {C}")]


async def test_quorum_critical_queue_is_reported_even_if_first_check_fails(tmp_path):
    async with stage(tmp_path, A, B, C, watch_interval_s=0.1, timings=Timings(quorum_retry_s=0.2)) as here:
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        (tmp_path / "busy").touch()
        here.registered = {"other"}
        for node in (A, B):
            here.says(node, f"{A} {B} {C}", f"{A} {B}")
        async with running(here) as recorder:
            await recorder.wait_for(ClusterChanged, condition="node_down", active=True, timeout=20)
            critical = await recorder.wait_for(ClusterChanged, condition="quorum_critical", active=True, timeout=20)
            assert critical.detail == "tasks.normal"
        assert not (tmp_path / "busy").exists()
        assert sum("check_if_node_is_quorum_critical" in call for call in here.calls) == 2


async def test_unresponsive_broker_is_marked_not_ready_but_is_left_running(tmp_path):
    async with stage(
        tmp_path, A, watch_interval_s=0.1, timings=Timings(cluster_status_s=0.5, cluster_poll_s=0.1)
    ) as here:
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(SetupDone, step=Mentions("topology", "feature flags", "leaders"))
            recorder.clear()
            (tmp_path / "hangs").touch()
            await eventually(lambda: not here.sentinel.settled, "it is not taken to be up", timeout=20)
            assert here.sentinel.reason == Mentions(0.5)  # Probes report this reason.
            assert sum("cluster_status" in call for call in here.calls) >= monitor.MAX_UNRESPONSIVE
            assert sum("list_vhosts" in call for call in here.calls) == 1
            assert here.sentinel.server.running
            (tmp_path / "hangs").unlink()
            await recorder.wait_for(ClusterSettled, timeout=20)
            assert here.sentinel.server.starts == 1


@pytest.mark.slow
async def test_local_node_stays_ready_when_a_peer_is_unresponsive(tmp_path):
    """A status call queries every running node, so one hung node blocks the call on all nodes."""
    async with stage(
        tmp_path, A, watch_interval_s=0.1, timings=Timings(cluster_status_s=0.5, cluster_poll_s=0.1)
    ) as here:
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(SetupDone, step=Mentions("topology", "feature flags", "leaders"))
            (tmp_path / "peer-hangs").touch()
            await eventually(
                lambda: sum("list_vhosts" in call for call in here.calls) == 2, "it answers for itself", timeout=30
            )
            assert here.sentinel.settled


@pytest.mark.parametrize("says", ["that it is alone", "nothing, because it pauses"])
async def test_node_without_majority_releases_master_lease(tmp_path, says):
    async with stage(tmp_path, A, B, C, watch_interval_s=0.1) as here:
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.registered = {"other", "third"}
        for node in (A, B, C):
            here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
        master = here.sentinel.store.holder

        async def held_by(node: str | None) -> None:
            with anyio.fail_after(10):
                while await master("rabbitmq:cluster:master") != node:  # noqa: ASYNC110 - there is no event to wait for
                    await anyio.sleep(0.02)

        async with running(here):
            await held_by(A)
            if says == "that it is alone":
                here.says(A, f"{A} {B} {C}", A)
            else:
                (tmp_path / "up").unlink()
            await held_by(None)
            assert here.sentinel.server.running
            here.says(A, f"{A} {B} {C}", f"{A} {B} {C}")
            (tmp_path / "up").touch()
            await held_by(A)


async def test_master_lease_is_reacquired_soon_after_store_recovers(tmp_path):
    async with stage(tmp_path, A, lease_s=60.0) as here:  # Each lease cycle takes 20 s.
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(SetupDone, step=Mentions("topology", "feature flags", "leaders"))
            here.store.unavailable = True
            here.sentinel.notify_changed()  # Otherwise the sentinel would notice only after 20 s.
            await recorder.wait_for(StoreOutageStarted, component="leases")
            assert here.store.execute("DEL", "rabbitmq:cluster:master") == 1
            here.store.unavailable = False
            await recorder.wait_for(StoreOutageEnded, component="leases", timeout=8)
            assert await here.sentinel.store.holder("rabbitmq:cluster:master") == A


async def test_polling_interval_grows_with_status_call_duration(tmp_path):
    async with stage(tmp_path, A) as here:
        here.says(A, A, A)
        slow = (tmp_path / "tool").read_text().replace("*cluster_status*)", "*cluster_status*) sleep 0.3")
        (tmp_path / "tool").write_text(slow)
        observer = monitor.ServerMonitor(here.sentinel, lambda _: None)
        assert observer.poll_interval(0.1) == 0.1
        await here.sentinel.server.start()
        await eventually((tmp_path / "up").exists, "the server is up")
        await observer.observe()
        assert 0.6 <= observer.poll_interval(0.1) <= monitor.MAX_PAUSE_S
        assert observer.poll_interval(20.0) == 20.0


def status_calls(here: Stage) -> int:
    return sum("cluster_status" in call for call in here.calls)


async def wait_for_port_checks(here: Stage) -> None:
    with patch.object(SentinelState, "refuses_clients", wraps=here.sentinel.refuses_clients) as check:
        await eventually(lambda: check.call_count >= 5, "five port checks")


@pytest.fixture
def amqp_port(monkeypatch) -> Iterator[socket.socket]:
    """Provide a port that refuses connections until its `listen` method is called, and shorten the polling delays."""
    monkeypatch.setattr(actor, "POLL_S", 0.02)
    monkeypatch.setattr(actor, "BOOT_POLL_S", 0.02)
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        yield port


async def test_booting_node_is_not_queried_until_its_port_opens(tmp_path, amqp_port):
    async with stage(tmp_path, A) as here:
        here.sentinel.broker_addresses = (amqp_port.getsockname(),)
        here.says(A, A, A)
        async with running(here) as recorder:
            await eventually((tmp_path / "up").exists, "the server has started")
            await wait_for_port_checks(here)
            assert status_calls(here) == 0
            amqp_port.listen()
            await recorder.wait_for(ClusterSettled)


async def test_restarted_node_is_not_queried_until_its_api_starts(tmp_path, amqp_port):
    async with stage(tmp_path, A) as here:
        here.sentinel.broker_addresses = (amqp_port.getsockname(),)
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.says(A, A, A)
        calls_before_api: list[int] = []
        with patch.object(
            NodeQueries, "wait_for_api", side_effect=lambda _: calls_before_api.append(status_calls(here))
        ):
            async with running(here) as recorder:
                await wait_for_port_checks(here)
                amqp_port.listen()
                await recorder.wait_for(ClusterSettled)
        assert calls_before_api == [0]


async def test_node_settles_even_if_broker_url_has_wrong_port(tmp_path, amqp_port):
    async with stage(tmp_path, A, timings=Timings(slow_boot_s=0.3)) as here:
        here.sentinel.broker_addresses = (amqp_port.getsockname(),)
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)


async def test_slowly_booting_node_is_queried_only_once_per_interval(tmp_path, amqp_port):
    async with stage(tmp_path, A, timings=Timings(slow_boot_s=200.0)) as here:
        here.sentinel.broker_addresses = (amqp_port.getsockname(),)
        async with running(here) as recorder:  # The status call fails, because `says` has not been called.
            await recorder.wait_for(ClusterPlanned, action="Wait")
            here.sentinel.server.started_at -= 200.0
            here.sentinel.request_poll()
            await eventually(lambda: status_calls(here) > 0, "the node is queried")
            await wait_for_port_checks(here)
            assert status_calls(here) == 1
            here.says(A, A, A)
            amqp_port.listen()
            await recorder.wait_for(ClusterSettled)


async def test_polling_pauses_until_booting_peer_opens_its_port(tmp_path, amqp_port):
    timings = Timings(slow_boot_s=0, cluster_poll_s=0.02)
    async with stage(tmp_path, A, B, C, watch_interval_s=600.0, timings=timings) as here:
        # The three nodes share a host, so the URL lists three ports. Nothing listens on ports 1 and 2.
        here.sentinel.broker_addresses = (amqp_port.getsockname(), ("127.0.0.1", 1), ("127.0.0.1", 2))
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.registered = {"other", "third"}
        for node in (A, B):
            here.says(node, f"{A} {B} {C}", f"{A} {B}")
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled, missing=(C,))
            before = status_calls(here)
            await wait_for_port_checks(here)
            assert status_calls(here) == before
            for node in (A, B, C):
                here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
            amqp_port.listen()
            await recorder.wait_for(ClusterSettled, missing=())


@asynccontextmanager
async def with_booting_peer(folder: Path, port: socket.socket) -> AsyncIterator[tuple[Stage, EventRecorder]]:
    """Run a sentinel whose node has a majority, while node C has a running Erlang VM and a closed AMQP port."""
    async with stage(folder, A, B, C, watch_interval_s=0.05, timings=Timings(slow_boot_s=0)) as here:
        here.sentinel.broker_addresses = (port.getsockname(), ("127.0.0.1", 1), ("127.0.0.1", 2))
        here.data.mkdir(parents=True)
        (here.data / "kept").touch()
        here.registered = {"other", "third"}
        for node in (A, B):
            here.says(node, f"{A} {B} {C}", f"{A} {B}")
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled, missing=(C,))
            await eventually(lambda: here.sentinel.master is not None, "the master lease")
            yield here, recorder


async def wait_for_polls(here: Stage) -> list[str]:
    """Wait for several polls, and return the commands that ran during that time."""
    calls, polls = len(here.calls), status_calls(here)
    await eventually(lambda: status_calls(here) > polls + 8, "several polls", timeout=30)
    return here.calls[calls:]


async def test_booting_peer_is_not_queried(tmp_path, amqp_port):
    async with with_booting_peer(tmp_path, amqp_port) as (here, _):
        assert [call for call in await wait_for_polls(here) if C in call] == []


async def test_new_master_imports_definitions_after_missing_node_returns(tmp_path, amqp_port):
    async with with_booting_peer(tmp_path, amqp_port) as (here, recorder):
        await wait_for_polls(here)
        assert not any("import_definitions" in call for call in here.calls)
        for node in (A, B, C):
            here.says(node, f"{A} {B} {C}", f"{A} {B} {C}")
        await recorder.wait_for(SetupDone, step=Mentions("users"))


async def test_new_master_imports_definitions_if_missing_node_stays_down(tmp_path, amqp_port, monkeypatch):
    monkeypatch.setattr(setup, "LATE_S", 0.2)
    async with with_booting_peer(tmp_path, amqp_port) as (_, recorder):
        await recorder.wait_for(SetupDone, step=Mentions("users"))
        await recorder.wait_for(SetupDone, step=Mentions("topology", "missing"))


async def test_port_check_is_skipped_if_the_port_may_belong_to_another_node(tmp_path, amqp_port):
    async with stage(tmp_path, A, B, C) as here:
        here.sentinel.broker_addresses = (amqp_port.getsockname(),)
        assert not await here.sentinel.refuses_clients(A)


async def test_poll_requested_during_a_poll_is_not_lost(tmp_path):
    async with stage(tmp_path, A, watch_interval_s=600.0) as here:
        here.says(A, A, A)
        async with running(here) as recorder:
            await recorder.wait_for(ClusterSettled)
            before, status = status_calls(here), here.sentinel.ctl.status

            async def status_with_request(node):
                here.sentinel.ctl.status = status
                here.sentinel.request_poll()
                return await status(node)

            here.sentinel.ctl.status = status_with_request
            here.sentinel.request_poll()
            await eventually(lambda: status_calls(here) == before + 2, "two polls")
