"""A publisher for Mosquitto, and a sensor application that runs in real processes."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass

import anyio.to_thread
from paho.mqtt.client import Client, MQTTv5
from paho.mqtt.enums import CallbackAPIVersion

from tests.services import Mosquitto, ServiceUnavailable, skip_or_fail
from tests.support.fog import Command, Fog
from tests.support.polling import eventually

WAIT_S = 90

APP = """
from pathlib import Path

from fogactors import Service
from fogactors.contrib.mqtt import MqttSource

site = Service("site")


def save(numbers: list[int]) -> None:
    with Path("saved.txt").open("a") as file:
        file.write("".join(f"{{number}}\\n" for number in numbers))


@site.task(retry=10)
async def record(number: int) -> None:
    save([number])


@site.task(retry=10)
async def record_many(numbers: list[int]) -> None:
    save(numbers)


mqtt = MqttSource(site, {url!r})
mqtt.route("single/+", record)
mqtt.route("batched/+", record_many, batch=100, within_s=1)
"""


@asynccontextmanager
async def running[S: Mosquitto](server: S) -> AsyncIterator[S]:
    """Run a server, or skip the test if Mosquitto is unavailable."""
    try:
        await server.start()
    except ServiceUnavailable as missing:
        skip_or_fail(missing)
    try:
        yield server
    finally:
        await server.stop(grace_s=0)


async def publish(server: Mosquitto, topic: str, *payloads: object, qos: int = 1, retain: bool = False) -> None:
    """Publish each payload to one topic."""
    await publish_all(server, [(topic, payload) for payload in payloads], qos=qos, retain=retain)


async def publish_all(
    server: Mosquitto, messages: Iterable[tuple[str, object]], qos: int = 1, retain: bool = False
) -> None:
    """Publish messages as fast as possible. With QoS 1, wait until the server has acknowledged them."""

    def run() -> None:
        client = Client(CallbackAPIVersion.VERSION2, protocol=MQTTv5)
        client.connect("127.0.0.1", server.port)
        client.loop_start()
        try:
            for sent in [client.publish(topic, payload, qos, retain) for topic, payload in messages]:
                sent.wait_for_publish(WAIT_S)
            client.publish("barrier", qos=1).wait_for_publish(WAIT_S)
        finally:
            client.disconnect()
            client.loop_stop()

    await anyio.to_thread.run_sync(run)


def count_logged(server: Mosquitto, text: str) -> int:
    return server.log_path.read_text().count(text)


async def logged(server: Mosquitto, text: str, count: int = 1) -> None:
    """Wait until the server has logged a text `count` times."""
    await eventually(lambda: count_logged(server, text) >= count, f"{text!r} {count} times", WAIT_S)


@dataclass
class SensorSite:
    """A directory with the application `APP`."""

    fog: Fog

    def install(self, url: str) -> None:
        (self.fog.folder / "sensors.py").write_text(APP.format(url=url))

    def start(self, *words: str, **settings: str) -> Command:
        return self.fog.start(*words, CONSOLE__PORT="0", RUNTIME_DIR=str(self.fog.folder), **settings)

    def up(self, *options: str) -> Command:
        return self.start("up", "sensors:site", "--data", "data", *options)

    @property
    def url(self) -> str:
        return json.loads((self.fog.folder / "data/up.json").read_text())["url"]

    def saved(self) -> Counter[int]:
        """Return how often each number has been saved."""
        path = self.fog.folder / "saved.txt"
        if not path.exists():
            return Counter()
        *lines, _incomplete = path.read_text().split("\n")
        return Counter(map(int, lines))

    async def wait_for(self, count: int, timeout: float = WAIT_S) -> None:
        await eventually(lambda: len(self.saved()) >= count, f"{count} readings", timeout)

    async def output(self, *words: str) -> str:
        """Run an operator's command, and return its output."""
        done = await self.start(*words, URL=self.url).wait(WAIT_S)
        return done.out

    async def wait_for_problem(self, text: str | None) -> None:
        """Wait until `fogactors status` reports a job's problem that contains `text`, or none if `text` is `None`."""

        async def matches() -> bool:
            status = json.loads(await self.output("status", "--json"))
            problems = [problem["what"] for problem in status["problems"] if problem["code"] == "job_problem"]
            if text is None:
                return not problems
            return any(text in problem for problem in problems)

        await eventually(matches, f"the problem {text!r}", WAIT_S)
