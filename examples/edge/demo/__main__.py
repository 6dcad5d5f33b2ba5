"""Run a center and a site on this machine, show a burst, an outage and a model update, and check what arrives."""

import argparse
import asyncio
import os
import shutil
import sys
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import center
from camera import camera
from sensors import Sensor, forwarding, sensors, watching

from demo.devices import PHOTOS, Camera, Thermometer, mqtt_publisher
from demo.machines import APPLICATION, FOGACTORS, Cable, free_port, mosquitto, print_logs, run, up
from demo.requirements import find_mosquitto, model_problem
from fogactors import Service

SITE = "north"
SENSORS = ("bench", "door", "roof", "soil")
OLD_MODEL = (APPLICATION / "model.txt").read_text().strip()
NEW_MODEL = "microsoft/resnet-50"
OVERLOAD = 3
"""The frame rate during a burst, as a multiple of the model's speed."""
TIMEOUT_S = 900
"""The time limit for the demonstration, which allows for downloading the models on a slow link."""
DELIVERY_S = 60

# The application's services connect to the site, so the script needs a second client for the center.
hub_at_center = Service("hub")
received = hub_at_center.rpc(center.received.fn)


async def wait_until(condition: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(DELIVERY_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.2)


@dataclass
class Demo:
    """The scenes of the demonstration. `camera` is `None` if the model is unavailable."""

    folder: Path
    center_url: str
    cable: Cable
    thermometers: list[Thermometer]
    camera: Camera | None

    async def play(self) -> bool:
        """Play all scenes, and return whether all data has arrived."""
        await wait_until(self.is_subscribed)
        async with asyncio.TaskGroup() as tasks:
            for thermometer in self.thermometers:
                tasks.create_task(thermometer.run())
            await self.show_labels()
            await self.burst()
            await self.outage()
            await self.update_model()
            for thermometer in self.thermometers:
                thermometer.is_plugged_in = False
        return await self.verify()

    async def is_subscribed(self) -> bool:
        """Resend the first reading, and return whether it has arrived. It is lost until the site has subscribed."""
        await self.thermometers[0].send(0)
        return bool((await received.call(SITE)).readings)

    async def show_labels(self) -> None:
        if self.camera is None:
            return
        for photo in PHOTOS:
            finding = None
            while finding is None or finding.was_offloaded:  # Wait until the site has loaded its model.
                finding = await self.camera.capture(photo)
            print(f"  {finding.model} on {photo.name}: {finding.label} ({finding.score:.0%})")

    async def overload_camera(self) -> None:
        if self.camera is None:
            return
        per_s = OVERLOAD / self.camera.fastest_s
        results = await self.camera.record(round(4 * per_s), per_s)
        findings = [finding for finding in results if finding is not None]
        offloaded = sum(finding.was_offloaded for finding in findings)
        print(
            f"  {len(results)} frames at {per_s:.0f} per second: {len(findings) - offloaded} classified at the site, "
            f"{offloaded} at the center, {len(results) - len(findings)} expired"
        )

    async def show_progress(self) -> None:
        data = await received.call(SITE)
        alarms = len(data.silence_alarms) + len(data.photo_sizes)
        print(f"  the center has {len(data.readings)} of {len(self.readings())} readings; alarms: {alarms}")

    async def burst(self) -> None:
        print("A burst")
        await asyncio.gather(*(thermometer.measure(250) for thermometer in self.thermometers))
        await self.wait_for_delivery()
        await self.overload_camera()
        await self.show_progress()

    async def outage(self) -> None:
        print("An outage: cutting the uplink, and unplugging a sensor")
        self.cable.cut()
        unplugged = self.thermometers[-1]
        watchdog = Sensor.ref(unplugged.name)
        before = await watchdog.ask(Sensor.count_alarms)
        unplugged.is_plugged_in = False

        async def has_raised_alarm() -> bool:
            return await watchdog.ask(Sensor.count_alarms) > before

        await self.overload_camera()
        await wait_until(has_raised_alarm)
        latest = await watchdog.ask(Sensor.latest_reading)
        print(f"  the site has raised an alarm: {unplugged.name!r} is silent, and last read {latest.celsius:.1f} °C")
        await self.show_progress()
        print("Restoring the uplink")
        self.cable.restore()
        await self.wait_for_delivery()
        await self.show_progress()

    async def update_model(self) -> None:
        if self.camera is None:
            return
        print(f"A model update: deploying {NEW_MODEL}")
        source = shutil.copytree(APPLICATION, self.folder / "release")
        (source / "model.txt").write_text(NEW_MODEL)
        await run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", source, source)
        [wheel] = source.glob("*.whl")
        options = ("--file", source / "model.txt", "--all", "--timeout", "300")
        print(" ", await run(*FOGACTORS, "site", "deploy", wheel, *options, FOGACTORS_URL=self.center_url))
        await self.show_labels()

    def readings(self) -> set[str]:
        return {f"{sensor.topic} {number}" for sensor in self.thermometers for number in range(sensor.sent)}

    async def wait_for_delivery(self) -> dict[str, tuple[int, int]]:
        """Wait for the data that has been sent so far. For each kind, return how many items arrived, and the total."""
        sent = {"readings": self.readings(), "silence alarms": set()}
        for name in SENSORS:
            alarms = await Sensor.ref(name).ask(Sensor.count_alarms)
            sent["silence alarms"] |= {(name, number) for number in range(1, alarms + 1)}
        if self.camera is not None:
            sent["alarms with a photo"] = set(self.camera.alarms)
            sent["photos reviewed"] = set(self.camera.alarms)
        counts = {}

        async def has_arrived() -> bool:
            data = await received.call(SITE)
            arrived = {
                "readings": data.readings,
                "silence alarms": data.silence_alarms,
                "alarms with a photo": data.photo_sizes,
                "photos reviewed": data.reviews,
            }
            for kind, items in sent.items():
                counts[kind] = (len(items.intersection(arrived[kind])), len(items))
            return all(count == total for count, total in counts.values())

        with suppress(TimeoutError):
            await wait_until(has_arrived)
        return counts

    async def verify(self) -> bool:
        print("Comparing the center's data with what was sent")
        counts = await self.wait_for_delivery()
        for kind, (count, total) in counts.items():
            print(f"  {count} of {total} {kind}")
        return all(count == total for count, total in counts.values())


async def start(stack: AsyncExitStack, folder: Path, mqtt_url: str | None, has_model: bool) -> Demo:
    """Start the center and the site, and connect the services and devices to them."""
    print("Starting a center and a site")
    center_options = ["center:hub"]
    site_options = ["sensors:sensors"]
    if has_model:
        center_options += ["camera:camera", "--provides", "gpu=0"]
        site_options.append("camera:camera")
    else:
        center_options += ["--provides", "gpu="]  # Do not load the model, even if this machine has a GPU.
    publish = inject
    if mqtt_url:
        os.environ["MQTT_URL"] = mqtt_url
        site_options += ["--label", "mqtt"]
        publish = await stack.enter_async_context(mqtt_publisher(mqtt_url))

    cable = Cable(free_port())
    listen = ("--listen", f"127.0.0.1:{cable.port}")
    center_server, center_url = await stack.enter_async_context(up(folder / "center", *center_options, *listen))
    proxy = await stack.enter_async_context(await asyncio.start_server(cable.serve, "127.0.0.1"))
    address = f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    grants = ("--submits", "hub", "--submits", "camera")
    token = folder / "token"
    enroll = ("site", "add", SITE, *grants, "--address", address)
    token.write_text(await run(*FOGACTORS, *enroll, FOGACTORS_URL=center_url))
    site_options += ["--join", str(token), "--releases", str(folder / "releases")]
    site_server, site_url = await stack.enter_async_context(up(folder / SITE, *site_options))
    if has_model:
        print(f"  loading {OLD_MODEL}")
        await center_server.wait_for("worker-camera is up")
        await site_server.wait_for("worker-camera is up")
    await center_server.wait_for("worker-hub is up")

    urls = {hub_at_center: center_url, center.hub: site_url, sensors: site_url, camera: site_url}
    for service, url in urls.items():
        service.url = url
        service.store = url
        await stack.enter_async_context(service)
    thermometers = [Thermometer(name, publish) for name in SENSORS]
    return Demo(folder, center_url, cable, thermometers, Camera() if has_model else None)


async def inject(topic: str, payload: str) -> None:
    """Pass a reading to the routes without a broker."""
    await forwarding.inject(topic, payload)
    await watching.inject(topic, payload)


async def main(folder: Path, mqtt_url: str | None) -> bool:
    problem = model_problem(OLD_MODEL, NEW_MODEL, center.REVIEW_MODEL)
    if problem:
        print(f"Skipping the camera and the model update: {problem}")
    async with AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
        if not mqtt_url and (program := find_mosquitto()):
            mqtt_url = await stack.enter_async_context(mosquitto(program, folder))
        if not mqtt_url:
            print("Skipping MQTT: Mosquitto is not installed, so the readings are passed directly to the routes.")
            print("  Install the mosquitto package, or specify a broker with --mqtt URL.")
        demo = await start(stack, folder, mqtt_url, has_model=problem is None)
        return await demo.play()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m demo", description=__doc__)
    parser.add_argument("--mqtt", metavar="URL", help="use an existing broker, such as mqtt://127.0.0.1:1883")
    arguments = parser.parse_args()
    for variable in [name for name in os.environ if name.startswith("FOGACTORS_")]:
        del os.environ[variable]  # Do not use a broker that is configured in the environment.
    with TemporaryDirectory() as directory:
        os.environ["FOGACTORS_RUNTIME_DIR"] = directory
        os.environ["FOGACTORS_CACHE_DIR"] = directory
        is_complete = False
        try:
            is_complete = asyncio.run(main(Path(directory), arguments.mqtt))
        finally:
            if not is_complete:
                print_logs(Path(directory))
    if not is_complete:
        sys.exit("Some data did not arrive.")
    print("Nothing was lost.")
