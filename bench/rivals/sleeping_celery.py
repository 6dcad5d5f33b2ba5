"""The sleeping task in Celery, with one priority queue and the minimal prefetch that its guide recommends."""

import json
import os
import sys

import sleeping
from celery import Celery

app = Celery(sleeping.NAME, broker=os.environ["FOGACTORS_TEST_AMQP_URL"])
app.conf.update(
    task_default_queue=sleeping.NAME,
    task_queue_max_priority=max(sleeping.PRIORITY_NUMBERS.values()),
    task_acks_late=True,
    task_ignore_result=True,
    worker_prefetch_multiplier=1,
    worker_enable_remote_control=False,
)
sleep = app.task(sleeping.sleep, name="sleep")

if __name__ == "__main__":
    for line in sys.stdin:
        for job in json.loads(line):
            sleep.apply_async((job["key"], job["duration_s"]), priority=sleeping.PRIORITY_NUMBERS[job["priority"]])
