"""The number of broker connections that a worker process uses."""

from __future__ import annotations

from pathlib import Path

import anyio.to_thread
import pytest

from fogactors.embedded.store.server import serve
from fogactors.runtime.config.settings import Settings
from fogactors.runtime.embedded import embedded_servers
from tests.cli.test_cli import start, wait_line
from tests.support.polling import eventually

pytestmark = pytest.mark.system

SHOP = """
import multiprocessing
from pathlib import Path

from fogactors import Service

shop, mail = Service("shop"), Service("mail")


@shop.on("order.paid")
async def on_paid(event) -> None: ...


@shop.rpc
async def price() -> int:
    return 1


@mail.task
async def send() -> None: ...


@shop.task
async def checkout() -> None:
    await send.submit()
    await shop.publish("order.paid")
    await price.call()


@shop.task
def order() -> None:
    child = multiprocessing.get_context("fork").Process(target=mail.blocking.submit, args=(send,))
    child.start()  # The child cannot use the worker's event loop, so it connects separately until it exits.
    child.join()
    assert child.exitcode == 0
    mail.blocking.submit(send)
    shop.blocking.submit(checkout).result(timeout=20)
    Path("done").touch()
"""


@pytest.mark.asyncio
async def test_worker_process_uses_two_broker_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    (tmp_path / "shop.py").write_text(SHOP)
    monkeypatch.chdir(tmp_path)
    async with embedded_servers(Settings()) as (broker, keyspace), serve(broker, keyspace, password="x") as (_, port):
        monkeypatch.setenv("FOGACTORS_URL", f"amqp://up:x@127.0.0.1:{port}")
        monkeypatch.setenv("FOGACTORS_NODE__NAME", "edge")
        worker = start("worker", "shop:shop", "--processes", "1")
        client = start("submit", "--service", "shop:shop", "order", "--no-wait")
        try:
            await anyio.to_thread.run_sync(wait_line, worker, "worker-shop is up")
            await eventually(lambda: client.poll() == 0 and (tmp_path / "done").exists(), "the tasks finish", 30)
            names = sorted(each.name for each in broker._connections)
            assert names == ["edge/tier-executor-shop (consume)", "edge/tier-executor-shop (publish)"]
        finally:
            for process in (worker, client):
                process.kill()
                process.communicate()
