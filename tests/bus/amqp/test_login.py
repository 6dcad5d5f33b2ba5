"""Password and certificate logins over TLS, on a broker with a low channel limit."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import anyio
import pytest

from fogactors.bus import Consumer, Message
from fogactors.bus.admin import BrokerAdmin
from fogactors.bus.amqp import AmqpBus
from fogactors.errors import AccessRefused, BusUnavailable
from tests.bus.amqp.support import quiet
from tests.bus.support import Inbox, Names, work
from tests.services import ServiceUnavailable, skip_or_fail
from tests.support.errors import raises
from tests.support.tls import TlsRabbitMQ, make_authority, make_certificate

pytestmark = [pytest.mark.system, pytest.mark.services, pytest.mark.asyncio]

CHANNELS = 8


class CertifiedRabbitMQ(TlsRabbitMQ):
    """A broker that requests a client certificate and uses its common name as the username."""

    def write_configuration(self) -> None:
        super().write_configuration()
        plugins, settings = self.home / "enabled_plugins", self.home / "rabbitmq.conf"
        plugins.write_text("[rabbitmq_management, rabbitmq_auth_mechanism_ssl].\n")
        text = settings.read_text().replace("ssl_options.verify = verify_none", "ssl_options.verify = verify_peer")
        more = {
            "auth_mechanisms.1": "PLAIN",
            "auth_mechanisms.2": "EXTERNAL",
            "ssl_cert_login_from": "common_name",
            "channel_max": CHANNELS,
        }
        settings.write_text(text + "".join(f"{key} = {value}\n" for key, value in more.items()))


@dataclass(frozen=True)
class Certified:
    broker: CertifiedRabbitMQ
    certificate: Path
    key: Path


@pytest.fixture(scope="module")
def certified(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Certified]:
    ca = make_authority(tmp_path_factory.mktemp("tls"), "ours")
    broker = CertifiedRabbitMQ(ca)
    try:
        anyio.run(broker.start)
    except ServiceUnavailable as error:
        skip_or_fail(error)
    yield Certified(broker, *make_certificate(ca, "robot"))
    anyio.run(broker.stop, 0)


@pytest.mark.slow
async def test_certificate_authenticates_client_without_password(certified: Certified, n: Names):
    await certified.broker.add_user("robot", configure=".*", write=".*", read=".*")
    url = certified.broker.amqp_url_for("robot", "").replace(":@", "@")
    async with quiet():
        bus, inbox = AmqpBus(f"{url}&certfile={certified.certificate}&keyfile={certified.key}"), Inbox()
        await bus.open()
        assert bus.user == "robot"
        await bus.declare(work(n))
        await bus.consume(n("q"), inbox, prefetch=1)
        await bus.publish(n("x"), "k", Message(bytes(1_000_000)))
        assert len((await inbox.one()).body) == 1_000_000
        await bus.close()
        with raises(AccessRefused, "robot", "password"):
            await AmqpBus(url).open()


async def test_admin_logs_in_with_a_certificate(certified: Certified, n: Names):
    await certified.broker.add_user("robot", configure=".*", write=".*", read=".*")
    url = certified.broker.amqp_url_for("robot", "").replace(":@", "@")
    async with BrokerAdmin.open(f"{url}&certfile={certified.certificate}&keyfile={certified.key}", "test") as admin:
        await admin.declare(work(n))
        assert await admin.check(work(n)) == []


async def test_admin_rejects_an_untrusted_certificate(certified: Certified):
    with pytest.raises(AccessRefused):
        async with BrokerAdmin.open(certified.broker.amqp_url.partition("?")[0], "test"):
            pass


async def test_unreadable_certificate_is_reported(certified: Certified):
    async with quiet():
        with raises(AccessRefused, "TLS", "URL"):
            await AmqpBus(f"{certified.broker.amqp_url}&certfile=/none").open()


async def test_channels_are_reused_and_exceeding_channel_limit_raises(certified: Certified, n: Names):
    async with quiet():
        bus, inbox = AmqpBus(certified.broker.amqp_url), Inbox()
        await bus.open()
        await bus.declare(work(n))
        for _ in range(3 * CHANNELS):
            await bus.inspect(n("q"))
        consumers = list[Consumer]()

        async def consume_for_ever() -> None:
            while True:
                consumers.append(await bus.consume(n("q"), inbox, prefetch=1))

        with raises(BusUnavailable, CHANNELS):
            await consume_for_ever()
        assert len(consumers) > CHANNELS // 2  # The broker may still be closing one or two earlier channels.
        await consumers[0].close()
        await bus.inspect(n("q"))
        await bus.close()
