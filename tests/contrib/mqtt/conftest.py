from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio

from tests.contrib.mqtt.support import SensorSite, running
from tests.services import Mosquitto
from tests.support.fog import Fog, Services


@pytest_asyncio.fixture
async def mosquitto() -> AsyncIterator[Mosquitto]:
    """Provide a Mosquitto server with the default limits."""
    async with running(Mosquitto()) as server:
        yield server


@pytest.fixture
def site(tmp_path: Path) -> Iterator[SensorSite]:
    fog = Fog(Services("", ""), tmp_path)
    yield SensorSite(fog)
    fog.clean_up()
    print(fog.transcript())  # noqa: T201 - pytest shows this if the test fails
