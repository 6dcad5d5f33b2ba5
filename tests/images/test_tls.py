"""Real servers accept only TLS connections when they use the configuration from swarm/tls.yml."""

from __future__ import annotations

import json
import shutil

import aiormq
import httpx2
import pytest
import redis
import redis.asyncio

from tests.images.conf import IMAGES, PLACE, rabbitmq_conf
from tests.images.servers import running
from tests.images.test_stack import TLS
from tests.services import ServiceUnavailable, skip_or_fail
from tests.services.routes import HOME
from tests.support.tls import TlsRabbitMQ, TlsRedis, make_authority
from tests.versions import EACH_VERSION

SECRETS = {"tls_ca": "ca.pem", "tls_cert": "cert.pem", "tls_key": "key.pem"}
"""The name in a test server's home directory for each file in /run/secrets."""


def placed(text: str) -> str:
    for secret, file in SECRETS.items():
        assert f"/run/secrets/{secret}" in text
        text = text.replace(f"/run/secrets/{secret}", f"{HOME}/{file}")
    return text


@pytest.fixture(scope="module")
def authority(tmp_path_factory):
    if shutil.which("openssl") is None:
        skip_or_fail(ServiceUnavailable("the certificates need openssl"))
    return make_authority(tmp_path_factory.mktemp("certificates"), "authority")


class StackRabbitMQ(TlsRabbitMQ):
    """A broker on loopback that uses the stack's rabbitmq.conf, with listeners-tls.conf in conf.d."""

    def __init__(self, authority, version) -> None:
        super().__init__(authority, version)
        self._settings.update({key: value for key, value in rabbitmq_conf().items() if key not in PLACE})

    def environment(self) -> dict[str, str]:
        return super().environment() | {"RABBITMQ_CONFIG_FILES": f"{HOME}/conf.d"}

    def write_configuration(self) -> None:
        super().write_configuration()
        file = self.home / "rabbitmq.conf"
        theirs = ("listeners.", "management.", "ssl_options.")
        lines = [line for line in file.read_text().splitlines() if not line.startswith(theirs)]
        file.write_text("\n".join(lines) + "\n")
        text = placed((IMAGES / "rabbitmq/listeners-tls.conf").read_text())
        for stack, ours in (
            ("listeners.ssl.default = 5671", f"listeners.ssl.1 = 127.0.0.1:{self.port}"),
            ("management.ssl.port = 15671", f"management.ssl.port = {self.management_port}"),
        ):
            assert stack in text
            text = text.replace(stack, ours)
        (self.home / "conf.d").mkdir()
        (self.home / "conf.d/listeners.conf").write_text(text + "management.ssl.ip = 127.0.0.1\n")


@pytest.mark.slow
@pytest.mark.services
@pytest.mark.asyncio
@pytest.mark.parametrize("version", EACH_VERSION)
@pytest.mark.system
async def test_rabbitmq_accepts_only_tls(version, authority):
    async with running(StackRabbitMQ(authority, version)) as server:  # Startup verifies TLS on both ports.
        with pytest.raises((aiormq.AMQPError, OSError)):
            await aiormq.connect(server.amqp_url.replace("amqps:", "amqp:").partition("?")[0])
        plain = f"http://127.0.0.1:{server.management_port}/"
        async with httpx2.AsyncClient() as client:
            with pytest.raises(httpx2.HTTPError):
                (await client.get(plain)).raise_for_status()
        said = await server.run_inside("rabbitmq-diagnostics", "--quiet", "listeners", "--formatter", "json")
    kinds = {listener["protocol"] for listener in json.loads(said)["listeners"]}
    assert "amqp/ssl" in kinds
    assert "https" in kinds
    assert not {"amqp", "http"} & kinds


@pytest.mark.services
@pytest.mark.asyncio
async def test_redis_accepts_only_tls(authority):
    command = TLS["services"]["redis"]["command"]
    words = placed(" ".join(command)).split()
    options = dict(zip((word.removeprefix("--") for word in words[::2]), words[1::2], strict=True))
    assert options.pop("tls-port") == "6379"  # Test servers use different ports.
    server = TlsRedis(authority)
    server._config = options
    async with running(server):  # Startup verifies that a TLS client can connect.
        async with redis.asyncio.from_url(server.url.replace("rediss:", "redis:").partition("?")[0]) as plain:
            with pytest.raises((redis.exceptions.RedisError, OSError)):
                await plain.ping()
        client_options = TLS["services"]["redis"]["environment"]["REDIS_CLI_OPTIONS"].split()
        asked = await server.run_inside("redis-cli", "-p", str(server.port), *client_options, "ping")
        assert "NOAUTH" in asked
