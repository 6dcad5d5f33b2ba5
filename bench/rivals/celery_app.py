"""A Celery app with worker processes and the larger prefetch that Celery's guide recommends for short tasks."""

import os
import sys

from celery import Celery

app = Celery("bench", broker=os.environ["BENCH_AMQP"], backend=os.environ["BENCH_REDIS"])
app.conf.update(task_default_queue="bench-celery", worker_prefetch_multiplier=64, task_acks_late=True)


@app.task
def noop() -> None: ...


if __name__ == "__main__":
    for _ in range(int(sys.argv[1])):
        noop.delay()
