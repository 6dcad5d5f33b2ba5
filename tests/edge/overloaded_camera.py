"""A site whose camera is five times as fast as its model. It records while the file `recording` exists.

Each event is appended to `events.jsonl` in the working directory.
"""

import asyncio
import io
import json
import statistics
import time
from collections import deque
from itertools import count
from pathlib import Path

from PIL import Image

from fogactors import File, Service, use
from fogactors.errors import QueueFull

OVERLOAD = 5
DEADLINE_S = 2
ALARM_INTERVAL_S = 20
RECORDING = Path("recording")

hub = Service("hub")
cams = Service("cams")
run_times_s = deque([0.2], maxlen=50)


def record(event: str, **fields: object) -> None:
    with Path("events.jsonl").open("a") as file:
        file.write(json.dumps({"event": event, "at": time.time(), **fields}) + "\n")


@hub.task(name="save_photo", priority="low")
async def save_photo(number: int, photo: File) -> None:
    record("photo saved", number=number, size=len(photo.readonly_path.read_bytes()))


@hub.task(name="save_alarm", priority="high")
async def save_alarm(number: int, photo: File) -> None:
    record("alarm saved", number=number, size=len(photo.readonly_path.read_bytes()))


@cams.resource
def model():
    import torch
    from transformers import pipeline

    torch.set_num_threads(1)
    yield pipeline("image-classification", model="microsoft/resnet-50")


@cams.task(name="classify", at_once=1, offload=True, repeatable=True, deadline_s=DEADLINE_S, discard_expired=True)
async def classify(number: int, taken_at: float, frame: File, classifier=use(model)) -> None:
    started_at = time.time()
    await asyncio.to_thread(classifier, str(frame.readonly_path))
    record("frame analyzed", age_s=time.time() - taken_at)
    try:
        await save_photo.submit(number, frame)
    except QueueFull:
        record("photo rejected")
    else:
        record("photo accepted", number=number)
    run_times_s.append(time.time() - started_at)


def render_scene() -> bytes:
    """Return a JPEG image of about 270 kB: a photo with sensor noise."""
    size = (1280, 960)
    with Image.open("scene.jpg") as photo:
        noisy = Image.blend(photo.resize(size), Image.effect_noise(size, 40).convert("RGB"), 0.15)
    jpeg = io.BytesIO()
    noisy.save(jpeg, "JPEG", quality=83)
    return jpeg.getvalue()


def capture(scene: bytes, caption: str) -> File:
    """Return the scene with a JPEG comment, so that no two frames share a payload."""
    comment = b"\xff\xfe" + (len(caption) + 2).to_bytes(2) + caption.encode()
    return File.from_bytes(scene[:2] + comment + scene[2:], "frame.jpg")


async def start_recording() -> bytes:
    """Wait until the test starts the recording, and return the scene."""
    while not RECORDING.exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.1)
    return render_scene()


@cams.background
async def camera() -> None:
    scene = await start_recording()
    due_at = time.time()
    for number in count():
        if not RECORDING.exists():  # noqa: ASYNC240
            return
        await classify.submit(number, time.time(), capture(scene, f"frame {number}"))
        record("frame taken")
        # The model's speed depends on the machine's load, so the frame rate follows it.
        due_at += statistics.mean(run_times_s) / OVERLOAD
        await asyncio.sleep(due_at - time.time())


@cams.background
async def alarms() -> None:
    scene = await start_recording()
    for number in count():
        if not RECORDING.exists():  # noqa: ASYNC240
            return
        record("alarm raised", number=number)
        await save_alarm.submit(number, capture(scene, f"alarm {number}"))
        record("alarm accepted", number=number)
        await asyncio.sleep(ALARM_INTERVAL_S)
