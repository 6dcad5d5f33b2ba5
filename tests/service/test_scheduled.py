"""The status of a delayed task, and statuses as responses of a web application."""

from datetime import datetime, timedelta

import pytest
from fastapi import FastAPI
from httpx2 import ASGITransport, AsyncClient

from fogactors import Cancellation, Service, TaskStatus
from fogactors.embedded.store.registry import local_store
from fogactors.store.statuses import DELAYED, DELAYED_BYTES, DELAYED_SHARE

pytestmark = [pytest.mark.virtual_time, pytest.mark.asyncio]

shop = Service("scheduled")


@shop.task
async def remind() -> None: ...


later = remind.options(delay_s=256)


@pytest.mark.parametrize("options", [{}, {"id": "order-7"}, {"idempotency_key": "order-7"}])
async def test_delayed_task_is_scheduled_until_it_is_due(options):
    async with shop.testing(skip_delays=False, roles=()) as fog:
        handle = await later.options(**options).submit()
        status = await shop.handle(handle.id).status()
        assert status.state == "scheduled"
        assert status.due is not None
        assert abs(status.due - fog.now() - timedelta(seconds=256)) < timedelta(seconds=30)
        fog.advance(257)
        assert (await handle.status()).state == "queued or unknown"


async def test_cancelled_task_stays_cancelled_after_its_result_expires():
    async with shop.testing(skip_delays=False) as fog:
        handle = await later.submit()
        await handle.cancel()
        fog.store.expire_now("results")
        assert (await handle.status()).state == "cancelled"


async def test_delayed_task_is_submitted_during_a_store_outage():
    async with shop.testing(skip_delays=False) as fog:
        fog.store.unavailable = True
        handle = await later.submit()
        fog.store.unavailable = False
        fog.advance(256)
        await handle.result(60)


async def test_only_future_due_times_are_kept():
    async with shop.testing(skip_delays=False, roles=()) as fog:
        await later.submit()
        fog.advance(300)
        handle = await later.submit()
        await remind.submit()
        assert fog.store.execute("ZRANGE", DELAYED, 0, -1) == [handle.encode()]


async def test_due_times_are_limited_to_their_share():
    async with shop.testing(skip_delays=False, roles=()) as fog:
        fog.store.max_memory = 1 << 20
        capacity = int(fog.store.max_memory * DELAYED_SHARE / DELAYED_BYTES)
        for number in range(capacity + 5):
            await local_store(fog.store).statuses.schedule(f"order-{number}", fog.now(), 600)
        assert fog.store.execute("ZCARD", DELAYED) == capacity


@pytest.mark.parametrize("model", [TaskStatus, None])
async def test_fastapi_returns_status_and_cancellation(model):
    app = FastAPI()

    @app.get("/{task_id}", response_model=model)
    async def status(task_id: str):
        return await shop.handle(task_id).status()

    @app.delete("/{task_id}")
    async def cancel(task_id: str) -> Cancellation:
        return await shop.handle(task_id).cancel()

    async with shop.testing(skip_delays=False), AsyncClient(transport=ASGITransport(app)) as client:
        handle = await later.submit()
        body = (await client.get(f"http://shop/{handle}")).json()
        assert datetime.fromisoformat(body["due"]) == (await handle.status()).due
        assert (await client.delete(f"http://shop/{handle}")).json()["state"] == "cancelled"
    assert "Cancellation" in app.openapi()["components"]["schemas"]
