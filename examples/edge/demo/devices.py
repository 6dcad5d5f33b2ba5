"""The simulated thermometers and camera. They record what they send, so that the script can check what arrives."""

import asyncio
import json
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

from camera import ALARM_LABELS, Finding, classify
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from fogactors import File, TaskExpired

PHOTOS = sorted(Path(__file__).parent.glob("photos/*.jpg"))

Publish = Callable[[str, str], Awaitable[None]]


@asynccontextmanager
async def mqtt_publisher(url: str) -> AsyncGenerator[Publish]:
    """Connect to an MQTT broker, and yield a function that publishes with QoS 1."""
    address = urlsplit(url)
    client = Client(CallbackAPIVersion.VERSION2)
    if address.username:
        client.username_pw_set(unquote(address.username), unquote(address.password or ""))
    client.connect(address.hostname, address.port or 1883)
    client.loop_start()

    async def publish(topic: str, payload: str) -> None:
        client.publish(topic, payload, qos=1)

    try:
        yield publish
    finally:
        client.disconnect()
        client.loop_stop()


class Thermometer:
    """A sensor that publishes numbered readings."""

    def __init__(self, name: str, publish: Publish) -> None:
        self.name = name
        self.topic = f"greenhouse/{name}/temperature"
        self.publish = publish
        self.sent = 0
        self.is_plugged_in = True

    async def send(self, number: int) -> None:
        await self.publish(self.topic, json.dumps({"number": number, "celsius": 20 + math.sin(number / 50)}))

    async def measure(self, times: int = 1) -> None:
        first = self.sent
        self.sent += times
        for number in range(first, self.sent):
            await self.send(number)

    async def run(self) -> None:
        """Publish twice a second, until the sensor is unplugged."""
        while self.is_plugged_in:
            await self.measure()
            await asyncio.sleep(0.5)


class Camera:
    """A camera that shows three photos in turn. `fastest_s` is the shortest time that a result has taken."""

    def __init__(self) -> None:
        self.frames = 0
        self.alarms: set[int] = set()
        self.fastest_s = math.inf

    async def capture(self, photo: Path) -> Finding | None:
        """Submit a frame, and return its result, or `None` if it has expired."""
        self.frames += 1
        number = self.frames
        # The suffix makes each frame a distinct file, as with a real camera. JPEG decoders ignore it.
        frame = File.from_bytes(photo.read_bytes() + number.to_bytes(4), photo.name)  # noqa: ASYNC240
        started = time.monotonic()
        handle = await classify.submit(number, frame)
        with suppress(TaskExpired):
            finding = await handle.result(timeout=60)
            self.fastest_s = min(self.fastest_s, time.monotonic() - started)
            if finding.label in ALARM_LABELS:
                self.alarms.add(number)
            return finding
        return None

    async def record(self, frames: int, per_s: float) -> list[Finding | None]:
        """Capture frames at a fixed rate, without waiting for the model, and return their results."""
        captures = []
        async with asyncio.TaskGroup() as tasks:
            for number in range(frames):
                captures.append(tasks.create_task(self.capture(PHOTOS[number % len(PHOTOS)])))
                await asyncio.sleep(1 / per_s)
        return [capture.result() for capture in captures]
