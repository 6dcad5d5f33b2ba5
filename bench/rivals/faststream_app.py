"""A FastStream queue subscriber. It does not record results."""

import asyncio
import os
import sys

from faststream import FastStream
from faststream.rabbit import Channel, RabbitBroker, RabbitQueue

queue = RabbitQueue("bench-faststream", durable=True)
broker = RabbitBroker(os.environ["BENCH_AMQP"], default_channel=Channel(prefetch_count=100), log_level=30)


@broker.subscriber(queue)
async def noop(_: int) -> None: ...


async def submit(count: int) -> None:
    async with broker:
        await broker.declare_queue(queue)
        for number in range(count):
            await broker.publish(number, queue, persist=True)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        asyncio.run(submit(int(sys.argv[1])))
    else:
        asyncio.run(FastStream(broker).run(log_level=30))
