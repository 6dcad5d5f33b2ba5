"""Run all KITT services with `python -m examples.kitt`, or a single service with `python -m examples.kitt audit`.

With the embedded broker, all services run in this process. To use RabbitMQ, set `FOGACTORS_BUS__URL`,
`FOGACTORS_BUS__MANAGEMENT_URL` and `FOGACTORS_STORE__URL`. The example then creates the virtual host, the exchanges and
the queues with their limits, and runs each service in a separate process.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from typing import Any

import anyio

from examples.kitt import audit, fabrication, names, notification, research
from fogactors import Event, EventBus, RPCClient, Settings, TaskQueue, apply_topology
from fogactors.errors import NoSuchService

Running = Callable[[str, str], AbstractAsyncContextManager[None]]
SERVICES: dict[str, Running] = {
    "fabrication": fabrication.running,
    "audit": audit.running,
    "notification": notification.running,
    "research": research.running,
}
JOBS = [
    fabrication.Job("print_1", "bamboo_h2d", "pla_black_esun"),
    fabrication.Job("print_2", "bamboo_h2d", "pla_damp"),
    fabrication.Job("print_3", "bamboo_h2d", "petg_clear"),
]
STARTS_S = 30.0
"""The timeout for a service to start, in seconds."""
PATIENT_S = 30.0
"""The example waits for a retry only if it is due within this many seconds."""


async def brain(settings: Settings) -> None:
    """Request a cost estimate, submit a research task, and order three prints."""
    url = settings.bus.url
    told: set[str] = set()
    news = anyio.Event()

    async def hear(event: Event[dict[str, Any]]) -> None:
        told.add(event.data["text"])
        news.set()

    async with AsyncExitStack() as stack:
        bus = await stack.enter_async_context(EventBus(url, source="brain", exchange=names.EVENTS))
        client = await stack.enter_async_context(RPCClient(url, exchange=names.RPC))
        queue = await stack.enter_async_context(
            TaskQueue(url, names.RESEARCH, exchange=names.TASKS, declared=True, store=settings.store.url)
        )
        await bus.subscribe("notification.user.told", hear)
        part = fabrication.Part(volume_cm3=125.5, material_id="pla_black_esun")
        cost = await _answer(client, part)
        names.say(f"brain: {part.volume_cm3:g} cm3 of {part.material_id} would cost {cost.cost_usd:.2f} USD")
        handle = await queue.submit("research_paper", {"query": "print failures", "max_results": 3}, priority=8)
        for job in JOBS:
            await bus.publish("brain.print.requested", job)
        papers = await handle.result(timeout=STARTS_S)
        names.say(f"brain: task {handle[:8]} found {len(papers['papers'])} papers")
        wait_s = next(queue.message_ttl_s for queue in settings.queues if queue.name == names.RETRY)
        wanted = {"print_1 is printed", "print_2 has failed", "print_3 is printed", "3 papers on print failures"}
        if wait_s <= PATIENT_S:
            wanted.add("print_2 is printed")
        with anyio.fail_after(STARTS_S + PATIENT_S):
            while not wanted <= told:
                await news.wait()
                news = anyio.Event()
        if wait_s > PATIENT_S:
            names.say(f"brain: print_2 is in {names.RETRY}, and will be printed again in {wait_s:g} s")
    names.say("brain: done")


async def _answer(client: RPCClient, part: fabrication.Part) -> fabrication.Cost:
    """Request a cost estimate, retrying until the fabrication service is up. The services start in any order."""
    with anyio.fail_after(STARTS_S):
        while True:
            with suppress(NoSuchService):
                return await client.call(names.ESTIMATE, part, timeout=10, returns=fabrication.Cost)
            await anyio.sleep(0.1)


async def all_of_it(settings: Settings) -> None:
    applied = await apply_topology(settings, create_vhost=True)
    for difference in applied.left:
        names.say(f"topology: {difference}")
    async with AsyncExitStack() as services:
        for name, running in SERVICES.items():
            inside = running(settings.bus.url, settings.store.url)
            await services.enter_async_context(inside if settings.bus.is_embedded else process(name))
        await brain(settings)


async def one(running: Running, settings: Settings) -> None:
    """Run one service until SIGTERM or Ctrl-C."""
    async with running(settings.bus.url, settings.store.url):
        with anyio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            await anext(aiter(signals))


@asynccontextmanager
async def process(service: str) -> AsyncGenerator[None]:
    """Run one service in a separate process."""
    command = [sys.executable, "-m", "examples.kitt", service]
    async with await anyio.open_process(command, stdin=None, stdout=None, stderr=None) as running:
        yield
        running.terminate()
        with anyio.move_on_after(STARTS_S, shield=True):
            await running.wait()


def main() -> None:
    settings = names.settings()
    if sys.argv[1:]:
        anyio.run(one, SERVICES[sys.argv[1]], settings)
    else:
        anyio.run(all_of_it, settings)


if __name__ == "__main__":
    main()
