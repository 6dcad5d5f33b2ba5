"""Measure how many bytes an edge site writes to its disk, for each small task and while it is idle.

    .venv/bin/python bench/wear.py [--tasks 300] [--interval-s 0.2] [--idle-s 660]

The figures come from /proc, so this requires Linux. The directory must be on a disk, not on a tmpfs.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio
import psutil

from fogactors import Service
from fogactors.testing import eventually

SETTLE_S = 70
"""The time in seconds until the site is idle. Store maintenance can run up to a minute after the last task."""

hub = Service("hub")
site = Service("site")


@hub.task(name="forwarded")
async def forwarded(sensor: str, celsius: float) -> None: ...


@site.task(name="local")
async def local(sensor: str, celsius: float) -> None: ...


@asynccontextmanager
async def up(service: Service, folder: Path, *options: str) -> AsyncGenerator[tuple[psutil.Process, str]]:
    """Run a service with `fogactors up`, and yield the process and its URL."""
    data = folder / service.name
    here = Path(__file__).parent
    command = [sys.executable, "-m", "fogactors", "up", f"wear:{service.name}", "--data", data, *options]
    async with await anyio.open_process(command, cwd=here, stderr=subprocess.DEVNULL) as process:
        try:
            await eventually((data / "up.json").exists, "fogactors up", 60)
            yield psutil.Process(process.pid), json.loads((data / "up.json").read_text())["url"]
        finally:
            process.terminate()


async def main(args: argparse.Namespace, folder: Path) -> None:
    def written() -> int:
        return sum(member.io_counters().write_bytes for member in (process, *process.children(recursive=True)))

    os.environ.update(FOGACTORS_RUNTIME_DIR=str(folder / "run"), FOGACTORS_CONSOLE__PORT="0")
    async with AsyncExitStack() as stack:
        _, center = await stack.enter_async_context(up(hub, folder))
        add = [sys.executable, "-m", "fogactors", "site", "add", "north", "--submits", "hub", "--runs", "site"]
        token = (await anyio.run_process(add, env=os.environ | {"FOGACTORS_URL": center})).stdout.decode().strip()
        process, url = await stack.enter_async_context(up(site, folder, "--join", token))
        hub.url = hub.store = url
        site.url = site.store = url
        async with hub, site:
            for task in (forwarded, local):
                await (await task.submit("freezer", -18.5)).result(timeout=60)
                before = written()
                for _ in range(args.tasks):
                    await task.submit("freezer", -18.5)
                    await anyio.sleep(args.interval_s)
                print(f"{task.name} task: {(written() - before) / args.tasks / 1000:.1f} kB", flush=True)
        if args.idle_s:
            await anyio.sleep(SETTLE_S)
            before = written()
            await anyio.sleep(args.idle_s)
            print(f"idle: {(written() - before) / args.idle_s * 3600 / 1e6:.2f} MB an hour")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=300, help="the number of tasks of each kind")
    parser.add_argument("--interval-s", type=float, default=0.2, help="the time between tasks")
    parser.add_argument("--idle-s", type=float, default=660, help="the duration of the idle measurement")
    parser.add_argument("--directory", type=Path, default=Path("/var/tmp"), help="the data location")  # noqa: S108
    arguments = parser.parse_args()
    with TemporaryDirectory(dir=arguments.directory) as directory:
        anyio.run(main, arguments, Path(directory))
