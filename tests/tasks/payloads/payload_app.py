"""A service whose tasks take and return large values and files."""

import hashlib
import os
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from fogactors import Context, Event, File, Service

service = Service(__name__.replace("_", "-"))


@service.task(name="reverse")
def reverse(blob: bytes) -> bytes:
    return blob[::-1]


@service.task(name="digest")
def digest(source: File, seconds: float = 0.0) -> str:
    time.sleep(seconds)
    with source.open() as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()


@service.task(name="flip")
def flip(source: File) -> File:
    """Reverse each MiB of a file, so that applying this task twice restores the file."""
    with TemporaryDirectory() as folder:
        with source.open() as stream, Path(folder, source.name).open("wb") as flipped:
            while chunk := stream.read(1 << 20):
                flipped.write(chunk[::-1])
        return File(Path(folder, source.name))


@service.task(name="pick")
def pick(table: bytes, at: int) -> tuple[int, str]:
    time.sleep(0.02)
    return table[at], os.environ["FOGACTORS_CACHE_DIR"]


def double(values: np.ndarray) -> np.ndarray:
    return 2 * values


@service.task(name="in_child", process=True)
def in_child(values: np.ndarray, source: File, ctx: Context = Context()) -> tuple[np.ndarray, File]:
    doubled = ctx.blocking_step("double", double, values)
    service.blocking.publish("camera.frame", source)
    return doubled, service.blocking.submit(flip, source).result(60)


@service.task(name="fail")
def fail(source: File, password: File | None = None, is_fixed: bool = False) -> int:
    if not is_fixed:
        raise ValueError("not fixed")
    return source.size


@service.on("camera.frame")
def on_frame(event: Event[File]) -> None:
    event.data.save(Path(__file__).with_name("frame"))


@service.rpc
def mirror(blob: bytes) -> bytes:
    return blob[::-1]


@service.task(name="split")
def split(text: str) -> list[File]:
    return [File.from_bytes(word.encode(), f"{word}.txt") for word in text.split()]


@service.task(name="parse")
def parse(number: File) -> int:
    return int(number.path.read_text())


@service.task(name="sign", retry=1)
def sign(contract: File, customer: str, failures: int, ctx: Context = Context()) -> File:
    """Edit and rename the input, which gives a wrong result if another attempt shares it."""
    with contract.path.open("a") as stream:
        stream.write(customer)
    signed = contract.path.rename(contract.path.with_suffix(".pdf"))
    time.sleep(0.1)
    if ctx.attempt <= failures:
        raise ConnectionError("the notary is unavailable")
    return File(signed)


@service.task(name="sign_in_child", retry=1, process=True)
def sign_in_child(contract: File, customer: str, failures: int, ctx: Context = Context()) -> File:
    return sign(contract, customer, failures, ctx)


@service.task(name="hang_once")
def hang_once(source: File, ctx: Context = Context()) -> str:
    """Create a scratch file. In the first run, record the process ID and wait to be killed."""
    work = source.path.rename(ctx.scratch_dir / "work")
    mark = Path(__file__).with_name("hanging")
    if not mark.exists():
        mark.write_text(str(os.getpid()))
        time.sleep(300)
    return hashlib.sha256(work.read_bytes()).hexdigest()


@service.task(name="hang_in_child", process=True)
def hang_in_child(source: File, ctx: Context = Context()) -> str:
    return hang_once(source, ctx)
