"""Test startup when Redis rejects a login that does not exist yet or has been removed.

A sentinel starts its broker anyway. Every other role waits, just as it waits for its broker user.
"""

from __future__ import annotations

from pathlib import Path

import anyio
import pytest
from msgspec.structs import replace

from fogactors.core import Events
from fogactors.embedded.broker import MemoryBroker
from fogactors.embedded.broker.registry import register_broker
from fogactors.errors import StoppedAtBoot, StoreRejected
from fogactors.roles.cluster.config import ClusterConfig
from fogactors.roles.sentinel.state import BrokerStarted, ClusterSettled, ShutdownStep
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.config.tables import BusSettings, StoreSettings
from fogactors.runtime.connect import connect, wait_for_servers
from fogactors.runtime.program import Program
from fogactors.store.outage import StoreOutageEnded, StoreOutageStarted
from fogactors.testing import EventRecorder
from fogactors.wire import Topology
from tests.store.answering import Answering
from tests.support.errors import Mentions

pytestmark = pytest.mark.asyncio

# Use a host that is not in the broker URL. Otherwise, the closed port would make the node appear to be booting.
NODE = "rabbit@localhost"
_TOOL = """#!/bin/sh
case "$*" in
*rabbitmq-server*) trap 'exit 0' TERM; while :; do sleep 0.02; done ;;
*cluster_status*) echo '{{"disk_nodes":["{node}"],"running_nodes":["{node}"],"alarms":[],"partitions":{{}}}}' ;;
*) echo '[]' ;;
esac
"""


def refuses(_command: bytes) -> bytes:
    return b"-WRONGPASS invalid username-password pair or user is disabled.\r\n"


def takes(_command: bytes) -> bytes:
    return b""


def settings(redis: Answering, setup_wait_s: float = 0.0, cluster: ClusterConfig | None = None) -> Settings:
    bus = BusSettings(url="amqp://nobody:x@127.0.0.1:1/%2Ffog", boot_wait_s=0.0, setup_wait_s=setup_wait_s)
    store = StoreSettings(url=f"redis://worker1:old@127.0.0.1:{redis.port}/0")
    return Settings(bus=bus, store=store, cluster=cluster or ClusterConfig())


async def opened(asked: Settings, up: anyio.Event, stop: anyio.Event | None = None) -> None:
    async with MemoryBroker().running() as broker:
        bus = replace(asked.bus, url=register_broker(broker))
        async with connect(replace(asked, bus=bus), "boot") as clients:
            await wait_for_servers(clients, Topology(), stop)
    up.set()


@pytest.mark.system
async def test_sentinel_starts_broker_and_retries_when_store_rejects_login(tmp_path: Path):
    (tmp_path / "data" / NODE).mkdir(parents=True)
    (tmp_path / "data" / NODE / "kept").touch()
    tool = tmp_path / "tool"
    tool.write_text(_TOOL.format(node=NODE))
    tool.chmod(0o755)
    cluster = ClusterConfig(
        nodes=(NODE,), node=NODE, data_dir=str(tmp_path / "data"), command=(str(tool),), lease_s=0.3, stop_timeout_s=5.0
    )
    events = Events()
    recorder = EventRecorder(events)
    async with Answering.open(refuses) as redis:
        async with Program.start(settings(redis, cluster=cluster), ("node-sentinel",), events=events):
            await recorder.wait_for(BrokerStarted, broker=NODE)
            await recorder.wait_for(ClusterSettled, members=(NODE,))
            lost = await recorder.wait_for(StoreOutageStarted, component="heartbeat")
            assert lost.error == Mentions("Redis", "invalid username-password pair")
            away = await recorder.wait_for(StoreOutageStarted, component="leases")
            assert away.error == Mentions("Redis", "invalid username-password pair")
            redis.answer = takes
            await recorder.wait_for(StoreOutageEnded, component="heartbeat")
        assert recorder.of(ShutdownStep)[-1].outcome == "done"


async def test_non_sentinel_roles_wait_until_store_accepts_login():
    up = anyio.Event()
    async with Answering.open(refuses) as redis:
        with anyio.fail_after(10):
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(opened, settings(redis, 60.0), up)
                while redis.asked <= 2:  # noqa: ASYNC110 - there is no event to wait for
                    await anyio.sleep(0.01)
                assert not up.is_set()
                redis.answer = takes
                await up.wait()


@pytest.mark.parametrize("wait_s", [0.0, 1.0])
async def test_non_sentinel_roles_raise_store_login_error_after_timeout(wait_s):
    async with Answering.open(refuses) as redis:
        with anyio.fail_after(10), pytest.raises(StoreRejected) as refused:
            await opened(settings(redis, wait_s), anyio.Event())
    assert str(refused.value) == (Mentions("Redis", "invalid username-password pair"))
    assert (redis.asked > 2) == (wait_s > 0)


async def test_stop_interrupts_wait_for_login():
    stop = anyio.Event()
    async with Answering.open(refuses) as redis:
        with anyio.fail_after(10):
            async with anyio.create_task_group() as tasks:

                async def stop_soon() -> None:
                    while not redis.asked:  # noqa: ASYNC110 - there is no event to wait for
                        await anyio.sleep(0.01)
                    stop.set()

                tasks.start_soon(stop_soon)
                with pytest.raises(StoppedAtBoot):
                    await opened(settings(redis, 60.0), anyio.Event(), stop)
