"""SIGTERM and Ctrl-C stop every long-running async call gracefully: running work finishes, and the exit code is 0."""

from __future__ import annotations

import signal

import pytest

from tests.contrib.compat.blocking.conftest import programs
from tests.contrib.compat.blocking.programs import Programs

__all__ = ["programs"]  # a fixture

pytestmark = pytest.mark.system

EVERYTHING = """
    import sys
    import anyio
    from fogactors import Actor, ActorSystem, ChildSpec, EventBus, RPCClient, RPCServer, TaskQueue

    waiting = 4
    all_begun = anyio.Event()

    async def work(what):
        global waiting
        waiting -= 1
        if not waiting:
            all_begun.set()
            print("all have begun", flush=True)
        await all_begun.wait()
        await anyio.sleep(0.5)
        print("ended", flush=True)

    class Worker(Actor[str]):
        async def on_start(self):
            self.ctx.mailbox.put_nowait("")

        async def handle(self, message):
            await work(message)

    async def main():
        async with (
            ActorSystem() as system,
            EventBus("memory://", source="shop") as bus,
            TaskQueue("memory://", "jobs") as queue,
            RPCServer("memory://", "math") as server,
            RPCClient("memory://") as client,
            anyio.create_task_group() as group,
        ):
            queue.register_handler("job", work)
            server.register_handler(work)
            await bus.subscribe("#", work, group="audit")
            for run in (bus.run_forever, queue.run, server.run):
                group.start_soon(run)
            group.start_soon(system.run, ChildSpec(id="worker", factory=Worker))
            await anyio.wait_all_tasks_blocked()
            await bus.publish("a.b")
            await queue.submit("job")
            await client.call("math", "now")

    anyio.run(main, backend_options={"use_uvloop": sys.argv[1] == "uvloop"})
    print("over", flush=True)
"""


@pytest.mark.parametrize(("number", "loop"), [(signal.SIGTERM, "asyncio"), (signal.SIGINT, "uvloop")])
def test_all_blocking_calls_drain_on_signal(programs: Programs, number: signal.Signals, loop: str):
    started = programs.start(EVERYTHING, loop)
    started.until("all have begun")
    started.signal(number)
    assert started.end() == 0, started.said
    assert started.lines == ["all have begun", *["ended"] * 4, "over"]
