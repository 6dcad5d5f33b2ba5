"""The service that classifies camera frames. It also runs at the center, so that a busy site can offload them."""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

from center import save_camera_alarm

from fogactors import Context, File, Service, release_file, use

ALARM_LABELS = {"espresso", "cup", "coffee mug"}
"""Drinks are not allowed in the greenhouse."""

camera = Service("camera")


@dataclass
class Finding:
    """The result for one frame."""

    label: str
    score: float
    model: str
    was_offloaded: bool


@camera.resource
def image_model() -> Iterator[Any]:
    """Load the Hugging Face model that is named in `model.txt`. If that fails, the site rolls back the release."""
    # These imports take seconds, and a program that only submits frames does not need them.
    import torch
    from transformers import pipeline

    torch.set_num_threads(1)  # One core stands in for an accelerator.
    yield pipeline("image-classification", model=release_file("model.txt").read_text().strip())


@camera.task(
    at_once=1,  # The accelerator processes one frame at a time.
    offload=True,  # A frame goes to the center if that is faster than waiting.
    repeatable=True,  # If the center does not reply, the site classifies the frame itself.
    deadline_s=2,
    discard_expired=True,  # A stale frame is counted and deleted, and does not become a dead letter.
)
async def classify(number: int, frame: File, model: Any = use(image_model), ctx: Context = Context()) -> Finding:
    """Classify a frame, and send an alarm with the photo if it shows a drink."""
    [best] = await asyncio.to_thread(model, str(frame.readonly_path), top_k=1)
    if best["label"] in ALARM_LABELS:
        await save_camera_alarm.submit(number, frame)
    return Finding(best["label"], best["score"], model.model.name_or_path, was_offloaded=ctx.origin is not None)
