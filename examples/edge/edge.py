"""The service that runs at each site. It reads a simulated thermometer and a simulated thermal camera."""

import asyncio
import math
import random
import statistics
import zlib
from collections import Counter

from center import save_alarm, save_image, save_reading

from fogactors import Durable, File, Service

site = Service("site")

WIDTH = 320
HEIGHT = 240
SENSORS = ("thermometer", "camera")
SILENCE_S = 3

sent = Counter[str]()
measuring = asyncio.Lock()
stopped = asyncio.Event()
camera_unplugged = asyncio.Event()


@site.actor
class Sensor(Durable):
    """A watchdog for one sensor. Its state and timer are on the site's disk, so it works without the uplink."""

    alarms: int = 0

    async def seen(self) -> None:
        self.after(SILENCE_S, self.raise_alarm)  # This replaces the previous timer.

    async def raise_alarm(self) -> None:
        self.alarms += 1
        await save_alarm.submit(self.key, self.alarms)  # The task and the new count are committed together.

    async def count_alarms(self) -> int:
        return self.alarms

    async def stop_watching(self) -> int:
        """Cancel the timer, and return the final number of alarms."""
        self.cancel_timer(self.raise_alarm)
        return self.alarms


@site.background
async def thermometer() -> None:
    while not stopped.is_set():
        async with measuring:
            # The task belongs to the center's service, so the site saves it on disk and forwards it.
            await save_reading.submit(sent["readings"], 20 + math.sin(sent["readings"] / 50))
            await Sensor.ref("thermometer").tell(Sensor.seen)
            sent["readings"] += 1
        await asyncio.sleep(0.02)


@site.background
async def camera() -> None:
    frame = 0
    while not stopped.is_set() and not camera_unplugged.is_set():
        async with measuring:
            pixels = await asyncio.to_thread(capture, frame)
            if max(pixels) > statistics.median(pixels[:WIDTH]) + 100:  # Only images with a hot spot cross the uplink.
                await save_image.submit(frame, File.from_bytes(to_png(pixels), f"{frame}.png"))
                sent["images"] += 1
            await Sensor.ref("camera").tell(Sensor.seen)
        frame += 1
        await asyncio.sleep(0.25)


def capture(frame: int) -> bytes:
    """Return a noisy grayscale image with one byte per pixel. Every fifth image has a hot spot."""
    pixels = bytearray(random.Random(frame).randbytes(WIDTH * HEIGHT).translate(bytes(40 + n % 32 for n in range(256))))  # noqa: S311
    for row in range(100, 140) if frame % 5 == 0 else ():
        start = row * WIDTH + frame * 7 % (WIDTH - 40)
        pixels[start : start + 40] = bytes([220]) * 40
    return bytes(pixels)


def to_png(pixels: bytes) -> bytes:
    def chunk(kind: bytes, data: bytes) -> bytes:
        return len(data).to_bytes(4) + kind + data + zlib.crc32(kind + data).to_bytes(4)

    header = WIDTH.to_bytes(4) + HEIGHT.to_bytes(4) + bytes([8, 0, 0, 0, 0])
    rows = b"".join(b"\0" + pixels[start : start + WIDTH] for start in range(0, len(pixels), WIDTH))
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")


@site.task
async def unplug_camera() -> None:
    """Simulate a sensor failure."""
    camera_unplugged.set()


@site.task
async def stop_measuring() -> tuple[int, int, int]:
    """Stop the sensors, and return the numbers of readings, images and alarms. The center submits this task."""
    stopped.set()
    async with measuring:
        alarms = [await Sensor.ref(name).ask(Sensor.stop_watching) for name in SENSORS]
        return sent["readings"], sent["images"], sum(alarms)
