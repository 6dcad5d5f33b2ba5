"""Test TLS to a real broker, its management API and Redis. One setting enables it, and it cannot be bypassed."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

import anyio
import pytest

from fogactors.errors import StoreError, StoreRejected
from fogactors.store.connect import create_store
from tests.services import ServiceUnavailable, skip_or_fail
from tests.support.errors import Mentions, raises
from tests.support.fog import Fog, Services
from tests.support.polling import eventually
from tests.support.tls import TlsRabbitMQ, TlsRedis, make_authority
from tests.versions import EACH_VERSION

pytestmark = [pytest.mark.services, pytest.mark.asyncio]


@dataclass(frozen=True)
class Secure:
    """TLS-only servers. The URLs in `services` use the plaintext schemes."""

    broker: TlsRabbitMQ
    redis: TlsRedis
    ca: Path
    foreign: Path

    @property
    def services(self) -> Services:
        login = f"fogadmin:{self.broker.password}"
        return Services(
            f"amqp://{login}@127.0.0.1:{self.broker.port}/{quote('/fog', safe='')}",
            f"http://{login}@127.0.0.1:{self.broker.management_port}",
            f"redis://:{self.redis.password}@127.0.0.1:{self.redis.port}/0",
        )

    def on(self, ca: Path | None = None) -> dict[str, Any]:
        return {"services": self.services, "TLS__ENABLED": "true", "TLS__CA_FILE": str(ca or self.ca)}


@pytest.fixture(scope="module", params=EACH_VERSION)
def secure(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secure]:
    folder = tmp_path_factory.mktemp("tls")
    ca = make_authority(folder, "ours")
    made = Secure(TlsRabbitMQ(ca, request.param), TlsRedis(ca), ca, make_authority(folder, "foreign"))
    try:
        anyio.run(made.broker.start)
        anyio.run(made.redis.start)
        yield made
    except ServiceUnavailable as error:
        skip_or_fail(error)
    finally:
        anyio.run(made.broker.stop, 0)
        anyio.run(made.redis.stop, 0)


@pytest.fixture
def fog(tmp_path: Path) -> Iterator[Fog]:
    fog = Fog(Services("", ""), tmp_path)
    yield fog
    fog.clean_up()


@pytest.mark.slow
async def test_tasks_run_over_tls(fog: Fog, secure: Secure):
    on = secure.on()
    applied = await fog.run("topology", "apply", **on)
    assert applied.code == 0, applied
    assert (await fog.run("topology", "diff", **on)).code == 0
    executor = await fog.executor("light", **on)
    reaper = await fog.role("dlq-reaper", **on)
    await fog.role("heartbeat", **on, NODE__NAME="edge7")
    done = await fog.submit("add", "--args", '{"a": 40, "b": 2}', **on)
    assert (done.code, done.out.strip()) == (0, "42"), f"{done} {executor}"
    assert (await fog.submit("fails", **on)).code == 1
    roles = {each["role"] for each in json.loads((await fog.run("ping", "--json", **on)).out)}
    assert {"tier-executor-light", "dlq-reaper"} <= roles

    async def parked() -> bool:
        return "no luck" in (await fog.run("dlq", "list", "--json", **on)).out

    await eventually(parked, f"the dead letter, in {reaper}")
    store = create_store(secure.redis.url, "test")
    try:

        async def beats() -> bool:
            return "edge7" in {beat.node for beat in await store.heartbeats()}

        await eventually(beats, "a heartbeat, from the thread's own connection")
    finally:
        await store.close()
    for command in (executor, reaper):
        assert (await command.stop()).code == 0


@pytest.mark.slow
async def test_plaintext_client_cannot_connect(fog: Fog, secure: Secure):
    done = await fog.run("run", "dlq-reaper", services=secure.services, BUS__BOOT_WAIT_S="1")
    assert done.code == 2, done
    assert done.said[0] == Mentions("AMQP")
    done = await fog.run("topology", "diff", services=secure.services)
    assert done.code == 3, done
    assert done.said[0] == Mentions("management API")
    store = create_store(secure.services.redis_url, "test")
    try:
        with pytest.raises(StoreError):
            await store.open()
    finally:
        await store.close()


async def test_untrusted_certificate_is_rejected_with_one_line_error(fog: Fog, secure: Secure):
    wrong = secure.on(secure.foreign)
    for words in (("run", "dlq-reaper"), ("topology", "diff")):
        done = await fog.run(*words, **wrong)
        assert done.code == 2, done
        assert len(done.said) == 1
        assert done.said[0] == Mentions("certificate")
    store = create_store(secure.redis.url.replace(str(secure.ca), str(secure.foreign)), "test")
    try:
        with raises(StoreRejected, "certificate"):
            await store.open()
    finally:
        await store.close()


async def test_tls_connection_to_plaintext_servers_fails(fog: Fog, secure: Secure, shared_services: Services):
    done = await fog.run("run", "dlq-reaper", **{**secure.on(), "services": shared_services})
    assert done.code == 2, done
    assert done.said[0] == Mentions("TLS")


async def test_certificate_hostname_is_verified(fog: Fog, secure: Secure):
    services = secure.services
    other_name = Services(services.amqp_url.replace("127.0.0.1", "127.1"), "", services.redis_url)
    done = await fog.run("run", "dlq-reaper", **{**secure.on(), "services": other_name})
    assert done.code == 2, done
    assert done.said[0] == Mentions("Hostname mismatch")
