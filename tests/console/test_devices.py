"""Test that the console shows devices and batch sizes."""

import pytest

from tests.console.support import Visitor, start_console

pytestmark = [pytest.mark.services, pytest.mark.asyncio, pytest.mark.slow]

LAB = """
from fogactors import Service

lab = Service("lab")

@lab.task(needs={"gpu": 1}, batch=8)
async def embed(texts: list[str]) -> None: ...
"""


async def test_pages_show_devices_and_mean_batch_size(fog):
    (fog.folder / "lab.py").write_text(LAB)
    worker = fog.start("worker", "lab:lab", "--provides", "gpu=0,1", NODE__NAME="box", HEARTBEAT__INTERVAL_S="0.5")
    await worker.line(" is up ")
    assert (await fog.run("submit", "embed", "texts=a", "--service", "lab:lab")).code == 0
    async with Visitor(await start_console(fog)) as operator:
        await operator.sign_in()
        await operator.sees("/workers", "gpu 0/2")
        await operator.sees("/workers", "Mean size lab.embed 1 1.0")
        await operator.sees("/node?name=box", "gpu 1 0% reserved")
