"""A client that runs on either release. `python -m client FUNCTION ARGUMENTS` prints the function's result as JSON."""

import asyncio
import json
import sys
import time
from typing import Any

import app
from app import DELAY_S, PHOTO, Cart, shop

from fogactors import File, chain, gather

WAIT_S = 120


def photo() -> File:
    return File.from_bytes(PHOTO, "cat.jpg")


# -- leave unfinished work


async def start_work() -> dict[str, Any]:
    """Start the work that needs a worker, and return the IDs that were generated."""
    once = await app.echo.options(idempotency_key="order").submit("once")
    failed_flow = await chain(app.broken.call(photo()), app.reverse).submit()
    finished = [
        once,
        failed_flow,
        await app.reverse.options(id="finished-file").submit(photo()),
        await app.broken.options(id="failed").submit(photo()),
        await app.paced.options(id="paced-0").submit(),
    ]
    for handle in finished:
        await handle.outcome(WAIT_S)

    await shop.schedules.add("added", app.echo.call("added schedule"), seconds=2)
    await shop.schedules.pause("tock")
    await app.slow.options(id="running").submit("running")
    await app.elapsed.options(id="delayed", delay_s=DELAY_S).submit(time.time())
    cancelled = await app.echo.options(id="cancelled", delay_s=DELAY_S / 2).submit("cancelled")
    await cancelled.cancel()
    await app.flaky.options(id="retrying").submit()
    for number in range(5):
        await app.exclusive.options(id=f"exclusive-{number}").submit("key")
    for number in range(1, 6):
        await app.paced.options(id=f"paced-{number}").submit()
    unique = await app.unique.options(delay_s=3600).submit("unique")
    branches = [app.echo.call("closed branch"), app.slow.call("open branch")]
    flow = await chain(gather(branches, into=app.join), app.echo).submit()

    await Cart.ref("ada").options(idempotency_key="order").ask(Cart.add, "tea")
    await Cart.ref("timer").ask(Cart.add_later, "alarm")
    await Cart.ref("order").ask(Cart.order, "parcel")
    await Cart.ref("retry").tell(Cart.add_on_retry, "retried")
    return {"once": once.id, "unique": unique.id, "flow": flow.id, "failed flow": failed_flow.id}


async def queue_work() -> None:
    """Submit work while no worker is running."""
    from celery_app import note, shout

    for priority in ("high", "normal", "low"):
        await app.echo.options(id=f"queued-{priority}", priority=priority).submit(priority)
    await app.reverse.options(id="queued-file").submit(photo())
    await shop.publish("shop.paid", "queued event")
    for item in ("milk", "sugar"):
        await Cart.ref("ada").tell(Cart.add, item)

    await asyncio.to_thread(note.delay, "queued Celery task")
    await asyncio.to_thread(note.apply_async, ["delayed Celery task"], countdown=DELAY_S / 2)
    await asyncio.to_thread((shout.s("Celery chain") | note.s()).delay)


async def fill_backlog() -> dict[str, str]:
    """Submit work at an offline site, and return the IDs."""
    task = await app.echo.submit("backlog task")
    file = await app.reverse.submit(photo())
    flow = await chain(gather([app.echo.call("left"), app.echo.call("right")], into=app.join), app.echo).submit()
    await shop.publish("shop.paid", "backlog event")
    for item in ("first", "second"):
        await Cart.ref("backlog").tell(Cart.add, item)
    return {"task": task.id, "file": file.id, "flow": flow.id}


# -- single operations


async def submit(name: str, arguments: list[Any], options: dict[str, Any]) -> str:
    handle = await getattr(app, name).options(**options).submit(*arguments)
    return handle.id


async def results(service: str, ids: list[str]) -> list[Any]:
    handles = [getattr(app, service).handle(task_id) for task_id in ids]
    return await asyncio.gather(*(handle.result(WAIT_S) for handle in handles))


async def state(service: str, task_id: str) -> str:
    outcome = await getattr(app, service).handle(task_id).outcome(WAIT_S)
    return outcome.state


async def is_reversed_photo(service: str, task_id: str) -> bool:
    file = await getattr(app, service).handle(task_id).result(WAIT_S, returns=File)
    return file.path.read_bytes() == PHOTO[::-1]


async def flow_result(flow_id: str) -> Any:
    return await shop.flow(flow_id).result(WAIT_S)


async def resume_photo_flow(flow_id: str) -> bool:
    """Resume the failed flow, and return whether its result is the original photo."""
    flow = shop.flow(flow_id)
    await flow.resume()
    file = await flow.result(WAIT_S, returns=File)
    return file.path.read_bytes() == PHOTO


async def add_item(key: str, item: str, idempotency_key: str | None = None) -> int:
    return await Cart.ref(key).options(idempotency_key=idempotency_key).ask(Cart.add, item)


async def items(key: str, minimum: int) -> list[str]:
    """Wait until a cart has `minimum` items, and return all its items."""
    return await Cart.ref(key).options(timeout=WAIT_S).wait_until(lambda found: len(found) >= minimum, Cart.read)


async def paused_schedules() -> list[str]:
    return [schedule.id for schedule in await shop.schedules.list() if schedule.is_paused]


async def main(function: str, arguments: str = "[]") -> None:
    async with shop, app.cams:
        result = await globals()[function](*json.loads(arguments))
    json.dump(result, sys.stdout)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
