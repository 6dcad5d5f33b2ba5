"""Measure how fast an edge site drains its backlog to RabbitMQ through a simulated link.

    .venv/bin/python -m tests.services run -- .venv/bin/python bench/uplink.py [--tasks 100000] [--keys]

The center has no worker and no queue length limit, so only the site and the link determine the rate. Halfway through,
the site submits a high-priority task, which must overtake the backlog.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

from fogactors import Service
from fogactors.messaging import Session
from fogactors.testing import eventually
from fogactors.wire import fog_topology
from fogactors.wire.work import work_topology

sys.path.append(str(Path(__file__).parents[1]))
from tests.support.proxy import Link, TcpProxy

hub = Service(f"hub-{os.getpid()}")


@hub.task(name="save_reading")
async def save_reading(sensor: str, celsius: float) -> None: ...


async def drain(center: Session, broker: TcpProxy, args: argparse.Namespace) -> None:
    async def wait_for(count: int, suffix: str = "") -> float:
        with anyio.fail_after(600):
            while (await center.bus.inspect(f"work.{hub.name}{suffix}")).ready < count:  # noqa: ASYNC110
                await anyio.sleep(0.05)
        return time.monotonic()

    tasks = (save_reading.options(idempotency_key=str(n)) if args.keys else save_reading for n in range(args.tasks))
    await hub.submit_many(task.call("freezer", -18.5) for task in tasks)
    broker.refusing = False
    started, sent = await wait_for(1), broker.link.up.bytes
    halfway = await wait_for(args.tasks // 2)
    await save_reading.options(priority="high").submit("fire", 400)
    urgent_s = await wait_for(1, ".high") - halfway
    seconds, sent = await wait_for(args.tasks) - started, broker.link.up.bytes - sent
    print(f"{args.tasks} tasks in {seconds:.1f} s: {args.tasks / seconds:.0f}/s, {sent / args.tasks:.0f} bytes each")
    print(f"{8e-6 * sent / seconds / args.mbit:.0%} of the bandwidth; the high-priority task took {urgent_s:.2f} s")


async def main(args: argparse.Namespace, folder: Path) -> None:
    link, url = Link(args.round_trip_ms / 1000, args.mbit), os.environ["FOGACTORS_TEST_AMQP_URL"]
    async with (
        Session.open(url, "bench") as center,
        TcpProxy.to_url(url, link) as broker,
        TcpProxy.to_url(os.environ["FOGACTORS_TEST_REDIS_URL"], link) as store,
    ):
        await center.bus.declare(fog_topology() + work_topology(hub.name))
        broker.refusing = True
        os.environ.update(FOGACTORS_RUNTIME_DIR=str(folder / "run"), FOGACTORS_CONSOLE__PORT="0")
        env = os.environ | {"FOGACTORS_UPLINK__URL": broker.url, "FOGACTORS_UPLINK__STORE_URL": store.url}
        command = [sys.executable, "-m", "fogactors", "up", "--data", folder]
        async with await anyio.open_process(command, env=env, cwd=folder, stderr=subprocess.DEVNULL) as site:
            try:
                await eventually((folder / "up.json").exists, "the site", 60)
                hub.url = hub.store = json.loads((folder / "up.json").read_text())["url"]
                async with hub:
                    await drain(center, broker, args)
            finally:
                site.terminate()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--round-trip-ms", type=float, default=100)
    parser.add_argument("--mbit", type=float, default=10, help="the bandwidth of each direction, in Mbit/s")
    parser.add_argument("--tasks", type=int, default=100_000, help="the size of the backlog")
    parser.add_argument("--keys", action="store_true", help="give each task an idempotency key")
    with TemporaryDirectory() as directory:
        anyio.run(main, parser.parse_args(), Path(directory))
