"""Test that `fogactors status` reports certificates that are about to expire, or have expired."""

from __future__ import annotations

import asyncio
import json
import ssl
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import UTC, datetime, timedelta

import anyio
import pytest
import redis

from fogactors.ops.certificates import Certificate, parse_certificate, read_certificates
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.config.tables import BusSettings, StoreSettings
from fogactors.store.replication import Member, Replication
from tests.images.servers import running
from tests.ops.test_problems import NOW, told
from tests.support.errors import Mentions
from tests.support.fog import Fog, Services
from tests.support.page import free_port
from tests.support.tls import TlsRabbitMQ, TlsRedis, make_authority, make_certificate


@pytest.mark.parametrize(
    ("days", "expected"),
    [
        (31, []),
        (30, [Mentions("certificate_expiring", "30 d", "the store at r1")]),
        (0, [Mentions("certificate_expired", "2030-01-02", "the store at r1")]),
    ],
)
def test_certificate_is_reported_from_30_days_before_expiry(days, expected):
    assert told(certificates=(Certificate("the store at r1", NOW + timedelta(days=days)),)) == expected


@pytest.mark.parametrize("data", [b"", b"\x30", b"\x30\x84\xff\xff\xff\xff", b"\x30\x02\x30\x00", b"not a certificate"])
def test_invalid_certificate_raises_value_error(data):
    with pytest.raises(ValueError):  # noqa: PT011 - the message is never shown
        parse_certificate(data)


@asynccontextmanager
async def tls_server(ca, days: int, chain=()):
    """Serve TLS with a new certificate, followed by those in `chain`, and provide the address."""
    certificate, key = make_certificate(ca, f"server-{days}", days)
    certificate.write_text("".join(path.read_text() for path in (certificate, *chain)))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", ssl=context) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def days_left(settings: Settings, replication: Replication | None = None) -> dict[str, int]:
    certificates = await read_certificates(settings, replication)
    now = datetime.now(UTC)
    return {found.owner: round((found.expires - now) / timedelta(days=1)) for found in certificates}


@pytest.mark.system
@pytest.mark.asyncio
async def test_certificates_of_every_host_and_file_are_read(tmp_path):
    ca = make_authority(tmp_path, "ca", days=20_000)  # Years after 2049 have a different encoding.
    client, key = make_certificate(ca, "client", days=7)
    async with AsyncExitStack() as stack:
        servers = [await stack.enter_async_context(tls_server(ca, days)) for days in range(6)]
        expired, broker, api, sentinel, primary, replica = servers
        bus = BusSettings(
            url=f"amqps://u:p@{expired},127.0.0.1:{free_port()},{broker}/v?cafile={ca}&certfile={client}&keyfile={key}",
            management_url=f"https://u:p@{api}",
        )
        store = StoreSettings(url=f"rediss+sentinel://{sentinel}/fog/0")
        replication = Replication(primary=Member(primary, is_up=True), replicas=(Member(replica, is_up=True),))
        assert await days_left(Settings(bus=bus, store=store), replication) == {
            f"the broker at {expired}": 0,
            f"the broker at {broker}": 1,
            f"the management API at {api}": 2,
            f"Redis Sentinel at {sentinel}": 3,
            f"the store at {primary}": 4,
            f"the store at {replica}": 5,
            f"the client certificate in {client}": 7,
            f"the CA in {ca}": 20_000,
        }


@pytest.mark.system
@pytest.mark.asyncio
async def test_only_the_issuing_ca_of_a_bundle_is_read(tmp_path):
    authorities = [make_authority(tmp_path, f"ca-{days}", days) for days in (1, 50, 900)]
    bundle = tmp_path / "bundle.pem"
    bundle.write_text("".join(ca.read_text() for ca in authorities))
    async with tls_server(authorities[1], days=40) as address:
        found = await days_left(Settings(store=StoreSettings(url=f"rediss://{address}?ssl_ca_certs={bundle}")))
    assert found[f"the CA in {bundle}"] == 50


@pytest.mark.system
@pytest.mark.asyncio
async def test_intermediate_ca_that_the_server_sends_is_read(tmp_path):
    root = make_authority(tmp_path, "root", days=900)
    intermediate = make_authority(tmp_path, "intermediate", days=5, issuer=root)
    unused = make_authority(tmp_path, "unused", days=1)
    async with tls_server(intermediate, days=40, chain=(intermediate, unused)) as address:
        found = await days_left(Settings(store=StoreSettings(url=f"rediss://{address}?ssl_ca_certs={root}")))
    assert found == {
        f"an intermediate CA of the store at {address}": 5,
        f"the store at {address}": 40,
        f"the CA in {root}": 900,
    }


@pytest.mark.system
@pytest.mark.asyncio
async def test_root_ca_that_expires_before_its_intermediate_is_read(tmp_path):
    root = make_authority(tmp_path, "root", days=5)
    intermediate = make_authority(tmp_path, "intermediate", days=900, issuer=root)
    bundle = tmp_path / "bundle.pem"
    bundle.write_text(intermediate.read_text() + root.read_text())
    async with tls_server(intermediate, days=40) as address:
        found = await days_left(Settings(store=StoreSettings(url=f"rediss://{address}?ssl_ca_certs={bundle}")))
    assert found[f"the CA in {bundle}"] == 5


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.asyncio
async def test_expired_certificates_are_the_first_problem(tmp_path):
    ca = make_authority(tmp_path, "ca", days=365)
    async with running(TlsRabbitMQ(ca)) as broker, running(TlsRedis(ca)) as store:
        fog = Fog(Services(broker.amqp_url, broker.management_url, store.url), tmp_path)
        expired = make_certificate(ca, "expired", days=0)
        for server in (broker, store):
            for source, name in zip(expired, ("cert.pem", "key.pem"), strict=True):
                (server.home / name).write_bytes(source.read_bytes())
        await broker.ctl("eval", "ssl:clear_pem_cache().")
        with redis.Redis.from_url(store.url) as client:
            client.config_set("tls-cert-file", client.config_get("tls-cert-file")["tls-cert-file"])
        await anyio.sleep(1)  # A certificate is valid until the end of its last second.
        done = await fog.run("status", "--json")
    first = json.loads(done.out)["problems"][0]
    assert (done.code, first["code"], first["severity"]) == (1, "certificate_expired", "critical")
    assert first["what"] == Mentions("the broker at", "the management API at", "the store at")
