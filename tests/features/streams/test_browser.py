"""A browser that reads a stream through FastAPI, with real servers and workers."""

import shutil
import sys

import pytest

from tests.features.streams import chat_app
from tests.features.streams.chat_app import STALL_AT, TOKENS
from tests.support.page import free_port
lazy from tests.console.support import browsing

pytestmark = [pytest.mark.asyncio, pytest.mark.services, pytest.mark.slow, pytest.mark.part("console")]

WORKER = ("worker", "chat_app:chat", "--processes", "1")


async def test_browser_receives_every_token_across_reconnect_and_restart(fog):
    shutil.copy(chat_app.__file__, fog.folder)
    port = free_port()
    worker = fog.start(*WORKER)
    web = fog.start("chat_app:app", "--port", str(port), program=(sys.executable, "-m", "uvicorn"))
    await worker.line(" is up ")
    await web.line("Uvicorn running")

    async with browsing(f"http://127.0.0.1:{port}") as page:
        task_id = await (await page.request.post("/answers")).json()
        await page.goto(f"/#{task_id}")
        await page.wait_for_function(f"received.length >= {STALL_AT}")
        worker.kill9()
        fog.start(*WORKER)
        await page.wait_for_function("window.hasEnded", timeout=60_000)

        tokens = [f"token {number}" for number in range(TOKENS)]
        assert await page.evaluate("received") == [*tokens[:STALL_AT], "restart", *tokens]
        assert await page.evaluate("connections") == 2
