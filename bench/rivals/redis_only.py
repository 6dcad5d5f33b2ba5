"""A no-op task on the Redis-only library that `BENCH_LIBRARY` names. Running this file submits tasks."""

import os
import sys

LIBRARY = os.environ["BENCH_LIBRARY"]
URL = os.environ["BENCH_REDIS"]
BATCH = 1000


async def nothing() -> int:
    return 1


if LIBRARY == "mayu":
    from mayu import App

    app = App(broker=URL, result_ttl=900)

    @app.task(name="noop")
    def noop() -> int:  # mayu runs synchronous tasks faster than asynchronous ones.
        return 1

    def submit_batch() -> None:
        for _ in range(BATCH):
            noop.delay()

elif LIBRARY == "cauli":
    from cauli import Cauli

    app = Cauli(redis_url=URL, default_queue="default")
    noop = app.task(name="noop")(nothing)

    def submit_batch() -> None:
        app.enqueue_many([(noop, ())] * BATCH)

else:
    from blitzq import Queue

    app = Queue("default", redis_url=URL, mode="reliable", store_results=True, result_ttl=900)
    noop = app.task(name="noop")(nothing)

    def submit_batch() -> None:
        noop.enqueue_many_sync([()] * BATCH)


if __name__ == "__main__":
    for _ in range(int(sys.argv[1]) // BATCH):
        submit_batch()
