"""Background jobs in `fogactors worker` and `fogactors up`."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.fog import Fog, Services
from tests.support.proxy import TcpProxy

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

SERVICE = """
import asyncio
import sys
from contextlib import suppress
from pathlib import Path

from fogactors import Service
from fogactors.errors import BusError

site = Service("site")
"""
LABELED = """
for label in ("camera", "gate-1", "gpu"):

    async def watch(label=label):
        try:
            await site.publish("camera.started")
            print("started on", label, file=sys.stderr)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0)
            print(label)

    watch.__qualname__ = label
    site.background(watch, on=label)
"""
SUBMITTING = """
@site.task
async def report(is_cut: bool):
    print("after" if is_cut else "before", "the cut", file=sys.stderr)

@site.background
async def watch():
    print("started")
    while True:
        with suppress(BusError):
            await report.submit(Path("cut").exists())
        await asyncio.sleep(0.1)
"""


@pytest.mark.parametrize("name", ["worker", "up"])
async def test_service_without_tasks_runs_jobs_that_match_the_node(fog: Fog, name: str):
    (fog.folder / "app.py").write_text(SERVICE + LABELED)
    options, services = (["--memory"], Services("", "")) if name == "up" else ([], None)
    process = fog.start(name, "app:site", "--label", "camera", *options, services=services, NODE__NAME="gate-1")
    await process.line("started on camera")
    await process.line("started on gate-1")
    done = await process.stop()
    assert (done.code, sorted(done.out.split())) == (0, ["camera", "gate-1"]), process


async def test_job_keeps_running_across_a_broker_reconnect(fog: Fog):
    (fog.folder / "app.py").write_text(SERVICE + SUBMITTING)
    async with TcpProxy.to_url(fog.services.amqp_url) as proxy:
        worker = fog.start("worker", "app:site", services=replace(fog.services, amqp_url=proxy.url))
        await worker.line("before the cut")
        assert proxy.cut()
        (fog.folder / "cut").touch()
        await worker.line("after the cut")
        done = await worker.stop()
    assert (done.code, done.out) == (0, "started\n"), worker
