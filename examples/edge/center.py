"""The service that runs at the center. It collects the readings and alarms of all sites."""

from collections import defaultdict
from dataclasses import dataclass, field

from fogactors import Context, File, Service
from fogactors.contrib.mqtt import MqttMessage

hub = Service("hub")


@dataclass
class Reading:
    """The JSON payload that a thermometer publishes. MQTT can repeat a message, so each has a sequence number."""

    number: int
    celsius: float


@dataclass
class SiteData:
    """The data of one site. It is keyed so that duplicates are harmless. A real application would use a database."""

    readings: dict[str, float] = field(default_factory=dict)
    silence_alarms: set[tuple[str, int]] = field(default_factory=set)
    photo_sizes: dict[int, int] = field(default_factory=dict)


sites: defaultdict[str | None, SiteData] = defaultdict(SiteData)


@hub.task
async def save_readings(batch: list[MqttMessage[Reading]], ctx: Context = Context()) -> None:
    readings = sites[ctx.origin].readings  # The origin is the verified name of the site.
    for message in batch:
        readings[f"{message.topic} {message.payload.number}"] = message.payload.celsius


# Alarms overtake the readings on the uplink, and the last tenth of the backlog's budget is reserved for them.
@hub.task(priority="high")
async def save_silence_alarm(sensor: str, number: int, ctx: Context = Context()) -> None:
    sites[ctx.origin].silence_alarms.add((sensor, number))


@hub.task(priority="high")
async def save_camera_alarm(frame_number: int, photo: File, ctx: Context = Context()) -> None:
    sites[ctx.origin].photo_sizes[frame_number] = photo.readonly_path.stat().st_size


@hub.rpc
async def received(site: str) -> SiteData:
    """Return the data that has arrived from a site."""
    return sites[site]
