"""Two task queue workers and a server, which test_clocks.py runs with a skewed clock."""

from __future__ import annotations

import sys
from pathlib import Path

import anyio

from fogactors import QueueTask, RPCServer, TaskQueue


async def serve(amqp_url: str, redis_url: str, name: str) -> None:
    async with (
        TaskQueue(amqp_url, f"{name}.kept", store=redis_url) as kept,
        TaskQueue(amqp_url, f"{name}.plain") as plain,
        RPCServer(amqp_url, f"{name}.rpc") as server,
    ):
        for queue in (kept, plain):

            @queue.handler("once")
            def once(task: QueueTask[str]) -> None:
                Path(task.data).touch()

            @queue.handler("twice")
            def twice(task: QueueTask[str]) -> None:
                if task.retry_count == 0:
                    raise ConnectionError("not yet")
                Path(task.data).touch()

            await queue.start(concurrency=10)

        @server.handler
        async def nap(seconds: float) -> float:
            await anyio.sleep(seconds)
            return seconds

        await server.start()
        print("up", flush=True)  # noqa: T201 - the parent process reads this
        await anyio.sleep_forever()


if __name__ == "__main__":
    anyio.run(serve, *sys.argv[1:])
