"""Tests of the images' configuration files with real servers, which reject unknown keys."""

from __future__ import annotations

import re
import signal
import socket

import pytest
import redis
import redis.asyncio

from tests.images.conf import IMAGES, PLACE, rabbitmq_conf, redis_conf, redis_manner
from tests.images.servers import running
from tests.services import RabbitMQ, RedisServer
from tests.services.processes import ProcessId, wait_gone
from tests.versions import EACH_VERSION


class WithImageFlags(RabbitMQ):
    """A server that uses the same Erlang flags as the image."""

    def environment(self) -> dict[str, str]:
        name, variables = "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", super().environment()
        [flags] = re.findall(rf'{name}="(.*)"', (IMAGES / "rabbitmq/Dockerfile").read_text())
        return variables | {name: f"{variables[name]} {flags}"}


async def fill(client) -> None:
    for n in range(100):
        await client.set(f"fill-{n}", "x" * 100_000)


def test_unsafe_settings_from_old_scheduler_are_not_used():
    broker, store = rabbitmq_conf(), redis_conf()
    assert broker["cluster_partition_handling"] != "autoheal"
    assert "load_definitions" not in broker
    assert store["maxmemory-policy"] == "noeviction"
    assert store["appendfsync"] == "always"
    assert not {"requirepass", "rename-command", "activedefrag"} & store.keys()
    assert not any("${" in value for value in store.values())


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.asyncio
@pytest.mark.parametrize("version", EACH_VERSION)
@pytest.mark.system
async def test_rabbitmq_accepts_and_applies_configuration(version):
    settings = {key: value for key, value in rabbitmq_conf().items() if key not in PLACE}
    advanced = (IMAGES / "rabbitmq/advanced.config").read_text()
    async with running(RabbitMQ(version, settings=settings, advanced=advanced)) as server:
        in_force = re.sub(r"\s+", "", await server.ctl("environment"))
        limit = int(await server.ctl("eval", "vm_memory_monitor:get_memory_limit()."))
        between_nodes = await server.ctl(
            "eval", "{net_kernel:get_net_ticktime(), element(5, sys:get_state(net_kernel))}."
        )
    assert between_nodes.split() == ["{30,3000}"]
    assert limit == pytest.approx(0.6 * 1536 * 2**20, rel=0.001)
    for term in (
        "{consumer_timeout,1800000}",
        "{consumer_disconnected_timeout,5000}",
        "{stream_tick_interval,3000}",
        "{dead_letter_worker_consumer_prefetch,1000}",
        "{dead_letter_worker_publisher_confirm_timeout,5000}",
        '{disk_free_limit,"2GB"}',
        "{quorum_cluster_size,3}",
        '{queue_leader_locator,<<"balanced">>}',
        "{cluster_partition_handling,pause_minority}",
        "{poll_interval,1000}",
    ):
        assert term in in_force, term


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.asyncio
@pytest.mark.parametrize("version", EACH_VERSION)
@pytest.mark.system
async def test_rabbitmq_exits_even_if_peer_stops_reading(version):
    """A connection to another node has no send timeout, so its unsent data can delay the exit for minutes."""
    with socket.create_server(("127.0.0.1", 0)) as peer:
        connect = f"{{ok, Socket}} = gen_tcp:connect({{127,0,0,1}}, {peer.getsockname()[1]}, [])"
        async with running(WithImageFlags(version)) as server:
            # Send more data than the kernel can buffer.
            await server.ctl("eval", f"{connect}, gen_tcp:send(Socket, binary:copy(<<0>>, 50000000)).")
            process = ProcessId.of(server.pid)
            process.signal(signal.SIGTERM)
            assert await wait_gone(process, timeout=60)


@pytest.mark.services
@pytest.mark.asyncio
async def test_redis_accepts_configuration_and_evicts_nothing():
    async with (
        running(RedisServer(config=redis_manner() | {"maxmemory": "4mb"})) as server,
        redis.asyncio.from_url(server.url) as client,
    ):
        await client.set("kept", "1")
        with pytest.raises(redis.exceptions.OutOfMemoryError):
            await fill(client)
        assert await client.get("kept") == b"1"
        in_force = await client.config_get("*")
    assert {name: in_force[name] for name in ("appendonly", "appendfsync", "save", "io-threads", "maxclients")} == {
        "appendonly": "yes",
        "appendfsync": "always",
        "save": "",
        "io-threads": "1",
        "maxclients": "10000",
    }
