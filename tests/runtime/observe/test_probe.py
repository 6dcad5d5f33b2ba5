"""Test `/livez` and `/readyz` from an external client, on a real event loop."""

import json
import threading
import time
import urllib.error
import urllib.request

import anyio
import anyio.to_thread
import pytest

from fogactors.errors import ConfigError
from fogactors.roles.health import Health
from fogactors.runtime.observe.probe import ProbeServer, probing
from fogactors.testing.kit import eventually
from tests.support.errors import raises

pytestmark = pytest.mark.asyncio


class Probed:
    def __init__(self, **health):
        self.health = Health(**health)

    def __enter__(self):
        self.server = ProbeServer("127.0.0.1", 0, self.health)
        return self

    def __exit__(self, *error):
        self.server.close()

    def get(self, path):
        """Send a request from the calling thread, and return the status and body."""
        host, port = self.server.address
        try:
            with urllib.request.urlopen(f"http://{host}:{port}{path}", timeout=5) as answer:
                return answer.status, json.loads(answer.read())
        except urllib.error.HTTPError as error:
            with error:
                body = error.read()
            return error.code, json.loads(body) if error.code != 404 else None

    async def ask(self, path):
        return await anyio.to_thread.run_sync(self.get, path)

    async def until(self, path, status, **facts):
        with anyio.fail_after(5):
            while True:
                found, answer = await self.ask(path)
                if found == status and facts.items() <= answer["facts"].items():
                    return answer["facts"]
                await anyio.sleep(0.01)  # there is no event to wait for


async def test_process_is_live_immediately_and_ready_after_startup():
    with Probed() as probed:
        assert await probed.ask("/livez") == (200, {"ok": True, "facts": {"loop": "ok"}})
        starting = {"loop": "ok", "program": "starting"}
        assert await probed.ask("/readyz") == (503, {"ok": False, "facts": starting})
        probed.health.program = "ok"
        assert (await probed.ask("/readyz"))[0] == 200
        assert (await probed.ask("/nonsense"))[0] == 404


async def test_startup_probe_waits_for_startup_but_ignores_later_outages():
    with Probed() as probed:
        assert await probed.ask("/startupz") == (503, {"ok": False, "facts": {"loop": "ok", "program": "starting"}})
        probed.health.program = "ok"
        probed.health.ready("broker", lambda: "not connected")
        await probed.until("/readyz", 503, broker="not connected")
        assert (await probed.ask("/startupz"))[0] == 200


async def test_role_can_add_and_clear_readiness_checks():
    with Probed() as probed:
        probed.health.program = "ok"
        probed.health.ready("broker", lambda: "not connected")
        assert (await probed.until("/readyz", 503, broker="not connected"))["broker"] == "not connected"
        assert (await probed.ask("/livez"))[0] == 200  # restarting this process would not fix the broker
        probed.health.ready("broker", lambda: None)
        await probed.until("/readyz", 200)


async def test_check_that_raises_fails_without_hiding_other_checks():
    with Probed() as probed:
        probed.health.program = "ok"
        probed.health.ready("a", lambda: {}["missing"])
        probed.health.ready("b", lambda: None)
        facts = await probed.until("/readyz", 503, b="ok")
        assert (facts["a"], facts["b"]) == ("KeyError: 'missing'", "ok")


@pytest.mark.system
async def test_blocked_loop_is_reported_only_after_threshold():
    with Probed(dead_s=1.0) as probed:
        seen = {}

        def watch():
            began = time.monotonic()
            while time.monotonic() - began < 4.0:
                status, body = probed.get("/livez")
                seen.setdefault(status, (time.monotonic() - began, body["facts"]["loop"]))
                time.sleep(0.05)

        watcher = threading.Thread(target=watch)
        watcher.start()
        time.sleep(3.0)  # noqa: ASYNC251 - blocks the loop on purpose
        await anyio.to_thread.run_sync(watcher.join)
        assert seen[200][0] < 1
        assert 0.4 < seen[503][0] < 2.5
        assert seen[503][1] != "ok"
        await probed.until("/livez", 200)


async def test_silent_client_does_not_block_other_clients():
    with Probed() as probed:
        async with await anyio.connect_tcp(*probed.server.address):
            with anyio.fail_after(10):
                assert (await probed.ask("/livez"))[0] == 200


async def test_port_in_use_raises_one_line_error():
    with (
        Probed() as probed,
        raises(ConfigError, "[probe]", "127.0.0.1"),
        probing(*probed.server.address),
    ):
        pass


async def test_shutdown_releases_thread_and_port():
    with Probed() as probed:
        address = probed.server.address
    with pytest.raises(OSError, match="connect"):
        await anyio.connect_tcp(*address)
    await eventually(lambda: not any(t.name == "fogactors probe" for t in threading.enumerate()), "the thread ends")


async def test_port_0_disables_probe_server():
    with probing("127.0.0.1", 0):
        assert not any(thread.name == "fogactors probe" for thread in threading.enumerate())
