"""The service that runs at the center. It collects the readings and alarms of all sites."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from fogactors import Context, Device, File, Service, use
from fogactors.contrib.mqtt import MqttMessage

REVIEW_MODEL = "microsoft/resnet-50"

hub = Service("hub")


@dataclass
class Reading:
    """The JSON payload that a thermometer publishes. MQTT can repeat a message, so each has a sequence number."""

    number: int
    celsius: float


@dataclass
class CameraAlarm:
    site: str | None
    frame_number: int
    photo: File


@dataclass
class SiteData:
    """The data of one site. It is keyed so that duplicates are harmless. A real application would use a database."""

    readings: dict[str, float] = field(default_factory=dict)
    silence_alarms: set[tuple[str, int]] = field(default_factory=set)
    photo_sizes: dict[int, int] = field(default_factory=dict)
    reviews: dict[int, str] = field(default_factory=dict)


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
    await review.submit(CameraAlarm(ctx.origin, frame_number, photo))


@hub.resource
def review_model(gpu: Device) -> Iterator[Any]:
    """Load a larger model than the sites use, once per GPU. A worker without a GPU does not load it."""
    import torch
    from transformers import pipeline

    device = f"cuda:{gpu.index}" if torch.cuda.is_available() else "cpu"  # The demo only pretends to have a GPU.
    yield pipeline("image-classification", model=REVIEW_MODEL, device=device)


# After an outage, many photos arrive at once, and a GPU classifies them faster in batches.
@hub.task(needs={"gpu": 1}, batch=16, within_s=0.5)
def review(alarms: list[CameraAlarm], model: Any = use(review_model)) -> None:
    """Get a second opinion on the photos of alarms."""
    paths = [str(alarm.photo.readonly_path) for alarm in alarms]
    for alarm, [best] in zip(alarms, model(paths, top_k=1, batch_size=len(paths)), strict=True):
        sites[alarm.site].reviews[alarm.frame_number] = best["label"]


@hub.rpc
async def received(site: str) -> SiteData:
    """Return the data that has arrived from a site."""
    return sites[site]
