"""The fabrication service, which prints jobs for the brain service, publishes their progress and estimates costs."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace

from examples.kitt import names
from fogactors import Event, EventBus, RPCServer

DENSITY_G_CM3 = {"pla_black_esun": 1.24, "petg_clear": 1.27, "pla_damp": 1.24}
USD_A_GRAM = 0.02


@dataclass
class Part:
    volume_cm3: float
    material_id: str


@dataclass
class Cost:
    cost_usd: float
    material_grams: float


@dataclass
class Job:
    job_id: str
    printer_id: str
    material_id: str
    dried: bool = False


def estimate_print_cost(part: Part) -> Cost:
    """Estimate the cost of printing a part.

    This function is synchronous, so it runs in a thread. If the material is unknown, the caller gets a `RemoteError`.
    """
    grams = part.volume_cm3 * DENSITY_G_CM3[part.material_id]
    return Cost(cost_usd=round(grams * USD_A_GRAM, 2), material_grams=round(grams, 1))


@asynccontextmanager
async def running(url: str, store: str) -> AsyncGenerator[None]:
    async with (
        EventBus(url, source="fabrication-service", exchange=names.EVENTS) as bus,
        EventBus(url, source="fabrication-service-later", exchange=names.TASKS) as later,
        RPCServer(url, names.ESTIMATE, exchange=names.RPC) as server,
    ):

        async def print_it(job: Job) -> None:
            await bus.publish("fabrication.print.started", job)
            outcome = "failed" if job.material_id == "pla_damp" and not job.dried else "completed"
            await bus.publish(f"fabrication.print.{outcome}", job)

        async def requested(event: Event[Job]) -> None:
            await print_it(event.data)

        async def own(event: Event[Job]) -> None:
            """Schedule a retry for a failed print, and print the job again when the retry arrives."""
            if event.event_type == "fabrication.print.failed":
                await later.publish(names.RETRY, replace(event.data, dried=True))
            elif event.event_type == names.RETRY:
                await print_it(event.data)

        await bus.subscribe("brain.print.requested", requested, group="fabrication")
        await bus.subscribe("fabrication.#", own, queue="fabrication.events")
        # Start the RPC server last. The caller requests a print as soon as it has an estimate, and that event would be
        # lost if the group's queue did not exist yet.
        server.register_handler(estimate_print_cost)
        await server.start()
        yield
