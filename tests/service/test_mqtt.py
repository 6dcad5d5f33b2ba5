"""Run the MQTT recipe in docs/reference/background.md against Mosquitto."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from dataclasses import replace

import anyio
import pytest

from fogactors.testing import eventually
from tests.services import Mosquitto, ServiceUnavailable, skip_or_fail
from tests.support.cache import ROOT, cached
from tests.support.fog import DEADLINE_S, Command, Fog
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

PAGE = (ROOT / "docs/reference/background.md").read_text()
[RECIPE] = re.findall(r"^```python-mqtt\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
[INSTALL] = re.findall(r"^\$ (pip install .*)$", PAGE, re.MULTILINE)
WORKER = ("worker", "sensors:site", "--label", "mqtt")


@pytest.fixture
def mosquitto(fog: Fog, monkeypatch: pytest.MonkeyPatch) -> Iterator[Mosquitto]:
    """Install the recipe and its packages, and provide the broker that it connects to."""
    pip = [sys.executable, "-m", *INSTALL.split(), "--target"]
    packages = anyio.run(cached, "aiomqtt", f"{sys.version} {INSTALL}", lambda target: [[*pip, str(target)]])
    (fog.folder / "sensors.py").write_text(RECIPE)
    server = Mosquitto()
    try:
        anyio.run(server.start)
    except ServiceUnavailable as missing:
        skip_or_fail(missing)
    for name, value in {"PYTHONPATH": str(packages), **server.variables()}.items():
        monkeypatch.setenv(name, value)
    yield server
    anyio.run(server.stop, 0)


async def logged(server: Mosquitto, text: str, count: int = 1) -> None:
    await eventually(lambda: server.log_path.read_text().count(text) >= count, text, DEADLINE_S)


async def recorded(worker: Command, line: str) -> None:
    await eventually(lambda: line in worker.out, line, DEADLINE_S)


async def test_unconfirmed_reading_is_redelivered_after_a_crash(fog: Fog, mosquitto: Mosquitto):
    async with TcpProxy.to_url(fog.services.amqp_url) as proxy:
        services = replace(fog.services, amqp_url=proxy.url)
        worker = fog.start(*WORKER, services=services, BUS__PUBLISH_TIMEOUT_S="1")
        await logged(mosquitto, "Sending SUBACK to sensors")
        await mosquitto.publish("sensors/roof", "1.5")
        await logged(mosquitto, "Received PUBACK from sensors")
        await recorded(worker, "sensors/roof 1.5")
        proxy.refusing = True
        proxy.cut()
        await mosquitto.publish("sensors/door", "2.5")
        await logged(mosquitto, "Received DISCONNECT from sensors")  # The submit has failed.
        worker.kill9()
    await recorded(fog.start(*WORKER), "sensors/door 2.5")


async def test_subscriber_reconnects_after_mosquitto_restarts(fog: Fog, mosquitto: Mosquitto):
    worker = fog.start(*WORKER)
    await logged(mosquitto, "Sending SUBACK to sensors")
    await mosquitto.restart()
    await logged(mosquitto, "Sending SUBACK to sensors", count=2)
    await mosquitto.publish("sensors/roof", "3.5")
    await recorded(worker, "sensors/roof 3.5")
    assert (await worker.stop()).code == 0
