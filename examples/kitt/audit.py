"""The audit service, which logs every event, including those published while it was not running."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

from examples.kitt import names
from fogactors import Event, EventBus


async def log(event: Event[dict[str, Any]]) -> None:
    names.say(f"audit: {event.timestamp:%H:%M:%S} {event.event_type} by {event.source}, of {event.correlation_id[:8]}")


@asynccontextmanager
async def running(url: str, store: str) -> AsyncGenerator[None]:
    async with EventBus(url, source="audit-service", exchange=names.EVENTS) as bus:
        await bus.subscribe("#", log, queue="audit.events", concurrency=4)
        yield
