"""The scenario that leaves every kind of work unfinished, at a center and at an edge site."""

import json
import operator
import traceback
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import anyio

from fogactors import File, chain, gather
from fogactors.ops.dlq import Operator, Selection
from fogactors.runtime.connect import Clients
from fogactors.service.connection import hosting
from fogactors.store import Store
from fogactors.store.damage import DamageReport
from fogactors.store.groups import CLUSTER_MASTER, PAUSED_QUEUES
from fogactors.store.sites import Enrollment
from fogactors.wire.releases import ReleaseFile, ReleaseManifest, ReleaseOrder
from fogactors.wire.sites import site_topology
from tests.formats import system
from tests.formats.app import DELAY_S, SITE, build

START = datetime(2026, 6, 1, 12, tzinfo=UTC)
PHOTO = bytes(range(251)) * 4500
"""A payload that is large enough to be stored in two parts."""
IDS = "ids.json"
"""The file that holds the generated IDs, by name."""


def write_data(target: Path, *, sync: bool = False) -> None:
    """Run the scenario, and copy its data directories into `target`."""

    async def main() -> None:
        app = build(is_resumed=False)
        async with system.center(root, app, sync) as center, app.shop:
            await (await center.clients.open_bus()).declare(site_topology(SITE))
            grants: dict[str, Any] = {"runs": ("cams",), "submits": ("shop",), "publishes": ("shop.#",)}
            await center.clients.store.sites.write(Enrollment(name=SITE, key="secret", **grants))
            await _order_release(center.clients.store)
            ids = await _finish_work(app)
            ids |= await _claim_compact_key(app, center.clients.store)
            center.journal.merge_redo_log()  # The remaining changes are only in the redo log.
            ids |= await _start_work(app)
            async with system.site(root, sync):
                await anyio.sleep(2)
                await app.photograph.options(id="id-command").submit("for-site")
                await anyio.sleep(8)
                await center.journal.copy_to(target / "center")
                await _write_other_records(app, center.clients, ids)
        async with system.site(root, sync) as site, hosting(site.program.settings, [app.shop], None):
            await _fill_backlog(app)
            await site.journal.copy_to(target / SITE)
        (target / IDS).write_text(json.dumps(ids))

    with TemporaryDirectory() as name, patch.object(traceback.StackSummary, "format_frame_summary", _without_path):
        root = Path(name)
        system.run(main, START)


def _without_path(_: object, frame: traceback.FrameSummary, **__: Any) -> str:
    return f'  File "{Path(frame.filename).name}", in {frame.name}\n'


async def _finish_work(app: SimpleNamespace) -> dict[str, str]:
    once = await app.echo.options(idempotency_key="order").submit("once")
    failed_flow = await chain(app.broken.call("step"), app.echo).on_error(app.alert).submit()
    for handle in (
        once,
        failed_flow,
        await app.echo.options(id="id-succeeded").submit("succeeded"),
        await app.streamed.options(id="id-streamed").submit(),
        await app.broken.options(id="id-failed").submit("failed"),
        await app.copy.options(id="id-copied").submit(File.from_bytes(PHOTO, "cat 1.jpg")),
    ):
        await handle.outcome(10)
    await app.Cart.ref("ada").options(idempotency_key="order").ask(app.Cart.add, "tea")
    await app.ping.call()
    await app.shop.schedules.add("added", app.echo.call("scheduled"), seconds=DELAY_S)
    return {"once": once.id, "failed flow": failed_flow.id}


async def _claim_compact_key(app: SimpleNamespace, store: Store) -> dict[str, str]:
    """Submit a task while the store seems to hold many idempotency keys."""
    count = partial(store.transport.command, "count keys", "HINCRBY", "fog:budget:usage", "idempotency_keys")
    await count(20 << 20)
    handle = await app.echo.options(idempotency_key="compact").submit("compact")
    await count(-20 << 20)
    await handle.outcome(10)
    return {"compact": handle.id}


async def _start_work(app: SimpleNamespace) -> dict[str, str]:
    await app.slow.options(id="id-running").submit("running")
    await app.echo.options(id="id-queued", on="spare").submit("queued")
    await app.echo.options(id="id-delayed", delay_s=DELAY_S).submit("delayed")
    await (await app.echo.options(id="id-cancelled", delay_s=DELAY_S).submit("cancelled")).cancel()
    await app.stepped.options(id="id-retried").submit()
    for id_ in ("id-permitted", "id-waiting"):
        await app.limited.options(id=id_).submit("key")
    unique = await app.unique.options(delay_s=DELAY_S).submit("unique")
    flow = await chain(gather([app.echo.call("done"), app.slow.call("open")], into=app.join), app.echo).submit()
    await app.shop.publish("shop.paid", "paid")

    cart = app.Cart
    await cart.ref("timer").tell(cart.add_later, "rang")
    await cart.ref("order").tell(cart.order, "delivered")
    await cart.ref("retry").tell(cart.add_on_retry, "retried")
    await cart.ref("busy").tell(cart.add_slowly, "first")
    await cart.ref("busy").tell(cart.add, "second")
    return {"unique": unique.id, "flow": flow.id}


async def _write_other_records(app: SimpleNamespace, clients: Clients, ids: dict[str, str]) -> None:
    """Write the records that would block the unfinished work, or that occur only in other kinds of deployment."""
    store = clients.store
    await Operator(await clients.open_bus(), store, by="operator").purge(Selection(ids=("id-failed",)))
    await app.shop.flow(ids["failed flow"]).resume()
    with anyio.move_on_after(2):
        await app.Cart.ref("ada").wait_until(operator.not_, app.Cart.read)
    await store.join(PAUSED_QUEUES, "work.shop")
    await store.damage.report(DamageReport("fog:nodes", START, "detail"), ["shop/Cart"])
    await store.acquire(CLUSTER_MASTER, "center", 10)
    await store.loss.keep_survivor(ids["flow"])
    await store.transport.command("record a restore", "SET", "fog:loss:restored", int(START.timestamp()))
    loss = await store.loss.check()
    assert loss is not None
    await store.loss.acknowledge(loss)


async def _fill_backlog(app: SimpleNamespace) -> None:
    await app.echo.submit("task from the site")
    await app.copy.options(id="id-uploaded").submit(File.from_bytes(PHOTO[:1000], "dog.jpg"))
    await chain(app.echo.call("flow from the site"), app.echo).submit()
    await app.shop.publish("shop.paid", "event from the site")
    await app.Cart.ref(SITE).tell(app.Cart.add, "message from the site")


async def _order_release(store: Store) -> None:
    wheel = ReleaseFile(name="cams-1-py3-none-any.whl", size=1, sha256="0" * 64, payload="0" * 32, installed_size=1)
    await store.sites.write_release(ReleaseManifest(id="cams-1", files=(wheel,), fogactors=">=0.3"))
    order = ReleaseOrder(id="0" * 16, release="cams-1", created=store.clock.now(), timeout_s=120)
    await store.sites.write_orders({SITE: order})
