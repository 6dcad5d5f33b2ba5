"""The service that receives a site's MQTT readings, forwards them to the center, and watches each sensor."""

import os

from center import Reading, save_readings, save_silence_alarm

from fogactors import Durable, Service
from fogactors.contrib.mqtt import MqttSource

MQTT_URL = os.environ.get("MQTT_URL", "mqtt://127.0.0.1")
SILENCE_S = 5

sensors = Service("sensors")

# A full backlog pauses the source that forwards the readings, so the watchdogs use a separate source.
forwarding = MqttSource(sensors, MQTT_URL, client_id="greenhouse-forwarding", on="mqtt")
watching = MqttSource(sensors, MQTT_URL, client_id="greenhouse-watching", on="mqtt")


@sensors.actor
class Sensor(Durable):
    """A watchdog for one sensor. Its state and timer are on the site's disk, so it works without the uplink."""

    latest: Reading | None = None
    alarms: int = 0

    async def observe(self, reading: Reading) -> None:
        self.latest = reading
        self.after(SILENCE_S, self.raise_alarm)  # This replaces the previous timer.

    async def raise_alarm(self) -> None:
        self.alarms += 1
        await save_silence_alarm.submit(self.key, self.alarms)  # The task and the new count are committed together.

    async def latest_reading(self) -> Reading | None:
        return self.latest

    async def count_alarms(self) -> int:
        return self.alarms


watching.route("greenhouse/{key}/temperature", Sensor.observe)
# This task belongs to the center's service, so the site saves each batch on disk and forwards it.
forwarding.route("greenhouse/+/temperature", save_readings, batch=100, within_s=1)
