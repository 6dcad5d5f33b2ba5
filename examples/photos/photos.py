"""The tasks of the example: one makes a thumbnail, and one combines the thumbnails into a contact sheet."""

import math
from collections.abc import Iterable
from io import BytesIO
from pathlib import Path

from PIL import Image, ImageDraw, ImageOps

from fogactors import File, Flow, Outcome, Service, gather

photos = Service("photos")

SIZE = 320
MARGIN = 24


def jpeg(image: Image.Image, name: str) -> File:
    buffer = BytesIO()
    image.save(buffer, "JPEG", quality=88)
    return File.from_bytes(buffer.getvalue(), name)


@photos.task(cpu=1)
def thumbnail(photo: File) -> File:
    with Image.open(photo.readonly_path) as image:
        image.thumbnail((SIZE, SIZE))
        return jpeg(ImageOps.exif_transpose(image).convert("RGB"), f"{Path(photo.name).stem}.jpg")


@photos.task
def contact_sheet(thumbnails: list[Outcome[File]], names: list[str]) -> File:
    columns = math.ceil(math.sqrt(len(names)))
    cell = SIZE + MARGIN
    sheet = Image.new("RGB", (columns * cell + MARGIN, math.ceil(len(names) / columns) * cell + MARGIN), "#222")
    draw = ImageDraw.Draw(sheet)
    for at, (name, outcome) in enumerate(zip(names, thumbnails, strict=True)):
        left = MARGIN + at % columns * cell
        top = MARGIN + at // columns * cell
        if outcome.value is None:
            draw.text((left + SIZE / 2, top + SIZE / 2), "This file is not an image.", "salmon", anchor="mm")
        else:
            with Image.open(outcome.value.readonly_path) as image:
                sheet.paste(image, (left + (SIZE - image.width) // 2, top + (SIZE - image.height) // 2))
        draw.text((left + SIZE / 2, top + SIZE + 4), name[:50], "white", anchor="ma")
    return jpeg(sheet, "contact-sheet.jpg")


def album(paths: Iterable[Path]) -> Flow[File]:
    """Return the flow that makes a contact sheet. A file that is not an image does not fail the flow."""
    files = [File(path) for path in paths]
    sheet = contact_sheet.partial(names=[file.name for file in files])
    return gather((thumbnail.call(file) for file in files), into=sheet, errors="return")
