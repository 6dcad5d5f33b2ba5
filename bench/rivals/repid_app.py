"""A Repid actor that connects to RabbitMQ with AMQP 1.0. It does not record results."""

import asyncio
import os
import sys

from repid import AmqpServer, Repid, Router

app = Repid(title="bench", version="1.0.0")
app.servers.register_server("default", AmqpServer(os.environ["BENCH_AMQP"]), is_default=True)
router = Router()


@router.actor(channel="bench-repid")
async def noop() -> None: ...


app.include_router(router)


async def main(count: int) -> None:
    async with app.servers.default.connection():
        for _ in range(count):
            await app.send_message(channel="bench-repid", payload=b"", headers={"topic": "noop"})
        if not count:
            await app.run_worker()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]) if len(sys.argv) > 1 else 0))
