"""The task that `bench/scheduling.py` runs, and the code that all systems share.

A submitter reads batches of jobs from standard input, one JSON array per line. A task sleeps, and then appends its key,
node, start time and finish time to the file `$BENCH_LOG`.
"""

import json
import os
import time

NAME = os.environ["BENCH_NAME"]
NODE = int(os.environ.get("BENCH_NODE", "0"))
SPEED = float(os.environ.get("BENCH_SPEED", "1"))
PRIORITY_NUMBERS = {"low": 1, "normal": 2, "high": 3}

_log = os.open(os.environ["BENCH_LOG"], os.O_WRONLY | os.O_APPEND)


def record(key: int, started: float) -> None:
    os.write(_log, json.dumps([key, NODE, started, time.monotonic()]).encode() + b"\n")


def sleep(key: int, duration_s: float) -> None:
    started = time.monotonic()
    time.sleep(duration_s / SPEED)
    record(key, started)
