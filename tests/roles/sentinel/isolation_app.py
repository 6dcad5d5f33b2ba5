"""The services that run alongside the workload while a broker is isolated."""

from __future__ import annotations

import asyncio
import os
from itertools import count
from pathlib import Path

from fogactors import Service

idle = Service("idle")
hub = Service("hub")
site = Service("site")


def numbers_in(path: Path) -> list[int]:
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return list(map(int, lines))


def _append(name: str, number: int) -> None:
    with Path(name).open("a") as file:
        file.write(f"{number}\n")


@idle.task(name="wake")
async def wake() -> None:
    _append("woken", 0)


@hub.task(name="report")
async def report(name: str, number: int) -> None:
    _append(f"{name}.reported", number)


@site.background
async def report_steadily() -> None:
    name = os.environ["SITE"]
    for number in count(1):
        await report.submit(name, number)
        _append(f"{name}.submitted", number)
        await asyncio.sleep(0.2)
