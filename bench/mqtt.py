"""Compare one task per MQTT reading with batches, at an edge site that forwards the tasks to a center.

    .venv/bin/python bench/mqtt.py [--readings 30000] [--rate 500] [--qos 1]

A hundred sensors publish to Mosquitto at a steady total rate. The CPU time is that of all processes of the site and of
the center, and excludes Mosquitto. A proxy counts the bytes on the uplink in both directions, including TLS.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import anyio
import anyio.to_thread
import psutil
from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

sys.path.append(str(Path(__file__).parents[1]))
from tests.edge.fleet import Fleet
from tests.services import Mosquitto
from tests.support.fog import Command
from tests.support.polling import eventually
from tests.support.proxy import TcpProxy

SENSORS = 100
WARM_UP = 500

APP = """
import os

from fogactors import Service
from fogactors.contrib.mqtt import MqttMessage, MqttSource

hub = Service("hub")
cams = Service("cams")
tally = os.open("tally", os.O_WRONLY | os.O_APPEND | os.O_CREAT)


@hub.task(name="record")
async def record(reading: MqttMessage[float]) -> None:
    os.write(tally, b".")


@hub.task(name="record_many")
async def record_many(readings: list[MqttMessage[float]]) -> None:
    os.write(tally, b"." * len(readings))


mqtt = MqttSource(cams, {url!r})
mqtt.route("single/+/temperature", record)
mqtt.route("batch/+/temperature", record_many, batch=100, within_s=1)
"""


class Usage(NamedTuple):
    site_us: float
    center_us: float
    uplink_bytes: float


def cpu_us(command: Command) -> float:
    times = [psutil.Process(pid).cpu_times() for pid in command.pids]
    return 1e6 * sum(each.user + each.system for each in times)


def publish(port: int, prefix: str, count: int, args: argparse.Namespace) -> None:
    client = Client(CallbackAPIVersion.VERSION2)
    client.connect("127.0.0.1", port)
    client.loop_start()
    started_at = time.monotonic()
    for number in range(count):
        time.sleep(max(0, started_at + number / args.rate - time.monotonic()))
        celsius = f"{15 + number * 7919 % 1000 / 100:.2f}"
        client.publish(f"{prefix}/sensor-{number % SENSORS}/temperature", celsius, args.qos)
    client.publish("barrier", qos=1).wait_for_publish(60)
    client.disconnect()
    client.loop_stop()


async def main(args: argparse.Namespace, fleet: Fleet) -> str:
    async def send(prefix: str, count: int) -> None:
        expected = tally.stat().st_size + count
        await anyio.to_thread.run_sync(publish, mosquitto.port, prefix, count, args)
        await eventually(lambda: tally.stat().st_size >= expected, "the readings", 300)

    def usage() -> Usage:
        return Usage(cpu_us(process), cpu_us(fleet.process), proxy.link.up.bytes + proxy.link.down.bytes)

    tally = fleet.fog.folder / "tally"
    async with (
        Mosquitto("max_queued_messages 1000000", logs_packets=False) as mosquitto,
        TcpProxy.to_url(fleet.center.amqp_url) as proxy,
    ):
        source = APP.format(url=mosquitto.url)
        await fleet.start_center(source)
        site = await fleet.add_site("north", "--address", f"127.0.0.1:{proxy.port}", "--max-rate", "100000")
        site.write_code(source)
        process = site.start(HEARTBEAT__INTERVAL_S="10", HEARTBEAT__TTL_S="60")
        await process.line("UplinkHealthy")
        await eventually(lambda: "fogactors-cams" in mosquitto.log_path.read_text(), "the source")

        results: list[Usage] = []
        for prefix in ("single", "batch"):
            await send(prefix, WARM_UP)
            before = usage()
            await send(prefix, args.readings)
            results.append(Usage(*((end - start) / args.readings for start, end in zip(before, usage(), strict=True))))
    return format_table(*results)


def format_table(single: Usage, batch: Usage) -> str:
    rows = {
        "site CPU (µs)": (single.site_us, batch.site_us),
        "center CPU (µs)": (single.center_us, batch.center_us),
        "total CPU (µs)": (single.site_us + single.center_us, batch.site_us + batch.center_us),
        "uplink bytes": (single.uplink_bytes, batch.uplink_bytes),
    }
    lines = [f"{'per reading':16} {'single':>10} {'batch=100':>10} {'ratio':>10}"]
    lines += [f"{name:16} {one:10.1f} {many:10.1f} {one / many:10.1f}" for name, (one, many) in rows.items()]
    return "\n".join(lines)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--readings", type=int, default=30_000, help="the number of readings for each route")
    parser.add_argument("--rate", type=float, default=500, help="the readings per second")
    parser.add_argument("--qos", type=int, choices=(0, 1), default=1, help="the QoS of the readings")
    with TemporaryDirectory() as directory, Fleet.open(Path(directory)) as opened:
        table = anyio.run(main, parser.parse_args(), opened)
    print(table)
