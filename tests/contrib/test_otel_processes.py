"""One trace through several processes, on a real broker."""

from __future__ import annotations

import json
import os
import sys

import anyio
import pytest

from tests.support.fog import Fog

pytestmark = [pytest.mark.services, pytest.mark.also_up, pytest.mark.asyncio]

TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"

SHOP = """
import logging
import os

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

from fogactors import PermanentError, Service
from fogactors.contrib.otel import instrument

instrument()
exporter = ConsoleSpanExporter(out=open(f"{os.getpid()}.spans", "w"), formatter=lambda span: span.to_json(None) + "\\n")
provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(exporter))
trace.set_tracer_provider(provider)

shop = Service("traced")


@shop.task(name="order")
async def order() -> None:
    logging.warning("ordering")
    await render.submit()


@shop.task(name="render", process=True)
def render() -> None:
    with trace.get_tracer("shop").start_as_current_span("draw"):
        logging.warning("drawing")
    raise PermanentError("no ink")
"""

PROGRAM = f"""
from fogactors import traced
from shop import order, shop

with traced("00-{TRACE}-{SPAN}-01"):
    shop.blocking.submit(order).result(timeout=30)
"""


@pytest.mark.slow
async def test_program_worker_and_worker_subprocess_share_one_trace(fog: Fog):
    (fog.folder / "shop.py").write_text(SHOP)
    worker = fog.start("worker", "shop:shop")
    await worker.line(" is up ")
    with anyio.fail_after(60):
        environment = {**os.environ, **fog.services.environment()}
        await anyio.run_process([sys.executable, "-c", PROGRAM], cwd=fog.folder, env=environment, stderr=None)
    for text in ("ordering", "drawing", "MessageDeadLettered"):
        assert json.loads(await worker.line(text))["trace_id"] == TRACE
    assert (await worker.stop()).code == 0  # each process exports its remaining spans on exit

    spans = [json.loads(line) for file in fog.folder.glob("*.spans") for line in file.read_text().splitlines()]
    names = {f"0x{SPAN}": "request"} | {span["context"]["span_id"]: span["name"] for span in spans}
    assert {span["context"]["trace_id"] for span in spans} == {f"0x{TRACE}"}
    assert {span["name"]: names[span["parent_id"]] for span in spans} == {
        "send order": "request",
        "process order": "send order",
        "send render": "process order",
        "process render": "send render",
        "draw": "process render",
    }
