"""Tests for a `Service` in a FastAPI application."""

from __future__ import annotations

from threading import Event

import pytest
from fastapi import BackgroundTasks, FastAPI
from fastapi.testclient import TestClient
from pydantic import BaseModel

from fogactors import Context, Service
from fogactors.errors import UsageError
from fogactors.testing import eventually
from tests.support.errors import raises

shop = Service("shop")
app = FastAPI(lifespan=shop.lifespan)
baked = Event()
loaves: list[str] = []


class Order(BaseModel):
    name: str
    cents: int


class Receipt(BaseModel):
    text: str


@shop.task
async def charge(order: Order) -> Receipt:
    return Receipt(text=f"{order.name}: {order.cents / 100:.2f} paid")


@shop.task
def bake(ctx: Context = Context()) -> str:
    ctx.progress(0.5, "in the oven")
    assert baked.wait(30)
    loaves.append(ctx.id)
    return "warm"


@app.post("/orders")
async def pay(order: Order) -> Receipt:
    handle = await charge.submit(order)
    return await handle.result(timeout=10)


@app.post("/bread", status_code=202)
async def start() -> str:
    return (await bake.submit()).id


@app.post("/bread/later")
async def start_later(background: BackgroundTasks) -> None:
    background.add_task(bake.submit)


@app.get("/bread/{bread}")
async def show(bread: str) -> tuple[str, float | None, str]:
    status = await shop.handle(bread).status()
    return status.state, status.progress, status.note


@pytest.mark.usefixtures("in_memory")
def test_request_submits_task_and_returns_result():
    with TestClient(app) as client:
        answer = client.post("/orders", json={"name": "order-7", "cents": 1250})
    assert answer.json() == {"text": "order-7: 12.50 paid"}


@pytest.mark.asyncio
@pytest.mark.usefixtures("in_memory")
async def test_later_requests_can_query_task_status():
    baked.clear()
    with TestClient(app) as client:
        bread = client.post("/bread").json()
        await eventually(lambda: client.get(f"/bread/{bread}").json() == ["running", 0.5, "in the oven"], "it runs")
        baked.set()
        await eventually(lambda: client.get(f"/bread/{bread}").json()[0] == "succeeded", "it has ended")


@pytest.mark.asyncio
@pytest.mark.usefixtures("in_memory")
async def test_fastapi_background_task_submits_after_response():
    baked.set()
    loaves.clear()
    with TestClient(app) as client:
        assert client.post("/bread/later").status_code == 200
        await eventually(lambda: len(loaves) == 1, "it has run")


def test_missing_lifespan_error_suggests_fix():
    with raises(UsageError, "shop", "async with"):
        TestClient(app).post("/orders", json={"name": "order-7", "cents": 1250})  # The lifespan requires `with`.
