"""Two synchronous tasks on the library that `BENCH_LIBRARY` names. Running this file measures a client.

Every library waits for the broker's confirm, acknowledges a task after running it, and stores its result in Redis.
"""

import time

STARTED = time.perf_counter()

import json  # noqa: E402
import os  # noqa: E402
import statistics  # noqa: E402
import sys  # noqa: E402
import uuid  # noqa: E402

LIBRARY = os.environ["BENCH_LIBRARY"]
AMQP_URL = os.environ["BENCH_AMQP"]
REDIS_URL = os.environ["BENCH_REDIS"]
QUEUE = f"bench-everyday-{LIBRARY}"
TIMEOUT_S = 120


def noop() -> int:
    return 1


def compute() -> int:
    return sum(number * number for number in range(400_000))


if LIBRARY == "fogactors":
    from fogactors import Service

    app = Service("bench-everyday")
    tasks = {function: app.task(name=function.__name__)(function) for function in (noop, compute)}

    def submit(function):
        return app.blocking.submit(tasks[function])

    def result(handle):
        return handle.result(timeout=TIMEOUT_S)

elif LIBRARY.startswith("celery"):
    from celery import Celery

    is_ours = LIBRARY == "celery-fogactors"
    app = Celery("everyday", broker="fogactors://bench-celery" if is_ours else AMQP_URL, backend=REDIS_URL)
    app.conf.update(
        task_default_queue=QUEUE,
        task_default_queue_type="classic" if is_ours else LIBRARY.removeprefix("celery-"),
        task_acks_late=True,
        broker_transport_options={"confirm_publish": True},
        worker_enable_remote_control=False,
    )
    tasks = {function: app.task(name=function.__name__)(function) for function in (noop, compute)}

    def submit(function):
        return tasks[function].delay()

    def result(handle):
        return handle.get(timeout=TIMEOUT_S)

elif LIBRARY == "dramatiq":
    import dramatiq
    from dramatiq.brokers.rabbitmq import RabbitmqBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RabbitmqBroker(url=AMQP_URL, confirm_delivery=True)
    dramatiq.set_broker(broker)
    broker.add_middleware(Results(backend=RedisBackend(url=REDIS_URL)))
    tasks = {function: dramatiq.actor(function, queue_name=QUEUE, store_results=True) for function in (noop, compute)}

    def submit(function):
        return tasks[function].send()

    def result(handle):
        return handle.get_result(block=True, timeout=TIMEOUT_S * 1000)

else:  # Plain pika and redis-py show what the servers alone cost.
    import pika
    import redis

    store = redis.Redis.from_url(REDIS_URL)
    channel = pika.BlockingConnection(pika.URLParameters(AMQP_URL)).channel()
    channel.queue_declare(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
    channel.confirm_delivery()

    def submit(function):
        properties = pika.BasicProperties(message_id=uuid.uuid4().hex, delivery_mode=pika.DeliveryMode.Persistent)
        channel.basic_publish("", QUEUE, function.__name__, properties)
        return properties.message_id

    def result(handle):
        return store.blpop(handle, TIMEOUT_S)

    def work() -> None:
        channel.basic_qos(prefetch_count=8)
        for delivery, properties, name in channel.consume(QUEUE):
            store.rpush(properties.message_id, globals()[name.decode()]())
            channel.basic_ack(delivery.delivery_tag)


def timed(function, count: int) -> tuple[float, float]:
    """Submit tasks one at a time, read their results, and return the elapsed time and the CPU time per task."""
    began = time.perf_counter()
    cpu_began = time.process_time()
    for handle in [submit(function) for _ in range(count)]:
        result(handle)
    return (time.perf_counter() - began) / count, (time.process_time() - cpu_began) / count


def measure() -> dict[str, float]:
    timed(noop, 1)
    first_s = time.perf_counter() - STARTED
    if sys.argv[1:] == ["first"]:
        return {"first_s": first_s}
    timed(compute, 6)
    latency_s = statistics.median(timed(noop, 1)[0] for _ in range(200))
    elapsed_s, cpu_s = timed(noop, 1500)
    return {
        "loop_per_s": 1 / elapsed_s,
        "client_us": cpu_s * 1e6,
        "latency_ms": latency_s * 1e3,
        "first_s": first_s,
        "compute_per_s": 1 / timed(compute, 150)[0],
    }


if __name__ == "__main__":
    if sys.argv[1:] == ["work"]:
        work()
    else:
        print(json.dumps(measure()))
