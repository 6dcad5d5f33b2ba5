"""A Taskiq app with async tasks, the RabbitMQ broker and the Redis result backend."""

import asyncio
import os
import sys

from taskiq_aio_pika import AioPikaBroker, Queue
from taskiq_redis import RedisAsyncResultBackend

results = RedisAsyncResultBackend(os.environ["BENCH_REDIS"], result_ex_time=600)
broker = AioPikaBroker(os.environ["BENCH_AMQP"], qos=100, task_queues=[Queue(name="bench-taskiq")])
broker = broker.with_result_backend(results)


@broker.task
async def noop() -> None: ...


async def submit(count: int) -> None:
    await broker.startup()
    for _ in range(count):
        await noop.kiq()
    await broker.shutdown()


if __name__ == "__main__":
    asyncio.run(submit(int(sys.argv[1])))
