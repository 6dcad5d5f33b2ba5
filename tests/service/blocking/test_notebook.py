"""The blocking API in a Jupyter kernel, which runs every cell in an event loop."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.system

CLIENT = """
import sys
from jupyter_client.manager import run_kernel

with run_kernel() as kernel:
    for cell in sys.argv[1:]:
        reply = kernel.execute_interactive(cell, timeout=60, output_hook=lambda _: None)["content"]
        print(reply.get("ename", "ok"))
"""
SERVICE = """
from fogactors import Service

shop = Service("notebook", url="memory://")

@shop.task
def double(number: int) -> int:
    return 2 * number
"""
CELLS = {
    SERVICE: "ok",
    "handle = shop.blocking.submit(double, 21)": "ok",
    "assert handle.result(30) == 42": "ok",
    "assert await (await double.submit(1)).result(30) == 2": "ok",
    "shop.blocking.disconnect()": "ok",
    "with shop.testing(): assert shop.blocking.submit(double, 2).result(30) == 4": "ok",
    "async with shop: shop.blocking.submit(double, 1)": "UsageError",
}


def test_cell_may_block_unless_its_loop_runs_the_tasks(tmp_path, monkeypatch):
    for variable in ("IPYTHONDIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(variable, str(tmp_path))
    command = [sys.executable, "-c", CLIENT, *CELLS]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=300, check=False)
    assert done.stdout.split() == list(CELLS.values()), done.stderr
