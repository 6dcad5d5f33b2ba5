"""Run the example that `make edge` runs."""

import os
import re
import shutil
import sys
from pathlib import Path

import anyio
import pytest

from tests.contrib.mqtt.support import running
from tests.services import Mosquitto
from tests.support.model import model_libraries
from tests.support.page import free_port

pytestmark = [pytest.mark.system, pytest.mark.asyncio, pytest.mark.slow]

EXAMPLE = Path(__file__).parents[2] / "examples" / "edge"


async def run_example(*options: str, **variables: str) -> str:
    """Run the example, check the scenes that every variant has, and return the output."""
    command = [sys.executable, "-m", "demo", *options]
    done = await anyio.run_process(command, cwd=EXAMPLE, env=os.environ | variables, check=False)
    output = done.stdout.decode()
    print(output)  # noqa: T201 - pytest shows this if the test fails
    assert done.returncode == 0, done.stderr.decode()

    outage = output.partition("An outage")[2]
    arrived, sent = numbers(r"the center has (\d+) of (\d+) readings", outage)
    assert arrived < sent
    assert re.search(r"^  (\d{4,}) of \1 readings\n  ([1-9]\d*) of \2 silence alarms$", output, re.MULTILINE)
    assert output.endswith("Nothing was lost.\n")
    return output


def numbers(pattern: str, text: str) -> list[int]:
    """Return the groups of the first match."""
    match = re.search(pattern, text)
    assert match, pattern
    return [int(group) for group in match.groups()]


async def test_example_skips_missing_mosquitto_and_model(tmp_path):
    (tmp_path / "openssl").symlink_to(shutil.which("openssl"))  # The center needs it to create its certificate.
    output = await run_example(PATH=str(tmp_path), HF_ENDPOINT=f"http://127.0.0.1:{free_port()}")
    assert "Skipping the camera and the model update" in output
    assert "Skipping MQTT" in output


@pytest.mark.services
@pytest.mark.alone  # The site and the center share this machine, and each frame expires after two seconds.
async def test_example_with_mosquitto_and_the_model_loses_nothing():
    libraries = await model_libraries()
    async with running(Mosquitto(logs_packets=False)) as mosquitto:
        output = await run_example("--mqtt", mosquitto.url, PYTHONPATH=str(libraries))

    assert "Skipping" not in output
    assert "microsoft/resnet-18 on coffee.jpg: espresso" in output
    assert "microsoft/resnet-50 on coffee.jpg: espresso" in output
    frames = r"(\d+) classified at the site, (\d+) at the center, (\d+) expired"
    _, offloaded, _ = numbers(frames, output.partition("A burst")[2])
    assert offloaded > 0
    local, offloaded, _ = numbers(frames, output.partition("An outage")[2])
    assert local > offloaded == 0
    assert re.search(r" ([1-9]\d*) of \1 alarms with a photo", output)
    assert re.search(r" ([1-9]\d*) of \1 photos reviewed", output)
