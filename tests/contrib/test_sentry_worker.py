"""A worker reports to Sentry over HTTP, with the setup in a module that its tasks do not import."""

from __future__ import annotations

import gzip
import os
import sys
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import anyio
import pytest
from sentry_sdk.envelope import Envelope

from tests.support.fog import Fog

pytestmark = [pytest.mark.services, pytest.mark.also_up, pytest.mark.asyncio]

JOBS = """
import logging

from fogactors import Service

shop = Service("reported")


@shop.task(name="in_thread")
def in_thread() -> None:
    raise ValueError("card declined")


@shop.task(name="in_process", process=True)
def in_process() -> None:
    logging.info("printing")
    raise KeyError("no ink")
"""

ENTRY = """
import logging

import sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration

from fogactors.contrib.sentry import FogactorsIntegration
from jobs import shop

logging.basicConfig(filename="app.log", level="INFO")
sentry_sdk.init(
    "http://key@127.0.0.1:{port}/1",
    integrations=[FogactorsIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    auto_enabling_integrations=False,
    http_proxy="",
    shutdown_timeout=10,
    _experiments={{"transport_compression_algo": "gzip"}},
)
"""

PROGRAM = """
from jobs import in_process, in_thread, shop

for task in (in_process, in_thread):
    shop.blocking.submit(task).outcome(timeout=30)
"""


class Sentry(BaseHTTPRequestHandler):
    events: list[dict] = []  # noqa: RUF012

    def do_POST(self) -> None:
        envelope = Envelope.deserialize(gzip.decompress(self.rfile.read(int(self.headers["Content-Length"]))))
        self.events.extend(filter(None, [envelope.get_event()]))
        self.send_response(200)
        self.end_headers()


@pytest.fixture
def port() -> Iterator[int]:
    Sentry.events.clear()
    with ThreadingHTTPServer(("127.0.0.1", 0), Sentry) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.mark.slow
async def test_worker_and_child_process_use_the_setup_of_the_entry_module(fog: Fog, port: int):
    (fog.folder / "jobs.py").write_text(JOBS)
    (fog.folder / "entry.py").write_text(ENTRY.format(port=port))
    worker = fog.start("worker", "entry:shop")
    await worker.line(" is up ")
    with anyio.fail_after(60):
        environment = {**os.environ, **fog.services.environment()}
        await anyio.run_process([sys.executable, "-c", PROGRAM], cwd=fog.folder, env=environment, stderr=None)
    assert (await worker.stop()).code == 0

    errors = [event["exception"]["values"][-1] for event in Sentry.events]
    assert [(error["type"], error["stacktrace"]["frames"][-1]["function"]) for error in errors] == [
        ("KeyError", "in_process"),
        ("ValueError", "in_thread"),
    ]
    log = (fog.folder / "app.log").read_text()
    assert "printing" in log
    assert 'raise KeyError("no ink")' in log
