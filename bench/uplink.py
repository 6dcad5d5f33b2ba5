"""Measure an edge site's uplink to RabbitMQ through a simulated link.

    .venv/bin/python -m tests.services run -- .venv/bin/python bench/uplink.py [drain | alarm | flap | idle]

The center has a gateway but no worker, so only the site, the link and the gateway determine the results.

drain  The rate at which a backlog arrives, and the delay of a high-priority task that is submitted halfway through
alarm  The delay of high-priority tasks during the upload of a 20 MB file
flap   The traffic for a 5 MB file if the link is up for 25 seconds and then down for 6
idle   The traffic of a site that has nothing to send, including estimated TCP and IP headers
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from fogactors import File, Service
from fogactors.core.scopes import background
from fogactors.features.messaging import Session
from fogactors.testing import eventually
from fogactors.wire.work import work_topology

sys.path.append(str(Path(__file__).parents[1]))
from tests.support.proxy import Link, TcpProxy

FOGACTORS = (sys.executable, "-m", "fogactors")
MBIT = {"drain": 10, "alarm": 0.256, "flap": 0.256, "idle": 10}

hub = Service(f"hub-{os.getpid()}")


@hub.task(name="save_reading")
async def save_reading(sensor: str, celsius: float) -> None: ...


@hub.task(name="archive")
async def archive(video: File) -> None: ...


async def wait_for(center: Session, count: int, suffix: str = "") -> float:
    with anyio.fail_after(1200):
        while (await center.bus.inspect(f"work.{hub.name}{suffix}")).ready < count:  # noqa: ASYNC110
            await anyio.sleep(0.05)
    return time.monotonic()


async def drain(center: Session, proxy: TcpProxy, args: argparse.Namespace) -> None:
    await hub.submit_many(save_reading.call("freezer", -18.5) for _ in range(args.tasks))
    proxy.refusing = False
    started = await wait_for(center, 1)
    sent = proxy.link.up.bytes
    halfway = await wait_for(center, args.tasks // 2)
    await save_reading.options(priority="high").submit("fire", 400)
    urgent_s = await wait_for(center, 1, ".high") - halfway
    seconds = await wait_for(center, args.tasks) - started
    sent = proxy.link.up.bytes - sent
    print(f"{args.tasks} tasks in {seconds:.1f} s: {args.tasks / seconds:.0f}/s, {sent / args.tasks:.0f} bytes each")
    print(f"{8e-6 * sent / seconds / args.mbit:.0%} of the bandwidth; the high-priority task took {urgent_s:.2f} s")


async def alarm(center: Session, proxy: TcpProxy, args: argparse.Namespace) -> None:
    await archive.submit(File.from_bytes(os.urandom(20_000_000), "door.mp4"))
    proxy.refusing = False
    delays = []
    await eventually(lambda: proxy.link.up.bytes > 100_000, "the upload", 60)
    for count in range(1, 21):
        await anyio.sleep(1.5)
        started = time.monotonic()
        await save_reading.options(priority="high").submit("fire", 400)
        delays.append(await wait_for(center, count, ".high") - started)
    print(f"20 alarms during the upload: median {sorted(delays)[10]:.2f} s, maximum {max(delays):.2f} s")


async def flap(center: Session, proxy: TcpProxy, args: argparse.Namespace) -> None:
    async def interrupt() -> None:
        while True:
            proxy.refusing = False
            await anyio.sleep(25)
            proxy.refusing = True
            proxy.cut()
            await anyio.sleep(6)

    size = 5_000_000
    await archive.submit(File.from_bytes(os.urandom(size), "door.mp4"))
    async with background(interrupt):
        started = time.monotonic()
        seconds = await wait_for(center, 1) - started
    up = proxy.link.up.bytes
    down = proxy.link.down.bytes
    print(f"5 MB in {seconds:.0f} s: {up / size - 1:.1%} extra bytes sent, {(up + down) / size - 1:.1%} with replies")


async def idle(center: Session, proxy: TcpProxy, args: argparse.Namespace) -> None:
    proxy.refusing = False
    await anyio.sleep(20)
    before = proxy.link.wire_bytes
    await anyio.sleep(args.idle_s)
    print(f"idle: {(proxy.link.wire_bytes - before) / args.idle_s:.0f} bytes per second")


@asynccontextmanager
async def running(*command: str | Path, env: dict[str, str]) -> AsyncGenerator[None]:
    async with await anyio.open_process([*FOGACTORS, *command], env=env, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


async def main(args: argparse.Namespace, folder: Path) -> None:
    args.mbit = args.mbit or MBIT[args.scenario]
    url = os.environ["FOGACTORS_TEST_AMQP_URL"]
    os.chdir(folder)
    os.environ.update(FOGACTORS_RUNTIME_DIR=str(folder / "run"), FOGACTORS_CONSOLE__PORT="0")
    servers = {"BUS__URL": "AMQP_URL", "BUS__MANAGEMENT_URL": "MANAGEMENT_URL", "STORE__URL": "REDIS_URL"}
    env = os.environ | {f"FOGACTORS_{key}": os.environ[f"FOGACTORS_TEST_{name}"] for key, name in servers.items()}
    env["FOGACTORS_CACHE_DIR"] = str(folder / "cache")
    await anyio.run_process([*FOGACTORS, "topology", "apply"], env=env)
    async with (
        Session.open(url, "bench") as center,
        TcpProxy.to_url(url, Link(args.round_trip_ms / 1000, args.mbit)) as proxy,
        running("run", "dlq-reaper", env=env),
    ):
        await center.bus.declare(work_topology(hub.name))
        proxy.refusing = True
        name = f"site-{os.getpid()}"
        add = [*FOGACTORS, "site", "add", name, "--submits", hub.name, "--address", f"127.0.0.1:{proxy.port}"]
        add += ["--max-rate", "1000000", "--max-upload-mb", "10000"]  # Measure the uplink, not the quota.
        token = (await anyio.run_process(add, env=env)).stdout.decode().strip()
        try:
            async with running("up", "--data", folder, "--join", token, env=dict(os.environ)):
                await eventually((folder / "up.json").exists, "the site", 60)
                hub.url = hub.store = json.loads((folder / "up.json").read_text())["url"]
                async with hub:
                    await globals()[args.scenario](center, proxy, args)
        finally:
            await anyio.run_process([*FOGACTORS, "site", "remove", name], env=env)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("scenario", nargs="?", choices=MBIT, default="drain")
    parser.add_argument("--round-trip-ms", type=float, default=100)
    parser.add_argument("--mbit", type=float, help="the bandwidth of each direction, in Mbit/s")
    parser.add_argument("--tasks", type=int, default=100_000, help="the size of the backlog")
    parser.add_argument("--idle-s", type=float, default=300)
    with TemporaryDirectory() as directory:
        anyio.run(main, parser.parse_args(), Path(directory))
