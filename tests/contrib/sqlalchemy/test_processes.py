"""Test the outbox with real databases, servers, workers and clients."""

import os
import signal
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import anyio
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from fogactors import Service, TaskFailed
from fogactors.contrib.sqlalchemy import AsyncOutbox
from tests.support.deployment import Deployment
from tests.support.errors import Mentions, raises
from tests.support.fog import Fog, Services
from tests.support.polling import TIMEOUT_S, eventually
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.services, pytest.mark.asyncio]
WAIT_S = 180


@pytest.fixture
def app(request: pytest.FixtureRequest, fog: Fog, monkeypatch: pytest.MonkeyPatch) -> Iterator[Deployment]:
    url = f"sqlite:///{fog.folder}/orders.db?timeout=60"
    if getattr(request, "param", "") == "postgresql":
        url = "postgresql+psycopg:///postgres"
        for name, value in request.getfixturevalue("postgresql").variables().items():
            monkeypatch.setenv(name, value)
    monkeypatch.setenv("ORDERS_DATABASE", url)
    app = Deployment(fog, Path(__file__).with_name("orders.py"), monkeypatch)
    app.code.metadata.create_all(app.code.engine)
    yield app
    app.code.engine.dispose()


def select(app: Deployment, query: str) -> list[Any]:
    with app.code.engine.connect() as connection:
        return list(connection.execute(sa.text(query)))


async def run_client(app: Deployment, services: Services, mode: str, numbers: range) -> None:
    command = [sys.executable, f"{app.name}.py", mode, str(numbers.start), str(numbers.stop)]
    done = await anyio.run_process(command, cwd=app.fog.folder, env=os.environ | services.environment(), check=False)
    assert done.returncode == -signal.SIGKILL, done.stderr.decode()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("app", "count"),
    [
        ("postgresql", 500),
        pytest.param("postgresql", 2000, marks=pytest.mark.slow),
        pytest.param("sqlite", 2000, marks=pytest.mark.slow),
    ],
    indirect=["app"],
)
async def test_each_committed_task_has_one_outcome(app: Deployment, count: int):
    share = count // 5
    shares = [range(start, start + share) for start in range(0, count, share)]
    async with TcpProxy.to_url(app.fog.services.amqp_url) as broker:
        services = replace(app.fog.services, amqp_url=broker.url)
        await app.workers(2, services=services, EXECUTOR__PROCESSES="1")
        async with anyio.create_task_group() as clients:
            clients.start_soon(run_client, app, services, "async", shares[0])
            await eventually((app.fog.folder / "runs").exists, "the first run", WAIT_S)
            broker.refusing = True
            broker.cut()
            await run_client(app, services, "sync", shares[1])  # This client starts and exits during the outage.
            assert len(select(app, "SELECT id FROM fogactors_outbox")) > share / 2
            broker.refusing = False
            for mode, numbers in zip(("sync", "async", "sync"), shares[2:], strict=True):
                clients.start_soon(run_client, app, services, mode, numbers)

        orders = select(app, "SELECT name, task_id FROM orders")
        async with app.service:
            results = await app.service.results([app.service.handle(order.task_id) for order in orders], WAIT_S)
        await eventually(lambda: not select(app, "SELECT id FROM fogactors_outbox"), "an empty outbox", WAIT_S)

    committed = [number for number in range(count) if number % 5]
    expected = {str(number) for number in committed} | {f"{number}-nested" for number in committed if number % 6 == 0}
    assert results == [order.name for order in orders]
    assert set(results) == expected
    assert set((app.fog.folder / "runs").read_text().split()) == expected


@pytest.mark.slow
@pytest.mark.parametrize("app", ["postgresql"], indirect=True)
@pytest.mark.parametrize("dialect", ["postgresql", "mysql", "mariadb"])
async def test_only_the_application_uses_serializable_transactions(app: Deployment, dialect: str):
    """PostgreSQL stands in for MySQL, where a stricter level deadlocks the application's inserts."""
    service = Service("strict")
    engine = create_async_engine(app.code.URL, isolation_level="SERIALIZABLE", pool_size=1, max_overflow=0)
    engine.dialect.name = dialect
    outbox = AsyncOutbox(service, engine, app.code.metadata)

    @service.task
    async def isolation_level() -> str:
        async with engine.connect() as connection:
            return await connection.get_isolation_level()

    condition = "attempts = 0 OR current_setting('transaction_isolation') = 'read committed'"
    try:
        async with engine.begin() as connection:
            await connection.execute(sa.text(f"ALTER TABLE fogactors_outbox ADD CHECK ({condition})"))
            handle = await outbox.submit(connection, isolation_level.call())
        async with service.testing():
            assert await handle.result(TIMEOUT_S) == "SERIALIZABLE"
    finally:
        await engine.dispose()


async def test_payloads_from_a_child_process_reach_another_machine(app: Deployment, monkeypatch: pytest.MonkeyPatch):
    async def start(node: str):
        monkeypatch.setenv("XDG_CACHE_HOME", str(app.fog.folder / node))
        [worker] = await app.workers(1, NODE__NAME=node, EXECUTOR__PROCESSES="1")
        return worker

    monkeypatch.setenv("ORDERS_SWEEPER", "receiver")
    sender = await start("sender")
    async with app.service:
        ids = await (await app.code.submit_payloads.submit(1_000_000)).result(WAIT_S)
        assert (await sender.stop()).code == 0
        assert len(select(app, "SELECT id FROM fogactors_outbox")) == 2
        receiver = await start("receiver")
        assert [await app.service.handle(each).result(WAIT_S) for each in ids] == [3_000_000] * 2
    assert (await receiver.stop()).code == 0


CAMERA = """
import sqlalchemy as sa
from fogactors import Service
from fogactors.contrib.sqlalchemy import Outbox
import {module}

camera = Service("{module}-camera")
camera.task(name="idle")(lambda: None)
unreachable = Service("{module}-unreachable")
Outbox(unreachable, sa.create_engine("sqlite:///missing/orders.db"), sa.MetaData())
"""


async def test_worker_of_another_service_sweeps_the_outbox(app: Deployment):
    (app.fog.folder / "camera.py").write_text(CAMERA.format(module=app.name))
    with app.code.engine.begin() as connection:  # Only a sweep publishes the row of a `Connection`.
        app.code.outbox.submit(connection, app.code.ship.call("order"))
    worker = app.fog.start("worker", "camera:camera", "--processes", "1")
    await eventually(lambda: not select(app, "SELECT id FROM fogactors_outbox"), "the sweep", WAIT_S)
    done = await worker.stop()
    assert done.code == 0
    assert "unreachable" not in done.err


async def test_offloadable_task_cannot_use_an_outbox(app: Deployment):
    await app.workers(1, EXECUTOR__PROCESSES="1")
    async with app.service:
        for task in (app.code.offloadable, app.code.offloadable_in_process):
            with raises(TaskFailed, "offload=True", "outbox"):
                await (await task.submit()).result(WAIT_S)


@pytest.mark.slow
async def test_worker_with_a_process_per_core_reports_a_stalled_outbox(app: Deployment):
    async def is_reported() -> bool:
        return f"outbox of service {app.name} is not draining" in (await app.fog.run("status", "--json")).out

    with app.code.engine.begin() as connection:
        row = {"id": "1", "service": app.name, "task_id": "", "body": b"damaged", "created": 0}
        connection.execute(app.code.outbox.table.insert(), row)
    worker = app.fog.start("worker", app.target, "--cpu", "2")
    assert await worker.line("worker processes", WAIT_S) == Mentions("processes: 2")
    await eventually(is_reported, "the problem", WAIT_S)
    assert (await worker.stop()).code == 0
