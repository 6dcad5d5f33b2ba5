"""The notification service, which notifies users when a print or a research task finishes."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from typing import Any

from examples.kitt import names
from fogactors import Event, EventBus

SAYS = {
    "fabrication.print.completed": "{job_id} is printed",
    "fabrication.print.failed": "{job_id} has failed",
    "research.task.completed": "{papers} papers on {query}",
}


@asynccontextmanager
async def running(url: str, store: str) -> AsyncGenerator[None]:
    async with EventBus(url, source="notification-service", exchange=names.EVENTS) as bus:

        async def notify(event: Event[dict[str, Any]]) -> None:
            if event.event_type in SAYS:
                text = SAYS[event.event_type].format(**event.data)
                names.say(f"notification: {text}")
                await bus.publish("notification.user.told", {"text": text})

        await bus.subscribe("#", notify, queue="notifications")
        yield
