"""Test a vendor's quota that six tenants share, with a mock API, real servers and default workers."""

# ruff: noqa: T201 - measurements

import threading
import time
from collections import Counter
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from tests.service.test_processes import Application, dead_letters, fog
from tests.support.fog import Fog
from tests.support.polling import eventually

__all__ = ["fog"]

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

RATE = 5
BURST = 2
BACKLOGS = {"ann": 2000, "bob": 500, "cy": 200, "di": 100, "ed": 60, "flo": 3}
WEIGHTS = {"ann": 1, "bob": 1, "cy": 3, "di": 2, "ed": 1}
REQUESTS = 240

TASKS = """

import urllib.request


@service.task(rate="5/s", fair="tenant", name="call")
def call(tenant: str, port: int) -> None:
    urllib.request.urlopen(f"http://127.0.0.1:{port}/{tenant}", timeout=10).close()
"""


class Api(HTTPServer):
    """A token bucket that allows `RATE` requests per second, and `BURST` at once."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.requests, self.rejected, self._tokens = [], 0, BURST

    def allows(self, tenant):
        now = time.monotonic()
        if self.requests:
            self._tokens = min(BURST, self._tokens + (now - self.requests[-1][0]) * RATE)
        self.requests.append((now, tenant))
        is_allowed = self._tokens >= 1
        self._tokens -= is_allowed
        self.rejected += not is_allowed
        return is_allowed


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response_only(200 if self.server.allows(self.path.removeprefix("/")) else 429)
        self.end_headers()


@pytest.fixture
def api():
    """Serve the API in a thread. In the test's event loop, the submissions would delay its timestamps."""
    with Api() as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.mark.timeout(300)
async def test_tenants_share_a_quota_by_weight_while_a_worker_is_killed(fog: Fog, api: Api):
    app = Application(fog, TASKS)
    code = app.load()
    workers = [fog.start("worker", f"{app.module}:service") for _ in range(2)]
    for worker in workers:
        await worker.line(" is up ")

    async with code.service as service:
        port = api.server_port
        for tenant, weight in WEIGHTS.items():
            await service.limits.set(code.call, key=tenant, weight=weight)
        await service.submit_many(code.call.call(name, port) for name, count in BACKLOGS.items() for _ in range(count))
        await eventually(lambda: sum(tenant == "flo" for _, tenant in api.requests) == 3, "the small tenant", 60)
        first = len(api.requests)
        await eventually(lambda: len(api.requests) > first + REQUESTS / 2, "half of the requests", 120)
        workers[0].kill9()
        await eventually(lambda: len(api.requests) >= first + REQUESTS, "all requests", 120)

    times, tenants = zip(*api.requests[first : first + REQUESTS], strict=True)
    print(f"{(REQUESTS - 1) / (times[-1] - times[0]):.2f} requests per second: {Counter(tenants)}")
    assert (api.rejected, await dead_letters(fog.services)) == (0, 0)
    shares = {tenant: REQUESTS * weight / sum(WEIGHTS.values()) for tenant, weight in WEIGHTS.items()}
    assert Counter(tenants) == pytest.approx(shares, rel=0.1)
