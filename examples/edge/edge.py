"""The service that runs at each site. It reads a simulated thermometer and a simulated thermal camera."""

import asyncio
import math
import os
import statistics
from collections import Counter

from center import save_finding, save_reading

from fogactors import Service

site = Service("site")

NAME = os.environ.get("FOGACTORS_NODE__NAME", "site")
WIDTH, HEIGHT = 80, 60

sent = Counter[str]()
measuring, stopped = asyncio.Lock(), asyncio.Event()


@site.background
async def thermometer() -> None:
    while not stopped.is_set():
        async with measuring:
            # The task belongs to the center's service, so the site saves it on disk and forwards it.
            await save_reading.submit(NAME, sent["readings"], 20 + math.sin(sent["readings"] / 50))
            sent["readings"] += 1
        await asyncio.sleep(0.02)


@site.background
async def camera() -> None:
    while not stopped.is_set():
        async with measuring:
            await analyze.submit(sent["images"], capture(sent["images"]))
            sent["images"] += 1
        await asyncio.sleep(0.25)


def capture(number: int) -> bytes:
    """Return a grayscale image with one byte per pixel. Every fifth image has a hot spot."""
    spot = (number * 7 % WIDTH, HEIGHT / 2) if number % 5 == 0 else (math.inf, math.inf)
    return bytes(220 if math.dist((x, y), spot) < 4 else 40 + (x + y) % 20 for y in range(HEIGHT) for x in range(WIDTH))


@site.task
async def analyze(number: int, image: bytes) -> None:
    """Analyze an image at the site, so that only the finding has to cross the uplink."""
    threshold = statistics.median(image) + 100
    await save_finding.submit(NAME, number, sum(pixel > threshold for pixel in image))


@site.task
async def stop_measuring() -> tuple[int, int]:
    """Stop the sensors, and return the numbers of readings and images. The center submits this task to each site."""
    stopped.set()
    async with measuring:
        return sent["readings"], sent["images"]
