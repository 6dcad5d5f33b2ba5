"""Test steps on workers in separate processes."""

import pytest

from tests.service.test_processes import Application, fog
from tests.support.fog import Fog
from tests.support.polling import eventually

__all__ = ["fog"]

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.also_up]

TASK = """

import os
from pathlib import Path

import anyio

from fogactors import Context


@service.task
async def relay(ctx: Context = Context()) -> list[int]:
    first = await ctx.step("first", os.getpid)
    if first == os.getpid():
        Path("halfway").touch()
        await anyio.sleep_forever()
    return [first, await ctx.step("second", os.getpid)]
"""


async def test_task_resumes_after_completed_steps_when_worker_is_killed(fog: Fog):
    app = Application(fog, TASK)
    code, first = app.load(), await app.worker()
    async with code.service:
        handle = await code.relay.submit()
        await eventually((fog.folder / "halfway").exists, "the first step")
        first.kill9()
        second = await app.worker()
        before, after = await handle.result(timeout=30)
        assert (before in first.pids, after in second.pids) == (True, True)
