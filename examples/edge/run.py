"""Run a center and two sites on this machine, and show an outage, offloading and the revocation of a site."""

import asyncio
import json
import os
import socket
import sys
import time
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from subprocess import DEVNULL, PIPE
from tempfile import TemporaryDirectory
from typing import Any

from center import hub, received
from chart import Point, draw
from edge import Sensor, site, stop_measuring, unplug_camera
from vision import analyze, vision

from fogactors import File

SITES = ("north", "south")
FOGACTORS = (sys.executable, "-m", "fogactors")
TIMEOUT_S = 400
PHOTOS = sorted(Path(__file__).parent.glob("photos/*.jpg"))


class Cable:
    """A TCP proxy that represents an uplink."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.is_cut = False
        self.writers: list[asyncio.StreamWriter] = []

    def cut(self) -> None:
        self.is_cut = True
        while self.writers:
            self.writers.pop().close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        center_reader, center_writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.writers += writer, center_writer
        if self.is_cut:
            self.cut()
        await asyncio.gather(self.copy(reader, center_writer), self.copy(center_reader, writer))

    async def copy(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
                await writer.drain()
        writer.close()


@asynccontextmanager
async def up(data: Path, service: str, *options: str) -> AsyncGenerator[str]:
    """Run `fogactors up` with separate data and cache directories, and yield its URL."""
    settings = {"CONSOLE__PORT": "0", "RUNTIME_DIR": str(data), "CACHE_DIR": str(data.with_suffix(".cache"))}
    settings["EXECUTOR__PROCESSES"] = "1"  # The center keeps its data in global variables.
    env = {key: value for key, value in os.environ.items() if key != "FOGACTORS_URL"}
    env |= {f"FOGACTORS_{key}": value for key, value in settings.items()}
    log = data.with_suffix(".log")
    with log.open("w") as file:
        process = await asyncio.create_subprocess_exec(
            *FOGACTORS, "up", service, "vision:vision", "--data", data, *options, env=env, stderr=file
        )
    try:
        while f"worker-{service.partition(':')[2]} is up" not in log.read_text():
            if process.returncode is not None:
                raise RuntimeError(f"{data.name} did not start:\n{log.read_text()}")
            await asyncio.sleep(0.1)
        yield json.loads((data / "up.json").read_text())["url"]
    finally:
        with suppress(ProcessLookupError):
            process.terminate()
        await process.wait()


async def run(url: str, *words: str) -> str:
    """Run a command against the system at `url`, and return its output."""
    env = os.environ | {"FOGACTORS_URL": url}
    process = await asyncio.create_subprocess_exec(*FOGACTORS, *words, env=env, stdout=PIPE, stderr=DEVNULL)
    return (await process.communicate())[0].decode().strip()


async def read_uplink(url: str) -> dict[str, Any]:
    """Return the state of the uplink that the site at `url` reports."""
    return next((node["uplink"] for node in json.loads(await run(url, "nodes", "--json")) if node.get("uplink")), {})


async def show(url: str) -> int:
    """Print what has reached the center, and return the size of the backlog of the site at `url`."""
    uplink, _ = await asyncio.gather(read_uplink(url), asyncio.sleep(1))
    backlog = uplink.get("messages", 0)
    counts = [f"{name} {(await received.call(name))[0]:4}" for name in SITES]
    print(f"  readings at the center: {', '.join(counts)}   backlog at north: {backlog:4} {'#' * (backlog // 15)}")
    return backlog


async def cause_alarm(name: str, url: str) -> None:
    """Connect directly to a site, unplug its camera, and wait until the camera's actor has raised an alarm."""
    print(f"Unplugging the camera of {name}")
    site.url = site.store = url
    async with site:
        before = await Sensor.ref("camera").ask(Sensor.count_alarms)
        await unplug_camera.submit()
        while (alarms := await Sensor.ref("camera").ask(Sensor.count_alarms)) == before:
            await show(url)
    site.url = site.store = None
    print(f"  camera alarms at {name}: {alarms}   alarms at the center: {(await received.call(name))[2]}")


async def tally(name: str) -> bool:
    """Stop a site's sensors, and print whether all of their data reaches the center."""
    sent = await (await stop_measuring.options(on=name).submit()).result(timeout=TIMEOUT_S)
    for _ in range(300):
        readings, images, alarms, size = await received.call(name)
        if (readings, images, alarms) == sent:
            break
        await asyncio.sleep(0.1)
    print(
        f"{name}: {readings} of {sent[0]} readings, {images} of {sent[1]} images ({size // 1000} kB) "
        f"and {alarms} of {sent[2]} alarms arrived"
    )
    return (readings, images, alarms) == sent


async def analyze_photos(url: str, cable: Cable, chart: Path) -> None:
    """Submit photos at a site in two bursts, cut the uplink during the second one, and plot the results."""
    points = list[Point]()
    outage_s = []

    async def submit(photo: Path) -> None:
        submitted = time.monotonic()
        _, place = await (await analyze.submit(File(photo))).result(timeout=TIMEOUT_S)
        points.append(Point(submitted - started, time.monotonic() - submitted, place))

    async def phase(title: str, load: float, seconds: float) -> None:
        """Submit `load` times as many photos as the site can analyze."""
        print(f"  {title}")
        for number in range(max(3, round(seconds * load / run_s))):
            tasks.create_task(submit(PHOTOS[number % len(PHOTOS)]))
            await asyncio.sleep(run_s / load)

    print("Analyzing photos at north, which has one slot")
    vision.url = vision.store = url
    async with vision:
        started = time.monotonic()
        for photo in PHOTOS:
            await submit(photo)
        run_s = points[-1].latency_s
        async with asyncio.TaskGroup() as tasks:
            await phase("a quiet period", 0.3, 2)
            await phase("a burst", 1.5, 4)
            cable.cut()
            outage_s.append(time.monotonic() - started)
            await phase("the burst continues, and the uplink is down", 1.5, 3)
            cable.is_cut = False
            outage_s.append(time.monotonic() - started)
            await phase("the burst continues, and the uplink is restored", 1.5, 4)
    central = sum(point.place == "center" for point in points)
    chart.write_text(draw({"Latency of each photo": points}, tuple(outage_s)))  # noqa: ASYNC240
    print(f"  {len(points) - central} photos were analyzed at north, and {central} at the center; see {chart}")


async def revoke(name: str, center: str, url: str) -> None:
    print(f"Revoking {name}, as if it had been stolen")
    await run(center, "site", "remove", name)
    error = ""
    while "removed" not in error:
        uplink = await read_uplink(url)
        error = uplink.get("error", "")
    print(f"  {name} reports: {error.partition(':')[0]}")
    print(await run(center, "site", "list"))


async def main(folder: Path, chart: Path) -> bool:
    async with AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
        print("Starting a center, and enrolling two sites")
        with socket.create_server(("127.0.0.1", 0)) as probe:
            cable = Cable(probe.getsockname()[1])
        center = await stack.enter_async_context(
            up(folder / "center", "center:hub", "--listen", f"127.0.0.1:{cable.port}")
        )
        proxy = await stack.enter_async_context(await asyncio.start_server(cable.serve, "127.0.0.1"))

        async def enroll(name: str, port: int) -> str:
            options = "--runs", "site", "--submits", "hub", "--submits", "vision", "--address", f"127.0.0.1:{port}"
            token = folder / f"{name}.token"
            token.write_text(await run(center, "site", "add", name, *options))
            return await stack.enter_async_context(
                up(folder / name, "edge:site", "--join", str(token), "--concurrency", "1")
            )

        north = await enroll("north", proxy.sockets[0].getsockname()[1])
        south = await enroll("south", cable.port)
        os.environ["FOGACTORS_URL"] = center
        async with hub:
            await show(north)
            print("Cutting the uplink of north")
            cable.cut()
            await show(north)
            await cause_alarm("north", north)
            peak = await show(north)
            print("Restoring the uplink")
            cable.is_cut = False
            while await show(north) > peak / 4:
                pass
            async with site:
                is_complete = all([await tally(name) for name in SITES])
        await analyze_photos(north, cable, chart)
        await revoke("south", center, south)
        return is_complete


if __name__ == "__main__":
    for variable in [name for name in os.environ if name.startswith("FOGACTORS_")]:
        del os.environ[variable]  # Do not use a broker that is configured in the environment.
    with TemporaryDirectory() as directory:
        os.environ["FOGACTORS_RUNTIME_DIR"] = directory
        if not asyncio.run(main(Path(directory), Path(sys.argv[1] if sys.argv[1:] else "offload.svg"))):
            sys.exit("Some data did not arrive.")
    print("Nothing was lost.")
