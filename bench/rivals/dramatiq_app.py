"""A Dramatiq app with the default number of processes and threads."""

import os
import sys

import dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

broker = RabbitmqBroker(url=os.environ["BENCH_AMQP"])
broker.add_middleware(Results(backend=RedisBackend(url=os.environ["BENCH_REDIS"])))
dramatiq.set_broker(broker)


@dramatiq.actor(queue_name="bench-dramatiq", store_results=True)
def noop() -> None: ...


if __name__ == "__main__":
    for _ in range(int(sys.argv[1])):
        noop.send()
