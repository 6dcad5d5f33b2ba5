"""A plain aio-pika consumer that only acknowledges messages."""

import asyncio
import os
import sys

import aio_pika

QUEUE = "bench-aio-pika"


async def submit(count: int) -> None:
    async with await aio_pika.connect(os.environ["BENCH_AMQP"]) as connection:
        channel = await connection.channel()
        await channel.declare_queue(QUEUE, durable=True)
        for _ in range(count):
            message = aio_pika.Message(b"{}", delivery_mode=aio_pika.DeliveryMode.PERSISTENT)
            await channel.default_exchange.publish(message, QUEUE)


async def work() -> None:
    connection = await aio_pika.connect(os.environ["BENCH_AMQP"])
    channel = await connection.channel()
    await channel.set_qos(prefetch_count=100)
    queue = await channel.declare_queue(QUEUE, durable=True)

    async def handle(message: aio_pika.abc.AbstractIncomingMessage) -> None:
        await message.ack()

    await queue.consume(handle)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(submit(int(sys.argv[1])) if len(sys.argv) > 1 else work())
