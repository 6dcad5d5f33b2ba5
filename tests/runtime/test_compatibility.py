"""Run commands and clients against stock, restricted and unsupported servers."""

from __future__ import annotations

import json
import shlex
from dataclasses import replace
from pathlib import Path

import anyio
import pytest
import yaml

from fogactors import EventBus, TaskQueue
from fogactors.errors import BrokerUnsupported, StoreUnsupported
from tests.services import RabbitMQ, RedisServer
from tests.services.releases import OLD_RABBITMQ
from tests.store.restricted import CLUSTER, EVICTING, REPLICA, RestrictedRedis, started
from tests.support import worker_tasks as tasks
from tests.support.errors import Mentions, raises
from tests.support.fog import DEADLINE_S, Fog, Services, apply_topology, submitting
from tests.versions import EACH_VERSION

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

COMPOSE = yaml.safe_load((Path(__file__).parents[2] / "compose.yml").read_text())


async def findings(fog: Fog, services: Services) -> tuple[set[str], list[str]]:
    """Run `doctor`, and return the codes of its findings and the checks that it skipped."""
    report = json.loads((await fog.run("doctor", "--json", services=services)).out)
    return {problem["code"] for problem in report["problems"]} - {"no_reaper"}, report["unchecked"]


@pytest.mark.slow
async def test_tasks_and_status_work_on_a_managed_redis(fog):
    async with started(RestrictedRedis(renamed=("CONFIG", "INFO", "CLIENT", "HELLO"))) as redis:
        managed = replace(fog.services, redis_url=redis.url)
        executor = await fog.executor(services=managed)
        assert (await fog.submit("add", "a=1", services=managed)).out == "2\n"
        store = json.loads((await fog.run("status", "--json", services=managed)).out)["store"]
        assert (store["error"], store["refusal"]) == ("", "")
        assert (await executor.stop()).code == 0


async def test_worker_and_commands_exit_on_an_evicting_store(fog):
    async with started(RedisServer(config=EVICTING)) as redis:
        evicting = replace(fog.services, redis_url=redis.url)
        for words in (("run", "dlq-reaper"), ("nodes",)):
            done = await fog.run(*words, services=evicting)
            assert (done.code, done.said) == (2, [Mentions("allkeys-lru", "noeviction")])
        assert "store_eviction" in (await findings(fog, evicting))[0]


@pytest.mark.slow
async def test_store_without_persistence_is_rejected_unless_accepted(fog):
    async with started(RedisServer(config={"appendonly": "no"})) as redis:
        volatile = replace(fog.services, redis_url=redis.url)
        done = await fog.run("run", "dlq-reaper", services=volatile)
        assert (done.code, done.said) == (2, [Mentions("appendonly yes", "?persistence=optional")])
        assert "store_not_persistent" in (await findings(fog, volatile))[0]
        reaper = await fog.role("dlq-reaper", STORE__URL=f"{redis.url}?persistence=optional")
        assert (await reaper.stop()).code == 0


async def test_worker_exits_when_an_unsupported_store_becomes_reachable(fog):
    async with started(RestrictedRedis(config=CLUSTER)) as redis:
        await redis.kill9()
        executor = await fog.executor(STORE__URL=redis.url)
        await redis.restart()
        done = await executor.wait()
    assert (done.code, done.said[-1]) == (2, Mentions("cluster mode"))


async def test_clients_raise_on_an_unsupported_store(services):
    async with started(RedisServer(config=REPLICA)) as redis:
        for client in (
            TaskQueue(url=services.amqp_url, name="jobs", store=redis.url),
            EventBus(broker=services.amqp_url, source="shop", store=redis.url),
        ):
            with raises(StoreUnsupported, code="replica"):
                await client.__aenter__()


async def test_client_raises_when_an_unsupported_store_becomes_reachable(services):
    async with started(RedisServer(config=EVICTING)) as redis:
        await redis.kill9()
        async with submitting(replace(services, redis_url=redis.url)) as submitter:
            async with anyio.create_task_group() as group:
                group.start_soon(redis.restart)
                with raises(StoreUnsupported, code="eviction"):
                    await submitter.results.wait("unknown-1", DEADLINE_S)
            with raises(StoreUnsupported, code="eviction"):
                await submitter.submit(tasks.nap, 0)


class TestBroker:
    """These tests start dedicated brokers, so `make test-compatibility` does not repeat them for each store."""

    @pytest.mark.slow
    async def test_rabbitmq_3_is_rejected(self, fog):
        async with started(RabbitMQ(OLD_RABBITMQ.version)) as broker:
            old = Services(broker.amqp_url, broker.management_url, fog.services.redis_url)
            without_api = replace(old, management_url="http://127.0.0.1:1")
            for services, command in ((old, "topology apply"), (without_api, "topology apply"), (old, "run heartbeat")):
                done = await fog.run(*command.split(), services=services)
                assert (done.code, done.said) == (2, [Mentions(broker.version, "4.0")])
            with raises(BrokerUnsupported, broker.version):
                await EventBus(broker=broker.amqp_url, source="shop").__aenter__()

    @pytest.mark.slow
    @pytest.mark.parametrize("version", EACH_VERSION)
    async def test_doctor_reports_default_dead_letter_settings(self, fog, version):
        async with started(RabbitMQ(version, advanced="[].\n")) as broker:
            stock = Services(broker.amqp_url, broker.management_url, fog.services.redis_url)
            assert "default_dead_letter_settings" in (await findings(fog, stock))[0]
            assert await broker.api("GET", "/api/queues") == []

    @pytest.mark.slow
    async def test_doctor_accepts_the_settings_in_the_compose_file(self, fog):
        command = COMPOSE["services"]["redis"]["command"].replace("${FOG_REDIS_MEMORY:-512mb}", "512mb")
        words = shlex.split(command)[1:]
        config = {name.removeprefix("--"): value or '""' for name, value in zip(words[::2], words[1::2], strict=True)}
        del config["requirepass"]
        async with (
            started(RabbitMQ(advanced=COMPOSE["configs"]["advanced_config"]["content"])) as broker,
            started(RedisServer(config=config)) as redis,
        ):
            services = Services(broker.amqp_url, broker.management_url, redis.url)
            await apply_topology(services)
            assert await findings(fog, services) == (set(), [])
