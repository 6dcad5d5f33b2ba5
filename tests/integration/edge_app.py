"""The services of the edge tests: `hub` runs at the center, and `cams` runs at the site."""

from __future__ import annotations

import secrets
import time

from fogactors import Service

__version__ = "1.4.0"

hub, cams = Service("hub"), Service("cams")


@hub.task(name="record", result_ttl=3600)
async def record(padding: str = "") -> str:
    """Return a different value in each run, so that a second outcome would be visible."""
    return secrets.token_hex(8)


@hub.task(name="clock")
async def clock() -> float:
    return time.time()


@cams.task(name="relay", retry=1)
async def relay(delay_s: float | None = None) -> float:
    """Submit a task from inside the site's process, which uses the site's clock, and return the result."""
    handle = await clock.options(delay_s=delay_s, deadline_s=600, idempotency_key=secrets.token_hex(8)).submit()
    return await handle.result(timeout=60)


@cams.task(name="analyze")
async def analyze() -> None:
    raise FileNotFoundError("model.onnx")
