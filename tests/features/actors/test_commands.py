"""The commands that run a service's durable actors."""

from uuid import uuid4

import pytest

from tests.support.errors import Mentions

pytestmark = [pytest.mark.services, pytest.mark.asyncio]

APP = """
import asyncio
import sys
import time

import anyio

from fogactors import Durable, Service

service = Service("{name}")


@service.actor
class Greeter(Durable):
    async def greet(self) -> None:
        print("hello", self.key, file=sys.stderr)


@service.background
async def start() -> None:
    await Greeter.ref("world").tell(Greeter.greet)
"""

HUNG_THREAD = """
@service.actor(time_limit=0.1, retry=0)
class Poller(Durable):
    async def poll(self) -> None:
        await {run_in_thread}(time.sleep, 3600)


@service.background
async def start_polling() -> None:
    await Poller.ref("a").tell(Poller.poll)
"""


@pytest.mark.slow
@pytest.mark.parametrize("command", ["worker", "run"])
async def test_process_runs_actors_and_exits_when_drained(fog, command):
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text(APP.format(name=name))
    # The Swarm stack uses `run tier-executor`, and names the service in a setting.
    words = ("worker", f"{name}:service") if command == "worker" else ("run", "tier-executor", "--tier", "light")
    process = fog.start(*words, NODE__NAME="edge1", TASKS__SERVICE=f"{name}:service")
    await process.line("hello world")
    assert f"actors-{name}" in (await fog.run("tree", "--live", "--wait", "3")).out
    await fog.run("drain", "edge1", "--wait", "3")
    assert (await process.wait()).code == 0


@pytest.mark.parametrize(
    ("run_in_thread", "is_daemon"), [("asyncio.to_thread", False), ("anyio.to_thread.run_sync", True)]
)
async def test_thread_left_by_a_turn_does_not_fail_the_shutdown(fog, run_in_thread, is_daemon):
    name = f"app_{uuid4().hex[:8]}"
    (fog.folder / f"{name}.py").write_text((APP + HUNG_THREAD).format(name=name, run_in_thread=run_in_thread))
    process = fog.start("worker", f"{name}:service")
    await process.line("MessageDeadLettered")
    done = await process.stop(90)
    assert done.code == 0
    assert is_daemon or done.err == Mentions("abandoned threads")
